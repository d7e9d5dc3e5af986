//! The addresses of the names in URLs, and the schedule by which a proxy's host looks them up.
//!
//! No plan waits for a lookup, and a name keeps its addresses for as long as its lookups fail.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The time between two lookups of a name. The C library does not report lifetimes.
const REFRESH: Duration = Duration::from_secs(10);
/// The same for a name that has no address yet.
const RETRY: Duration = Duration::from_secs(2);
/// Concurrent lookups. Each takes a thread, for half a minute if no server answers.
const MAX_IN_FLIGHT: usize = 64;
/// The part of those that may be for names whose last lookup has failed, so that they hold up no others.
const MAX_FAILING_IN_FLIGHT: usize = MAX_IN_FLIGHT / 2;
/// The most addresses of one name in each family.
const MAX_ADDRESSES: usize = 16;

/// The answer of a host's resolver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResolvedAddresses {
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether `/etc/hosts` lists them all, so that they are the administrator's choice.
    pub is_from_hosts_file: bool,
}

/// The state of one name. It is empty until the first lookup ends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NameLookup {
    /// The last answer.
    pub(super) resolved: ResolvedAddresses,
    /// The cause, if a later lookup has failed.
    pub(super) failure: Option<String>,
}

pub(crate) type NameLookups = BTreeMap<String, NameLookup>;

#[derive(Debug, Default)]
pub(crate) struct LookupSchedule {
    pub(crate) results: Arc<NameLookups>,
    /// The start of each name's last lookup.
    started: BTreeMap<String, Instant>,
    in_flight: BTreeSet<String>,
}

impl LookupSchedule {
    pub(crate) fn new(saved: NameLookups) -> Self {
        Self { results: Arc::new(saved), ..Self::default() }
    }

    /// Follows the names that a plan has used, and forgets all others.
    pub(crate) fn handle_names(&mut self, used: &NameLookups) {
        if used.keys().eq(self.results.keys()) {
            return;
        }

        let known = |name: &String| (name.clone(), self.results.get(name).cloned().unwrap_or_default());
        self.results = Arc::new(used.keys().map(known).collect());
        self.started.retain(|name, _| used.contains_key(name));
    }

    /// Returns the names to look up now, beginning with those that have waited longest.
    pub(crate) fn poll_due(&mut self, now: Instant) -> Vec<String> {
        let mut due = Vec::new();
        for (name, lookup) in self.results.iter().filter(|(name, _)| !self.in_flight.contains(*name)) {
            let pause = if lookup.resolved.addresses.is_empty() { RETRY } else { REFRESH };
            let started = self.started.get(name).copied();
            if started.is_none_or(|started| started + pause <= now) {
                let limit = if lookup.failure.is_some() { MAX_FAILING_IN_FLIGHT } else { MAX_IN_FLIGHT };
                due.push((started, name, limit));
            }
        }
        due.sort_unstable();

        let mut names = Vec::new();
        for (_, name, limit) in due {
            if self.in_flight.len() < limit {
                self.in_flight.insert(name.clone());
                self.started.insert(name.clone(), now);
                names.push(name.clone());
            }
        }
        names
    }

    /// Takes the result of a lookup, and returns whether it changes anything.
    pub(crate) fn handle_result(&mut self, name: &str, result: Result<ResolvedAddresses, String>) -> bool {
        self.in_flight.remove(name);
        let Some(known) = self.results.get(name) else { return false };

        let lookup = match result {
            Ok(resolved) => NameLookup { resolved: resolved.in_order(), failure: None },
            Err(cause) => NameLookup { resolved: known.resolved.clone(), failure: Some(cause) },
        };
        if lookup == *known {
            return false;
        }

        Arc::make_mut(&mut self.results).insert(name.to_owned(), lookup);
        true
    }
}

impl ResolvedAddresses {
    /// Sorts and bounds the addresses. Servers rotate them, which is not a change.
    pub(super) fn in_order(&self) -> Self {
        let all: BTreeSet<IpAddr> = self.addresses.iter().map(IpAddr::to_canonical).collect();
        let v4 = all.iter().filter(|address| address.is_ipv4()).take(MAX_ADDRESSES);
        let v6 = all.iter().filter(|address| address.is_ipv6()).take(MAX_ADDRESSES);
        Self { addresses: v4.chain(v6).copied().collect(), is_from_hosts_file: self.is_from_hosts_file }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> NameLookups {
        (0..count).map(|number| (format!("n{number}"), NameLookup::default())).collect()
    }

    fn answer(last_bytes: [u8; 2]) -> ResolvedAddresses {
        ResolvedAddresses {
            addresses: last_bytes.map(|last| [192, 0, 2, last].into()).into(),
            is_from_hosts_file: false,
        }
    }

    #[test]
    fn name_is_asked_again_while_another_hangs_and_rotation_is_no_change() {
        let start = Instant::now();
        let mut schedule = LookupSchedule::new(names(2));
        assert_eq!(schedule.poll_due(start), ["n0", "n1"]);
        assert!(schedule.handle_result("n1", Ok(answer([1, 2]))));

        assert!(schedule.poll_due(start + RETRY).is_empty());
        assert_eq!(schedule.poll_due(start + REFRESH), ["n1"]);
        assert!(!schedule.handle_result("n1", Ok(answer([2, 1]))));
    }

    #[test]
    fn failing_names_leave_room_for_a_new_one() {
        let now = Instant::now();
        let mut schedule = LookupSchedule::new(names(200));
        for name in names(200).keys() {
            schedule.handle_result(name, Err("no answer".to_owned()));
        }
        assert_eq!(schedule.poll_due(now).len(), MAX_FAILING_IN_FLIGHT);

        schedule.handle_names(&names(201));
        assert_eq!(schedule.poll_due(now), ["n200"]);
    }
}
