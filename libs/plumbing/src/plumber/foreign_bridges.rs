//! Bridges that belong to other programs, and which of them get no DNS answers from this host.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::Problem;
use rtnetlink::packet_route::link::InfoKind;

use super::outcome::{Reconciled, Scope};
use crate::error::problem;
use crate::firewall;
use crate::netlink::{Kernel, Link};
use crate::nft::is_quotable;
use crate::sysctl::Sysctl;
use crate::uplinks::outward_bridges;

/// The bridges of other programs, as of the last scan.
#[derive(Debug)]
pub(super) struct ForeignBridges {
    kernel: Kernel,
    /// The interface group of our own links.
    group: u32,
    /// Every foreign bridge and bridge port, with the index of the port's bridge.
    bridged: BTreeMap<String, Option<u32>>,
    dns_blocked: BTreeSet<String>,
}

impl ForeignBridges {
    pub(super) fn new(kernel: Kernel, group: u32) -> Self {
        Self { kernel, group, bridged: BTreeMap::new(), dns_blocked: BTreeSet::new() }
    }

    /// Returns the bridges whose DNS queries are not answered.
    pub(super) fn dns_blocked(&self) -> &BTreeSet<String> {
        &self.dns_blocked
    }

    /// Finds the bridges whose DNS queries must not be answered: those that lead out of the host, and those of other engines' internal
    /// networks, for which a forwarded query would be a way out.
    pub(super) async fn scan(&mut self, scope: Scope, links: &[Link], sysctl: &Sysctl, outcome: &mut Reconciled) {
        let is_bridged = |link: &&Link| link.kind == Some(InfoKind::Bridge) || link.controller.is_some();
        let foreign = links.iter().filter(|link| link.group != self.group);
        let bridged: BTreeMap<String, Option<u32>> =
            foreign.filter(is_bridged).map(|link| (link.name.clone(), link.controller)).collect();
        // Listing routes and rules can be slow, and most hosts have no such bridge.
        if bridged == self.bridged && (scope != Scope::Everything || bridged.is_empty()) {
            return;
        }
        match self.kernel.default_links().await {
            Ok(default) => {
                let internal = firewall::internal::bridges();
                // podman's netavark isolates an internal network with this setting alone, without any rule.
                let is = |key: &str, value| sysctl.get(&format!("net/ipv4/{key}")).as_deref() == Some(value);
                let is_internal = |link: &Link| {
                    let stays = || is(&format!("conf/{}/forwarding", link.name), "0") && is("ip_forward", "1");
                    internal.contains(&link.name) || link.kind == Some(InfoKind::Bridge) && stays()
                };
                let outward = outward_bridges(links, &default);
                let dns_blocked = links.iter().filter(|link| outward.contains(&link.index) || is_internal(link));
                self.dns_blocked = dns_blocked.map(|link| link.name.clone()).collect();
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
