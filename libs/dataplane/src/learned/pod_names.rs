//! The addresses that one pod has learned, with their lifetimes and order of eviction.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::answer::{ParsedAnswer, is_name};
use crate::policy::LearnedAnswers;
use crate::policy::domains::{DomainIndex, DomainLifetime};
use crate::policy::pod_policy::{FlowAge, NetworkPolicySet};

/// How long after its TTL an answer still allows new connections. Clients cache answers without regard to the TTL.
pub const GRACE: Duration = Duration::from_secs(300);
/// How long after that an entry is kept for existing connections even though no flow to its address is tracked.
pub const RETENTION: Duration = Duration::from_secs(3600);
/// An entry counts as used for this long after a flow to its address was last seen. It spans several sweeps.
const USED_FOR: Seconds = 60;
/// The most names of one address. The pod policy looks at each for every new flow, under a lock of the flow table.
pub(super) const MAX_NAMES: usize = 128;
/// The most names that are told for one address.
const MAX_ASKED: usize = 16;
/// The number of latest answers whose addresses the pod is assumed to be about to use.
const LATEST_ANSWERS: u64 = 8;
/// The divisor for the share that one eviction frees. Batching spreads the cost over many answers.
const EVICTED_PART: usize = 8;

/// The longest time for which a reported answer counts before this host has looked the name up itself.
const MAX_REPORTED_TTL: Seconds = 300;
/// An address is renewed until this long after its last flow, so that a nightly job still finds it open.
const RENEWED_FOR: Seconds = 25 * 3600;
/// The time before its end at which an entry is renewed, and the pause between two attempts.
const RENEWAL_LEAD: Seconds = 120;
const RENEWAL_PAUSE: Seconds = 30;
/// The most targets of aliases that are remembered.
const MAX_TARGETS: usize = 128;

/// Where an answer came from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AnswerSource {
    /// From a server that is trusted.
    Trusted,
    /// From the container, which could have forged it.
    Reported,
    /// From a trusted server too, but only to follow up an earlier answer: a renewal, or the target of an alias.
    Derived,
}

/// A reading of the table's clock.
pub(super) type Seconds = u32;

/// An entry, as it is saved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LearnedAddress {
    /// The address.
    pub address: IpAddr,
    /// The name that led to it.
    pub name: Arc<str>,
    /// The last second of the table's clock in which it allows new connections.
    pub expires_s: u32,
}

/// How many entries a pod may have, and the policies whose names are evicted last.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvictionLimits<'a> {
    pub(super) entries: usize,
    pub(super) policies: &'a NetworkPolicySet,
    pub(super) rules: Option<&'a DomainIndex>,
}

#[derive(Debug, Default)]
pub(super) struct PodNames {
    by_address: BTreeMap<IpAddr, Vec<NameEntry>>,
    len: usize,
    /// The number of the latest answer.
    answers: u64,
    evicted: u64,
    /// The latest aliases in trusted answers, the newest last.
    targets: VecDeque<AliasTarget>,
}

/// A name to which an alias has led.
#[derive(Debug)]
struct AliasTarget {
    name: String,
    /// The name that the pod had asked for.
    asked: String,
    expires: Seconds,
}

#[derive(Debug)]
struct NameEntry {
    name: Arc<str>,
    expires: Seconds,
    /// The end that the TTL of a reported answer gives. A lookup of this host's own must confirm the time after `expires`.
    promised: Seconds,
    used_until: Seconds,
    next_renewal: Seconds,
    /// Whether the pod has asked for this name, and has not only been led through it.
    is_asked: bool,
    /// The number of the latest answer that contained it.
    answer: u64,
}

/// An entry's eviction rank; the lowest goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct EvictionRank {
    need: PolicyNeed,
    answer: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum PolicyNeed {
    None,
    /// A policy names it, but it has expired.
    Past,
    /// It has a flow, which a new policy may come to allow by this name.
    Possible,
    /// A policy allows new connections by it.
    NewFlows,
    /// A policy allows a live flow by it.
    LiveFlow,
    /// A policy names it, and the pod has only just received the answer.
    Imminent,
}

impl PodNames {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Gives each name of an answer all its addresses. Returns how many entries were new or had expired.
    pub(super) fn insert(
        &mut self,
        answer: &ParsedAnswer,
        source: AnswerSource,
        bounds: EvictionLimits<'_>,
        now: Seconds,
    ) -> u64 {
        if source == AnswerSource::Trusted && bounds.rules.is_some() {
            self.note_targets(answer, now);
        }
        if answer.addresses.is_empty() {
            return 0;
        }
        self.answers += 1;
        let mut learned = 0;
        for (name, chain_ttl) in &answer.names {
            let (mut shared, is_asked) = (None, answer.asked.as_ref() == Some(name));
            for (address, ttl) in &answer.addresses {
                let ttl = *ttl.min(chain_ttl);
                let end = |ttl| now.saturating_add(ttl).saturating_add(GRACE.as_secs() as Seconds);
                let expires = end(if source == AnswerSource::Reported { ttl.min(MAX_REPORTED_TTL) } else { ttl });
                let promised = if source == AnswerSource::Reported { end(ttl) } else { 0 };
                let entries = self.by_address.entry(*address).or_insert_with(|| Vec::with_capacity(1));
                if let Some(entry) = entries.iter_mut().find(|entry| *entry.name == **name) {
                    learned += u64::from(entry.expires < now);
                    // Another process of the pod may still hold the earlier answer.
                    (entry.expires, entry.answer) = (entry.expires.max(expires), self.answers);
                    entry.promised = entry.promised.max(promised);
                    entry.is_asked |= is_asked;
                    continue;
                }
                let name = Arc::clone(shared.get_or_insert_with(|| Arc::from(name.as_str())));
                entries.push(NameEntry { promised, is_asked, answer: self.answers, ..NameEntry::new(name, expires) });
                (self.len, learned) = (self.len + 1, learned + 1);
                if entries.len() > MAX_NAMES {
                    entries.sort_by_cached_key(|entry| entry.rank(bounds, self.answers, now));
                    let evicted = entries.drain(..MAX_NAMES / EVICTED_PART).len();
                    (self.len, self.evicted) = (self.len - evicted, self.evicted + evicted as u64);
                }
            }
        }
        self.evict(bounds, now);
        learned
    }

    /// Calls `visit` with the names of an address that count for a flow of this age.
    pub(super) fn visit(&mut self, address: IpAddr, age: FlowAge, now: Seconds, visit: &mut dyn FnMut(&str)) {
        for entry in self.by_address.get_mut(&address).into_iter().flatten() {
            // A flow must not lose its entry before the next sweep finds it, and one that comes too late has it renewed.
            if age == FlowAge::New {
                entry.used_until = now.saturating_add(USED_FOR);
            }
            if age == FlowAge::Established || now <= entry.expires {
                visit(&entry.name);
            }
        }
    }

    /// The answers for an address that are active, or else the expired ones.
    pub(super) fn answers(&self, address: IpAddr, now: Seconds) -> LearnedAnswers {
        let entries = self.by_address.get(&address).map_or(&[][..], Vec::as_slice);
        let is_active = |entry: &NameEntry| now <= entry.expires.max(entry.promised);
        let are_expired = !entries.is_empty() && !entries.iter().any(is_active);
        let names = |is_asked| {
            let counting = entries.iter().filter(|it| it.is_asked == is_asked && (are_expired || is_active(it)));
            let mut counting = Vec::from_iter(counting);
            counting.sort_by_key(|entry| std::cmp::Reverse(entry.answer));
            let mut names = Vec::from_iter(counting.into_iter().take(MAX_ASKED).map(|entry| entry.name.to_string()));
            names.sort();
            names
        };
        LearnedAnswers { asked: names(true), aliases: names(false), are_expired }
    }

    /// The name that the pod was last told to be an alias of `target`.
    pub(super) fn alias_of(&self, target: &str, now: Seconds) -> Option<String> {
        self.targets.iter().rfind(|it| it.name == target && now <= it.expires).map(|it| it.asked.clone())
    }

    /// The name to look up next, with an address of the family to ask for. Its entries are not due again for a while.
    pub(super) fn poll_renewal(
        &mut self,
        allowance: impl Fn(&str) -> Option<DomainLifetime>,
        now: Seconds,
    ) -> Option<(Arc<str>, IpAddr)> {
        let is_due = |address: &IpAddr, entries: &[NameEntry], entry: &NameEntry| {
            let is_ending = entry.expires <= now.saturating_add(RENEWAL_LEAD) && entry.next_renewal <= now;
            // Once it has expired, only a new attempt of the pod is worth a lookup.
            if !entry.is_asked || !is_ending || entry.expires < now && !entry.is_used(now) {
                return None;
            }
            let is_in_use = entry.used_until > 0 && now < entry.used_until.saturating_add(RENEWED_FOR);
            let is_cut_short = entry.expires < entry.promised && now <= entry.promised;
            if !is_in_use && !is_cut_short {
                return None;
            }

            let aliases = entries.iter().filter(|it| !it.is_asked).chain([entry]);
            let allowance = aliases.filter_map(|it| allowance(&it.name)).max()?;
            (is_cut_short || allowance == DomainLifetime::WhileInUse).then(|| (Arc::clone(&entry.name), *address))
        };
        let mut all = self.by_address.iter();
        let (name, address) =
            all.find_map(|(address, entries)| entries.iter().find_map(|it| is_due(address, entries, it)))?;

        let of_family = self.by_address.iter_mut().filter(|(other, _)| other.is_ipv4() == address.is_ipv4());
        for entry in of_family.flat_map(|(_, entries)| entries).filter(|entry| entry.name == name) {
            entry.next_renewal = now.saturating_add(RENEWAL_PAUSE);
        }
        Some((name, address))
    }

    /// Keeps only those addresses of a renewal that the pod has got for its name. The others stay closed.
    pub(super) fn known_part(&self, mut answer: ParsedAnswer) -> ParsedAnswer {
        let has_name = |entries: &Vec<NameEntry>| entries.iter().any(|it| Some(&*it.name) == answer.asked.as_deref());
        answer.addresses.retain(|(address, _)| self.by_address.get(address).is_some_and(has_name));
        answer
    }

    fn note_targets(&mut self, answer: &ParsedAnswer, now: Seconds) {
        let Some(asked) = &answer.asked else { return };
        let expires = now.saturating_add(answer.alias_ttl).saturating_add(GRACE.as_secs() as Seconds);
        for (name, _) in answer.names.iter().filter(|(name, _)| name != asked) {
            self.targets.retain(|known| known.name != *name);
            if self.targets.len() == MAX_TARGETS {
                self.targets.pop_front();
            }
            self.targets.push_back(AliasTarget { name: name.clone(), asked: asked.clone(), expires });
        }
    }

    /// The names that the pod has asked for and got an address for, the latest first. One that is over and unused does not count.
    pub(super) fn asked(&self, address: IpAddr, now: Seconds) -> Vec<String> {
        let entries = self.by_address.get(&address).into_iter().flatten();
        let mut entries = Vec::from_iter(entries.filter(|it| it.is_asked && (now <= it.expires || it.is_used(now))));
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.answer));
        entries.into_iter().take(MAX_ASKED).map(|entry| entry.name.to_string()).collect()
    }

    /// Notes that the pod has a flow to an address.
    pub(super) fn note_flow(&mut self, address: IpAddr, now: Seconds) {
        for entry in self.by_address.get_mut(&address).into_iter().flatten() {
            entry.used_until = now.saturating_add(USED_FOR);
        }
    }

    /// Removes the unused entries whose retention is over, and those beyond a share that has shrunk.
    pub(super) fn expire(&mut self, bounds: EvictionLimits<'_>, now: Seconds) {
        let is_kept =
            |entry: &NameEntry| now <= entry.expires.max(entry.promised).saturating_add(RETENTION.as_secs() as Seconds);
        // Its client may call it at any time, without asking again.
        let is_renewable = |entry: &NameEntry| bounds.rules.is_some_and(|rules| rules.renews(&entry.name));
        self.retain(|entry| entry.is_used(now) || is_kept(entry) || is_renewable(entry));
        self.evict(bounds, now);
    }

    /// How many entries were evicted since the last call.
    pub(super) fn take_evicted(&mut self) -> u64 {
        std::mem::take(&mut self.evicted)
    }

    pub(super) fn save(&self) -> Vec<LearnedAddress> {
        let entries = self.by_address.iter().flat_map(|(address, entries)| entries.iter().map(|it| (*address, it)));
        entries.map(|(address, it)| LearnedAddress { address, name: it.name.clone(), expires_s: it.expires }).collect()
    }

    /// Restores the saved entries that are valid and fit.
    pub(super) fn restore(&mut self, saved: Vec<LearnedAddress>, most: usize) {
        let valid = saved.into_iter().filter(|entry| is_name(&entry.name));
        for LearnedAddress { address, name, expires_s } in valid.take(most.saturating_sub(self.len)) {
            let entries = self.by_address.entry(address).or_insert_with(|| Vec::with_capacity(1));
            if let Some(known) = entries.iter_mut().find(|entry| entry.name == name) {
                known.expires = known.expires.max(expires_s);
            } else if entries.len() < MAX_NAMES {
                // A name is saved before its aliases.
                let is_asked = entries.is_empty();
                entries.push(NameEntry { is_asked, ..NameEntry::new(name, expires_s) });
                self.len += 1;
            }
        }
        self.answers += LATEST_ANSWERS;
    }

    fn evict(&mut self, bounds: EvictionLimits<'_>, now: Seconds) {
        if self.len <= bounds.entries {
            return;
        }
        let count = self.len - (bounds.entries - bounds.entries / EVICTED_PART);
        let ranks = self.by_address.values().flatten().map(|entry| entry.rank(bounds, self.answers, now));
        let mut order: Vec<(EvictionRank, usize)> = ranks.zip(0..).collect();
        order.select_nth_unstable(count - 1);
        let mut stays = vec![true; order.len()];
        order.iter().take(count).for_each(|(_, index)| stays[*index] = false);
        let mut stays = stays.into_iter();
        self.retain(|_| stays.next().unwrap_or(true));
        self.evicted += count as u64;
    }

    /// Visits the entries in the order of `by_address`.
    fn retain(&mut self, mut stays: impl FnMut(&NameEntry) -> bool) {
        self.by_address.retain(|_, entries| {
            entries.retain(&mut stays);
            entries.shrink_to(2 * entries.len());
            !entries.is_empty()
        });
        self.len = self.by_address.values().map(Vec::len).sum();
    }
}

impl NameEntry {
    fn new(name: Arc<str>, expires: Seconds) -> Self {
        Self { name, expires, promised: 0, used_until: 0, next_renewal: 0, is_asked: false, answer: 0 }
    }

    fn is_used(&self, now: Seconds) -> bool {
        now < self.used_until
    }

    fn rank(&self, bounds: EvictionLimits<'_>, latest_answer: u64, now: Seconds) -> EvictionRank {
        let is_named = bounds.policies.names_domain(&self.name) || bounds.rules.is_some_and(|it| it.allows(&self.name));
        let (is_used, is_fresh) = (self.is_used(now), now <= self.expires);
        let need = match (is_named, is_used) {
            (true, _) if is_fresh && latest_answer - self.answer < LATEST_ANSWERS => PolicyNeed::Imminent,
            (true, true) => PolicyNeed::LiveFlow,
            (true, false) if is_fresh => PolicyNeed::NewFlows,
            (true, false) => PolicyNeed::Past,
            (false, true) => PolicyNeed::Possible,
            (false, false) => PolicyNeed::None,
        };
        EvictionRank { need, answer: self.answer }
    }
}
