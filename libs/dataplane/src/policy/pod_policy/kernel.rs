//! The pod policy as plain lists, for flows that bypass the packet path or whose real ends it cannot see.
//!
//! The lists are made by asking [`NetworkPolicySet::judge`], once for each range of ports that the rules treat alike. They are sorted, so the
//! same policies and pods give equal lists. No proxy checks these flows, so a rule that limits requests allows none of them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{PolicyDirection, PolicyPorts, PolicyProtocol};
use overlay_wire::packet::protocol;

use super::{
    AddressEntry, CompiledPodPolicy, FlowAge, NetworkPolicySet, OtherEnd, OwningNode, PodClass, PodFlow, PodVerdict,
};
use crate::policy::bits::RuleBits;
use crate::policy::{FlowTuple, OpenPort};

/// The index of the gateway address in a node's prefix.
const GATEWAY: u128 = 3;

/// The first and the last port of a range. Unlike the ranges of hand-written rules, it may hold port 0.
pub type PortSpan = (u16, u16);

/// A path on which the kernel enforces a pod's ingress or egress policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KernelPath {
    /// From a pod to an address and port of its node, wherever the kernel then forwards the flow.
    ToNode,
    /// Into a pod, for overlay traffic whose destination the kernel has translated. The client counts as
    /// the gateway address (`.3`), as at a NodePort.
    FromOverlay,
    /// Into a pod, for a container of the same node that calls its hostPort.
    FromNeighbour,
}

impl KernelPath {
    /// All three.
    pub const ALL: [Self; 3] = [Self::ToNode, Self::FromOverlay, Self::FromNeighbour];
}

/// Pods whose policy lets the same flows pass. It drops all others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PodGroup {
    /// Their addresses, ascending.
    pub pods: Vec<IpAddr>,
    /// The allowed traffic. No flow matches more than one.
    pub permits: Vec<PodPermit>,
}

/// Flows that pass a pod's policy.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PodPermit {
    /// Their protocol and ports.
    pub traffic: Arc<PermitTraffic>,
    /// The addresses at their other end, ascending; `None` for any.
    pub others: Option<Vec<IpAddr>>,
}

/// The protocol and ports of a [`PodPermit`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PermitTraffic {
    /// `None` stands for all protocols that a policy cannot name.
    pub protocol: Option<PolicyProtocol>,
    /// The destination port ranges, sorted and disjoint.
    pub ports: Vec<PortSpan>,
    /// Whether it passes only because the policy that denies it is on audit.
    pub is_audited: bool,
}

/// The addresses of one node, with their pods.
pub(in crate::policy) struct PodsOnNode<'a> {
    pod_policy: &'a CompiledPodPolicy,
    entries: BTreeMap<IpAddr, &'a AddressEntry>,
}

impl<'a> PodsOnNode<'a> {
    pub(in crate::policy) fn of(pod_policy: &'a CompiledPodPolicy) -> Self {
        let own = pod_policy
            .entries
            .iter()
            .filter(|(address, _)| pod_policy.prefixes.lookup(**address) == Some(&OwningNode::ThisNode));
        Self { pod_policy, entries: own.map(|(address, entry)| (*address, entry)).collect() }
    }

    /// The groups for [`KernelPath::ToNode`].
    pub(in crate::policy) fn towards_node(&self, own_addresses: &[IpAddr]) -> Vec<PodGroup> {
        let mut calculator = TrafficCalculator::new(&self.pod_policy.policies, PolicyDirection::Egress);
        let mut by_class = HashMap::new();
        self.groups(PolicyDirection::Egress, |_, class| {
            let permits_of_class = || permits(own_addresses.iter().map(|own| (*own, calculator.traffic(class, *own))));
            by_class.entry(std::ptr::from_ref(class)).or_insert_with(permits_of_class).clone()
        })
    }

    /// The groups for [`KernelPath::FromOverlay`].
    pub(in crate::policy) fn entered_from_overlay(&self) -> Vec<PodGroup> {
        let mut calculator = TrafficCalculator::new(&self.pod_policy.policies, PolicyDirection::Ingress);
        self.groups(PolicyDirection::Ingress, |pod, class| {
            let gateway = self.pod_policy.prefixes.lookup_entry(pod).and_then(|(prefix, _)| prefix.nth(GATEWAY));
            let traffic = gateway.into_iter().flat_map(|gateway| calculator.traffic(class, gateway));
            traffic.map(|traffic| PodPermit { traffic, others: None }).collect()
        })
    }

    /// The groups for [`KernelPath::FromNeighbour`]. `targets` are the destinations of published ports, ascending.
    pub(in crate::policy) fn entered_by_neighbours(&self, targets: &[OpenPort]) -> Vec<PodGroup> {
        self.groups(PolicyDirection::Ingress, |pod, class| {
            let own: Vec<&OpenPort> = targets.iter().filter(|(_, address, _)| *address == pod).collect();
            let clients = self.entries.iter().filter(|(client, _)| client.is_ipv4() == pod.is_ipv4());
            permits(clients.map(|(client, entry)| {
                let other = match entry {
                    AddressEntry::Pod(_, class) => OtherEnd::Pod(class),
                    AddressEntry::Other => OtherEnd::Address,
                    AddressEntry::Awaited => OtherEnd::Unknown,
                };
                let mut passing = AllowedPorts::default();
                for &&(protocol, dst, dst_port) in &own {
                    let Some(named) = PolicyProtocol::from_number(protocol) else { continue };
                    let tuple = FlowTuple { src: *client, dst, protocol, src_port: 0, dst_port };
                    let judge = || {
                        self.pod_policy.policies.judge_without_proxy(
                            PolicyDirection::Ingress,
                            class,
                            other,
                            &nameless(&tuple),
                        )
                    };
                    // A pod always reaches itself.
                    let verdict = if *client == pod { PodVerdict::Open } else { judge() };
                    passing.insert(Some(named), (dst_port, dst_port), verdict);
                }
                (*client, passing.into_traffic())
            }))
        })
    }

    /// Groups the pods that a policy applies to in one direction. Nothing passes for a pod whose labels are awaited.
    fn groups(
        &self,
        direction: PolicyDirection,
        mut permits_of: impl FnMut(IpAddr, &PodClass) -> Vec<PodPermit>,
    ) -> Vec<PodGroup> {
        let mut groups: BTreeMap<Vec<PodPermit>, Vec<IpAddr>> = BTreeMap::new();
        for (address, entry) in &self.entries {
            let permits = match entry {
                AddressEntry::Pod(_, class) if class.is_subject(direction) => permits_of(*address, class),
                AddressEntry::Awaited => Vec::new(),
                AddressEntry::Pod(..) | AddressEntry::Other => continue,
            };
            groups.entry(permits).or_default().push(*address);
        }
        groups.into_iter().map(|(permits, pods)| PodGroup { pods, permits }).collect()
    }
}

/// Regroups the traffic allowed per address into one permit per kind of traffic.
fn permits(by_address: impl Iterator<Item = (IpAddr, Vec<Arc<PermitTraffic>>)>) -> Vec<PodPermit> {
    let mut by_traffic: BTreeMap<Arc<PermitTraffic>, Vec<IpAddr>> = BTreeMap::new();
    for (address, passing) in by_address {
        passing.into_iter().for_each(|traffic| by_traffic.entry(traffic).or_default().push(address));
    }
    let permit = |(traffic, mut others): (_, Vec<IpAddr>)| {
        others.sort_unstable();
        others.dedup();
        PodPermit { traffic, others: Some(others) }
    };
    by_traffic.into_iter().map(permit).collect()
}

/// A flow to which no domain name applies.
fn nameless(tuple: &FlowTuple) -> PodFlow<'_> {
    PodFlow { tuple, age: FlowAge::New, names: None }
}

/// Collects the ports that pass, by protocol and by whether they are audited.
#[derive(Default)]
struct AllowedPorts(BTreeMap<(Option<PolicyProtocol>, bool), Vec<PortSpan>>);

impl AllowedPorts {
    /// The ranges of a protocol must come in ascending order.
    fn insert(&mut self, protocol: Option<PolicyProtocol>, (first, last): PortSpan, verdict: PodVerdict) {
        if !verdict.allows() {
            return;
        }
        let ranges = self.0.entry((protocol, matches!(verdict, PodVerdict::Audited(_)))).or_default();
        match ranges.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last,
            _ => ranges.push((first, last)),
        }
    }

    fn into_traffic(self) -> Vec<Arc<PermitTraffic>> {
        let traffic = |((protocol, is_audited), ports)| Arc::new(PermitTraffic { protocol, ports, is_audited });
        self.0.into_iter().map(traffic).collect()
    }
}

/// Computes the traffic that is allowed in one direction between pods and non-pod addresses.
struct TrafficCalculator<'a> {
    policies: &'a NetworkPolicySet,
    direction: PolicyDirection,
    /// Cached results. Pods mostly differ in rules about other pods, which do not matter here.
    known: HashMap<VerdictKey, Vec<Arc<PermitTraffic>>>,
}

/// The inputs that determine the verdicts between a pod and an address.
#[derive(PartialEq, Eq, Hash)]
struct VerdictKey {
    address: IpAddr,
    /// If the pod is isolated, whether that is on audit.
    isolation: Option<bool>,
    /// The pod's rules that may match the address.
    rules: Vec<u32>,
    named_ports: Vec<((PolicyProtocol, u16), RuleBits)>,
}

impl<'a> TrafficCalculator<'a> {
    fn new(policies: &'a NetworkPolicySet, direction: PolicyDirection) -> Self {
        Self { policies, direction, known: HashMap::new() }
    }

    fn traffic(&mut self, subject: &PodClass, address: IpAddr) -> Vec<Arc<PermitTraffic>> {
        let verdict_key = self.verdict_key(subject, address);
        if let Some(known) = self.known.get(&verdict_key) {
            return known.clone();
        }
        let ask = |protocol, dst_port| {
            // The policy looks only at the address of the other end.
            let tuple = FlowTuple { src: address, dst: address, protocol, src_port: 0, dst_port };
            self.policies.judge_without_proxy(self.direction, subject, OtherEnd::Address, &nameless(&tuple))
        };
        let mut passing = AllowedPorts::default();
        passing.insert(None, (0, u16::MAX), ask(protocol::ICMP, 0));
        for protocol in PolicyProtocol::ALL {
            let edges = self.port_edges(&verdict_key, protocol);
            let lasts = edges.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
            for (first, last) in edges.iter().zip(lasts) {
                passing.insert(Some(protocol), (*first, last), ask(protocol.number(), *first));
            }
        }
        self.known.entry(verdict_key).or_insert(passing.into_traffic()).clone()
    }

    fn verdict_key(&self, subject: &PodClass, address: IpAddr) -> VerdictKey {
        let (list, class) = (self.policies.list(self.direction), &subject.0[self.direction as usize]);
        let naming: Vec<&RuleBits> = list.blocks_of(address).chain([&list.for_anyone]).collect();
        VerdictKey {
            address,
            isolation: class.isolation.map(|isolation| isolation.is_audited),
            rules: class.as_subject.iter().filter(|rule| naming.iter().any(|rules| rules.contains(*rule))).collect(),
            // A port's name is looked up in the destination.
            named_ports: if self.direction == PolicyDirection::Ingress {
                class.named_ports.clone()
            } else {
                Vec::new()
            },
        }
    }

    /// The first ports of the ranges within which all ports are treated alike, ascending from 0.
    fn port_edges(&self, verdict_key: &VerdictKey, protocol: PolicyProtocol) -> Vec<u16> {
        let list = self.policies.list(self.direction);
        let rule = |number: &u32| self.policies.rule(self.direction, list.rules.get(*number as usize)?.origin);
        let ports = verdict_key.rules.iter().filter_map(rule).flat_map(|rule| &rule.ports);
        let numbered = ports.filter_map(|ports| match *ports {
            PolicyPorts::Numbered { protocol, first, last } => Some((protocol, first, last)),
            PolicyPorts::All | PolicyPorts::Named { .. } => None,
        });
        let named = verdict_key.named_ports.iter().map(|&((protocol, port), _)| (protocol, port, port));
        let ranges = numbered.chain(named).filter(|(own, ..)| *own == protocol);
        let mut edges: Vec<u16> =
            ranges.flat_map(|(_, first, last)| [first, last.wrapping_add(1)]).chain([0]).collect();
        edges.sort_unstable();
        edges.dedup();
        edges
    }
}
