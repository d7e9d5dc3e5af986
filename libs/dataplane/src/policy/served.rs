//! *Served* ports: ports of this host at which its own programs have registered instances of services.
//!
//! A host's ports are closed to the overlay. Registering an instance opens its TCP port, to those whom the default policy
//! lets connect to containers, in every network but internal ones. Rules still come first. A port that an `allow` rule names is
//! not opened, because the author of that rule has chosen who may connect.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{FilterAction, FilterRule, PolicySet, RuleProtocol};

use super::selector::{AddressSet, resolve};
use super::{FlowTuple, HostResolver};

/// The TCP ports of this host at which instances are registered.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServedPorts {
    registered: BTreeSet<SocketAddr>,
    open: BTreeSet<SocketAddr>,
}

impl ServedPorts {
    /// Opens those of the ports that no `allow` rule of the policy names. A rule about a device takes nothing from containers.
    #[must_use]
    pub fn new(registered: BTreeSet<SocketAddr>, set: &PolicySet, hosts: &impl HostResolver) -> Self {
        let mut open = registered.clone();
        let allows_tcp = |rule: &FilterRule| {
            rule.action == FilterAction::Allow
                && [RuleProtocol::Any, RuleProtocol::TCP].contains(&rule.protocol)
                && !rule.names_device()
        };
        for (index, rule) in set.rules.iter().enumerate().filter(|(_, rule)| allows_tcp(rule)) {
            let is_named = |at: &SocketAddr| {
                let address = || AddressSet::Prefixes(vec![Prefix::host(at.ip())]);
                rule.ports.iter().any(|range| range.contains(at.port()))
                    && resolve(&rule.to, index, hosts, &mut Vec::new()).is_some_and(|to| to.covers(&address()))
            };
            open.retain(|at| !is_named(at));
        }
        Self { registered, open }
    }

    /// Whether a flow goes to an open port.
    pub(super) fn admits(&self, tuple: &FlowTuple) -> bool {
        tuple.protocol == protocol::TCP && self.open.contains(&SocketAddr::new(tuple.dst, tuple.dst_port))
    }

    /// Whether an instance on this host is at a port, open or not.
    pub(super) fn is_registered(&self, at: SocketAddr) -> bool {
        self.registered.contains(&at)
    }

    /// All ports, open or not.
    pub(super) fn registered(&self) -> impl Iterator<Item = SocketAddr> {
        self.registered.iter().copied()
    }

    /// The open ports, sorted by address.
    pub(super) fn open(&self) -> Vec<SocketAddr> {
        self.open.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CompiledPolicy, HostDirection, HostPolicy};
    use super::*;
    use crate::end::EndClass;
    use crate::testing::ip;

    /// Whether a flow to the host passes, and how many rules the kernel gets for the host's own containers.
    fn passes(policy: &str, from: EndClass, (number, dst_port): (u8, u16)) -> (bool, usize) {
        let (set, none): (PolicySet, _) = (policy.parse().unwrap(), |_: &str| None);
        let served = ServedPorts::new(["10.42.1.1:8080".parse().unwrap()].into(), &set, &none);
        let kernel =
            HostPolicy::new(&set, &none, &["10.42.1.0/24".parse().unwrap()]).with_served(&served, &Default::default());
        let tuple =
            FlowTuple { src: ip("10.42.2.4"), dst: ip("10.42.1.1"), protocol: number, src_port: 40_000, dst_port };
        let decision = CompiledPolicy::compile(&set, &none).with_served(served).decide(&tuple, from, EndClass::Host);
        (decision.allows(), kernel.rules(HostDirection::ToHost).len())
    }

    #[test]
    fn registered_port_is_open_to_members_and_no_other_port_is() {
        assert_eq!(passes("default members", EndClass::Member, (6, 8080)), (true, 1));
        for (from, to) in [(EndClass::Member, (6, 22)), (EndClass::Member, (17, 8080)), (EndClass::Foreign, (6, 8080))]
        {
            assert!(!passes("default members", from, to).0, "{from:?} {to:?}");
        }
    }

    #[test]
    fn policy_that_speaks_of_the_port_decides_alone() {
        for (policy, expected) in [
            ("default deny", (false, 0)),
            ("deny any from 10.42.2.4 to any", (false, 1)),
            ("allow tcp/8080 from 10.42.3.0/24 to 10.42.1.1", (false, 0)),
            ("allow tcp/8080 from 10.42.3.0/24 to 10.42.3.1", (true, 1)),
            ("allow tcp/22 from 10.42.3.0/24 to 10.42.1.1", (true, 1)),
        ] {
            assert_eq!(passes(policy, EndClass::Member, (6, 8080)), expected, "{policy}");
        }
    }
}
