//! The network of each address. Networks are isolated unless a rule connects them, and nothing passes between an
//! internal one and the outside.

use std::net::IpAddr;

use overlay_routing::fib::Fib;
use overlay_routing::networks::ClusterNetworks;
use overlay_wire::Prefix;

use super::{DefaultReason, FlowTuple};
use crate::end::EndClass;

/// The cluster's networks, indexed for the filter.
#[derive(Clone, Debug, Default)]
pub(super) struct NetworkIndex {
    /// Addresses that are not listed are in the default network.
    zones: Fib<IsolationZone>,
    /// Whether each network is internal, by number.
    internal: Vec<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IsolationZone {
    /// A host, which belongs to no network and is isolated from none.
    Host,
    /// The default network.
    Default,
    /// Another network, by number.
    Network(u32),
}

impl NetworkIndex {
    pub(super) fn new(networks: &ClusterNetworks) -> Self {
        // A host's first address is `.1`. Clients of public addresses appear as its `.3`.
        let gateway = |host: &IpAddr| Prefix::truncating(*host, if host.is_ipv4() { 30 } else { 126 }).ok()?.nth(3);
        let hosts = networks.hosts().iter().copied().chain(networks.hosts().iter().filter_map(gateway));
        let mut zones: Vec<(Prefix, IsolationZone)> =
            hosts.map(|host| (Prefix::host(host), IsolationZone::Host)).collect();
        let mut internal = Vec::new();
        for (number, (_, network)) in (0u32..).zip(networks.iter()) {
            internal.push(network.options.internal);
            zones.extend(network.blocks().map(|block| (block, IsolationZone::Network(number))));
        }
        if internal.is_empty() {
            return Self::default();
        }
        Self { zones: Fib::build(zones), internal }
    }

    fn zone(&self, address: IpAddr, end: EndClass) -> Option<IsolationZone> {
        match end {
            EndClass::Member => Some(self.zones.lookup(address).copied().unwrap_or(IsolationZone::Default)),
            EndClass::Host | EndClass::Behind | EndClass::Foreign | EndClass::Outside => None,
        }
    }

    fn is_internal(&self, zone: Option<IsolationZone>) -> bool {
        match zone {
            Some(IsolationZone::Network(number)) => {
                self.internal.get(number as usize).is_some_and(|internal| *internal)
            }
            _ => false,
        }
    }

    /// Whether a container of an internal network opened a flow.
    pub(super) fn is_from_internal(&self, tuple: &FlowTuple, from: EndClass) -> bool {
        self.is_internal(self.zone(tuple.src, from))
    }

    /// The reason for a denial that no rule can override, if any.
    pub(super) fn forbids(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> Option<DefaultReason> {
        if self.internal.is_empty() {
            return None;
        }
        let beyond = |end| matches!(end, EndClass::Behind | EndClass::Outside | EndClass::Foreign);
        let out = beyond(to) && self.is_internal(self.zone(tuple.src, from));
        let into = beyond(from) && self.is_internal(self.zone(tuple.dst, to));
        (out || into).then_some(DefaultReason::Internal)
    }

    /// Whether a flow is between containers of different networks.
    pub(super) fn are_apart(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> bool {
        if self.internal.is_empty() {
            return false;
        }
        match (self.zone(tuple.src, from), self.zone(tuple.dst, to)) {
            (Some(IsolationZone::Host), _) | (_, Some(IsolationZone::Host)) | (None, _) | (_, None) => false,
            (Some(source), Some(destination)) => source != destination,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use overlay_routing::networks::NetworkAnnouncement;
    use overlay_routing::rib::{LocalClaims, Rib, RibInput};
    use overlay_wire::gossip::{NetworkEntry, NetworkOptions};
    use overlay_wire::policy::FilterAction;

    use super::*;
    use crate::policy::{
        AddressSet, CompiledPolicy, DecidedBy, HostDirection, HostPolicy, PublishedPortTable, ServedPorts,
    };

    const HOST: &str = "10.42.1.1";
    const DEFAULT: &str = "10.42.1.5";
    const WEB: &str = "10.42.1.225";
    const QUIET: &str = "10.42.1.193";
    const OUTSIDE: &str = "192.0.2.1";
    const BEHIND: &str = "192.168.7.9";

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address in a test")
    }

    /// A host whose prefix has a block of an open and one of an internal network.
    fn networks() -> ClusterNetworks {
        let entry = |block: &str, internal| NetworkEntry {
            options: NetworkOptions { internal, ..NetworkOptions::default() },
            blocks: vec![block.parse().expect("a prefix in a test")],
        };
        let networks: BTreeMap<String, NetworkEntry> =
            [("web".to_owned(), entry("10.42.1.224/27", false)), ("quiet".to_owned(), entry("10.42.1.192/27", true))]
                .into();
        let prefixes = vec!["10.42.1.0/24".parse().expect("a prefix in a test")];
        let local = LocalClaims { name: "h1".to_owned(), prefixes, announced: Vec::new() };
        let rib = Rib::build(&RibInput { local, ..RibInput::default() });
        let own = NetworkAnnouncement { host: None, name: "h1".to_owned(), decides: true, networks };
        ClusterNetworks::new(&[own], &rib, vec![address(HOST)])
    }

    fn policy(text: &str) -> CompiledPolicy {
        let set = text.parse().expect("a policy in a test");
        CompiledPolicy::compile(&set, &|_: &str| None).with_networks(&networks())
    }

    fn decide(policy: &CompiledPolicy, from: (&str, EndClass), to: (&str, EndClass)) -> (FilterAction, DecidedBy) {
        let tuple = FlowTuple { src: address(from.0), dst: address(to.0), protocol: 6, src_port: 40000, dst_port: 80 };
        let decision = policy.decide(&tuple, from.1, to.1);
        (decision.action, decision.by)
    }

    #[test]
    fn networks_are_apart_unless_a_rule_says_otherwise() {
        for default in ["default members", "default open"] {
            let closed = policy(default);
            let open = policy(&format!("allow any from 10.42.1.224/27 to any\n{default}"));
            let apart = (FilterAction::Reject, DecidedBy::Default(DefaultReason::Apart));
            for (from, to) in [(WEB, DEFAULT), (DEFAULT, WEB), (WEB, QUIET), (QUIET, WEB)] {
                let (from, to) = ((from, EndClass::Member), (to, EndClass::Member));
                assert_eq!(decide(&closed, from, to), apart, "{from:?} to {to:?}");
                let opened = decide(&open, from, to).0 == FilterAction::Allow;
                assert_eq!(opened, from.0 == WEB, "{from:?} to {to:?}");
            }
            for same in [WEB, DEFAULT, QUIET] {
                assert_eq!(decide(&closed, (same, EndClass::Member), (same, EndClass::Member)).0, FilterAction::Allow);
                // Another host's own address is in no network.
                assert_eq!(decide(&closed, (HOST, EndClass::Member), (same, EndClass::Member)).0, FilterAction::Allow);
            }
        }
    }

    #[test]
    fn service_address_of_the_host_is_in_no_network() {
        let service = vec![address("10.42.1.2")];
        let policy = policy("default members").with_published(PublishedPortTable::new(Vec::new(), Vec::new(), service));
        for container in [WEB, DEFAULT, QUIET] {
            let (from, to) = (("10.42.1.2", EndClass::Member), (container, EndClass::Member));
            assert_eq!(decide(&policy, from, to).0, FilterAction::Allow, "{container}");
        }
    }

    #[test]
    fn what_is_behind_a_host_is_in_no_network() {
        // Under `members`, it needs a rule to call in.
        let policy = policy("default open");
        let behind = (BEHIND, EndClass::Behind);
        for container in [WEB, DEFAULT] {
            assert_eq!(decide(&policy, (container, EndClass::Member), behind).0, FilterAction::Allow, "{container}");
            assert_eq!(decide(&policy, behind, (container, EndClass::Member)).0, FilterAction::Allow, "{container}");
        }
    }

    #[test]
    fn nothing_passes_between_an_internal_network_and_the_outside() {
        let all = policy("allow any from any to any");
        let internal = (FilterAction::Reject, DecidedBy::Default(DefaultReason::Internal));
        for beyond in [EndClass::Behind, EndClass::Outside, EndClass::Foreign] {
            let (quiet, out) = ((QUIET, EndClass::Member), (OUTSIDE, beyond));
            assert_eq!(decide(&all, quiet, out), internal);
            assert_eq!(decide(&all, out, quiet), internal);
            assert_eq!(decide(&all, (WEB, EndClass::Member), out).0, FilterAction::Allow);
            assert_eq!(decide(&all, out, (WEB, EndClass::Member)).0, FilterAction::Allow);
        }
        assert_eq!(
            decide(&all, (QUIET, EndClass::Member), (WEB, EndClass::Member)).0,
            FilterAction::Allow,
            "a rule opens it inside"
        );
    }

    #[test]
    fn registered_port_is_closed_to_an_internal_network_unless_a_rule_opens_it() {
        for (text, is_opened) in
            [("default members", false), ("default open", false), ("allow tcp from 10.42.1.192/27 to any", true)]
        {
            let (set, none) = (text.parse().expect("a policy in a test"), |_: &str| None);
            let served = ServedPorts::new([(address(HOST), 80).into()].into(), &set, &none);
            let own = ["10.42.1.0/24".parse().expect("a prefix in a test")];
            let kernel = HostPolicy::new(&set, &none, &own).with_served(&served, &networks());
            let policy = policy(text).with_served(served);
            for (from, passes) in [(DEFAULT, true), (WEB, true), (QUIET, is_opened)] {
                let expected = if passes { FilterAction::Allow } else { FilterAction::Reject };
                assert_eq!(
                    decide(&policy, (from, EndClass::Member), (HOST, EndClass::Host)).0,
                    expected,
                    "{text}: {from}"
                );
                let source = AddressSet::Prefixes(vec![Prefix::host(address(from))]);
                let first = kernel.rules(HostDirection::ToHost).iter().find(|rule| rule.from.covers(&source));
                assert_eq!(first.map(|rule| rule.action), Some(expected), "{text}: {from}");
            }
        }
    }
}
