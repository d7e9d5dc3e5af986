//! Hosts that run a director, and what must hold of their decisions.
//!
//! S8: plain packets are sent or accepted only where both ends allow them, and both ends come to use the same encapsulation.
//! S9: no host has two tunnels with one key, and every key ends with one holder. S10: all hosts come to have the same catalogue.
//! What must always hold is checked after every decision, the rest by [`World::require_agreement`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use overlay_wire::{Encapsulation, HostId};

use super::cast;
use super::director::{Director, HostConfig};
use super::disk::WALL_CLOCK_START;
use super::errors::LOW_ORDER_KEY;
use super::node::{Node, Role};
use super::referee::{Broken, Violation};
use super::trace::Line;
use super::world::World;

/// Hosts agree this long after the faults have ended, at the latest.
pub(crate) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// What the configurations allow, worked out without the code under test.
#[derive(Debug, Default)]
pub(crate) struct DecisionModel {
    /// The number of each host that runs a director.
    hosts: BTreeMap<HostId, usize>,
    /// Pairs in which the first host has allowed plain packets with the second at some time. The second may not have heard yet
    /// that this is over.
    pub(crate) ever_allowed: BTreeSet<(usize, usize)>,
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
            HostConfig::new(index)
        });
        change(config);
        let allowed = (0..count).filter(|other| weakest_allowed(config, index, *other) != Encapsulation::Wireguard);
        self.model.ever_allowed.extend(allowed.map(|other| (index, other)));
        if let Role::Honest(gossip) = &mut node.role {
            node.director.get_or_insert_with(|| Director::new(index, clock)).apply(config, gossip, clock);
        }
        self.trace.push(self.now, Line::Fault(format!("h{} is configured", index + 1)));
        self.drain(index)
    }

    /// A host's wall clock, in milliseconds since 1970.
    pub(crate) fn unix_ms(&self, index: usize) -> u64 {
        WALL_CLOCK_START + (self.now + self.nodes[index].ahead).as_millis() as u64
    }

    /// Lets a host's director decide, and checks what must always hold.
    pub(super) fn decide(&mut self, index: usize) -> Result<(), Box<Violation>> {
        let (clock, unix_ms) = (self.nodes[index].clock(self.base, self.now), self.unix_ms(index));
        let Node { role: Role::Honest(gossip), config: Some(config), director: Some(director), .. } =
            &mut self.nodes[index]
        else {
            return Ok(());
        };
        director.decide(config, gossip, clock, unix_ms);
        let low_order = std::mem::take(&mut director.low_order);
        let checked = low_order.iter().try_for_each(|host| self.referee.error(index, LOW_ORDER_KEY, host));
        checked.and_then(|()| self.model.check(index, config, director)).map_err(|broken| self.violation(broken))
    }

    /// Waits until all running hosts have the same records and agree in their decisions; returns how long that took.
    ///
    /// # Errors
    /// When they do not agree in time (S8 to S10), and at the first broken invariant.
    pub(crate) fn require_agreement(&mut self) -> Result<Duration, Box<Violation>> {
        let agree = |world: &World| world.same_records() && world.check_agreement().is_ok();
        let took = self.run_to(AGREEMENT_TIMEOUT, Duration::from_millis(100), agree)?;
        self.check_agreement().map_err(|broken| self.violation(broken))?;
        took.ok_or_else(|| self.violation(("S3", "the hosts have different records".to_owned())))
    }

    /// Each running director, with the number and configuration of its host.
    pub(crate) fn directors(&self) -> impl Iterator<Item = (usize, &HostConfig, &Director)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| Some((index, node.config.as_ref()?, node.director.as_ref()?)))
    }

    /// Checks that the hosts agree right now.
    pub(super) fn check_agreement(&self) -> Result<(), Broken> {
        let ids: BTreeMap<usize, HostId> = self.model.hosts.iter().map(|(host, index)| (*index, *host)).collect();
        for (at, config, director) in self.directors() {
            for (other, other_config, other_director) in self.directors().filter(|(other, ..)| *other != at) {
                let names = || format!("h{} and h{}", at + 1, other + 1);
                let expected = weakest_allowed(config, at, other).max(weakest_allowed(other_config, other, at));
                let choice = director.choices.get(&ids[&other]);
                if !choice.is_some_and(|choice| choice.encapsulation() == expected && choice.inbound == choice.outbound)
                {
                    return Err(("S8", format!("{} should use {expected:?}, but the first has {choice:?}", names())));
                }
                let holders = director.tunnels.values().filter(|key| **key == other_config.wireguard_key).count();
                if holders != 1 {
                    return Err((
                        "S9",
                        format!("{}: the first has {holders} tunnels with the key of the second", names()),
                    ));
                }
                if director.catalogue != other_director.catalogue {
                    return Err(("S10", format!("{} have different catalogues", names())));
                }
            }
        }
        Ok(())
    }
}

impl DecisionModel {
    /// Checks what must hold of one host's decisions at all times.
    fn check(&self, at: usize, config: &HostConfig, director: &Director) -> Result<(), Broken> {
        for (host, choice) in &director.choices {
            let Some(other) = self.hosts.get(host).copied() else { continue };
            for path in [choice.inbound, choice.outbound].into_iter().flatten() {
                if path.encapsulation < weakest_allowed(config, at, other) || !self.ever_allowed.contains(&(other, at))
                {
                    return Err(("S8", format!("h{} uses {path:?} with h{}, which is not allowed", at + 1, other + 1)));
                }
            }
        }
        if director.tunnels.values().collect::<BTreeSet<_>>().len() < director.tunnels.len() {
            return Err(("S9", format!("h{} has two tunnels with one key", at + 1)));
        }
        Ok(())
    }
}

/// The weakest encapsulation that the configuration of host `at` allows with another host.
fn weakest_allowed(config: &HostConfig, at: usize, other: usize) -> Encapsulation {
    let is_trusted = |host| config.trusted_underlay.iter().any(|prefix| prefix.contains(cast::address(host).ip()));
    if is_trusted(at) && is_trusted(other) { config.encapsulation } else { Encapsulation::Wireguard }
}
