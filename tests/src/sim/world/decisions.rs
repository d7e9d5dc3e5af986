//! Hosts that run a director, and what must hold of their decisions.
//!
//! S8: plain packets are sent or accepted only where both ends allow them, and both ends come to use the same encapsulation.
//! S9: no host has two tunnels with one key, and every key ends with one holder. S10: all hosts come to have the same catalogue.
//! S11 is in `edge_model`, and S12 in `pod_model`. S13: a director that is loaded from saved state decides as the one before.
//! Safety is checked after every decision, the rest by [`World::require_agreement`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_director::ClockReading;
use overlay_wire::neighbour::NeighbourFrame;
use overlay_wire::{Encapsulation, HostId};

use super::{What, World};
use crate::sim::cast;
use crate::sim::disk::WALL_CLOCK_START;
use crate::sim::edge_model;
use crate::sim::errors::LOW_ORDER_KEY;
use crate::sim::machine::{HostConfig, LAN, Machine, paths};
use crate::sim::node::{Node, Role};
use crate::sim::pod_model::PodModel;
use crate::sim::trace::Line;
use crate::sim::violation::{Broken, Violation};

/// Hosts agree this long after the faults have ended, at the latest.
pub(crate) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest way of a frame.
const LAN_DELAY: Duration = Duration::from_millis(2);

/// The decisions that the configurations allow, worked out without the code under test.
#[derive(Debug, Default)]
pub(crate) struct DecisionModel {
    /// The number of each host that runs a director.
    hosts: BTreeMap<HostId, usize>,
    /// Pairs in which the first host has allowed plain packets with the second at some time. The second may not have heard yet
    /// that this is over.
    pub(crate) ever_allowed: BTreeSet<(usize, usize)>,
    pub(crate) pods: PodModel,
}

impl World {
    /// Changes a host's configuration. From the first call on, the host runs a director.
    ///
    /// # Errors
    /// At the first broken invariant.
    pub(crate) fn configure(
        &mut self,
        index: usize,
        change: impl FnOnce(&mut HostConfig),
    ) -> Result<(), Box<Violation>> {
        let count = self.nodes.len();
        let node = &mut self.nodes[index];
        let clock = node.clock(self.base, self.now);
        let config = node.config.get_or_insert_with(|| {
            self.model.hosts.insert(cast::identity(index).host_id(), index);
            HostConfig::new(index, self.members.len())
        });
        change(config);
        self.model.pods.note(config);
        let allowed = (0..count).filter(|other| weakest_allowed(config, index, *other) != Encapsulation::Wireguard);
        self.model.ever_allowed.extend(allowed.map(|other| (index, other)));
        if let Role::Honest(gossip) = &mut node.role {
            node.machine.get_or_insert_with(|| Machine::new(config, clock)).feed(config, gossip, clock);
        }
        self.trace.push(self.now, Line::Fault(format!("h{} is configured", index + 1)));
        self.drain(index)
    }

    /// A host's wall clock, in milliseconds since 1970.
    pub(crate) fn unix_ms(&self, index: usize) -> u64 {
        let node = &self.nodes[index];
        (WALL_CLOCK_START + (self.now + node.ahead).as_millis() as u64).saturating_add_signed(node.wall_error_ms)
    }

    /// Lets a host's director decide, and checks what must always hold.
    pub(super) fn decide(&mut self, index: usize) -> Result<(), Box<Violation>> {
        let now = ClockReading { instant: self.nodes[index].clock(self.base, self.now), unix_ms: self.unix_ms(index) };
        let Node { role: Role::Honest(gossip), config: Some(config), machine: Some(machine), http, .. } =
            &mut self.nodes[index]
        else {
            return Ok(());
        };

        if let Some(http) = http {
            http.before_director(config, &mut machine.director, gossip, now);
        }
        let out = machine.turn(config, gossip, now);
        let coordinated = http.as_mut().map_or(Ok(()), |http| http.after_director(&out, machine, &mut self.rng, now));

        let frames: Vec<_> = std::iter::from_fn(|| machine.announcer.poll_transmit()).collect();
        let checked = if out.steps.is_empty() { Ok(()) } else { self.model.check(index, config, machine) };
        out.gossip.iter().try_for_each(|event| self.show(index, event))?;
        let logged = out.low_order_keys.iter().try_for_each(|name| self.referee.error(index, LOW_ORDER_KEY, name));
        // Frames meet the same losses and partitions as datagrams.
        for (_, frame) in frames {
            for to in (0..self.nodes.len()).filter(|to| *to != index && frame.to.is_none_or(|it| it == cast::mac(*to)))
            {
                if let Some(delay) = self.link.carry(index, to, &mut self.rng) {
                    self.schedule(self.now + delay.min(LAN_DELAY), What::Frame(to, frame));
                }
            }
        }
        logged.and(checked).and(coordinated).map_err(|broken| self.violation(broken))
    }

    pub(super) fn deliver_frame(&mut self, to: usize, frame: &NeighbourFrame) -> Result<(), Box<Violation>> {
        let clock = self.nodes[to].clock(self.base, self.now);
        let Node { machine: Some(machine), stalled_until: None, .. } = &mut self.nodes[to] else { return Ok(()) };
        machine.announcer.handle_frame(LAN, frame, clock);
        self.drain(to)
    }

    /// Lets a host ask for the pods that its gates wait for, as it does when their packets arrive.
    pub(super) fn send_pod_traffic(&mut self, index: usize) -> Result<(), Box<Violation>> {
        let clock = self.nodes[index].clock(self.base, self.now);
        if let Node { role: Role::Honest(gossip), machine: Some(machine), stalled_until: None, .. } =
            &mut self.nodes[index]
        {
            machine.director.ask_pods(&self.model.pods.awaited(index, machine), gossip, clock);
            self.drain(index)?;
        }
        Ok(())
    }

    /// Replaces a host's director by its successor.
    ///
    /// # Errors
    /// When members, containers or clients could tell the two apart (S13).
    pub(crate) fn hand_over(&mut self, index: usize) -> Result<(), Box<Violation>> {
        self.replace_director(index, Machine::hand_over)
    }

    pub(crate) fn replace_director(
        &mut self,
        index: usize,
        replace: impl FnOnce(&mut Machine, &HostConfig, Instant),
    ) -> Result<(), Box<Violation>> {
        let observe = |world: &mut Self| -> Result<_, Box<Violation>> {
            world.configure(index, |_| ())?;
            let node = &world.nodes[index];
            Ok(node.engine().zip(node.machine.as_ref()).map(|(gossip, it)| {
                // Contents count, not versions: a withdrawal from an earlier run may be signed again.
                let own = gossip.records().filter(|it| it.key.owner == gossip.host_id() && !it.is_withdrawal());
                let records: Vec<_> = own.map(|it| (it.key, it.body.clone())).collect();
                // Members' containers are read at a limited rate, so a successor may know newer ones.
                let mut egress = it.snapshot.tables.egress.clone();
                egress.chosen.retain(|container, _| cast::subnet(index).contains(*container));
                (records, Arc::clone(&it.catalogue), it.frontends.clone(), egress, world.model.pods.rulings(index, it))
            }))
        };
        let (before, clock) = (observe(self)?, self.nodes[index].clock(self.base, self.now));
        if let Node { config: Some(config), machine: Some(machine), .. } = &mut self.nodes[index] {
            replace(machine, config, clock);
        }
        let after = observe(self)?;
        let broken =
            || self.violation(("S13", format!("the successor on h{} has {after:?}, not {before:?}", index + 1)));
        if before == after { Ok(()) } else { Err(broken()) }
    }

    /// Waits until all running hosts have the same records and agree in their decisions; returns how long that took.
    ///
    /// # Errors
    /// When they do not agree in time (S8 to S12), and at the first broken invariant.
    pub(crate) fn require_agreement(&mut self) -> Result<Duration, Box<Violation>> {
        let agree = |world: &World| world.same_records() && world.check_agreement().is_ok();
        let took = self.run_to(AGREEMENT_TIMEOUT, Duration::from_millis(100), agree)?;
        self.check_agreement().map_err(|broken| self.violation(broken))?;
        took.ok_or_else(|| self.violation(("S3", "the hosts have different records".to_owned())))
    }

    /// Each running director, with the number and configuration of its host.
    pub(crate) fn directors(&self) -> impl Iterator<Item = (usize, &HostConfig, &Machine)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| Some((index, node.config.as_ref()?, node.machine.as_ref()?)))
    }

    /// Checks that the hosts agree right now.
    pub(crate) fn check_agreement(&self) -> Result<(), Broken> {
        let ids: BTreeMap<usize, HostId> = self.model.hosts.iter().map(|(host, index)| (*index, *host)).collect();
        for (at, config, machine) in self.directors() {
            for (other, other_config, other_machine) in self.directors().filter(|(other, ..)| *other != at) {
                let names = || format!("h{} and h{}", at + 1, other + 1);
                let expected = weakest_allowed(config, at, other).max(weakest_allowed(other_config, other, at));
                let path = paths(&machine.snapshot).find(|(host, _)| *host == ids[&other]);
                let found = path.map(|(_, path)| (path.encapsulation, path.accepts_plain));
                if found != Some((expected, Some(expected).filter(|it| !it.is_encrypted()))) {
                    return Err(("S8", format!("{} should use {expected:?}, but the first has {found:?}", names())));
                }
                let holders = machine.tunnels.values().filter(|key| **key == other_config.wireguard_key).count();
                if holders != 1 {
                    return Err((
                        "S9",
                        format!("{}: the first has {holders} tunnels with the key of the second", names()),
                    ));
                }
                if machine.catalogue != other_machine.catalogue {
                    return Err(("S10", format!("{} have different catalogues", names())));
                }
            }
            self.model.pods.check_agreement(at, config, machine)?;
        }
        edge_model::check_agreement(&self.directors().collect::<Vec<_>>())
    }
}

impl DecisionModel {
    /// Checks what must hold of one host's decisions at all times.
    fn check(&self, at: usize, config: &HostConfig, machine: &Machine) -> Result<(), Broken> {
        for (host, path) in paths(&machine.snapshot) {
            let Some(other) = self.hosts.get(&host).copied() else { continue };
            for path in [path.accepts_plain, path.plain.map(|_| path.encapsulation)].into_iter().flatten() {
                if path < weakest_allowed(config, at, other) || !self.ever_allowed.contains(&(other, at)) {
                    return Err(("S8", format!("h{} uses {path:?} with h{}, which is not allowed", at + 1, other + 1)));
                }
            }
        }
        if machine.tunnels.values().collect::<BTreeSet<_>>().len() < machine.tunnels.len() {
            return Err(("S9", format!("h{} has two tunnels with one key", at + 1)));
        }
        edge_model::check(at, config, machine).and_then(|()| self.pods.check(at, config, machine))
    }
}

/// The weakest encapsulation that the configuration of host `at` allows with another host.
fn weakest_allowed(config: &HostConfig, at: usize, other: usize) -> Encapsulation {
    let is_trusted = |host| config.trusted_underlay.iter().any(|prefix| prefix.contains(cast::address(host).ip()));
    if is_trusted(at) && is_trusted(other) { config.encapsulation } else { Encapsulation::Wireguard }
}
