//! Gives gossip the settings for relays, and passes on its requests for streams (WebSockets that carry datagrams where UDP is blocked).

use overlay_config::{Config, HttpProxy};
use overlay_routing::gossip::{Gossip, RelaySettings};

use crate::membership::SavedMembership;
use crate::state::streams::{StreamOrders, StreamTable};

/// Applies the settings. The listener and the proxy through which this host has joined count too.
pub(super) fn configure(gossip: &mut Gossip, table: &StreamTable, config: &Config, saved: Option<&SavedMembership>) {
    let (relay, saved) = (&config.relay, saved.and_then(|saved| saved.stream.as_ref()));
    gossip.set_relay_settings(RelaySettings {
        label: relay.label.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())),
        stream_port: relay
            .public_port
            .or(relay.listen.map(|at| at.port()))
            .filter(|_| relay.listen.is_some())
            .unwrap_or(0),
        listeners: relay.connect.iter().chain(saved.map(|saved| &saved.listener)).copied().collect(),
    });
    let proxy =
        relay.proxy.clone().or_else(|| saved?.proxy.as_ref()?.parse().ok()).or_else(HttpProxy::from_environment);
    table.orders.send_if_modified(|orders| std::mem::replace(&mut orders.proxy, proxy) != orders.proxy);
}

pub(super) fn request_streams(gossip: &Gossip, table: &StreamTable) {
    table.orders.send_if_modified(|StreamOrders { targets, .. }| {
        let has_changed = targets != gossip.desired_streams();
        if has_changed {
            *targets = gossip.desired_streams().to_vec();
        }
        has_changed
    });
}
