//! Ports that the host's owner has published. Unless the policy has `default deny` or `published closed`, they are open to everybody
//! whom no rule refuses.
//! A port's *target* is the container address and port to which it leads.
//!
//! The kernel has translated such a packet before it comes here, so its destination is the container. A packet from
//! outside the overlay gets this far only through a translation on this host, because the kernel takes no overlay
//! address from outside. Networks behind a member count as outside, but they may send to overlay addresses themselves,
//! so a port published for the host alone stays closed to them. Containers are not let in by this at the target's own
//! address: between them the policy decides.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use overlay_wire::policy::{DefaultPolicy, FilterAction};

use super::learned_names::FlowAge;
use super::{CompiledPolicy, DecidedBy, DefaultReason, FilterDecision, FlowTuple, LabelUse};
use crate::end::EndClass;

/// The ports of the service address (`.2`) that the translator uses. The kernel masks with higher ones.
pub const TRANSLATOR_PORTS: std::ops::Range<u16> = 1024..32_768;

/// One published port: protocol, address, port.
pub type OpenPort = (u8, IpAddr, u16);

/// A published port on a host's underlay addresses: the same at its overlay address, and the one address that it is bound to, if any.
pub type UnderlayPort = (OpenPort, Option<IpAddr>);

/// The published ports of this host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PublishedPortTable {
    targets: Vec<OpenPort>,
    open_to_networks: Vec<OpenPort>,
    host: Vec<OpenPort>,
    snat_addresses: Vec<IpAddr>,
    /// The targets of public addresses.
    exposed: Vec<OpenPort>,
    /// The target of each of `host`.
    target_by_host_port: BTreeMap<OpenPort, SocketAddr>,
    /// The targets of the ports on the host's underlay addresses.
    target_by_underlay_port: BTreeMap<UnderlayPort, SocketAddr>,
}

impl PublishedPortTable {
    /// `targets` are the destinations of ports on this host, each with whether others besides the host can reach the
    /// port. `host` are the same ports on the host's overlay addresses. `snat_addresses` are the addresses that replace
    /// those of local containers which connect through the host's address or a service's.
    #[must_use]
    pub fn new(mut targets: Vec<(OpenPort, bool)>, mut host: Vec<OpenPort>, mut snat_addresses: Vec<IpAddr>) -> Self {
        snat_addresses.sort_unstable();
        targets.sort_unstable();
        host.sort_unstable();
        let open_to_networks =
            targets.iter().filter(|(_, is_reached)| *is_reached).map(|(target, _)| *target).collect();
        Self {
            targets: targets.into_iter().map(|(target, _)| target).collect(),
            open_to_networks,
            host,
            snat_addresses,
            exposed: Vec::new(),
            target_by_host_port: BTreeMap::new(),
            target_by_underlay_port: BTreeMap::new(),
        }
    }

    /// The same with the target of each port on the host's overlay addresses.
    #[must_use]
    pub fn with_leads(self, target_by_host_port: BTreeMap<OpenPort, SocketAddr>) -> Self {
        Self { target_by_host_port, ..self }
    }

    /// The same with the target of each port on the host's underlay addresses.
    #[must_use]
    pub fn with_underlay_leads(self, target_by_underlay_port: BTreeMap<UnderlayPort, SocketAddr>) -> Self {
        Self { target_by_underlay_port, ..self }
    }

    /// The same with further destinations, to which a public address leads clients.
    #[must_use]
    pub fn with_targets(mut self, targets: &[OpenPort]) -> Self {
        for list in [&mut self.targets, &mut self.open_to_networks, &mut self.exposed] {
            list.extend(targets);
            list.sort_unstable();
        }
        self
    }

    /// The destinations of the ports, ascending.
    pub(super) fn targets(&self) -> &[OpenPort] {
        &self.targets
    }

    /// Whether an address stands in for clients that reach a local container through the host.
    pub(super) fn is_snat_address(&self, address: IpAddr) -> bool {
        self.snat_addresses.binary_search(&address).is_ok()
    }

    /// Whether a published port admits the flow.
    #[inline]
    pub(super) fn admits(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> bool {
        let opening = (tuple.protocol, tuple.dst, tuple.dst_port);
        let is_inside = matches!(from, EndClass::Member | EndClass::Foreign) && !self.is_snat_address(tuple.src);
        match to {
            EndClass::Host => self.host.binary_search(&opening).is_ok(),
            // Traffic from the host to its containers bypasses this filter, and the kernel's does not open their own addresses.
            EndClass::Member if from == EndClass::Host => false,
            EndClass::Member if from == EndClass::Behind => self.open_to_networks.binary_search(&opening).is_ok(),
            EndClass::Member if !is_inside => self.targets.binary_search(&opening).is_ok(),
            EndClass::Member | EndClass::Behind | EndClass::Foreign | EndClass::Outside => false,
        }
    }
}

/// The ports of several hosts together. Their addresses keep them apart.
impl FromIterator<Self> for PublishedPortTable {
    fn from_iter<T: IntoIterator<Item = Self>>(hosts: T) -> Self {
        let mut all = Self::default();
        for host in hosts {
            all.targets.extend(host.targets);
            all.open_to_networks.extend(host.open_to_networks);
            all.host.extend(host.host);
            all.snat_addresses.extend(host.snat_addresses);
            all.exposed.extend(host.exposed);
            all.target_by_host_port.extend(host.target_by_host_port);
            all.target_by_underlay_port.extend(host.target_by_underlay_port);
        }
        for list in [&mut all.targets, &mut all.open_to_networks, &mut all.host, &mut all.exposed] {
            list.sort_unstable();
        }
        all.snat_addresses.sort_unstable();
        all
    }
}

/// The refusal of a call to a published port that no rule matches. `line` is the index of the line `published closed`.
pub(super) fn refusal_without_rule(line: Option<u32>, default: DefaultPolicy) -> Option<FilterDecision> {
    let by_default = (default == DefaultPolicy::Deny).then_some(DecidedBy::Default(DefaultReason::PublishedClosed));
    line.map(DecidedBy::Rule).or(by_default).map(|by| FilterDecision { action: FilterAction::Deny, by })
}

impl CompiledPolicy {
    /// The target to which the kernel leads a flow from a tunnel to a published port.
    pub(super) fn published_target(&self, tuple: &FlowTuple) -> Option<SocketAddr> {
        let Some(host) = self.underlay.host(tuple.dst) else {
            return self.published.target_by_host_port.get(&(tuple.protocol, tuple.dst, tuple.dst_port)).copied();
        };
        let port = (tuple.protocol, host.overlay?, tuple.dst_port);
        let bound_to = |address| self.published.target_by_underlay_port.get(&(port, address)).copied();
        bound_to(Some(tuple.dst)).or_else(|| bound_to(None))
    }

    /// The decision on a flow to a published port that no rule matches. `None` leaves it to the default.
    pub(super) fn decide_published(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> Option<FilterDecision> {
        if !(self.published.admits(tuple, from, to) || to == EndClass::Host && self.published_target(tuple).is_some()) {
            return None;
        }

        // The daemon masks some clients of services behind the same address as the kernel. They have called no published port.
        if self.published.is_snat_address(tuple.src) && TRANSLATOR_PORTS.contains(&tuple.src_port) {
            return None;
        }

        let is_exposed = self.published.exposed.binary_search(&(tuple.protocol, tuple.dst, tuple.dst_port)).is_ok();
        // On a node, Services lead to the same targets, and only `default deny` closes those.
        let is_open_anyway = self.set.default != DefaultPolicy::Deny && (from == EndClass::Host || self.node.is_some());
        // The kernel has judged the clients behind an SNAT address.
        let is_exempt = is_exposed || is_open_anyway || self.published.is_snat_address(tuple.src);

        let open = FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(DefaultReason::Published) };
        Some(self.published_closed_refusal().filter(|_| !is_exempt).unwrap_or(open))
    }

    /// The decision of a rule that opens a closed port on the host's overlay address by naming its target.
    #[cold]
    pub(super) fn decision_by_target(
        &self,
        tuple: &FlowTuple,
        from: EndClass,
        labels: LabelUse,
    ) -> Option<FilterDecision> {
        let target = self.published_target(tuple)?;
        let to_target = FlowTuple { dst: target.ip(), dst_port: target.port(), ..*tuple };
        let decision = self.decide_connection(&to_target, (from, EndClass::Member), labels, FlowAge::New);
        Some(decision).filter(|decision| !matches!(decision.by, DecidedBy::Default(_)))
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::policy::PolicySet;

    use super::*;
    use crate::testing::ip;

    const TARGET: &str = "10.42.1.4";

    fn policy(text: &str) -> CompiledPolicy {
        let set: PolicySet = text.parse().unwrap();
        let none = |_: &str| None;
        CompiledPolicy::compile(&set, &none).with_published(
            PublishedPortTable::new(
                vec![((6, ip(TARGET), 80), true), ((6, ip(TARGET), 5432), false)],
                vec![(6, ip("10.42.1.1"), 8080)],
                vec![ip("10.42.1.2")],
            )
            .with_leads([((6, ip("10.42.1.1"), 8080), (ip(TARGET), 80).into())].into()),
        )
    }

    fn tuple(src: &str, dst: &str, protocol: u8, dst_port: u16) -> FlowTuple {
        FlowTuple { src: ip(src), dst: ip(dst), protocol, src_port: 40_000, dst_port }
    }

    #[test]
    fn published_port_is_open_to_the_outside_alone() {
        let policy = policy("default members");
        let allows = |src: &str, dst: &str, protocol, port, from, to| {
            policy.decide(&tuple(src, dst, protocol, port), from, to).by == DecidedBy::Default(DefaultReason::Published)
        };
        assert!(allows("192.0.2.9", TARGET, 6, 80, EndClass::Outside, EndClass::Member));
        assert!(
            allows("192.168.7.9", TARGET, 6, 80, EndClass::Behind, EndClass::Member),
            "of a network behind the host"
        );
        assert!(allows("10.42.1.2", TARGET, 6, 80, EndClass::Member, EndClass::Member), "by the host's address");
        assert!(allows("127.0.0.1", TARGET, 6, 5432, EndClass::Outside, EndClass::Member), "of the host itself");
        assert!(allows("10.42.2.9", "10.42.1.1", 6, 8080, EndClass::Member, EndClass::Host), "of another host");
        for (src, dst, protocol, port, from, to) in [
            ("192.0.2.9", TARGET, 17, 80, EndClass::Outside, EndClass::Member),
            ("192.0.2.9", TARGET, 6, 81, EndClass::Outside, EndClass::Member),
            ("192.0.2.9", "10.42.1.5", 6, 80, EndClass::Outside, EndClass::Member),
            ("192.168.7.9", TARGET, 6, 5432, EndClass::Behind, EndClass::Member),
            ("10.42.1.5", TARGET, 6, 80, EndClass::Member, EndClass::Member),
            ("10.42.1.1", TARGET, 6, 80, EndClass::Host, EndClass::Member),
            ("10.42.2.9", TARGET, 6, 80, EndClass::Foreign, EndClass::Member),
            ("10.42.2.9", "10.42.1.1", 6, 80, EndClass::Member, EndClass::Host),
        ] {
            assert!(!allows(src, dst, protocol, port, from, to), "{src} to {dst} {protocol}/{port}");
        }
        let decision = policy.decide(&tuple("192.0.2.9", TARGET, 6, 80), EndClass::Outside, EndClass::Member);
        assert_eq!(decision.by, DecidedBy::Default(DefaultReason::Published));
    }

    #[test]
    fn closed_port_needs_a_rule_wherever_the_line_stands() {
        let outside = (tuple("192.0.2.9", TARGET, 6, 80), EndClass::Outside, EndClass::Member);
        let member = (tuple("10.42.2.9", "10.42.1.1", 6, 8080), EndClass::Member, EndClass::Host);
        for default in ["open", "members", "deny"] {
            for (flow, from, to) in [outside, member] {
                let decide = |rules: &str| policy(&format!("{rules}\ndefault {default}")).decide(&flow, from, to);
                assert_eq!(decide("").allows(), default != "deny", "without the line");
                assert!(decide(&format!("allow tcp/80 from {} to {TARGET}", flow.src)).allows());
                assert_eq!(
                    decide("published closed"),
                    FilterDecision { action: FilterAction::Deny, by: DecidedBy::Rule(0) }
                );
                assert!(decide(&format!("published closed\nallow tcp/80 from {} to {TARGET}", flow.src)).allows());
                assert!(!decide(&format!("published closed\nallow tcp/80 from 192.0.2.8 to {TARGET}")).allows());
            }
        }
        let public = policy("published closed").with_exposed(&[(6, ip(TARGET), 80)]);
        assert!(public.decide(&outside.0, EndClass::Outside, EndClass::Member).allows());
    }

    #[test]
    fn client_of_a_service_gains_nothing_from_a_published_port() {
        let allows = |src_port| {
            let masked = FlowTuple { src_port, ..tuple("10.42.1.2", TARGET, 6, 80) };
            policy("default deny").decide(&masked, EndClass::Member, EndClass::Member).allows()
        };
        assert!(!allows(TRANSLATOR_PORTS.start));
        assert!(allows(TRANSLATOR_PORTS.end), "the kernel has judged this one");
    }

    #[test]
    fn rule_that_matches_decides_over_a_published_port() {
        let policy = policy("deny tcp/80 from 192.0.2.0/24 to any\ndefault members");
        let decision = policy.decide(&tuple("192.0.2.9", TARGET, 6, 80), EndClass::Outside, EndClass::Member);
        assert_eq!((decision.action, decision.by), (FilterAction::Deny, DecidedBy::Rule(0)));
        assert!(policy.decide(&tuple("198.51.100.9", TARGET, 6, 80), EndClass::Outside, EndClass::Member).allows());
    }
}
