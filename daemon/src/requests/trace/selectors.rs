//! The selectors by which a suggested rule names an end. A container's address changes at its next start, so it comes last.

use std::net::IpAddr;

use overlay_dataplane::{OwnerLocation, PacketTables};
use overlay_wire::policy::{FilterRule, Selector};

use super::PacketTracer;

/// The labels that usually say what a container is. Images bring many others, which unrelated containers share.
const USUAL_KEYS: [&str; 5] = ["proxy", "role", "app", "service", "tier"];

impl PacketTracer {
    /// The selector for one end of a flow between these two.
    pub(super) fn selector(&self, tables: &PacketTables, end: IpAddr, other: IpAddr) -> String {
        if let Some(name) = tables.policy.device_name(end) {
            return format!("device:{name}");
        }

        let view = self.gossip_view.view.load();
        let next_hop = |address| tables.spoke(address).map(OwnerLocation::Peer).or(tables.party(address).location);
        let is_plain = |address| matches!(next_hop(address), Some(OwnerLocation::Peer(peer)) if tables.peer(peer).is_none_or(|peer| !peer.authenticated));
        // Labels do not count over GRE or IPIP, and those of a pod say nothing without its namespace.
        let labels_count = !is_plain(end) && !is_plain(other) && self.directory().pod_at(end).is_none();
        let label = view.identities.labels(end).filter(|_| labels_count).and_then(|labels| {
            let mut keys = tables.policy.rules().iter().flat_map(label_keys).chain(USUAL_KEYS);
            keys.find_map(|key| {
                Some(Selector::Label { key: key.to_owned(), value: labels.get(key)?.to_string() }.to_string())
            })
        });

        let network = || view.networks.iter().find(|(_, network)| network.blocks().any(|block| block.contains(end)));
        label.or_else(|| network().map(|(name, _)| format!("net:{name}"))).unwrap_or_else(|| end.to_string())
    }
}

fn label_keys(rule: &FilterRule) -> impl Iterator<Item = &str> {
    [&rule.from, &rule.to]
        .into_iter()
        .filter_map(|end| if let Selector::Label { key, .. } = end { Some(key.as_str()) } else { None })
}
