//! Box keys are replaced daily, and nothing is lost meanwhile.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use overlay_wire::gossip::GossipMessage;
use overlay_wire::gossip::body::{FEATURE_RELAYS, FEATURE_USES_RELAYS};
use overlay_wire::relay::RelayHeader;
use overlay_wire::{Encapsulation, HostId};

use super::certified::SECOND;
use super::sim::{Sim, address, key, member, own_host, prefix};
use crate::gossip::box_keys::OVERLAP;
use crate::gossip::replacement::SETTLE_TIME;
use crate::gossip::{Gossip, GossipConfig, GossipEvent, MemberState, OwnHost, SavedGossip, SentRecords, cluster_id};
use crate::peering::{EncapsulationChoice, PlainNegotiation, PlainRules, UnderlayInfo};
use crate::relay::RelayTable;

const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DAY: Duration = HOUR.saturating_mul(24);
/// A whole replacement, with time to spare.
const REPLACEMENT: Duration = Duration::from_secs(30);
const RELAYING: u64 = FEATURE_USES_RELAYS | FEATURE_RELAYS;
/// The interval between packets, and the time that each is under way.
const STEP: Duration = Duration::from_millis(5);

fn cluster(features: &[u64], seed: u64) -> Sim {
    let mut sim = Sim::new(features.len(), seed);
    sim.delay = (STEP * 2, STEP * 2);
    for (index, features) in features.iter().copied().enumerate() {
        sim.nodes[index].gossip.set_own_host(OwnHost { features, ..own_host(index) }, sim.now).unwrap();
    }
    sim.run_until(SECOND * 5, |sim| sim.all_up() && sim.converged());
    sim.run_for(SECOND * 2);
    sim.nodes.iter_mut().for_each(|node| node.events.clear());
    sim
}

/// Moves a host's wall clock this far past the making of its key.
pub(super) fn age(sim: &mut Sim, index: usize, by: Duration) {
    const START_MS: u64 = 1_800_000_000_000;
    sim.nodes[index].gossip.set_wall_clock(START_MS, sim.now);
    sim.nodes[index].gossip.set_wall_clock(START_MS + by.as_millis() as u64, sim.now);
}

/// The box key of one host, as another knows it.
pub(super) fn box_key(sim: &Sim, of: usize, at: usize) -> [u8; 32] {
    sim.nodes[at].gossip.store.host_body(sim.id(of)).unwrap().box_key
}

#[track_caller]
fn assert_undisturbed(sim: &Sim) {
    let is_bad = |event: &&GossipEvent| {
        matches!(
            event,
            GossipEvent::MemberDown { .. }
                | GossipEvent::MemberDegraded { .. }
                | GossipEvent::BypassLost { .. }
                | GossipEvent::OwnIdentityElsewhere { .. }
                | GossipEvent::IdentityInUseTwice { .. }
                | GossipEvent::Equivocation { .. }
        )
    };
    let bad: Vec<_> = sim.nodes.iter().flat_map(|node| &node.events).map(|(_, event)| event).filter(is_bad).collect();
    assert!(bad.is_empty() && sim.all_up() && sim.converged(), "{bad:?}");
}

/// The tables of a host's workers towards one member.
#[derive(Clone)]
struct Snapshot {
    choice: EncapsulationChoice,
    gre: (u32, Option<u32>),
    relay_header: Option<RelayHeader>,
    relays: RelayTable,
}

/// Builds the tables as the director does, and gives gossip the plain status.
fn snapshot(sim: &mut Sim, at: usize, towards: HostId) -> Snapshot {
    let gossip = &mut sim.nodes[at].gossip;
    let trusted = [prefix("192.0.2.0/24")];
    let rules = PlainRules::new(UnderlayInfo { trusted: &trusted, has_kernel_tunnels: false }, []);
    let view = gossip.member(towards).unwrap();
    let choice = rules.choose(&PlainNegotiation::with_member(&view, Encapsulation::Gre, Some(address(at).ip()), None));
    gossip.set_plain_status(towards, choice.status, sim.now);
    Snapshot {
        choice,
        gre: gossip.gre_keys(towards, sim.now).unwrap(),
        relay_header: gossip.indirect_route(towards).and_then(|(_, header)| header),
        relays: gossip.relay_table(),
    }
}

/// Packets in both directions between hosts 0 and 1, which ask for GRE. Host 2 relays if they have no direct path.
#[derive(Default)]
struct Traffic {
    /// The steps by which each host's workers lag behind its gossip.
    lag: [usize; 3],
    history: [VecDeque<Snapshot>; 3],
    lost: usize,
    sent_plain: usize,
    sent_relayed: usize,
    sent_in_wireguard: usize,
}

impl Traffic {
    /// Waits until the hosts have agreed on an encapsulation.
    fn start(sim: &mut Sim, lag: [usize; 3]) -> Self {
        let mut warm = Self { lag, ..Self::default() };
        warm.run_for(sim, SECOND * 2);
        Self { lag, history: warm.history, ..Self::default() }
    }

    fn run_for(&mut self, sim: &mut Sim, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            let senders = [0, 1].map(|at| self.history[at].front().cloned());
            sim.run_for(STEP);
            for at in 0..3 {
                self.history[at].push_back(snapshot(sim, at, key(usize::from(at == 0)).host_id()));
                if self.history[at].len() > self.lag[at] + 1 {
                    self.history[at].pop_front();
                }
            }
            for (from, sender) in senders.iter().enumerate() {
                sender.iter().for_each(|sender| self.carry(from, sender));
            }
        }
    }

    fn carry(&mut self, from: usize, sender: &Snapshot) {
        let receiver = &self.history[1 - from][0];
        let arrives = if let Some(header) = &sender.relay_header {
            self.sent_relayed += 1;
            let forwarded = self.history[2][0].relays.forward(address(from), header);
            forwarded.is_some_and(|(.., header)| receiver.relays.accept(&header).is_some())
        } else if sender.choice.outbound.is_some() {
            self.sent_plain += 1;
            receiver.choice.inbound.is_some()
                && (receiver.gre.0 == sender.gre.0 || receiver.gre.1 == Some(sender.gre.0))
        } else {
            self.sent_in_wireguard += 1;
            true
        };
        self.lost += usize::from(!arrives);
    }
}

/// A host without members, which can run for days.
fn alone(seed: u8) -> Sim {
    let mut sim = Sim::new(0, 1);
    sim.push(Gossip::new(config(), [seed; 32], sim.now, 1000).unwrap(), address(0));
    sim
}

fn config() -> GossipConfig {
    let own = own_host(0);
    GossipConfig { identity: key(0), cluster: cluster_id("prod"), own, members: Vec::new(), foreign: Vec::new() }
}

/// The minutes until the first host publishes another key. Its timers run once a minute.
fn minutes_until_replaced(sim: &mut Sim, limit: u64) -> Option<u64> {
    let before = box_key(sim, 0, 0);
    (1..=limit).find(|_| {
        sim.now += SECOND * 60;
        sim.nodes[0].gossip.handle_timeout(sim.now);
        box_key(sim, 0, 0) != before
    })
}

fn succeed(sim: &mut Sim, edit: impl FnOnce(&mut SavedGossip)) {
    let mut saved = sim.nodes[0].gossip.save(&mut SentRecords::default(), sim.now);
    edit(&mut saved);
    sim.nodes[0].gossip = Gossip::succeed(config(), [99; 32], sim.now, &saved).unwrap();
    sim.nodes[0].gossip.load(saved, sim.now);
}

fn take_over(sim: &mut Sim, index: usize) {
    sim.take_over(index, (0..3).map(member).collect(), |gossip, now| {
        gossip.set_own_host(OwnHost { features: RELAYING, ..own_host(index) }, now).unwrap();
    });
}

#[test]
fn key_is_replaced_every_day_at_a_moment_of_its_own() {
    let mut moments = BTreeSet::new();
    for seed in 0..3 {
        let mut sim = alone(seed);
        for _ in 0..2 {
            let minutes = minutes_until_replaced(&mut sim, 24 * 60 + 2).unwrap();
            assert!(minutes >= 20 * 60, "{minutes}");
            moments.insert(minutes);
        }
    }
    assert_eq!(moments.len(), 6);
}

#[test]
fn successor_inherits_the_age_and_replaces_a_key_of_unknown_age_soon() {
    let life = minutes_until_replaced(&mut alone(1), 25 * 60).unwrap();

    let mut sim = alone(1);
    assert_eq!(minutes_until_replaced(&mut sim, 15 * 60), None);
    succeed(&mut sim, |_| {});
    assert_eq!(minutes_until_replaced(&mut sim, 25 * 60), Some(life - 15 * 60));

    let mut sim = alone(1);
    succeed(&mut sim, |saved| saved.box_key_age = None);
    assert!(minutes_until_replaced(&mut sim, 62).is_some());
}

#[test]
fn former_key_opens_nothing_after_the_overlap() {
    let mut sim = cluster(&[RELAYING, RELAYING], 1);
    let former = box_key(&sim, 0, 0);
    let mut hold_back = |from: usize| {
        let gossip = &mut sim.nodes[from].gossip;
        gossip.transport.send(key(1 - from).host_id(), &GossipMessage::ClockRequest { nonce: 1 });
        gossip.poll_transmit().unwrap().bytes
    };
    let early = [hold_back(0), hold_back(1)];
    let late = [hold_back(0), hold_back(1)];
    let is_opened = |sim: &mut Sim, from: usize, datagram: &[u8]| {
        let before = sim.nodes[1 - from].gossip.counters().received;
        sim.deliver(address(from), address(1 - from), datagram);
        sim.nodes[1 - from].gossip.counters().received > before
    };

    age(&mut sim, 0, DAY);
    sim.run_until(REPLACEMENT, |sim| box_key(sim, 0, 1) != former);
    sim.run_for(OVERLAP / 2);
    for from in [0, 1] {
        assert!(is_opened(&mut sim, from, &early[from]) && !is_opened(&mut sim, from, &early[from]));
    }

    sim.run_for(OVERLAP);
    assert!(!is_opened(&mut sim, 0, &late[0]) && !is_opened(&mut sim, 1, &late[1]));
    assert!(sim.nodes[0].gossip.transport.box_keys.find(&former).is_none());
    assert_undisturbed(&sim);
}

#[test]
fn gre_stays_in_use_and_loses_nothing_although_workers_lag() {
    for lag in [[200, 0, 0], [0, 200, 0]] {
        let mut sim = cluster(&[RELAYING; 3], 1);
        let mut traffic = Traffic::start(&mut sim, lag);
        let before = traffic.history[1][0].gre.0;
        age(&mut sim, 0, DAY);
        traffic.run_for(&mut sim, REPLACEMENT);
        assert_eq!((traffic.lost, traffic.sent_in_wireguard), (0, 0));
        assert!(traffic.history[1][0].gre.0 != before && traffic.history[1][0].gre.1.is_none());
        assert_undisturbed(&sim);
    }
}

#[test]
fn two_replacements_at_about_the_same_time_lose_nothing() {
    for seconds in [0, 1, 2, 3, 5, 19] {
        let mut sim = cluster(&[RELAYING; 3], 1);
        let mut traffic = Traffic::start(&mut sim, [0; 3]);
        let before = [box_key(&sim, 0, 1), box_key(&sim, 1, 0)];
        age(&mut sim, 0, DAY);
        traffic.run_for(&mut sim, SECOND * seconds);
        age(&mut sim, 1, DAY);
        traffic.run_for(&mut sim, REPLACEMENT * 2);
        assert!(box_key(&sim, 0, 1) != before[0] && box_key(&sim, 1, 0) != before[1]);
        assert_eq!(traffic.lost, 0, "{seconds} s apart");
        assert!(traffic.history[..2].iter().all(|tables| tables[0].choice.outbound.is_some()));
        assert_undisturbed(&sim);
    }
}

/// A cluster in which host 2 relays between the other two.
fn relayed(features: &[u64]) -> Sim {
    let mut sim = cluster(features, 1);
    sim.partition(&[0], &[1]);
    sim.run_for(SECOND * 5);
    sim
}

#[test]
fn relay_loses_nothing_when_it_or_an_end_replaces_its_key() {
    for (replacing, lag) in [(&[0][..], [0, 0, 200]), (&[2], [200, 0, 0]), (&[2], [0, 0, 200]), (&[0, 1, 2], [0; 3])] {
        let mut sim = relayed(&[RELAYING; 3]);
        let mut traffic = Traffic::start(&mut sim, lag);
        let before = box_key(&sim, replacing[0], 1);
        replacing.iter().for_each(|index| age(&mut sim, *index, DAY));
        traffic.run_for(&mut sim, REPLACEMENT);
        assert_eq!((traffic.lost, traffic.sent_plain, traffic.sent_in_wireguard), (0, 0, 0), "{replacing:?}");
        assert!(traffic.sent_relayed > 0 && box_key(&sim, replacing[0], 1) != before);
        assert_undisturbed(&sim);
    }
}

#[test]
fn member_that_was_cut_off_returns_without_an_alarm() {
    // It misses the record, but too briefly for a verdict.
    let mut sim = cluster(&[RELAYING; 2], 1);
    age(&mut sim, 0, DAY);
    sim.run_for(SETTLE_TIME - SECOND / 2);
    sim.partition(&[0], &[1]);
    let before = box_key(&sim, 0, 1);
    sim.run_for(SECOND * 2);
    assert!(box_key(&sim, 0, 0) != before && box_key(&sim, 0, 1) == before);
    sim.cut.clear();
    sim.run_for(REPLACEMENT);
    assert_undisturbed(&sim);

    // It misses the whole overlap.
    sim.partition(&[0], &[1]);
    age(&mut sim, 0, DAY);
    sim.run_for(REPLACEMENT);
    assert!(sim.state(1, 0) == MemberState::Down && box_key(&sim, 0, 0) != box_key(&sim, 0, 1));
    sim.nodes.iter_mut().for_each(|node| node.events.clear());
    sim.cut.clear();
    sim.run_for(SECOND * 10);
    assert_undisturbed(&sim);
}

#[test]
fn lossy_network_marks_nobody_down() {
    for seed in 0..4 {
        let mut sim = cluster(&[RELAYING, RELAYING, RELAYING, 0], seed);
        let before = box_key(&sim, 0, 3);
        sim.loss_percent = 10;
        age(&mut sim, 0, DAY * 7);
        age(&mut sim, 1, DAY * 7);
        sim.run_for(REPLACEMENT);
        sim.loss_percent = 0;
        sim.run_for(SECOND * 5);
        assert_ne!(box_key(&sim, 0, 3), before);
        assert_undisturbed(&sim);
    }
}

#[test]
fn take_over_at_any_stage_of_a_replacement_loses_nothing() {
    for index in [0, 1] {
        for tenths in [15, 38, 45, 100] {
            let mut sim = cluster(&[RELAYING; 3], 1);
            let mut traffic = Traffic::start(&mut sim, [0; 3]);
            let before = box_key(&sim, 0, 1);
            age(&mut sim, 0, DAY);
            traffic.run_for(&mut sim, SECOND * tenths / 10);
            take_over(&mut sim, index);
            traffic.run_for(&mut sim, SECOND * 5);
            assert_eq!(traffic.lost, 0, "host {index} after {tenths} tenths");
            sim.run_until(SECOND * 130, |sim| box_key(sim, 0, 1) != before);
            sim.run_for(SECOND * 5);
            assert_undisturbed(&sim);
        }
    }
}
