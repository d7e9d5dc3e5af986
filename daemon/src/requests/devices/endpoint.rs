//! Chooses the endpoint for a device's file. A WireGuard client takes only one.

use std::net::{IpAddr, SocketAddr};

use overlay_config::{Config, ConfiguredEndpoint};
use overlay_routing::gossip::is_private;

use crate::state::gossip_view::GossipView;

/// Returns the endpoint that works from the most places, and a note if there are places where it does not.
pub(super) fn choose(config: &Config, gossip_view: &GossipView) -> Option<(ConfiguredEndpoint, Option<String>)> {
    if let Some(name) = config.own_names().next() {
        return Some((ConfiguredEndpoint::Name(name.clone()), None));
    }

    let port = config.overlay.listen_port;
    let own = gossip_view.own_endpoints.load();
    let mut candidates = config.node.endpoints.clone();

    if candidates.is_empty() {
        candidates.extend(own.iter());
        // The port that members see at a NAT is open only to them, and does not last.
        candidates.extend(gossip_view.view.load().outside.iter().map(|seen| SocketAddr::new(seen.ip(), port)));
    }
    let best = candidates.into_iter().min_by_key(|endpoint| rank(endpoint.ip()))?;

    let doubt = if is_private(best.ip()) {
        Some("is a private address, which the device reaches only from this host's network".to_owned())
    } else if config.node.endpoints.is_empty() && !own.contains(&best) {
        Some(format!("belongs to a router, which has to forward UDP port {port} to this host"))
    } else if best.is_ipv6() {
        Some("works only where the device has IPv6".to_owned())
    } else {
        None
    };
    let note = doubt.map(|doubt| format!("the file's Endpoint {best} {doubt}; --endpoint gives another"));
    Some((ConfiguredEndpoint::Address(best), note))
}

/// Sorts public addresses first, and then IPv4.
fn rank(address: IpAddr) -> impl Ord {
    (is_private(address), address.is_ipv6())
}
