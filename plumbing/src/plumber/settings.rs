//! Hosts that have IPv6 switched off by `disable_ipv6`.
//!
//! The daemon switches it on for its own interfaces. Where `/proc/sys` is read-only, new containers get no IPv6 address and names do
//! not answer with the addresses that stopped working: clients would wait for them.

use std::net::IpAddr;

use super::{Family, Lease, Plumber, Reconciled, desired};
use crate::error::problem;

impl Plumber {
    /// Switches IPv6 on where our interfaces need it, and notes where that fails.
    pub(super) fn reconcile_ipv6(&mut self, outcome: &mut Reconciled) {
        if !desired::uses(&self.config, Family::V6) {
            return;
        }
        self.without_ipv6.clear();
        let leases = self.journal.lives().filter(|lease| lease.addresses.iter().any(IpAddr::is_ipv6));
        let interfaces = leases.map(Lease::interface_on_host).chain([self.config.interface.as_str()]);
        for interface in interfaces.filter(|interface| self.sysctl.is_ipv6_off(interface)) {
            if self.sysctl.switch_ipv6_on(interface).is_ok() {
                outcome.changes.push(format!("switched IPv6 on for {interface}"));
            } else {
                self.without_ipv6.insert(interface.to_owned());
            }
        }
        let default = (self.sysctl.is_ipv6_off("default") && !self.sysctl.new_links_get_ipv6()).then_some("default");
        let off = default.into_iter().chain(self.without_ipv6.iter().map(String::as_str));
        let settings: Vec<String> = off.map(|interface| format!("net.ipv6.conf.{interface}.disable_ipv6=0")).collect();
        if !settings.is_empty() {
            outcome.problems.push(problem(
                "IPV6_OFF",
                "IPv6 is switched off on this host, and overlayd may not switch it on for its interfaces",
                "containers here are limited to IPv4, although the overlay has an IPv6 prefix",
                format!("sysctl -w {}   # keep it: remove disable_ipv6 from /etc/sysctl.d", settings.join(" ")),
            ));
        }
    }

    /// Whether an IPv6 address would work for a new container.
    pub(super) fn gives_ipv6(&self) -> bool {
        self.sysctl.new_links_get_ipv6() && !self.without_ipv6.contains(&self.config.interface)
    }

    /// Whether the TUN device has the family of an address.
    pub(super) fn can_carry(&self, address: IpAddr) -> bool {
        address.is_ipv4() || !self.without_ipv6.contains(&self.config.interface)
    }

    /// The addresses at which a container can be reached.
    pub(super) fn working_addresses(&self, lease: &Lease) -> Vec<IpAddr> {
        let on_the_way = [lease.interface_on_host(), &self.config.interface];
        let has_ipv6 = !on_the_way.into_iter().any(|interface| self.without_ipv6.contains(interface));
        lease.addresses.iter().copied().filter(|address| has_ipv6 || address.is_ipv4()).collect()
    }
}
