//! Routes a request among the listeners at one port of a Kubernetes Gateway.
//!
//! The host chooses a listener. Several of its sites may cover that host, so site and rule are found together.

use std::sync::Arc;

use overlay_routes::gateway::{self, ANY_HOST, ListenerMode as ListenerProtocol};
use overlay_routes::normalise::{CheckedRequest, PathForm};
use overlay_routes::{Reason, forwarded};

use super::{record_match, remove_spoofable};
use crate::request::caller::CallerConnection;
use crate::request::context::{MatchedRoute, RequestContext};
use crate::request::ingress;
use crate::request::mode::ProxyMode;
use crate::response::EarlyResponse;
use crate::tables::{ActiveTables, CompiledSite, GatewayListener, ListenerTable, PortKey};

pub(super) fn route(
    context: &mut RequestContext<'_>,
    tables: &ActiveTables,
    mut port: u16,
    mut checked: CheckedRequest,
) -> Result<MatchedRoute, EarlyResponse> {
    let listeners = &tables.listeners;
    let mut listener = listeners.find(PortKey::Tcp(port), checked.host()).ok_or(Reason::NoSite)?;
    check_connection(context.caller, listeners, port, listener)?;

    // Behind a trusted proxy, an Ingress's rules are those for the client's scheme, whichever port that proxy calls.
    if let Some(scheme) = context.client.forwarded_scheme
        && serves_ingress(listener, checked.host())
    {
        context.client.scheme = scheme;
        port = scheme.port();
        listener = listeners.find(PortKey::Tcp(port), ANY_HOST).ok_or(Reason::NoSite)?;
    }

    let received_chain = context.head.headers.get(forwarded::FOR).cloned();
    let (compiled, rule_index) = choose_rule(context, listener, &mut checked, tables.settings.normalise_paths)?;

    let route = MatchedRoute { mode: ProxyMode::Gateway { port }, compiled, rule_index, checked };
    ingress::begin(context, &route, received_chain)?;
    Ok(route)
}

fn serves_ingress(listener: &GatewayListener, host: &str) -> bool {
    listener.sites.find(host).and_then(|compiled| compiled.plans.first()).is_some_and(|plan| plan.nginx.is_some())
}

/// A connection serves only the listener for which it was made.
fn check_connection(
    caller: &CallerConnection,
    listeners: &ListenerTable,
    port: u16,
    listener: &GatewayListener,
) -> Result<(), Reason> {
    let fits = match &caller.tls {
        None => listener.protocol == ListenerProtocol::Http,
        Some(tls) => {
            let by_server_name = listeners.find(PortKey::Tcp(port), tls.server_name.as_deref().unwrap_or_default());
            listener.protocol == ListenerProtocol::Https
                && by_server_name.is_some_and(|named| std::ptr::eq(named, listener))
                && tls.client_auth == listener.keys.client_auth_id()
        }
    };
    if fits { Ok(()) } else { Err(Reason::Misdirected) }
}

/// Tries the sites that cover the host, the narrowest first, and returns one with the index of its rule.
fn choose_rule(
    context: &mut RequestContext<'_>,
    listener: &GatewayListener,
    checked: &mut CheckedRequest,
    paths: PathForm,
) -> Result<(Arc<CompiledSite>, usize), Reason> {
    let as_received = checked.clone();
    let host = as_received.host();
    for compiled in listener.sites.covering(host) {
        remove_spoofable(context, compiled);
    }

    let candidates = listener.sites.covering(host);
    let head = &mut context.head;
    let found = gateway::route(candidates, |compiled| (&compiled.site, compiled.falls_through), head, checked, paths);
    let (compiled, rule_index) = found.ok_or(Reason::NoSite)?;
    record_match(context, compiled, &rule_index);
    if let Ok(index) = rule_index {
        context.record.count_under_route(&compiled.site.rules[index]);
    }

    // HSTS holds for a whole host, so a request without a rule takes it from the widest one.
    let plan = rule_index.map_or(compiled.plans.last(), |index| compiled.plans.get(index));
    if let Some(extras) = plan.and_then(|plan| plan.nginx.as_ref()) {
        ingress::promise_https(context, extras);
    }

    Ok((Arc::clone(compiled), rule_index?))
}
