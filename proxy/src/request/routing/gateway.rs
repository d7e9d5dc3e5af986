//! Routes a request among the listeners at one port of a Kubernetes Gateway.
//!
//! The host chooses a listener. Several of its sites may cover that host, so site and rule are found together.

use std::sync::Arc;

use overlay_routes::gateway::{self, Mode as ListenerProtocol};
use overlay_routes::normalise::Checked;
use overlay_routes::{Reason, forwarded};

use super::record_match;
use crate::request::caller::Caller;
use crate::request::context::{RequestContext, Route};
use crate::request::mode::Mode;
use crate::response::EarlyResponse;
use crate::tables::{CompiledSite, GatewayListener, Listeners, PortKey};

pub(super) fn route(
    context: &mut RequestContext<'_>,
    listeners: &Listeners,
    port: u16,
    checked: Checked,
) -> Result<Route, EarlyResponse> {
    let listener = listeners.find(PortKey::Tcp(port), checked.host()).ok_or(Reason::NoSite)?;
    check_connection(context.caller, listeners, port, listener)?;
    let (compiled, rule_index) = choose_rule(context, listener, checked.host())?;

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
    host: &str,
) -> Result<(Arc<CompiledSite>, usize), Reason> {
    for compiled in listener.sites.covering(host) {
        forwarded::remove_claims(&mut context.head.headers, &compiled.identity);
    }

    let candidates = listener.sites.covering(host);
    let found = gateway::find(candidates, |compiled| (&compiled.site, compiled.falls_through), &context.head);
    let (compiled, rule_index) = found.ok_or(Reason::NoSite)?;
    record_match(context, compiled, &rule_index);

    Ok((Arc::clone(compiled), rule_index?))
}
