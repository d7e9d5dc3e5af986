//! The state of our links: the TUN device, the host ends of containers' veths, and bridges.
//!
//! A network of mode `bridge` has one bridge on this host, made with its first container and removed with its last. The bridge
//! plays the part that the host end of a veth plays in a routed network: packets from it are bound, marked and filtered in the same
//! way, and the host reaches the network's containers through it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use rtnetlink::packet_route::link::{InfoKind, LinkAttribute};

use super::guards::GuardReconciler;
use super::outcome::ReconcileOutcome;
use super::settings::KernelSettings;
use crate::endpoint::GATEWAY_V6;
use crate::lease::{Lease, LeaseStore};
use crate::netlink::{HostLink, RouteNetlink};
use crate::{PlumbingConfig, PlumbingError};

/// Configures our links.
#[derive(Debug)]
pub(super) struct LinkReconciler {
    config: Arc<PlumbingConfig>,
    kernel: RouteNetlink,
    /// How many veths stay down because their tables are not active.
    unguarded: usize,
}

/// The desired state of the host end of one veth.
#[derive(Debug)]
pub(super) struct VethSpec<'a> {
    lease: &'a Lease,
    is_guarded: bool,
    /// The gateway addresses, with prefix lengths, that belong on the veth or on its bridge.
    gateways: Vec<(IpAddr, u8)>,
}

impl<'a> VethSpec<'a> {
    /// `arp_ignore` is the host's setting. Unless it is 0, the host answers only for addresses of the link itself, and with 2 only to
    /// senders in their subnet. A length of 0 covers every sender, and makes no route.
    pub(super) fn of(lease: &'a Lease, settings: &KernelSettings, guards: &GuardReconciler, arp_ignore: u8) -> Self {
        let mut gateways: Vec<_> =
            lease.link_gateways.iter().map(|address| (*address, host_length(*address))).collect();
        if arp_ignore != 0 {
            let asked_for = lease.link_gateways.iter().chain(settings.host_addresses()).filter(|it| it.is_ipv4());
            gateways.extend(asked_for.map(|address| (*address, if arp_ignore == 2 { 0 } else { 32 })));
        }
        if settings.working_addresses(lease).any(|address| address.is_ipv6()) {
            gateways.push((GATEWAY_V6, 64));
        }
        Self { lease, is_guarded: guards.are_active_for(lease), gateways }
    }
}

impl LinkReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>, kernel: RouteNetlink) -> Self {
        Self { config, kernel, unguarded: 0 }
    }

    /// Says whether any veth stays down because its tables are not active.
    pub(super) fn has_unguarded(&self) -> bool {
        self.unguarded > 0
    }

    /// Asks by name for each of our links that a listing lacks, because a link that seems gone loses its lease and its routes.
    pub(super) async fn complete(
        &self,
        listed: Result<Vec<HostLink>, PlumbingError>,
        leases: &LeaseStore,
    ) -> Result<Vec<HostLink>, PlumbingError> {
        let leased = leases.all_live().flat_map(|lease| lease.bridge.iter().chain([&lease.host_ifname]));
        self.kernel.complete(listed?, leased.chain([&self.config.interface]).map(String::as_str).collect()).await
    }

    /// Makes the bridges that endpoints need and removes the others. Returns the links as they are afterwards.
    pub(super) async fn reconcile_bridges(
        &self,
        links: Vec<HostLink>,
        leases: &LeaseStore,
        outcome: &mut ReconcileOutcome,
    ) -> Vec<HostLink> {
        let desired: BTreeSet<&String> = leases.all_live().filter_map(|lease| lease.bridge.as_ref()).collect();
        let present = |name: &str| links.iter().find(|link| link.name == name);
        let mut changed = false;
        for link in links.iter().filter(|link| self.is_our_bridge(link) && !desired.contains(&link.name)) {
            outcome.note(self.kernel.delete_link(&link.name).await, || format!("removed bridge {}", link.name));
            changed = true;
        }
        for name in desired {
            let (mtu, group) = (self.config.mtu, self.config.group);
            match present(name) {
                Some(link) if link.up && link.mtu == mtu && link.group == group => continue,
                Some(link) => {
                    let changes = vec![LinkAttribute::Mtu(mtu), LinkAttribute::Group(group)];
                    outcome.note(self.kernel.change_link(link.index, changes).await, || format!("set {name} up"));
                }
                None => {
                    outcome.note(self.kernel.add_bridge(name, mtu, group).await, || format!("made bridge {name}"));
                }
            }
            changed = true;
        }
        if !changed {
            return links;
        }
        match self.complete(self.kernel.links().await, leases).await {
            Ok(links) => links,
            Err(error) => {
                outcome.report(&error);
                links
            }
        }
    }

    /// Sets the TUN device up and gives it the host's addresses.
    pub(super) async fn reconcile_tun(
        &self,
        tun: &HostLink,
        settings: &KernelSettings,
        outcome: &mut ReconcileOutcome,
    ) {
        let name = &self.config.interface;
        if !tun.up || tun.mtu != self.config.mtu || tun.txqueuelen != self.config.txqueuelen {
            let changes = vec![LinkAttribute::Mtu(self.config.mtu), LinkAttribute::TxQueueLen(self.config.txqueuelen)];
            outcome.note(self.kernel.change_link(tun.index, changes).await, || format!("set {name} up"));
        }
        if settings.sysctl().rp_filter_is_strict(name) {
            outcome.note(self.kernel.loosen_rp_filter(tun.index).await, || format!("set rp_filter of {name} to loose"));
        }
        // Errors that the daemon writes to the TUN ("fragmentation needed") come from the host's own address.
        if settings.sysctl().get(&format!("net/ipv4/conf/{name}/accept_local")).is_some_and(|value| value == "0") {
            outcome.note(self.kernel.accept_local(tun.index).await, || format!("set accept_local of {name} to 1"));
        }
        // For NodePorts at 127.0.0.1. The daemon passes no packet with a loopback address to the host.
        let is_closed =
            || settings.sysctl().get(&format!("net/ipv4/conf/{name}/route_localnet")).is_some_and(|it| it == "0");
        if self.config.is_node && is_closed() {
            outcome.note(self.kernel.route_localnet(tun.index).await, || format!("set route_localnet of {name} to 1"));
        }
        let present = match self.kernel.addresses(tun.index).await {
            Ok(present) => present,
            Err(error) => return outcome.report(&error),
        };
        for addr in self.config.host_addresses.iter().filter(|addr| settings.can_carry(**addr)) {
            let len = host_length(*addr);
            if !present.contains(&(*addr, len)) {
                outcome.note(self.kernel.add_address(tun.index, *addr, len).await, || {
                    format!("added {addr}/{len} to {name}")
                });
            }
        }
        // Remove only what an earlier configuration can have left: overlay addresses that are no longer ours.
        let overlay = || self.config.pool.iter().chain(&self.config.own_prefixes);
        for (addr, len) in present {
            let desired = self.config.host_addresses.contains(&addr) && len == host_length(addr);
            if !desired && overlay().any(|prefix| prefix.contains(addr)) {
                let result = self.kernel.delete_address(tun.index, addr, len).await;
                outcome.note(result, || format!("removed {addr}/{len} from {name}"));
            }
        }
    }

    /// Configures the host end of every veth. One that is down stays down until its tables are active.
    pub(super) async fn reconcile_veths(
        &mut self,
        veths: &[VethSpec<'_>],
        links: &[HostLink],
        settings: &KernelSettings,
        outcome: &mut ReconcileOutcome,
    ) {
        let mut unguarded = 0;
        for veth in veths {
            let Some(link) = links.iter().find(|link| link.name == veth.lease.host_ifname) else { continue };
            // The guard checks its sources. The kernel's check would ask for the return route from another engine's bridge, and find the TUN.
            if !link.up && settings.sysctl().rp_filter_is_strict(&link.name) {
                outcome.note(self.kernel.loosen_rp_filter(link.index).await, || {
                    format!("set rp_filter of {} to loose", link.name)
                });
            }
            // The return path to a port under rules about requests is the TUN too, which would drop the replies to health checks.
            let bridge = veth.lease.bridge.as_ref().filter(|bridge| settings.sysctl().rp_filter_is_strict(bridge));
            if let Some(bridge) = bridge.and_then(|name| links.iter().find(|link| link.name == *name)) {
                outcome.note(self.kernel.loosen_rp_filter(bridge.index).await, || {
                    format!("set rp_filter of {} to loose", bridge.name)
                });
            }
            // A link that is up was guarded when it came up, and the tables outlive a daemon that was killed.
            if link.up || veth.is_guarded {
                self.reconcile_veth(veth, link, links, outcome).await;
            } else {
                unguarded += 1;
            }
        }
        self.unguarded = unguarded;
        if unguarded > 0 {
            outcome.report(&PlumbingError::Unguarded(unguarded));
        }
    }

    async fn reconcile_veth(
        &self,
        veth: &VethSpec<'_>,
        link: &HostLink,
        links: &[HostLink],
        outcome: &mut ReconcileOutcome,
    ) {
        let lease = veth.lease;
        if let Some(bridge) = links.iter().find(|bridge| lease.bridge.as_ref() == Some(&bridge.name)) {
            if link.controller != Some(bridge.index) {
                let result = self.kernel.change_link(link.index, vec![LinkAttribute::Controller(bridge.index)]).await;
                outcome.note(result, || format!("made {} a port of {}", link.name, bridge.name));
            }
            self.add_gateways(bridge, &veth.gateways, outcome).await;
        }
        if !link.up || link.mtu != lease.mtu || link.group != self.config.group {
            let changes = vec![LinkAttribute::Mtu(lease.mtu), LinkAttribute::Group(self.config.group)];
            outcome.note(self.kernel.change_link(link.index, changes).await, || format!("set {} up", link.name));
        }
        if lease.bridge.is_none() {
            self.add_gateways(link, &veth.gateways, outcome).await;
        }
    }

    async fn add_gateways(&self, link: &HostLink, gateways: &[(IpAddr, u8)], outcome: &mut ReconcileOutcome) {
        if gateways.is_empty() {
            return;
        }
        let present = match self.kernel.addresses(link.index).await {
            Ok(present) => present,
            Err(error) => return outcome.report(&error),
        };
        for &(address, length) in gateways {
            if !present.iter().any(|(there, known)| *there == address && (length > 0 || *known == 0)) {
                let result = self.kernel.add_address(link.index, address, length).await;
                outcome.note(result, || format!("added {address} to {}", link.name));
            }
        }
    }

    /// Checks that the host end of an endpoint is up and bound after the reconcile that gave `outcome`.
    pub(super) async fn ensure_ready(
        &self,
        lease: &Lease,
        guards: &GuardReconciler,
        outcome: &ReconcileOutcome,
    ) -> Result<(), PlumbingError> {
        let is_bound =
            |link: &HostLink| (lease.bridge.is_none() || link.controller.is_some()) && guards.are_active_for(lease);
        match self.kernel.link(&lease.host_ifname).await? {
            Some(link) if link.up && is_bound(&link) => Ok(()),
            Some(_) => Err(outcome.problems.first().map_or_else(
                || PlumbingError::Nft { what: "bind the new interface", stderr: "it gave no reason".into() },
                |problem| PlumbingError::NotBound(problem.clone()),
            )),
            None => Err(PlumbingError::InterfaceMissing(lease.host_ifname.clone())),
        }
    }

    /// Says whether [`Self::reconcile_bridges`] made a link.
    fn is_our_bridge(&self, link: &HostLink) -> bool {
        let named = link.name.strip_prefix("ob").is_some_and(|rest| rest.len() == 10);
        named && link.group == self.config.group && link.kind == Some(InfoKind::Bridge)
    }
}

/// Returns the length of the prefix that holds just this address.
pub(super) fn host_length(addr: IpAddr) -> u8 {
    if addr.is_ipv4() { 32 } else { 128 }
}
