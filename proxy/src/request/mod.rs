//! The way of one request: normalise it, find its site and rule, check its client, and answer it from a service or the cache.

mod caller;
mod forward;
mod guard;
mod mesh;
mod tunnel;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Version};
use overlay_routes::gateway::{self, Mode};
use overlay_routes::normalise::{self, Checked};
use overlay_routes::rewrite::{Matched, Redirect, Scheme};
use overlay_routes::site::{Plain, Source as CertificateSource};
use overlay_routes::values::is_in;
use overlay_routes::{Reason, Rule, cache, cors, forwarded};

pub(crate) use self::caller::{Caller, Secured};
pub(crate) use self::tunnel::join;
use crate::clock::ms_at;
use crate::filters::compress;
use crate::observe::{Record, SpanIds, Wanted};
use crate::response::{Answer, ResponseBody, Source, local_response, local_response_with};
use crate::shared::{Shared, Stage};
use crate::tables::{CompiledSite, Listeners, PortKey, RulePlan, Tables};
use crate::tickets::Visit;
use crate::upstream::{ClientPool, Session};

/// The start of the path of the challenge HTTP-01.
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The most characters of a path and of a user agent in logs.
const LOGGED_CHARS: usize = 256;

/// A request that has its rule.
struct Routed {
    served: Arc<CompiledSite>,
    /// The position of the rule.
    at: usize,
    checked: Checked,
    client: IpAddr,
    /// The value of `X-Forwarded-For`.
    chain: HeaderValue,
    scheme: Scheme,
    /// In the mesh, the client's ticket.
    visit: Option<Visit>,
}

impl Routed {
    fn rule(&self) -> &Rule {
        &self.served.site.rules[self.at]
    }

    fn plan(&self) -> &RulePlan {
        &self.served.plans[self.at]
    }

    fn client_pool(&self) -> Option<&ClientPool> {
        self.visit.as_ref().map(|visit| &visit.ticket.client_pool)
    }

    fn session<'a>(&self, caller: &'a Caller) -> Session<'a> {
        Session { logins: &caller.logins, client: self.client }
    }

    /// Whether a trusted proxy in front has ended TLS, so that the client has called another port.
    fn is_scheme_told(&self, caller: &Caller) -> bool {
        self.scheme == Scheme::Https && caller.tls.is_none()
    }

    /// Tells a backend about the client.
    fn introduce(&self, headers: &mut HeaderMap) {
        headers.insert(forwarded::FOR, self.chain.clone());
        let scheme = if self.scheme == Scheme::Https {
            const { HeaderValue::from_static("https") }
        } else {
            const { HeaderValue::from_static("http") }
        };
        headers.insert(forwarded::PROTO, scheme);
        headers.insert(forwarded::HOST, self.checked.authority.clone());
        if self.plan().sends_real_ip {
            headers.extend(HeaderValue::try_from(self.client.to_string()).map(|it| (forwarded::REAL_IP, it)));
        }
    }
}

/// Answers a request.
pub(crate) async fn answer(
    shared: &'static Shared,
    caller: Arc<Caller>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let (started, (mut head, body)) = (Instant::now(), request.into_parts());
    let mut visit = None;
    if let Some(ticket) = &caller.ticket {
        visit = shared.tickets.known(ticket);
        if visit.is_none() {
            visit = Box::pin(shared.tickets.ask(ticket)).await;
        }
    }
    let is_audited = visit.as_ref().is_some_and(|it| it.info().checks.iter().any(|check| check.is_audited));
    let tables = shared.tables.load();
    let (mut turn, admitted) = caller.permit.begin(&tables.settings, ms_at(started));
    let span =
        tables.settings.otlp.as_ref().and_then(|_| SpanIds::begin(&mut head.headers, tables.settings.sample_percent));
    let mut record = Record::new(
        &shared.observers,
        started,
        Wanted { is_logged: tables.settings.access_log, is_tapped: tables.is_tapped, is_audited, span },
    );
    let routed = route((shared, &tables), (&caller, visit), &mut head, &mut record);
    drop(tables);
    let (mut answer, routed) = match (routed, admitted) {
        (Err(answer), _) => (*answer, None),
        (Ok(_), Err(reason)) => (local_response(reason), None),
        (Ok(routed), Ok(())) => {
            let origin = routed.rule().cors.as_ref().and_then(|cors| cors.allowed(&head.headers));
            let mut answer = match guard::check((shared, &caller), &routed, &head).await {
                Ok(permission) => {
                    forward::forward((shared, &caller, &routed), (&mut head, body), permission, &mut record).await
                }
                Err(answer) => {
                    if routed.visit.is_none() {
                        record.count_under(routed.served.series(&shared.observers));
                    }
                    *answer
                }
            };
            finish(routed.rule(), (&head, origin), &mut answer);
            (answer, Some(routed))
        }
    };
    record.reason = answer.extensions_mut().remove();
    let is_unreachable = |it| {
        matches!(
            it,
            Reason::NoInstance | Reason::CircuitOpen | Reason::ConnectFailed | Reason::ConnectTimeout | Reason::Timeout
        )
    };
    if record.reason.is_some_and(is_unreachable) && shared.is_daemon_away.load(Relaxed) {
        (answer, record.reason) = (local_response(Reason::DaemonAway), Some(Reason::DaemonAway));
    }
    record.answer(answer.status().as_u16());
    if let Some(routed) = routed.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS) {
        tunnel::spawn((head, &mut answer), routed.rule().idle_timeout(), (record, Arc::clone(&caller.permit)));
        return answer.map(|source| ResponseBody::new(source, None, false));
    }
    // After an ambiguous request, the rest of its connection is not trusted either.
    let is_last = caller.permit.is_ending.load(Relaxed)
        || shared.has_reached(Stage::Replaced)
        || record.reason.is_some_and(|it| it.status() == StatusCode::BAD_REQUEST);
    if is_last && head.version != Version::HTTP_2 {
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if head.method == Method::HEAD && record.reason.is_some() {
        *answer.body_mut() = Source::default();
    }
    // A connection asks for the body at once, unless its client has stopped reading.
    if head.version == Version::HTTP_2 {
        turn.hand_over();
    }
    answer.map(|source| ResponseBody::new(source, Some((record, turn)), head.version == Version::HTTP_2))
}

/// Normalises a request and finds its rule. The error is its answer.
fn route(
    (shared, tables): (&Shared, &Tables),
    (caller, visit): (&Caller, Option<Visit>),
    head: &mut Parts,
    record: &mut Record,
) -> Result<Routed, Box<Answer>> {
    let (peer, trusted) = (caller.ends.client.ip(), &tables.settings.trusted);
    let origin = is_in(trusted, peer).then(|| forwarded::origin(&head.headers, peer, trusted));
    let is_https = caller.tls.is_some() || origin.as_ref().is_some_and(|origin| origin.is_https == Some(true));
    let (client, chain) = origin.map_or_else(|| (peer, caller.address.clone()), |origin| (origin.client, origin.chain));
    let (scheme, checked) = (if is_https { Scheme::Https } else { Scheme::Http }, normalise::request(head));
    record.describe(|line| {
        let start = |bytes: &[u8]| String::from_utf8_lossy(bytes).chars().take(LOGGED_CHARS).collect::<String>();
        (line.client, line.scheme, line.protocol) =
            (Some(client), scheme.name().to_owned(), format!("{:?}", head.version));
        (line.method, line.path) = (start(head.method.as_str().as_bytes()), start(head.uri.path().as_bytes()));
        line.host = checked.as_ref().map_or("", Checked::host).to_owned();
        line.user_agent = head.headers.get(header::USER_AGENT).map(|it| start(it.as_bytes())).unwrap_or_default();
    });
    if let Some(mesh) = &tables.mesh {
        let Some(visit) = visit else {
            caller.permit.is_ending.store(true, Relaxed);
            return Err(local_response(if shared.is_daemon_away.load(Relaxed) {
                Reason::DaemonAway
            } else {
                Reason::NotInMesh
            })
            .into());
        };
        let served = mesh::rules_for(mesh, &visit, caller).map_err(local_response)?;
        record.count_under(&visit.series(&served.name, &shared.observers));
        record.describe(|line| {
            (line.side, line.client_name) = (Some(visit.ticket.side), Some(visit.info().client_name.clone()));
            line.site = Some(visit.service(&served.name).to_owned());
        });
        let checked = checked.map_err(local_response)?;
        let at = mesh::find((served, &visit), head, (record, &shared.observers)).map_err(local_response)?;
        record.describe(|line| line.rule = visit.own_pool().is_none().then(|| served.site.rule_name(at)));
        return Ok(Routed { served: Arc::clone(served), at, checked, client, chain, scheme, visit: Some(visit) });
    }
    let checked = checked.map_err(local_response)?;
    let host = checked.host();
    if let Some(proof) =
        head.uri.path().strip_prefix(CHALLENGE_PATH).and_then(|token| shared.certificates.http_proof(host, token))
    {
        return Err(local_response(Reason::Challenge).map(|_| Source::Memory(proof.into())).into());
    }
    let (served, found) = match caller.listeners.zip(tables.listeners.as_deref()) {
        Some(listeners) => find_at_listener(listeners, caller, host, head)?,
        None => {
            let served = tables.sites.find(host).ok_or_else(|| local_response(Reason::NoSite))?;
            if served.is_inner && !caller.is_inner && !served.site.rules.iter().any(|rule| served.is_public(rule)) {
                return Err(local_response(Reason::NoSite).into());
            }
            let found = check_connection((shared, tables), caller, (served, &checked), (head, scheme)).and_then(|()| {
                forwarded::remove_claims(&mut head.headers, &served.identity);
                served.site.find(head).map_err(|reason| local_response(reason).into())
            });
            (served, found)
        }
    };
    record.describe(|line| line.site = Some(served.name.clone()));
    // A request that goes on is counted under its service.
    if found.is_err() {
        record.count_under(served.series(&shared.observers));
    }
    let at = found?;
    record.describe(|line| line.rule = Some(served.site.rule_name(at)));
    Ok(Routed { served: Arc::clone(served), at, checked, client, chain, scheme, visit: None })
}

/// A site, and the position of its rule or the answer.
type Found<'a> = (&'a Arc<CompiledSite>, Result<usize, Box<Answer>>);

/// Finds the site and the rule among those of a Gateway's port. A connection serves only the listener for which it was made.
fn find_at_listener<'a>(
    (port, listeners): (u16, &'a Listeners),
    caller: &Caller,
    host: &str,
    head: &mut Parts,
) -> Result<Found<'a>, Box<Answer>> {
    let find = |host| listeners.find(PortKey::Tcp(port), host);
    let listening = find(host).ok_or_else(|| local_response(Reason::NoSite))?;
    let is_its_own = caller.tls.as_ref().map_or(listening.mode == Mode::Http, |tls| {
        let greeted = find(tls.server_name.as_deref().unwrap_or_default());
        listening.mode == Mode::Https
            && greeted.is_some_and(|greeted| std::ptr::eq(greeted, listening))
            && tls.client_auth == listening.keys.client_auth_id()
    });
    if !is_its_own {
        return Err(local_response(Reason::Misdirected).into());
    }
    listening.sites.covering(host).for_each(|served| forwarded::remove_claims(&mut head.headers, &served.identity));
    let found = gateway::find(listening.sites.covering(host), |served| (&served.site, served.falls_through), head);
    let (served, found) = found.ok_or_else(|| local_response(Reason::NoSite))?;
    Ok((served, found.map_err(|reason| local_response(reason).into())))
}

/// Checks that a connection may carry requests for a site.
fn check_connection(
    (shared, tables): (&Shared, &Tables),
    caller: &Caller,
    (served, checked): (&CompiledSite, &Checked),
    (head, scheme): (&Parts, Scheme),
) -> Result<(), Box<Answer>> {
    let settings = &served.site.settings;
    let needs_own_tls = settings.passthrough || served.client_auth.is_some();
    let is_misdirected = match &caller.tls {
        Some(tls) => settings.passthrough || tls.client_auth != served.client_auth_id() || !tls.covers(checked.host()),
        None => needs_own_tls && scheme == Scheme::Https,
    };
    if is_misdirected {
        return Err(local_response(Reason::Misdirected).into());
    }
    let has_source = || shared.certificates.source(served, checked.host(), tables) != CertificateSource::None;
    if scheme == Scheme::Http && (needs_own_tls || settings.http == Plain::Redirect && has_source()) {
        let port = (!caller.is_inner).then_some(tables.settings.https_port);
        let redirect = Redirect { scheme: Some(Scheme::Https), port, ..Redirect::default() };
        let location = redirect
            .location(Matched { prefix: "", regex: None }, (scheme, checked), &head.uri)
            .map_err(local_response)?;
        return Err(local_response_with(Reason::HttpsOnly, header::LOCATION, location).into());
    }
    Ok(())
}

/// Applies the rule's filters to an answer, also to one of the proxy's own.
fn finish(rule: &Rule, (head, origin): (&Parts, Option<HeaderValue>), answer: &mut Answer) {
    if let Some(changes) = &rule.response_headers {
        changes.apply(answer.headers_mut());
    }
    // A cache further on must not hand one user's session to the next.
    if rule.forward_auth.is_some() && answer.headers().contains_key(header::SET_COOKIE) {
        cache::make_private(answer.headers_mut());
    }
    if let Some(rules) = &rule.cors {
        if cors::is_preflight(head) {
            answer.headers_mut().extend(rules.preflight(&head.headers));
        }
        rules.mark(origin, answer.headers_mut());
    }
    if rule.compress && !answer.status().is_informational() {
        compress(head, answer);
    }
}
