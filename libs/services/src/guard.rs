//! The guard against this host's own isolation: when most others vanish at once, it is more likely that this host is cut off,
//! and emptying every service would make it worse. Such peers are *in doubt*: their instances stay in use for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// With fewer peers than this, nothing can be concluded.
const MIN_PEERS: usize = 4;
/// Failures within this time count together.
const WINDOW: Duration = Duration::from_secs(10);
/// How long the instances of a peer that vanished together with others stay in use.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(60);

/// Remembers which peers were reachable.
#[derive(Debug, Default)]
pub(crate) struct IsolationGuard {
    reachable: BTreeSet<String>,
    /// Peers that vanished recently, and when.
    vanished: Vec<(String, Instant)>,
    /// Peers in doubt, and until when.
    doubted: BTreeMap<String, Instant>,
}

/// The peers that have vanished with the time since, and those in doubt with the time that is left.
pub(crate) type SavedIsolationGuard = [Vec<(String, Duration)>; 2];

impl IsolationGuard {
    pub(crate) fn save(&self, now: Instant) -> SavedIsolationGuard {
        let vanished = self.vanished.iter().map(|(name, at)| (name.clone(), now.saturating_duration_since(*at)));
        let doubted = self.doubted.iter().map(|(name, until)| (name.clone(), until.saturating_duration_since(now)));
        [vanished.collect(), doubted.collect()]
    }

    pub(crate) fn load([vanished, doubted]: SavedIsolationGuard, now: Instant) -> Self {
        let vanished = vanished.into_iter().filter_map(|(name, age)| Some((name, now.checked_sub(age)?))).collect();
        let doubted = doubted.into_iter().map(|(name, left)| (name, now + left.min(DOUBT_TIMEOUT))).collect();
        Self { reachable: BTreeSet::new(), vanished, doubted }
    }

    /// Given the peers that answer now, returns those of the rest that are in doubt rather than gone.
    pub(crate) fn handle_present(&mut self, reachable: BTreeSet<String>, now: Instant) -> BTreeSet<String> {
        self.vanished.retain(|(name, at)| !reachable.contains(name) && now.saturating_duration_since(*at) < WINDOW);
        self.doubted.retain(|name, until| !reachable.contains(name) && *until > now);
        self.vanished.extend(self.reachable.difference(&reachable).map(|name| (name.clone(), now)));
        // Peers already in doubt count too: when a network falls apart, the last peers vanish for the same reason.
        let missing = self.vanished.iter().map(|(name, _)| name).chain(self.doubted.keys());
        let missing = missing.collect::<BTreeSet<_>>().len();
        if missing + reachable.len() >= MIN_PEERS && missing > reachable.len() {
            for (name, _) in &self.vanished {
                self.doubted.entry(name.clone()).or_insert(now + DOUBT_TIMEOUT);
            }
        }
        self.reachable = reachable;
        self.doubted.keys().cloned().collect()
    }

    /// Records that a peer announced it is leaving, so it does not count as vanished.
    pub(crate) fn handle_left(&mut self, name: &str) {
        self.reachable.remove(name);
        self.vanished.retain(|(vanished, _)| vanished != name);
        self.doubted.remove(name);
    }

    /// When the first peer in doubt will be given up.
    #[must_use]
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.doubted.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(range: std::ops::Range<u8>) -> BTreeSet<String> {
        range.map(|n| format!("h{n}")).collect()
    }

    #[test]
    fn most_at_once_are_doubted_for_a_minute_and_one_alone_is_not() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut guard = IsolationGuard::default();
        assert!(guard.handle_present(names(0..5), start).is_empty());
        assert!(guard.handle_present(names(0..4), at(1)).is_empty());
        assert!(guard.handle_present(names(0..3), at(2)).is_empty());
        assert_eq!(guard.handle_present(names(0..1), at(3)), names(1..5));
        assert_eq!(guard.handle_present(names(0..0), at(30)), names(0..5));
        assert_eq!(guard.handle_present(names(0..2), at(31)), names(2..5));
        assert_eq!(guard.poll_timeout(), Some(at(63)));
        assert!(guard.handle_present(names(0..2), at(63)).is_empty());
        assert!(guard.handle_present(names(0..2), at(64)).is_empty());
    }

    #[test]
    fn one_that_goes_after_all_came_back_is_not_doubted() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut guard = IsolationGuard::default();
        guard.handle_present(names(0..5), start);
        assert_eq!(guard.handle_present(names(0..0), at(1)), names(0..5));
        assert!(guard.handle_present(names(0..5), at(3)).is_empty());
        assert_eq!(guard.poll_timeout(), None);
        assert!(guard.handle_present(names(0..4), at(5)).is_empty());
    }

    #[test]
    fn second_isolation_has_a_minute_of_its_own_and_one_that_stays_away_has_not() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut guard = IsolationGuard::default();
        guard.handle_present(names(0..6), start);
        assert_eq!(guard.handle_present(names(0..0), at(1)), names(0..6));
        // One stays away, and another leaves alone.
        assert_eq!(guard.handle_present(names(0..5), at(20)), names(5..6));
        assert_eq!(guard.handle_present(names(0..4), at(30)), names(5..6));
        let mut doubted = names(0..4);
        doubted.extend(names(5..6));
        assert_eq!(guard.handle_present(names(0..0), at(50)), doubted);
        assert_eq!(guard.handle_present(names(0..0), at(61)), names(0..4));
        assert_eq!(guard.poll_timeout(), Some(at(110)));
        assert!(guard.handle_present(names(0..0), at(110)).is_empty());
    }

    #[test]
    fn who_said_that_it_leaves_is_not_doubted() {
        let start = Instant::now();
        let mut guard = IsolationGuard::default();
        guard.handle_present(names(0..5), start);
        guard.handle_left("h4");
        assert_eq!(guard.handle_present(names(0..0), start), names(0..4));
        guard.handle_left("h3");
        assert_eq!(guard.handle_present(names(0..0), start), names(0..3));
    }

    #[test]
    fn few_peers_tell_nothing() {
        let start = Instant::now();
        let mut guard = IsolationGuard::default();
        guard.handle_present(names(0..3), start);
        assert!(guard.handle_present(names(0..0), start).is_empty());
    }
}
