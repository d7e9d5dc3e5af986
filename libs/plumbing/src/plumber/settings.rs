//! The host's kernel settings, and what follows when IPv6 is switched off by `disable_ipv6`.
//!
//! The daemon switches IPv6 on for its own interfaces. If `/proc/sys` is read-only, new containers get no IPv6 address, and DNS
//! answers leave out the addresses that stopped working, because clients would wait for them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::Problem;

use super::outcome::ReconcileOutcome;
use crate::desired::{self, IpFamily};
use crate::error::problem;
use crate::lease::{Lease, LeaseStore};
use crate::sysctl::Sysctl;
use crate::{PlumbingConfig, PlumbingError};

/// The kernel settings that the overlay needs.
#[derive(Debug)]
pub(super) struct KernelSettings {
    config: Arc<PlumbingConfig>,
    sysctl: Sysctl,
    /// Our interfaces on which IPv6 is off and cannot be switched on.
    without_ipv6: BTreeSet<String>,
}

impl KernelSettings {
    /// Loads the values that earlier runs replaced.
    pub(super) fn open(config: Arc<PlumbingConfig>) -> Result<Self, PlumbingError> {
        Ok(Self { sysctl: Sysctl::open(&config.state_dir)?, without_ipv6: BTreeSet::new(), config })
    }

    pub(super) fn sysctl(&self) -> &Sysctl {
        &self.sysctl
    }

    pub(super) fn host_addresses(&self) -> &[IpAddr] {
        &self.config.host_addresses
    }

    /// Applies the host-wide settings. Returns the changes and the problems.
    pub(super) fn apply(&mut self) -> (Vec<String>, Vec<Problem>) {
        self.sysctl.ensure(&self.config)
    }

    /// Restores the values that were replaced. Returns every failure.
    pub(super) fn restore(&mut self) -> Vec<PlumbingError> {
        self.sysctl.restore()
    }

    /// Switches IPv6 on where our interfaces need it, and notes where that fails. It looks at the `unchecked` ones and at earlier failures.
    pub(super) fn reconcile_ipv6(
        &mut self,
        leases: &LeaseStore,
        unchecked: &BTreeSet<&str>,
        outcome: &mut ReconcileOutcome,
    ) {
        if !desired::uses(&self.config, IpFamily::V6) {
            return;
        }
        let failed = std::mem::take(&mut self.without_ipv6);
        let with_ipv6 = leases.all_live().filter(|lease| lease.addresses.iter().any(IpAddr::is_ipv6));
        let interfaces = with_ipv6.map(Lease::interface_on_host).chain([self.config.interface.as_str()]);
        let interfaces = interfaces.filter(|interface| failed.contains(*interface) || unchecked.contains(interface));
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

    /// Says whether an IPv6 address would work for a new container.
    pub(super) fn gives_ipv6(&self) -> bool {
        self.sysctl.new_links_get_ipv6() && !self.without_ipv6.contains(&self.config.interface)
    }

    /// Says whether the TUN device supports the family of an address.
    pub(super) fn can_carry(&self, address: IpAddr) -> bool {
        address.is_ipv4() || !self.without_ipv6.contains(&self.config.interface)
    }

    /// Returns the addresses at which a container can be reached.
    pub(super) fn working_addresses(&self, lease: &Lease) -> impl Iterator<Item = IpAddr> {
        let on_path = [lease.interface_on_host(), &self.config.interface];
        let has_ipv6 = !on_path.into_iter().any(|interface| self.without_ipv6.contains(interface));
        lease.addresses.iter().copied().filter(move |address| has_ipv6 || address.is_ipv4())
    }
}
