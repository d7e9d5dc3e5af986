//! Writes the rule that would allow a refused flow, for `trace` and `flow watch`.

use std::net::IpAddr;

use overlay_dataplane::{DefaultReason, FlowTuple, OwnerLocation, PacketTables};
use overlay_wire::kubernetes::pod_of;
use overlay_wire::policy::{FilterRule, RuleProtocol, Selector};

use crate::ClusterView;

/// The labels that usually say what a container is. Images bring many others, which unrelated containers share.
const USUAL_KEYS: [&str; 5] = ["proxy", "role", "app", "service", "tier"];

/// The rule that allows a flow between two selectors.
#[must_use]
pub fn allowing_line(protocol: u8, port: u16, from: &str, to: &str) -> String {
    let kind = RuleProtocol::Number(protocol);
    let service = if kind.has_ports() { format!("{kind}/{port}") } else { kind.to_string() };
    format!("allow {service} from {from} to {to}")
}

/// Whether a rule can allow what the default refuses for this reason.
#[must_use]
pub fn yields_to_rule(reason: DefaultReason) -> bool {
    !matches!(
        reason,
        DefaultReason::Internal
            | DefaultReason::DeviceExpired
            | DefaultReason::DeviceUnreserved
            | DefaultReason::DeviceUnknownToProxy
    )
}

impl ClusterView {
    /// The rule that allows a flow.
    #[must_use]
    pub fn allowing_rule(&self, tables: &PacketTables, flow: &FlowTuple) -> String {
        let (from, to) = (self.selector(tables, flow.src, flow.dst), self.selector(tables, flow.dst, flow.src));
        allowing_line(flow.protocol, flow.dst_port, &from, &to)
    }

    /// The selector for one end of a flow between these two. A container's address changes at its next start, so it comes last.
    #[must_use]
    pub fn selector(&self, tables: &PacketTables, end: IpAddr, other: IpAddr) -> String {
        if let Some(name) = tables.policy.device_name(end) {
            return format!("device:{name}");
        }

        let is_plain = |address| match tables.spoke(address).map(OwnerLocation::Peer).or(tables.party(address).location)
        {
            Some(OwnerLocation::Peer(peer)) => tables.peer(peer).is_none_or(|peer| !peer.authenticated),
            Some(OwnerLocation::Local) | None => false,
        };
        // No label allows anything over GRE or IPIP, and those of a pod say nothing without its namespace.
        let labels = self.identities.labels(end).filter(|labels| pod_of(labels).is_none());
        let label = labels.filter(|_| !is_plain(end) && !is_plain(other)).and_then(|labels| {
            let mut keys = tables.policy.rules().iter().flat_map(label_keys).chain(USUAL_KEYS);
            keys.find_map(|key| {
                Some(Selector::Label { key: key.to_owned(), value: labels.get(key)?.clone() }.to_string())
            })
        });

        let network = || self.networks.iter().find(|(_, network)| network.blocks().any(|block| block.contains(end)));
        label.or_else(|| network().map(|(name, _)| format!("net:{name}"))).unwrap_or_else(|| end.to_string())
    }
}

fn label_keys(rule: &FilterRule) -> impl Iterator<Item = &str> {
    [&rule.from, &rule.to]
        .into_iter()
        .filter_map(|end| if let Selector::Label { key, .. } = end { Some(key.as_str()) } else { None })
}
