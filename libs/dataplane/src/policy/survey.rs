//! Lookups for the exposure report (the list of open entry points), mainly the rules at whose addresses and ports a decision can change.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::packet::protocol;
use overlay_wire::policy::FilterRule;

use super::{CompiledPolicy, DeviceAccessTable, FlowTuple, LabelUse};

impl CompiledPolicy {
    /// The rules that may match some traffic from an address.
    pub fn rules_from(&self, source: IpAddr) -> impl Iterator<Item = &FilterRule> {
        self.rules_at(self.matcher.source(source).all())
    }

    /// The rules that may match some traffic to an address.
    pub fn rules_to(&self, destination: IpAddr) -> impl Iterator<Item = &FilterRule> {
        self.rules_at(self.matcher.destination(destination).all())
    }

    /// The rules that may match some traffic between two addresses, apart from those about domains.
    pub fn rules_between(&self, src: IpAddr, dst: IpAddr) -> impl Iterator<Item = &FilterRule> {
        let matches =
            self.matcher.lookup(&FlowTuple { src, dst, protocol: 0, src_port: 0, dst_port: 0 }, LabelUse::Count);
        let first = matches.first_between_ends(0);
        self.rules_at(std::iter::successors(first, move |index| matches.first_between_ends(index + 1)))
    }

    /// The ports at which programs of this host have registered instances.
    pub fn registered_ports(&self) -> impl Iterator<Item = SocketAddr> {
        self.served.registered()
    }

    /// The protocols and ports of a container that published ports lead to.
    pub fn published_ports(&self, container: IpAddr) -> impl Iterator<Item = (u8, u16)> {
        [protocol::TCP, protocol::UDP].into_iter().flat_map(move |protocol| {
            let targets = self.published.targets();
            let first = targets.partition_point(|target| *target < (protocol, container, 0));
            let own = targets[first..].iter().take_while(move |target| (target.0, target.1) == (protocol, container));
            own.map(|(protocol, _, port)| (*protocol, *port))
        })
    }

    /// The cluster's devices, with all that their rights depend on.
    #[must_use]
    pub fn device_table(&self) -> &DeviceAccessTable {
        &self.devices
    }

    fn rules_at(&self, indexes: impl Iterator<Item = u32>) -> impl Iterator<Item = &FilterRule> {
        indexes.filter_map(|index| self.set.rules.get(index as usize))
    }
}
