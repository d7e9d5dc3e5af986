//! The state of one request, which the steps of the pipeline share.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use overlay_routes::normalise::Checked;
use overlay_routes::rewrite::Scheme;
use overlay_routes::values::is_in;
use overlay_routes::{Rule, forwarded};
use tokio::time::Instant;

use super::caller::Caller;
use super::mode::Mode;
use crate::observe::{Record, SpanIds};
use crate::shared::Shared;
use crate::tables::{CompiledSite, RulePlan, Tables};
use crate::tickets::ResolvedTicket;
use crate::upstream::{ClientPool, Downstream, Session};

/// A request from its arrival to the start of its response.
pub(super) struct RequestContext<'a> {
    pub(super) shared: &'static Shared,
    pub(super) caller: &'a Caller,
    /// The request's head, which the steps change in place.
    pub(super) head: Parts,
    pub(super) client: Client,
    pub(super) record: Record,
}

/// The original client: the connection's peer, or whoever a trusted proxy in front names.
pub(super) struct Client {
    pub(super) address: IpAddr,
    pub(super) scheme: Scheme,
    /// The value of `X-Forwarded-For`.
    forwarded_for: HeaderValue,
}

/// The result of routing. It keeps its site alive, so a change of the tables does not affect the request.
pub(super) struct Route {
    pub(super) mode: Mode<ResolvedTicket>,
    pub(super) compiled: Arc<CompiledSite>,
    pub(super) rule_index: usize,
    pub(super) checked: Checked,
}

impl<'a> RequestContext<'a> {
    /// Begins the request's record and span. `mode` is absent if the mesh cannot identify the client.
    pub(super) fn new(
        shared: &'static Shared,
        tables: &Tables,
        caller: &'a Caller,
        mode: Option<&Mode<ResolvedTicket>>,
        mut head: Parts,
        started: Instant,
    ) -> Self {
        let mut interest = tables.interest();
        if let Some(Mode::Mesh(resolved)) = mode {
            interest.is_audited = resolved.info().checks.iter().any(|check| check.is_audited);
        }
        if tables.settings.otlp.is_some() {
            interest.span = SpanIds::begin(&mut head.headers, tables.settings.sample_percent);
        }

        let record = Record::new(&shared.observers, started, interest);
        let client = Client::of(caller, tables, &head.headers);
        Self { shared, caller, head, client, record }
    }

    pub(super) fn session(&self) -> Session<'a> {
        Session { logins: &self.caller.logins, client: self.client.address }
    }

    /// The client, as calls to instances need to know it.
    pub(super) fn downstream(&self, route: &'a Route) -> Downstream<'a> {
        Downstream { ends: self.caller.ends, client_pool: route.client_pool(), session: self.session() }
    }

    /// Chooses the metrics for a request that reaches no service.
    pub(super) fn count_under_site(&mut self, route: &Route) {
        match route.mode {
            Mode::Site(_) | Mode::Gateway { .. } => {
                self.record.count_under(route.compiled.series(&self.shared.observers))
            }
            // Routing has chosen the client's own metrics.
            Mode::Mesh(_) => {}
        }
    }
}

impl Client {
    fn of(caller: &Caller, tables: &Tables, headers: &HeaderMap) -> Self {
        let peer = caller.ends.client.ip();
        let scheme = if caller.tls.is_some() { Scheme::Https } else { Scheme::Http };
        if !is_in(&tables.settings.trusted, peer) {
            return Self { address: peer, scheme, forwarded_for: caller.address.clone() };
        }

        let origin = forwarded::origin(headers, peer, &tables.settings.trusted);
        let scheme = if origin.is_https == Some(true) { Scheme::Https } else { scheme };
        Self { address: origin.client, scheme, forwarded_for: origin.chain }
    }

    /// Adds the headers that tell a backend about the client.
    pub(super) fn add_forwarded_headers(&self, route: &Route, headers: &mut HeaderMap) {
        let scheme = match self.scheme {
            Scheme::Https => const { HeaderValue::from_static("https") },
            Scheme::Http => const { HeaderValue::from_static("http") },
        };
        headers.insert(forwarded::FOR, self.forwarded_for.clone());
        headers.insert(forwarded::PROTO, scheme);
        headers.insert(forwarded::HOST, route.checked.authority.clone());

        if route.plan().sends_real_ip
            && let Ok(address) = HeaderValue::try_from(self.address.to_string())
        {
            headers.insert(forwarded::REAL_IP, address);
        }
    }
}

impl Route {
    pub(super) fn rule(&self) -> &Rule {
        &self.compiled.site.rules[self.rule_index]
    }

    pub(super) fn plan(&self) -> &RulePlan {
        &self.compiled.plans[self.rule_index]
    }

    fn client_pool(&self) -> Option<&ClientPool> {
        match &self.mode {
            Mode::Mesh(resolved) => Some(&resolved.ticket.client_pool),
            Mode::Site(_) | Mode::Gateway { .. } => None,
        }
    }
}
