//! An hour of flows in bounded memory. Only flows with a pod of this node at one end are kept.
//!
//! When the store is full, the namespace with the most entries loses some, and within it the source with the most, the oldest
//! first. So a pod that scans, or a crowd of outside clients, pushes out only its own history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::ends::{Profiles, Side, SideKey, fingerprint};
use super::turns::take_turns;
use crate::policy::gates::{FlowAge, Gates};
use crate::policy::{Decider, Tuple};

/// How long flows are remembered.
pub const WINDOW: Duration = Duration::from_secs(3600);
/// The total weight of all entries. An entry weighs one, and one more for every [`WEIGHT_BYTES`] of labels and names.
pub(super) const CAPACITY: usize = 16_384;
/// Bytes of labels and names per unit of weight. Ordinary pods need less.
const WEIGHT_BYTES: usize = 4096;
/// Address pairs per entry, kept for `ipBlock`. A further pair replaces the oldest and inherits its count.
const MAX_PAIRS: usize = 4;
/// The most domain names of one destination.
const MAX_NAMES: usize = 16;
/// The time in which a newly known pod is still matched to a flow. Addresses have a cooldown of 60 s.
const RESOLVE_WITHIN: Duration = Duration::from_secs(30);
/// The number of counting periods in the window.
const PERIODS: usize = 12;

/// Connections of the last hour that every policy treats alike.
#[derive(Clone, Debug)]
pub struct Remembered {
    /// The side that opened them.
    pub from: Side,
    /// Their destination.
    pub to: Side,
    /// The addresses, protocol and destination port of one of them.
    pub tuple: Tuple,
    /// The domain names under which the source knew the destination.
    pub names: Vec<String>,
    /// The kind of policy that decided them.
    pub decider: Decider,
    /// How many there were.
    pub connections: u64,
    /// The time since the last was seen.
    pub idle: Duration,
}

/// One observation of a flow.
#[derive(Clone, Copy, Debug)]
pub(super) enum Count {
    /// This many connections were opened.
    Opened(u32),
    /// A connection is in the flow table. `unsighted` is 1 if it is too old to have been counted, otherwise 0.
    Alive { idle: Duration, unsighted: u32 },
}

#[derive(Debug)]
pub(super) struct Store {
    start: Instant,
    entries: BTreeMap<Key, Entry>,
    weight: usize,
    profiles: Profiles,
    /// The recent entries with an unknown pod.
    unresolved: BTreeSet<Key>,
    missed: Tally,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    from: SideKey,
    to: SideKey,
    is_ipv4: bool,
    protocol: u8,
    port: u16,
    /// A hash of the domain names.
    names: u64,
    decider: Decider,
}

#[derive(Debug)]
struct Entry {
    from: Side,
    to: Side,
    names: Vec<String>,
    pairs: Vec<Pair>,
}

#[derive(Debug)]
struct Pair {
    addresses: (IpAddr, IpAddr),
    last_seen: Instant,
    opened: Tally,
    /// The last scan that found connections older than the window, and how many it found.
    unsighted: (Instant, u32),
}

impl Store {
    pub(super) fn new(start: Instant) -> Self {
        let (entries, profiles, unresolved, missed) = Default::default();
        Self { start, entries, weight: 0, profiles, unresolved, missed }
    }

    /// Notes a flow. Its pods are looked up in the gates in force, and then in earlier ones.
    pub(super) fn insert(&mut self, gates: [&Gates; 2], tuple: &Tuple, decider: Decider, count: Count, now: Instant) {
        let Some(from) = self.profiles.side(gates, tuple.src) else { return };
        let Some(to) = self.profiles.side(gates, tuple.dst) else { return };
        if !from.is_own() && !to.is_own() {
            return;
        }
        let names = if from.is_own() { learned_names(gates[0], tuple, count) } else { Vec::new() };
        let (is_ipv4, protocol, port) = (tuple.src.is_ipv4(), tuple.protocol, tuple.dst_port);
        let key = Key { from: from.key(), to: to.key(), is_ipv4, protocol, port, names: fingerprint(&names), decider };
        let addresses = (tuple.src, tuple.dst);
        let mut pair = Pair { addresses, last_seen: now, opened: Tally::default(), unsighted: (now, 0) };
        match count {
            Count::Opened(connections) => pair.opened.add(self.period(now), connections),
            Count::Alive { idle, unsighted } => {
                (pair.last_seen, pair.unsighted.1) = (now.checked_sub(idle).unwrap_or(now), unsighted);
            }
        }
        self.merge(key, Entry { from, to, names, pairs: vec![pair] });
        self.make_room(now);
    }

    pub(super) fn count_missed(&mut self, connections: u64, now: Instant) {
        self.missed.add(self.period(now), u32::try_from(connections).unwrap_or(u32::MAX));
    }

    /// How many connections of the last hour are not remembered.
    pub(super) fn missed(&self, now: Instant) -> u64 {
        self.missed.sum(self.period(now))
    }

    /// Fills in the pods that have become known, and gives up on those that stay unknown.
    pub(super) fn resolve(&mut self, gates: &Gates, now: Instant) {
        for key in std::mem::take(&mut self.unresolved) {
            let is_recent = |entry: &&Entry| now.saturating_duration_since(entry.last_seen()) < RESOLVE_WITHIN;
            let Some(address) = self.entries.get(&key).filter(is_recent).and_then(|_| key.unknown()) else { continue };
            let side = self.profiles.side([gates, gates], address).filter(|side| !matches!(side, Side::Unknown(_)));
            let Some(side) = side else {
                self.unresolved.insert(key);
                continue;
            };
            let Some(mut entry) = self.remove(&key) else { continue };
            *(if entry.from.is_own() { &mut entry.to } else { &mut entry.from }) = side;
            self.merge(Key { from: entry.from.key(), to: entry.to.key(), ..key }, entry);
        }
        self.make_room(now);
    }

    pub(super) fn has_unresolved(&self) -> bool {
        !self.unresolved.is_empty()
    }

    /// The addresses of unknown pods in recent flows, interleaved by source. There may be duplicates.
    pub(super) fn unknown(&self) -> impl Iterator<Item = IpAddr> {
        take_turns(self.unresolved.iter().collect(), |key| (key.from, 1)).into_iter().filter_map(Key::unknown)
    }

    /// Removes entries older than the window.
    pub(super) fn expire(&mut self, now: Instant) {
        self.entries.retain(|_, entry| {
            entry.pairs.retain(|pair| now.saturating_duration_since(pair.last_seen) < WINDOW);
            !entry.pairs.is_empty()
        });
        self.weight = self.entries.values().map(Entry::weight).sum();
        self.profiles.prune();
    }

    pub(super) fn recall(&self, now: Instant) -> Vec<Remembered> {
        let pairs = self.entries.iter().flat_map(|(key, entry)| entry.pairs.iter().map(move |pair| (key, entry, pair)));
        let remembered = pairs.map(|(key, entry, pair)| {
            let (src, dst) = pair.addresses;
            Remembered {
                from: entry.from.clone(),
                to: entry.to.clone(),
                tuple: Tuple { src, dst, protocol: key.protocol, src_port: 0, dst_port: key.port },
                names: entry.names.clone(),
                decider: key.decider,
                connections: pair.connections(self.period(now), now),
                idle: now.saturating_duration_since(pair.last_seen),
            }
        });
        remembered.filter(|flow| flow.idle < WINDOW).collect()
    }

    fn period(&self, now: Instant) -> u32 {
        (now.saturating_duration_since(self.start).as_secs() / (WINDOW.as_secs() / PERIODS as u64)) as u32
    }

    fn merge(&mut self, key: Key, entry: Entry) {
        if key.unknown().is_some() {
            self.unresolved.insert(key);
        }
        if let Some(known) = self.entries.get_mut(&key) {
            entry.pairs.into_iter().for_each(|pair| known.add(pair));
        } else {
            self.weight += entry.weight();
            self.entries.insert(key, entry);
        }
    }

    fn remove(&mut self, key: &Key) -> Option<Entry> {
        self.unresolved.remove(key);
        self.entries.remove(key).inspect(|entry| self.weight -= entry.weight())
    }

    /// Frees an eighth of a store that is too full, so that the sorting is seldom needed.
    fn make_room(&mut self, now: Instant) {
        if self.weight <= CAPACITY {
            return;
        }
        self.expire(now);
        let mut order: Vec<_> = self.entries.iter().collect();
        order.sort_by_cached_key(|(_, entry)| Reverse(entry.last_seen()));
        let order = take_turns(order, |&(key, entry)| (key.from, entry.weight()));
        let order = take_turns(order, |&(_, entry)| (entry.from.namespace(), entry.weight()));
        let mut kept = 0;
        let surplus = order.into_iter().skip_while(|(_, entry)| {
            kept += entry.weight();
            kept <= CAPACITY - CAPACITY / 8
        });
        let (surplus, period): (Vec<Key>, _) = (surplus.map(|(key, _)| *key).collect(), self.period(now));
        let pairs = surplus.iter().filter_map(|key| self.remove(key)).flat_map(|entry| entry.pairs);
        let lost = pairs.map(|pair| pair.connections(period, now)).sum();
        self.count_missed(lost, now);
        self.profiles.prune();
    }
}

impl Key {
    fn unknown(&self) -> Option<IpAddr> {
        match (self.from, self.to) {
            (SideKey::Unknown(address), _) | (_, SideKey::Unknown(address)) => Some(address),
            _ => None,
        }
    }
}

impl Entry {
    fn weight(&self) -> usize {
        let profiles = [&self.from, &self.to].into_iter().filter_map(Side::profile).map(|profile| profile.bytes);
        1 + profiles.chain(self.names.iter().map(String::len)).sum::<usize>() / WEIGHT_BYTES
    }

    fn last_seen(&self) -> Instant {
        self.pairs.iter().map(|pair| pair.last_seen).max().expect("an entry without pairs is removed")
    }

    fn add(&mut self, pair: Pair) {
        let oldest = || (0..self.pairs.len()).min_by_key(|place| self.pairs[*place].last_seen);
        let same = self.pairs.iter().position(|known| known.addresses == pair.addresses);
        let Some(place) = same.or_else(|| oldest().filter(|_| self.pairs.len() >= MAX_PAIRS)) else {
            self.pairs.push(pair);
            return;
        };
        let known = &mut self.pairs[place];
        (known.addresses, known.last_seen) = (pair.addresses, known.last_seen.max(pair.last_seen));
        known.opened.merge(&pair.opened);
        if pair.unsighted.0 == known.unsighted.0 {
            known.unsighted.1 = known.unsighted.1.saturating_add(pair.unsighted.1);
        } else if pair.unsighted.1 > 0 {
            known.unsighted = pair.unsighted;
        }
    }
}

impl Pair {
    fn connections(&self, period: u32, now: Instant) -> u64 {
        let (scanned, count) = self.unsighted;
        let unsighted = if now.saturating_duration_since(scanned) < WINDOW { count } else { 0 };
        // The oldest period leaves the tally up to five minutes early.
        (self.opened.sum(period) + u64::from(unsighted)).max(1)
    }
}

/// A count over the last [`PERIODS`] periods.
#[derive(Debug, Default)]
struct Tally {
    latest: u32,
    /// From the latest period backwards.
    counts: [u32; PERIODS],
}

impl Tally {
    fn add(&mut self, period: u32, count: u32) {
        let passed = (period.saturating_sub(self.latest) as usize).min(PERIODS);
        self.counts.rotate_right(passed);
        self.counts[..passed].fill(0);
        self.latest = self.latest.max(period);
        if let Some(total) = self.counts.get_mut((self.latest - period) as usize) {
            *total = total.saturating_add(count);
        }
    }

    fn merge(&mut self, other: &Self) {
        let periods = (0..=other.latest).rev().zip(other.counts);
        periods.filter(|(_, count)| *count > 0).for_each(|(period, count)| self.add(period, count));
    }

    fn sum(&self, period: u32) -> u64 {
        let left = PERIODS.saturating_sub(period.saturating_sub(self.latest) as usize);
        self.counts[..left].iter().copied().map(u64::from).sum()
    }
}

fn learned_names(gates: &Gates, tuple: &Tuple, count: Count) -> Vec<String> {
    let age = if matches!(count, Count::Opened(_)) { FlowAge::New } else { FlowAge::Established };
    let mut names = Vec::new();
    if let Some(learned) = gates.learned_names() {
        learned.visit(tuple.src, tuple.dst, age, &mut |name| names.push(name.to_owned()));
    }
    names.sort_unstable();
    names.dedup();
    names.sort_by_cached_key(|name| !gates.policies().names_domain(name));
    names.truncate(MAX_NAMES);
    names.shrink_to_fit();
    names
}
