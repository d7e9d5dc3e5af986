//! Chooses among a rule's services: by a login on the connection, by the affinity cookie, or else by weight.

use std::sync::Arc;

use hyper::header::{self, HeaderMap, HeaderValue};
use overlay_routes::rewrite::Scheme;

use super::context::{MatchedRoute, RequestContext};
use super::mode::ProxyMode;
use super::variables;
use crate::clock::ms_at;
use crate::tables::CompiledBackend;
use crate::upstream::UpstreamInstance;

const COOKIE_ATTRIBUTES: &str = "Path=/; HttpOnly; SameSite=Lax";

/// The service that gets a request.
pub(super) struct ChosenBackend<'a> {
    pub(super) backend: &'a CompiledBackend,
    /// The instance that the client's cookie names, or that the request's key leads to.
    pub(super) sticky: Option<Arc<UpstreamInstance>>,
}

impl<'a> ChosenBackend<'a> {
    /// Chooses the service, and counts the request under it from now on.
    pub(super) fn choose(context: &mut RequestContext<'_>, route: &'a MatchedRoute) -> Self {
        let destination = Self::by_login(context, route)
            .or_else(|| Self::by_cookie(context, route))
            .unwrap_or_else(|| Self::by_weight(context, route));
        record_service(context, route, destination.backend);
        destination
    }

    /// The cookie that leads back to an instance, if the rule wants one and the client does not have it yet.
    pub(super) fn affinity_cookie(
        &self,
        route: &MatchedRoute,
        instance: &Arc<UpstreamInstance>,
        scheme: Scheme,
    ) -> Option<HeaderValue> {
        let name = &route.rule().affinity.as_ref()?.0;
        if self.sticky.as_ref().is_some_and(|sticky| Arc::ptr_eq(sticky, instance)) {
            return None;
        }

        let given = route.plan().nginx.as_ref().and_then(|extras| extras.cookie.as_ref());
        let attributes = given.map_or(COOKIE_ATTRIBUTES, |given| &given.text);
        let is_secure = scheme == Scheme::Https || given.is_some_and(|given| given.is_always_secure);
        let secure = if is_secure { "; Secure" } else { "" };
        HeaderValue::try_from(format!("{name}={}; {attributes}{secure}", instance.affinity_token)).ok()
    }

    fn by_login(context: &RequestContext<'_>, route: &'a MatchedRoute) -> Option<Self> {
        let backends = &route.plan().backends;
        if backends.len() < 2 {
            return None;
        }

        let now_ms = ms_at(context.record.started);
        let backend = backends.iter().find(|backend| context.session().instance(&backend.pool, now_ms).is_some())?;
        Some(Self { backend, sticky: None })
    }

    /// The cookie also keeps a client on its side of a canary, unless that side has lost all its weight.
    fn by_cookie(context: &RequestContext<'_>, route: &'a MatchedRoute) -> Option<Self> {
        let rule = route.rule();
        let token = cookie(&context.head.headers, &rule.affinity.as_ref()?.0)?;

        for (backend, (_, weight)) in route.plan().backends.iter().zip(&rule.to.0) {
            if *weight > 0
                && let Some(instance) = backend.pool.find_by_token(token, ms_at(context.record.started))
            {
                return Some(Self { backend, sticky: Some(instance) });
            }
        }
        None
    }

    fn by_weight(context: &RequestContext<'_>, route: &'a MatchedRoute) -> Self {
        let backend = match &*route.plan().backends {
            [only] => only,
            // An Ingress's second backend is its canary. A route's share must fail, as the Gateway API demands.
            [main, canary] if route.plan().nginx.is_some() && !(canary.is_valid && canary.pool.has_ready_member()) => {
                main
            }
            several => &several[route.rule().to.choose(fastrand::u32(..))],
        };

        let hash_by = route.plan().nginx.as_ref().and_then(|extras| extras.hash_by.as_ref());
        let key = hash_by.map(|text| variables::expand(text, context, route));
        let sticky = key.and_then(|key| backend.pool.find_by_key(&key, ms_at(context.record.started)));
        Self { backend, sticky }
    }
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let mut cookies = headers.get(header::COOKIE)?.as_bytes().split(|byte| *byte == b';');
    cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

fn record_service(context: &mut RequestContext<'_>, route: &MatchedRoute, backend: &CompiledBackend) {
    let RequestContext { shared, record, .. } = context;
    match &route.mode {
        ProxyMode::Site(_) | ProxyMode::Gateway { .. } => {
            record.count_under(backend.series(&route.compiled, &shared.observers));
            record.describe(|line| line.service = Some(backend.name.to_string()));
        }
        ProxyMode::Mesh(resolved) => {
            // Routing has chosen the metrics of the service that was called.
            if *backend.name != *route.compiled.name {
                record.count_under(&resolved.series(&backend.name, &shared.observers));
            }
            record.describe(|line| line.service = Some(resolved.service(&backend.name).to_owned()));
        }
    }
}
