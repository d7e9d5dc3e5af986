//! What the plumbing does differently because of other firewalls on the host, and what it reports of them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use overlay_control::api::PortProtocol;
use overlay_wire::ruleset;

use super::{Plumber, Problem, firewall};
use crate::UnderlayTracking;
use crate::desired::{Family, uses};

/// The other firewalls as the last full look found them.
#[derive(Debug, Default)]
pub(super) struct Firewalls {
    /// Their tables that may drop something.
    suspects: String,
    /// What the host had in use when they were last judged, and what they drop of it.
    judged: Option<(InUse, Vec<Problem>)>,
    /// Whether they drop something that every host needs.
    are_in_the_way: bool,
}

/// What a firewall may drop once the host has containers.
#[derive(Debug, Default, PartialEq, Eq)]
struct InUse {
    has_containers: bool,
    has_ports: bool,
    /// The servers of names.
    servers: Vec<SocketAddr>,
    /// The bridges whose packets IP firewalls see.
    bridges: BTreeSet<String>,
}

impl Plumber {
    /// Says whether a change to another firewall's rules may end a problem.
    #[must_use]
    pub fn minds_foreign_rules(&self) -> bool {
        self.firewalls.are_in_the_way || self.firewalls.judged.as_ref().is_some_and(|(_, found)| !found.is_empty())
    }

    /// Looks at the other firewalls and adapts to them; returns what still stands in the way.
    pub(super) fn mind_firewalls(&mut self) -> Vec<Problem> {
        let (ours, tun) = (&self.config.nft_table, &self.config.interface);
        let hooks = ["forward", "input", "prerouting"];
        let found = firewall::chains().and_then(|chains| Ok((firewall::suspects(&chains, ours, &hooks)?, chains)));
        let (suspects, chains) = match found {
            Ok(found) => found,
            Err(error) => {
                self.shortcut.bar(true);
                return vec![Problem::from(&error)];
            }
        };
        let tables = ruleset::tables(&suspects);
        let mut problems = firewall::forward::problems(&tables, ours, tun);
        self.shortcut.remove_stale(&chains, &self.config);
        self.shortcut.bar(firewall::forward::must_see(&tables, ours, tun));
        let closed = firewall::input::port_problems(&tables, ours, self.config.listen_port);
        // The old iptables tells nobody when its rules change.
        let may_drop = !closed.is_empty() || firewall::legacy::may_have_filter();
        self.tracking = if may_drop { UnderlayTracking::Track } else { self.config.underlay_tracking };
        // A closed port may stay for good, and is no reason to look again at every change of a busy firewall.
        self.firewalls = Firewalls { suspects, judged: None, are_in_the_way: !problems.is_empty() };
        problems.extend(closed);
        problems.extend(firewall::saved::find_problems(ours));
        problems
    }

    /// What those firewalls drop of that which this host has in use now.
    pub(super) fn dropped_by_firewalls(&mut self) -> Vec<Problem> {
        let now = self.in_use();
        let problems = match self.firewalls.judged.take() {
            Some((before, problems)) if before == now => problems,
            _ => self.judge(&now),
        };
        self.firewalls.judged = Some((now, problems.clone()));
        problems
    }

    fn in_use(&self) -> InUse {
        let is_on = |name: &&str| self.sysctl.get(&format!("net/bridge/bridge-nf-call-{name}")).as_deref() == Some("1");
        let mut bridges: BTreeSet<String> = self.journal.lives().filter_map(|lease| lease.bridge.clone()).collect();
        bridges.retain(|_| ["iptables", "ip6tables"].iter().any(is_on));
        let names = self.own_servers.iter().filter(|server| server.protocol == PortProtocol::Udp);
        InUse {
            has_containers: self.journal.lives().next().is_some(),
            has_ports: self.ports.iter().next().is_some(),
            servers: names.map(|server| server.address).collect(),
            bridges,
        }
    }

    fn judge(&self, in_use: &InUse) -> Vec<Problem> {
        let (ours, tun) = (&self.config.nft_table, &self.config.interface);
        let tables = ruleset::tables(&self.firewalls.suspects);
        let mut problems = Vec::new();
        if in_use.has_ports {
            problems.extend(firewall::forward::port_problem(&tables, ours, tun));
        }
        if in_use.has_containers {
            let carries = |ipv4| uses(&self.config, if ipv4 { Family::V4 } else { Family::V6 });
            problems.extend(firewall::sources::problems(&tables, ours, tun, carries));
            problems.extend(in_use.servers.iter().flat_map(|to| firewall::input::server_problems(&tables, ours, *to)));
        }
        // The commands for a bridge build on those for the TUN.
        if firewall::forward::obstacles(&tables, ours, tun).is_empty() {
            problems.extend(in_use.bridges.iter().flat_map(|on| firewall::forward::bridge_problems(&tables, ours, on)));
        }
        // One command may serve both families.
        problems.dedup_by(|one, other| one.next == other.next);
        problems
    }
}
