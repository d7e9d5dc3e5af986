//! Other firewalls on the host: how the plumbing adapts to them, and what it reports about them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use overlay_control::api::{PortProtocol, Problem};
use overlay_formats::ruleset;
use overlay_wire::gossip::underlay::DirectPorts;

use super::publish::PortPublisher;
use super::shortcut::ShortcutReconciler;
use crate::desired::{IpFamily, uses};
use crate::firewall::forward::ForwardingHost;
use crate::firewall::opening;
use crate::lease::LeaseStore;
use crate::sysctl::Sysctl;
use crate::tables::transit::TransitNetworks;
use crate::{PlumbingConfig, UnderlayTracking, firewall};

/// The other firewalls, as of the last full reconcile.
#[derive(Debug)]
pub(super) struct ForeignFirewalls {
    config: Arc<PlumbingConfig>,
    /// The listing of their tables that may drop packets.
    listing: String,
    /// The features that were in use at the last evaluation, and the problems that it found.
    evaluated: Option<(FeaturesInUse, Vec<Problem>)>,
    /// Whether they drop traffic that every host needs.
    block_overlay: bool,
    tracking: UnderlayTracking,
    /// The ports of this host that they forward.
    forwarded: Vec<DirectPorts>,
    /// The families that the host has forwarded for the overlay alone at some time since the daemon started.
    ever_overlay_only: BTreeSet<IpFamily>,
}

/// The features in use on this host whose traffic a firewall may drop.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FeaturesInUse {
    has_containers: bool,
    has_ports: bool,
    /// The DNS servers.
    servers: Vec<SocketAddr>,
    /// The bridges whose packets IP firewalls see.
    bridges: BTreeSet<String>,
}

impl FeaturesInUse {
    pub(super) fn of(leases: &LeaseStore, publisher: &PortPublisher, sysctl: &Sysctl) -> Self {
        let is_on = |name: &&str| sysctl.get(&format!("net/bridge/bridge-nf-call-{name}")).as_deref() == Some("1");
        let mut bridges: BTreeSet<String> = leases.all_live().filter_map(|lease| lease.bridge.clone()).collect();
        bridges.retain(|_| ["iptables", "ip6tables"].iter().any(is_on));
        let names = publisher.servers().iter().filter(|server| server.protocol == PortProtocol::Udp);
        Self {
            has_containers: leases.all_live().next().is_some(),
            has_ports: publisher.ports().next().is_some(),
            servers: names.map(|server| server.address).collect(),
            bridges,
        }
    }
}

impl ForeignFirewalls {
    pub(super) fn new(config: Arc<PlumbingConfig>) -> Self {
        Self {
            listing: String::new(),
            evaluated: None,
            block_overlay: false,
            tracking: config.underlay_tracking,
            forwarded: Vec::new(),
            ever_overlay_only: BTreeSet::new(),
            config,
        }
    }

    /// Says whether the kernel must track our underlay datagrams, which another firewall may depend on.
    pub(super) fn tracking(&self) -> UnderlayTracking {
        self.tracking
    }

    /// Returns the ports of this host that other programs forward, such as to their containers.
    pub(super) fn forwarded(&self) -> &[DirectPorts] {
        &self.forwarded
    }

    /// Says whether there is a problem that a change to another firewall's rules could end.
    pub(super) fn has_problems(&self) -> bool {
        self.block_overlay || self.evaluated.as_ref().is_some_and(|(_, found)| !found.is_empty())
    }

    /// Reads the other firewalls and adapts to them. Returns the problems that remain.
    pub(super) fn scan(&mut self, shortcut: &mut ShortcutReconciler, transit: &TransitNetworks) -> Vec<Problem> {
        self.ever_overlay_only.extend(&transit.overlay_only_families);
        let has_handed_over = self.ever_overlay_only.len() > transit.overlay_only_families.len();
        let ours = &self.config.nft_table;
        let read = || {
            let chains = firewall::chains()?;
            Ok((firewall::suspects(&chains, ours, &["prerouting", "input", "forward", "postrouting"])?, chains))
        };
        let found = read()
            .and_then(|found| if self.adjust_forward_chain(&found.0, has_handed_over) { read() } else { Ok(found) });
        let (listing, chains) = match found {
            Ok(found) => found,
            Err(error) => {
                shortcut.set_firewalls(None);
                return vec![Problem::from(&error)];
            }
        };
        let tables = ruleset::tables(&listing);
        let mut problems = firewall::forward::problems(&tables, ForwardingHost::of(&self.config));
        let blocking = firewall::refusals::blocking_rule_problem(&tables, &self.config);
        shortcut.remove_stale(&chains);
        shortcut.set_firewalls(Some(&listing));
        problems.extend(blocking);
        let closed = firewall::input::port_problems(&tables, ours, self.config.listen_port);
        // Legacy iptables sends no notification when its rules change.
        let may_drop = !closed.is_empty() || firewall::legacy::may_have_filter();
        self.tracking = if may_drop { UnderlayTracking::Track } else { self.config.underlay_tracking };
        // A port may stay closed for good, so it is no reason to scan again whenever a busy firewall changes.
        self.block_overlay = !problems.is_empty();
        self.listing = listing;
        self.evaluated = None;
        problems.extend(closed);
        match firewall::forwarded_ports::find(&chains, ours, self.config.is_node) {
            Ok(forwarded) => self.forwarded = forwarded,
            Err(error) => problems.push(Problem::from(&error)),
        }
        problems.extend(firewall::saved::find_problems(ours));
        problems
    }

    /// Opens the `FORWARD` chain, or closes it again if the setting has changed, and keeps our rules last. Returns whether it has changed any.
    ///
    /// dockerd closes the chain when it takes forwarding over. That must not stop the containers of other engines.
    fn adjust_forward_chain(&self, listing: &str, has_handed_over: bool) -> bool {
        let (ours, tun) = (&self.config.nft_table, &self.config.interface);
        let outcome = if self.config.opens_forward_chain {
            opening::open(&ruleset::tables(listing), ours, tun)
        } else if has_handed_over {
            opening::open_dockers(&ruleset::tables(listing), ours, tun)
        } else if self.config.is_node && opening::is_in(listing) {
            opening::close(tun).map(|()| true)
        } else {
            Ok(false)
        };
        let outcome = match outcome {
            Ok(false) => firewall::order::keep_last(&ruleset::tables(listing), ours, tun),
            changed_or_failed => changed_or_failed,
        };
        // A chain that stays closed is reported as a problem.
        outcome.inspect_err(|error| tracing::warn!(cause = %error, "the FORWARD chain is unchanged")).unwrap_or(false)
    }

    /// Reports which of the features in use the firewalls break.
    pub(super) fn problems(&mut self, now: FeaturesInUse) -> Vec<Problem> {
        let problems = match self.evaluated.take() {
            Some((before, problems)) if before == now => problems,
            _ => self.evaluate(&now),
        };
        self.evaluated = Some((now, problems.clone()));
        problems
    }

    fn evaluate(&self, in_use: &FeaturesInUse) -> Vec<Problem> {
        let (ours, tun) = (&self.config.nft_table, &self.config.interface);
        let tables = ruleset::tables(&self.listing);
        let mut problems = Vec::new();
        if in_use.has_ports {
            problems.extend(firewall::forward::port_problem(&tables, ours, tun));
        }
        if in_use.has_containers {
            let carries = |ipv4| uses(&self.config, if ipv4 { IpFamily::V4 } else { IpFamily::V6 });
            problems.extend(firewall::sources::problems(&tables, ours, tun, carries));
            problems.extend(in_use.servers.iter().flat_map(|to| firewall::input::server_problems(&tables, ours, *to)));
        }
        // The commands for a bridge build on those for the TUN.
        if firewall::forward::blocking_chains(&tables, ForwardingHost::of(&self.config)).is_empty() {
            problems.extend(in_use.bridges.iter().flat_map(|on| firewall::forward::bridge_problems(&tables, ours, on)));
        }
        // One command may serve both families.
        problems.dedup_by(|one, other| one.next == other.next);
        problems
    }
}
