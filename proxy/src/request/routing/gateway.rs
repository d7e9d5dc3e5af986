//! Routes a request among the listeners at one port of a Kubernetes Gateway.
//!
//! The host chooses a listener. Several of its sites may cover that host, so site and rule are found together.

use std::sync::Arc;

use overlay_routes::Reason;
use overlay_routes::gateway::{self, Mode as ListenerProtocol};
use overlay_routes::normalise::{Checked, Paths};

use super::{record_match, remove_claims};
use crate::request::caller::Caller;
use crate::request::context::{RequestContext, Route};
use crate::request::mode::Mode;
use crate::response::EarlyResponse;
use crate::tables::{CompiledSite, GatewayListener, Listeners, PortKey, Tables};

pub(super) fn route(
    context: &mut RequestContext<'_>,
    tables: &Tables,
    port: u16,
    mut checked: Checked,
) -> Result<Route, EarlyResponse> {
    let listeners = &tables.listeners;
    let listener = listeners.find(PortKey::Tcp(port), checked.host()).ok_or(Reason::NoSite)?;
    check_connection(context.caller, listeners, port, listener)?;
    let (compiled, rule_index) = choose_rule(context, listener, &mut checked, tables.settings.normalise_paths)?;

    Ok(Route { mode: Mode::Gateway { port }, compiled, rule_index, checked })
}

/// A connection serves only the listener for which it was made.
fn check_connection(
    caller: &Caller,
    listeners: &Listeners,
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
    checked: &mut Checked,
    paths: Paths,
) -> Result<(Arc<CompiledSite>, usize), Reason> {
    let as_received = checked.clone();
    let host = as_received.host();
    for compiled in listener.sites.covering(host) {
        remove_claims(context, compiled);
    }

    let candidates = listener.sites.covering(host);
    let head = &mut context.head;
    let found = gateway::route(candidates, |compiled| (&compiled.site, compiled.falls_through), head, checked, paths);
    let (compiled, rule_index) = found.ok_or(Reason::NoSite)?;
    record_match(context, compiled, &rule_index);

    Ok((Arc::clone(compiled), rule_index?))
}
