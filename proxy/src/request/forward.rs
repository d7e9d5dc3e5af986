//! Prepares a request for its service, and gets the answer from an instance or the cache.

use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use overlay_routes::cache::{self, Audience};
use overlay_routes::rewrite::Scheme;
use overlay_routes::rule::Fault;
use overlay_routes::{Reason, forwarded};
use tokio::sync::Semaphore;

use super::Routed;
use super::caller::Caller;
use crate::clock::ms_at;
use crate::filters::{Lookup, Permission};
use crate::observe::Record;
use crate::response::{Answer, Source, local_response};
use crate::shared::Shared;
use crate::tables::Backend;
use crate::tickets::Visit;
use crate::upstream::{Attempts, Call, Content, Ends, Instance, Logins, Session, Upload};

/// The copies that may be under way to mirrors. A slow mirror loses the further ones.
static MIRRORED: Semaphore = Semaphore::const_new(256);

pub(super) async fn forward(
    (shared, caller, routed): (&'static Shared, &Caller, &Routed),
    (head, body): (&mut Parts, Incoming),
    permission: Option<Box<Permission>>,
    record: &mut Record,
) -> Answer {
    let (rule, plan, served, started) = (routed.rule(), routed.plan(), &routed.served, record.started);
    let session = routed.session(caller);
    let (backend, sticky) = choose(routed, session, &head.headers, ms_at(started));
    match &routed.visit {
        Some(visit) if *backend.name != *served.name => {
            record.count_under(&visit.series(&backend.name, &shared.observers))
        }
        Some(_) => {}
        None => record.count_under(backend.series(served, &shared.observers)),
    }
    record.describe(|line| {
        line.service = Some(routed.visit.as_ref().map_or(&*backend.name, |it| it.service(&backend.name)).to_owned())
    });
    if let Some(fault) = rule.fault.as_deref().filter(|it| fastrand::f64() * 100.0 < it.percent.unwrap_or(100.0))
        && let Some(answer) = Box::pin(inject(fault, rule.timeout(), record)).await
    {
        return answer;
    }
    if !backend.is_valid {
        return local_response(Reason::NoBackend);
    }
    let max_bytes = rule.max_body.as_ref().map_or(u64::MAX, |size| size.0);
    if body.size_hint().lower() > max_bytes {
        return local_response(Reason::BodyTooLarge);
    }
    let (has_body, is_websocket) = (!body.is_end_stream(), routed.checked.is_websocket);
    let content = if has_body {
        Content::Upload(Upload::new((body, head.version == hyper::Version::HTTP_2), max_bytes, started))
    } else {
        Content::NONE
    };
    let url = served
        .has_cache
        .then(|| format!("{}{}", String::from_utf8_lossy(routed.checked.authority.as_bytes()), head.uri));
    let is_user =
        || rule.authenticates() || served.client_auth.is_some() || head.headers.contains_key(header::AUTHORIZATION);
    let audience = if rule.cache && (is_user() || session.has_login()) { Audience::User } else { Audience::Anybody };
    let Permission { identity, mut cookies } = permission.map(|it| *it).unwrap_or_default();
    if let Err(reason) = prepare(routed, caller, head, identity) {
        return local_response(reason);
    }
    backend.changes[0].iter().for_each(|changes| changes.apply(&mut head.headers));
    let is_cacheable = rule.cache && !has_body && !is_websocket && cache::is_cacheable(&head.method, &head.headers);
    let mut lookup = url.as_ref().filter(|_| is_cacheable).map(|url| {
        let id = served.id ^ ((routed.at as u64) << 1 | u64::from(routed.scheme == Scheme::Https));
        Box::new(Lookup::new(&shared.cache, (url.clone(), id), audience, &head.headers))
    });
    let (mut answer, from_cache) = match lookup.as_mut().and_then(|lookup| lookup.answer(&mut head.headers)) {
        Some(answer) => (answer, Some("hit")),
        None => {
            let mut trail = Attempts { instance: sticky.clone(), ..Attempts::default() };
            let answer = loop {
                let call = Call {
                    pool: routed.visit.as_ref().and_then(Visit::own_pool).unwrap_or(&backend.pool),
                    transport: &backend.transport,
                    rule,
                    head,
                    content: &content,
                    ends: caller.ends,
                    client_pool: routed.client_pool(),
                    session,
                    is_websocket,
                    started,
                };
                let answer = call.exchange(&mut trail).await;
                let (Ok(response), Some(lookup)) = (&answer, &mut lookup) else { break answer };
                if !lookup.must_ask_again(&mut head.headers, response.status(), response.headers()) {
                    break answer;
                }
            };
            if let Some(instance) = trail.instance.as_ref().filter(|_| caller.listeners.is_some())
                && shared.tables.load().is_counted
            {
                let name = format!("{}: {}", backend.name, instance.name);
                record.count_under(&shared.observers.metrics.series(&served.name, &name));
            }
            note(&trail, record);
            for at in (0..plan.mirrors.len()).filter(|_| !is_websocket) {
                mirror((routed, at), (head, &content), caller.ends, record);
            }
            if let (Some(name), Some(instance), Ok(_)) = (&rule.affinity, &trail.instance, &answer)
                && !sticky.is_some_and(|sticky| Arc::ptr_eq(&sticky, instance))
            {
                let secure = if routed.scheme == Scheme::Https { "; Secure" } else { "" };
                cookies.extend(HeaderValue::try_from(format!(
                    "{}={}; Path=/; HttpOnly; SameSite=Lax{secure}",
                    name.0, instance.token
                )));
            }
            match (answer.map(|answer| answer.map(Source::Backend)), lookup) {
                (Err(reason), _) => (local_response(reason), None),
                (Ok(answer), Some(lookup)) => {
                    let (answer, word) = lookup.finish(&head.headers, answer);
                    (answer, Some(word))
                }
                (Ok(answer), None) => {
                    if let Some(url) = url.filter(|_| !head.method.is_safe() && answer.status().as_u16() < 400) {
                        shared.cache.invalidate(&url, answer.headers());
                    }
                    (answer, None)
                }
            }
        }
    };
    if let Some(word) = from_cache {
        record.series().count(if word == "miss" { "cache_miss" } else { "cache_hit" }, 1);
        record.describe(|line| line.cache = Some(word.to_owned()));
    }
    backend.changes[1].iter().for_each(|changes| changes.apply(answer.headers_mut()));
    cookies.into_iter().for_each(|cookie| _ = answer.headers_mut().append(header::SET_COOKIE, cookie));
    answer
}

/// Delays a request, and returns its answer if it is not to go on.
async fn inject(fault: &Fault, timeout: Duration, record: &Record) -> Option<Answer> {
    record.series().count("fault", 1);
    let delay = fault.delay.map_or(Duration::ZERO, |it| it.duration());
    tokio::time::sleep(delay.min(timeout)).await;
    if delay >= timeout {
        return Some(local_response(Reason::Timeout));
    }
    let (status, mut answer) = (fault.status?.try_into().ok()?, local_response(Reason::Injected));
    *answer.status_mut() = status;
    Some(answer)
}

/// The service, and the instance if the client's cookie names one. A client stays with its service also between canaries.
fn choose<'a>(
    routed: &'a Routed,
    session: Session<'_>,
    headers: &HeaderMap,
    now_ms: u64,
) -> (&'a Backend, Option<Arc<Instance>>) {
    let (rule, backends) = (routed.rule(), &routed.plan().backends);
    if backends.len() > 1
        && let Some(backend) = backends.iter().find(|backend| session.instance(&backend.pool, now_ms).is_some())
    {
        return (backend, None);
    }
    let sticky = rule.affinity.as_ref().and_then(|name| {
        let mut cookies = headers.get(header::COOKIE)?.as_bytes().split(|byte| *byte == b';');
        let token =
            cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name.0.as_bytes())?.strip_prefix(b"="))?;
        let mut weighted = backends.iter().zip(&rule.to.0).filter(|(_, (_, weight))| *weight > 0);
        weighted.find_map(|(backend, _)| Some((backend, Some(backend.pool.find(token, now_ms)?))))
    });
    sticky.unwrap_or_else(|| (&backends[if backends.len() == 1 { 0 } else { rule.to.choose(fastrand::u32(..)) }], None))
}

/// Gives a request the form in which the backend gets it.
fn prepare(routed: &Routed, caller: &Caller, head: &mut Parts, identity: HeaderMap) -> Result<(), Reason> {
    let (rule, protected, headers) = (routed.rule(), &routed.plan().protected, &mut head.headers);
    if routed.visit.is_none() {
        if !protected.is_empty() {
            forwarded::remove_claims(headers, protected);
        }
        routed.introduce(headers);
    } else if !protected.is_empty() {
        forwarded::remove_alike(headers, protected);
    }
    if !identity.is_empty() {
        headers.extend(identity);
    }
    if let Some(tls) = caller.tls.as_ref().filter(|tls| tls.client_auth.is_some()) {
        headers.extend(tls.identity.clone());
    }
    if let Some(changes) = &rule.request_headers {
        changes.apply(headers);
    }
    if routed.checked.is_websocket {
        super::tunnel::mark(headers);
    }
    if let Some(rewrite) = &rule.rewrite {
        head.uri = rewrite.apply(rule.matched(), &head.uri)?;
        if let Some(host) = rewrite.host.as_ref().and_then(|host| host.0.parse().ok()) {
            headers.insert(header::HOST, host);
        }
    }
    Ok(())
}

fn note(trail: &Attempts, record: &mut Record) {
    record.series().count("retry", trail.attempts.saturating_sub(1).into());
    record.series().count("ejection", trail.ejections.into());
    record.describe(|line| {
        (line.attempts, line.instance_address) = (trail.attempts, trail.instance.as_ref().map(|it| it.address));
        line.instance = trail.instance.as_ref().map(|it| it.name.clone());
    });
}

/// Sends a copy of a request to one of the rule's mirrors, if its whole body was kept.
fn mirror((routed, which): (&Routed, usize), (head, content): (&Parts, &Content), ends: Ends, record: &Record) {
    if fastrand::f64() * 100.0 >= routed.plan().mirrors[which].1 {
        return;
    }
    let body = match content {
        Content::Whole(body) => Some(body.clone()),
        Content::Upload(upload) => upload.whole(),
    };
    let Some((body, room)) = body.zip(MIRRORED.try_acquire().ok()) else {
        return record.series().count("mirror_skipped", 1);
    };
    let (served, at, head, visit) = (Arc::clone(&routed.served), routed.at, head.clone(), routed.visit.clone());
    tokio::spawn(async move {
        let (rule, plan, content) = (&served.site.rules[at], &served.plans[at], &Content::Whole(body));
        let Backend { pool, transport, .. } = &plan.mirrors[which].0;
        let client_pool = visit.as_ref().map(|visit| &visit.ticket.client_pool);
        let call = Call {
            pool,
            transport,
            rule,
            head: &head,
            content,
            ends,
            client_pool,
            session: Session { logins: &Logins::default(), client: ends.client.ip() },
            is_websocket: false,
            started: Instant::now(),
        };
        let mut body = call.exchange(&mut Attempts::default()).await.ok()?.into_body();
        // Reading it to the end keeps the connection.
        let drained = async { while let Some(Ok(_)) = http_body_util::BodyExt::frame(&mut body).await {} };
        tokio::time::timeout(rule.timeout(), drained).await.ok().map(|()| drop(room))
    });
}
