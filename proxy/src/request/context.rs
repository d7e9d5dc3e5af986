//! The state of one request, which the steps of the pipeline share.
//!
//! The steps change the [`RequestContext`], and only read the [`MatchedRoute`]. The two are kept apart so that a step
//! can borrow from the rule while it edits the request.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use overlay_routes::headers::remove_where;
use overlay_routes::nginx::HeaderEdit;
use overlay_routes::normalise::CheckedRequest;
use overlay_routes::rewrite::Scheme;
use overlay_routes::{Rule, access, forwarded};
use tokio::time::Instant;

use super::caller::CallerConnection;
use super::mode::{ClientNetwork, ProxyMode};
use crate::observe::{RequestRecord, SpanIds};
use crate::shared::SharedState;
use crate::tables::{ActiveTables, ClientOrigin, CompiledSite, RulePlan, SiteClient};
use crate::tickets::ResolvedTicket;
use crate::upstream::{ClientPool, Downstream, LoginSession};

/// A request from its arrival to the start of its response.
pub(super) struct RequestContext<'a> {
    pub(super) shared: &'static SharedState,
    pub(super) caller: &'a CallerConnection,
    /// The request's head, which the steps change in place.
    pub(super) head: Box<Parts>,
    pub(super) client: OriginalClient,
    pub(super) record: RequestRecord,
    /// The client's `Proxy-Authorization`. Only a login gets it.
    pub(super) proxy_authorization: Option<Box<HeaderValue>>,
    /// An Ingress's changes to the response. They apply to the proxy's own responses too.
    pub(super) response_edits: Vec<HeaderEdit<HeaderValue>>,
}

/// The original client: the connection's peer, or the client that a trusted proxy in front names.
pub(super) struct OriginalClient {
    pub(super) address: IpAddr,
    pub(super) scheme: Scheme,
    /// The scheme that a trusted proxy names.
    pub(super) forwarded_scheme: Option<Scheme>,
    /// The value of `X-Forwarded-For`.
    pub(super) forwarded_for: HeaderValue,
    /// The value of `X-Real-IP`, if the peer is a trusted proxy.
    real_ip: Option<HeaderValue>,
    /// Whether the `X-Forwarded-` headers of a trusted proxy are passed on.
    pub(super) keeps_forwarded: bool,
}

/// The result of routing. It keeps its site alive, so a change of the tables does not affect the request.
pub(super) struct MatchedRoute {
    pub(super) mode: ProxyMode<ResolvedTicket>,
    pub(super) compiled: Arc<CompiledSite>,
    /// An index into both the site's rules and their plans.
    pub(super) rule_index: usize,
    pub(super) checked: CheckedRequest,
}

impl<'a> RequestContext<'a> {
    /// Begins the request's record and span. `mode` is absent if the mesh cannot identify the client.
    pub(super) fn new(
        shared: &'static SharedState,
        tables: &ActiveTables,
        caller: &'a CallerConnection,
        mode: Option<&ProxyMode<ResolvedTicket>>,
        mut head: Box<Parts>,
        started: Instant,
    ) -> Self {
        let mut interest = tables.enabled_sinks();
        if let Some(ProxyMode::Mesh(resolved)) = mode {
            interest.is_audited = resolved.info().checks.iter().any(|check| check.is_audited);
        }
        if tables.settings.otlp.is_some() {
            interest.span = SpanIds::begin(&mut head.headers, tables.settings.sample_percent);
        }

        let record = RequestRecord::new(&shared.observers, started, interest);
        let client = OriginalClient::of(caller, tables, &head.headers);
        let proxy_authorization = head.headers.get(header::PROXY_AUTHORIZATION).cloned().map(Box::new);
        Self { shared, caller, head, client, record, proxy_authorization, response_edits: Vec::new() }
    }

    /// The client, as a site's checks of its visitors need to know it.
    pub(super) fn site_client(&self, network: ClientNetwork) -> SiteClient {
        let is_forwarded = self.client.is_behind_trusted_proxy();
        let origin = if is_forwarded { ClientOrigin::Forwarded(self.client.address) } else { ClientOrigin::Peer };
        SiteClient { network, peer: self.caller.addresses.client.ip(), origin }
    }

    /// The client's logins that are bound to this connection, such as those of NTLM.
    pub(super) fn session(&self) -> LoginSession<'a> {
        LoginSession { logins: &self.caller.logins, client: self.client.address }
    }

    /// The client, as calls to instances need to know it.
    pub(super) fn downstream(&self, route: &'a MatchedRoute) -> Downstream<'a> {
        Downstream { addresses: self.caller.addresses, client_pool: route.client_pool(), session: self.session() }
    }

    /// Chooses the metrics for a request that reaches no service.
    pub(super) fn count_under_site(&mut self, route: &MatchedRoute) {
        match route.mode {
            ProxyMode::Site(_) | ProxyMode::Gateway { .. } => {
                self.record.count_under(route.compiled.series(&self.shared.observers))
            }
            // Routing has chosen the client's own metrics.
            ProxyMode::Mesh(_) => {}
        }
    }
}

impl OriginalClient {
    /// Identifies the client. The `X-Forwarded-` headers count only if the peer is a trusted proxy.
    fn of(caller: &CallerConnection, tables: &ActiveTables, headers: &HeaderMap) -> Self {
        let peer = caller.addresses.client.ip();
        let scheme = if caller.tls.is_some() { Scheme::Https } else { Scheme::Http };

        // The usual case: the peer is the client. A device always is, even in a trusted range.
        if !tables.is_intermediary(peer) {
            let forwarded_for = caller.address.clone();
            return Self {
                address: peer,
                scheme,
                forwarded_scheme: None,
                forwarded_for,
                real_ip: None,
                keeps_forwarded: false,
            };
        }

        let origin = forwarded::origin(headers, peer, &tables.settings.trusted);
        let forwarded_scheme = origin.is_https.map(|is_https| if is_https { Scheme::Https } else { Scheme::Http });

        // The request counts as HTTPS if either hop used TLS.
        let scheme = if origin.is_https == Some(true) { Scheme::Https } else { scheme };
        Self {
            address: origin.client,
            scheme,
            forwarded_scheme,
            forwarded_for: origin.chain,
            real_ip: HeaderValue::try_from(origin.client.to_string()).ok(),
            keeps_forwarded: tables.settings.keep_forwarded,
        }
    }

    pub(super) fn is_behind_trusted_proxy(&self) -> bool {
        self.real_ip.is_some()
    }

    /// Adds the headers that tell a backend about the client. Keeps the forwarded host and port if a trusted proxy set them.
    pub(super) fn add_forwarded_headers(&self, route: &MatchedRoute, headers: &mut HeaderMap) {
        let scheme = match self.scheme {
            Scheme::Https => const { HeaderValue::from_static("https") },
            Scheme::Http => const { HeaderValue::from_static("http") },
        };

        // Grow the map at most once for the five headers below.
        let _ = headers.try_reserve(5);
        headers.insert(forwarded::FOR, self.forwarded_for.clone());
        headers.insert(forwarded::PROTO, scheme);
        let host = headers.entry(forwarded::HOST).or_insert_with(|| route.checked.authority.clone());

        if !route.adds_header(&forwarded::PORT) {
            let port = self.called_port(host);
            headers.entry(forwarded::PORT).or_insert(port);
        }
        if !route.adds_header(&forwarded::REAL_IP) {
            // Without a proxy in front, `forwarded_for` is just the client's address.
            let real_ip = self.real_ip.as_ref().unwrap_or(&self.forwarded_for);
            headers.insert(forwarded::REAL_IP, real_ip.clone());
        }
    }

    /// The port in the client's URL. The listener may have another, behind a public address or a load balancer.
    fn called_port(&self, host: &HeaderValue) -> HeaderValue {
        let explicit_port = host.to_str().ok().and_then(|host| host.rsplit_once(':')?.1.parse().ok());

        // The usual ports need no allocation.
        match explicit_port.unwrap_or(self.scheme.port()) {
            80 => const { HeaderValue::from_static("80") },
            443 => const { HeaderValue::from_static("443") },
            port => port.into(),
        }
    }
}

impl MatchedRoute {
    pub(super) fn rule(&self) -> &Rule {
        &self.compiled.site.rules[self.rule_index]
    }

    pub(super) fn plan(&self) -> &RulePlan {
        &self.compiled.plans[self.rule_index]
    }

    /// Returns a filter for the request's trailers. Some servers merge them into the headers, so it removes the fields
    /// that the proxy sets, removes or matches on.
    pub(super) fn trailer_filter(&self) -> impl Fn(&mut HeaderMap) + Send + Sync + 'static + use<> {
        let compiled = Arc::clone(&self.compiled);
        let rule_index = self.rule_index;
        let mesh_overrides = match &self.mode {
            ProxyMode::Mesh(resolved) => Some(access::overrides(&resolved.info().checks)),
            ProxyMode::Site(_) | ProxyMode::Gateway { .. } => None,
        };

        move |trailers| {
            match mesh_overrides {
                Some(overrides) => forwarded::remove_alike(trailers, overrides),
                None => forwarded::remove_spoofable(trailers, &[]),
            }
            if compiled.authenticates {
                forwarded::remove_alike(trailers, &[forwarded::USER]);
            }

            if let Some(extras) = &compiled.plans[rule_index].nginx {
                extras.header_names.remove_others(trailers);
            }
            forwarded::remove_framing(trailers);
            forwarded::remove_alike(trailers, &compiled.identity);
            forwarded::remove_alike(trailers, &compiled.plans[rule_index].protected);
            remove_where(trailers, |name| compiled.site.reads_header(name));
        }
    }

    /// Whether the rule adds a value of its own, which a second one from the proxy would spoil.
    fn adds_header(&self, name: &HeaderName) -> bool {
        let Some(changes) = &self.rule().request_headers else { return false };
        changes.add.keys().any(|added| added.0 == name)
    }

    /// The client's own connections to instances. In the mesh they bear its address, so they cannot be shared.
    fn client_pool(&self) -> Option<&ClientPool> {
        match &self.mode {
            ProxyMode::Mesh(resolved) => Some(&resolved.ticket.client_pool),
            ProxyMode::Site(_) | ProxyMode::Gateway { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Kind, serve};

    #[tokio::test(start_paused = true)]
    async fn trailers_cannot_forge_what_the_proxy_sets_or_matches() {
        let (proxy, _backend) = serve(Kind::Site, "request_headers.set.x-tier = 'a'\n[[rule]]\nheader.x-beta = '1'");
        let (mut head, ()) = hyper::Request::new(()).into_parts();
        let route = MatchedRoute {
            mode: ProxyMode::Site(ClientNetwork::Host),
            compiled: Arc::clone(proxy.shared.tables.load().sites.find("web").unwrap()),
            rule_index: 1,
            checked: overlay_routes::normalise::framing(&mut head).unwrap(),
        };

        let mut trailers = HeaderMap::new();
        for name in ["host", "content-length", "x_real_ip", "x-tier", "x_beta", "x-checksum"] {
            trailers.insert(name, 1.into());
        }
        route.trailer_filter()(&mut trailers);
        assert_eq!(trailers.keys().collect::<Vec<_>>(), ["x-checksum"]);
    }
}
