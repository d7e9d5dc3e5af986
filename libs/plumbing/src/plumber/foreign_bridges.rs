//! Bridges that belong to other programs: which of them get no DNS answers from this host, and what it forwards to them.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::Problem;
use rtnetlink::packet_route::link::InfoKind;

use super::outcome::{ReconcileOutcome, ReconcileScope};
use crate::PlumbingConfig;
use crate::desired::IpFamily;
use crate::error::problem;
use crate::firewall;
use crate::netlink::{HostLink, RouteNetlink};
use crate::nft::is_quotable;
use crate::sysctl::Sysctl;
use crate::tables::transit::TransitNetworks;
use crate::uplinks::outward_bridges;

/// The starts of the names of bridges that LXC, LXD, Incus, libvirt and Proxmox make. Their guests are machines with open ports.
const MACHINE_BRIDGES: [&str; 5] = ["lxc", "lxd", "incus", "virbr", "vmbr"];

/// The bridges of other programs, as of the last scan.
#[derive(Debug)]
pub(super) struct ForeignBridges {
    kernel: RouteNetlink,
    /// The interface group of our own links.
    group: u32,
    /// Every foreign bridge and bridge port, with the index of the port's bridge.
    bridged: BTreeMap<String, Option<u32>>,
    dns_blocked: BTreeSet<String>,
    transit: TransitNetworks,
}

impl ForeignBridges {
    pub(super) fn new(kernel: RouteNetlink, group: u32) -> Self {
        Self {
            kernel,
            group,
            bridged: BTreeMap::new(),
            dns_blocked: BTreeSet::new(),
            transit: TransitNetworks::default(),
        }
    }

    /// Returns the bridges whose DNS queries are not answered.
    pub(super) fn dns_blocked(&self) -> &BTreeSet<String> {
        &self.dns_blocked
    }

    pub(super) fn transit(&self) -> &TransitNetworks {
        &self.transit
    }

    pub(super) fn is_bridge(&self, interface: &str) -> bool {
        self.bridged.get(interface) == Some(&None)
    }

    /// Notes what the host forwards without the overlay.
    pub(super) fn scan_forwarding(&mut self, config: &PlumbingConfig, links: &[HostLink], sysctl: &Sysctl) {
        let is_closed = |family: &IpFamily| sysctl.forwards_for_overlay(config, *family);
        let overlay_only_families: Vec<IpFamily> = IpFamily::ALL.into_iter().filter(is_closed).collect();
        self.transit = TransitNetworks {
            lans: std::mem::take(&mut self.transit.lans),
            overlay_only_families,
            ..TransitNetworks::default()
        };
        if self.transit.overlay_only_families.is_empty() {
            return;
        }

        if self.transit.overlay_only_families.contains(&IpFamily::V4) {
            self.transit.routing = sysctl.routing_interfaces();
        }
        for link in links.iter().filter(|link| self.bridged.contains_key(&link.name)) {
            self.transit.hardware_addresses.extend(<[u8; 6]>::try_from(&link.hardware[..]));
            if link.kind == Some(InfoKind::Bridge) {
                self.transit.bridges.insert(link.name.clone());
            }
        }
    }

    /// Finds the bridges whose DNS queries must not be answered: those that lead out of the host, and those of other engines' internal
    /// networks, for which a forwarded query would be a way out.
    pub(super) async fn scan(
        &mut self,
        scope: ReconcileScope,
        links: &[HostLink],
        sysctl: &Sysctl,
        outcome: &mut ReconcileOutcome,
    ) {
        let is_bridged = |link: &&HostLink| link.kind == Some(InfoKind::Bridge) || link.controller.is_some();
        let foreign = links.iter().filter(|link| link.group != self.group);
        let bridged: BTreeMap<String, Option<u32>> =
            foreign.filter(is_bridged).map(|link| (link.name.clone(), link.controller)).collect();
        // Listing routes and rules can be slow, and most hosts have no such bridge.
        if bridged == self.bridged && (scope != ReconcileScope::Everything || bridged.is_empty()) {
            return;
        }
        match self.kernel.default_links().await {
            Ok(default) => {
                let internal = firewall::internal::bridges();
                // podman's netavark isolates an internal network with this setting alone, without any rule.
                let is_off =
                    |name: &str| sysctl.get(&format!("net/ipv4/conf/{name}/forwarding")).as_deref() == Some("0");
                let is_internal = |link: &HostLink| {
                    let stays = || is_off(&link.name) && !is_off("all");
                    internal.contains(&link.name) || link.kind == Some(InfoKind::Bridge) && stays()
                };
                let outward = outward_bridges(links, &default);
                let dns_blocked = links.iter().filter(|link| outward.contains(&link.index) || is_internal(link));
                self.dns_blocked = dns_blocked.map(|link| link.name.clone()).collect();
                let is_lan = |link: &&HostLink| {
                    outward.contains(&link.index) || MACHINE_BRIDGES.iter().any(|start| link.name.starts_with(start))
                };
                let bridges = links.iter().filter(|link| link.kind == Some(InfoKind::Bridge));
                self.transit.lans = bridges.filter(is_lan).map(|link| link.name.clone()).collect();
                self.bridged = bridged;
            }
            Err(error) => {
                outcome.report(&error);
                self.dns_blocked.extend(bridged.into_keys());
            }
        }
    }

    /// Reports a bridge that must get no DNS answers but whose name no nft rule can match.
    pub(super) fn problem(&self) -> Option<Problem> {
        let name = self.dns_blocked.iter().find(|name| !is_quotable(name))?;
        Some(problem(
            "DNS",
            "containers on the bridges of other engines get no DNS answers",
            format!("the bridge {name:?} must not get any, and nft cannot match its name"),
            "rename that bridge, using only letters, digits and hyphens",
        ))
    }
}
