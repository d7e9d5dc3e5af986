//! Chooses the gateways: the nodes that translate Services for members outside the cluster.
//!
//! A gateway stays one for as long as it can, because a change cuts the connections through it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_control::api::LedgerNode;
use overlay_wire::{HostId, Prefix};

use crate::admission::node::NodeSummary;
use crate::api::outermost;

/// How many gateways there are at most.
const MAX_GATEWAYS: usize = 3;
/// How long a gateway may be NotReady before another node replaces it. Members use the other gateways meanwhile.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Tracks how long gateways have been NotReady.
#[derive(Debug, Default)]
pub(super) struct GatewayChooser {
    not_ready: BTreeMap<HostId, Instant>,
}

impl GatewayChooser {
    /// Chooses the gateways. If any Node is labelled, only labelled ones are.
    pub(super) fn choose(&mut self, members: &[LedgerNode], nodes: &[&NodeSummary], now: Instant) -> Vec<HostId> {
        let is_restricted = nodes.iter().any(|node| node.is_labelled);
        let eligible = nodes.iter().filter(|node| node.is_labelled || !is_restricted);
        let eligible: BTreeMap<&str, &NodeSummary> =
            eligible.map(|node| (node.certificate_info.label.as_str(), *node)).collect();
        let before = std::mem::take(&mut self.not_ready);
        let mut ranked = Vec::new();
        for member in members {
            let Some(node) = eligible.get(member.node.label.as_str()) else { continue };
            let rank = match (member.is_gateway, node.is_ready) {
                (true, true) => 0,
                (false, true) => 1,
                (true, false) => {
                    let since = before.get(&member.host).copied().unwrap_or(now);
                    self.not_ready.insert(member.host, since);
                    if now.duration_since(since) < NOT_READY_TIMEOUT { 0 } else { 2 }
                }
                (false, false) => continue,
            };
            // Old nodes tend to stay, while an autoscaler's come and go.
            ranked.push((rank, node.created, &node.name, member.host));
        }
        ranked.sort_unstable();
        ranked.into_iter().take(MAX_GATEWAYS).map(|(.., host)| host).collect()
    }
}

/// At most `capacity` disjoint ranges that cover as many of the first of these as they can. A new range thus never pushes out
/// one that is in use.
pub(super) fn fitting_ranges(oldest_first: &[Prefix], capacity: usize) -> Vec<Prefix> {
    let mut widest = outermost(oldest_first.iter().copied());
    widest.sort_by_cached_key(|wide| oldest_first.iter().position(|range| wide.covers(range)));
    widest.truncate(capacity);
    widest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five Ready nodes, numbered by age.
    fn nodes() -> Vec<NodeSummary> {
        (0..5).map(|number| NodeSummary::example(&format!("n{number}"), number, &[])).collect()
    }

    fn choose(chooser: &mut GatewayChooser, nodes: &[NodeSummary], gateways: &[u8], now: Instant) -> Vec<u8> {
        let member = |(number, node): (u8, NodeSummary)| LedgerNode {
            host: HostId([number; 16]),
            node: node.certificate_info,
            is_gateway: gateways.contains(&number),
        };
        let members: Vec<_> = (0..).zip(self::nodes()).map(member).collect();
        let chosen = chooser.choose(&members, &nodes.iter().collect::<Vec<_>>(), now);
        let mut numbers: Vec<u8> = chosen.iter().map(|host| host.0[0]).collect();
        numbers.sort_unstable();
        numbers
    }

    #[test]
    fn gateways_stay_and_the_oldest_ready_nodes_fill_the_gaps() {
        let (mut chooser, mut nodes, now) = (GatewayChooser::default(), nodes(), Instant::now());
        assert_eq!(choose(&mut chooser, &nodes, &[], now), [0, 1, 2]);
        assert_eq!(choose(&mut chooser, &nodes, &[2, 3, 4], now), [2, 3, 4]);
        nodes[0].is_ready = false;
        nodes.pop();
        assert_eq!(choose(&mut chooser, &nodes, &[2, 3, 4], now), [1, 2, 3]);
    }

    #[test]
    fn gateway_that_stays_not_ready_is_replaced_if_another_node_can_be_had() {
        let (mut chooser, mut nodes, now) = (GatewayChooser::default(), nodes(), Instant::now());
        nodes[1].is_ready = false;
        assert_eq!(choose(&mut chooser, &nodes, &[0, 1, 2], now), [0, 1, 2]);
        assert_eq!(choose(&mut chooser, &nodes[..3], &[0, 1, 2], now + NOT_READY_TIMEOUT), [0, 1, 2]);
        assert_eq!(choose(&mut chooser, &nodes, &[0, 1, 2], now + NOT_READY_TIMEOUT), [0, 2, 3]);
    }

    #[test]
    fn oldest_ranges_fit_and_a_wide_one_stands_for_those_inside_it() {
        let ranges = |text| crate::settings::parse_ranges(text).unwrap();
        let all = ranges("10.99.0.0/24 fd96::/112 10.97.0.0/24 10.99.1.0/24 10.99.0.0/16");
        assert_eq!(fitting_ranges(&all, 2), ranges("10.99.0.0/16 fd96::/112"));
        assert_eq!(fitting_ranges(&all, 8).len(), 3);
    }

    #[test]
    fn labelled_nodes_are_the_only_gateways() {
        let mut nodes = nodes();
        nodes[4].is_labelled = true;
        assert_eq!(choose(&mut GatewayChooser::default(), &nodes, &[0, 1, 2], Instant::now()), [4]);
    }
}
