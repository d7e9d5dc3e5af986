//! Notices when a container's name starts to lead somewhere else.
//!
//! A name is followed in each network by its hosts and the number of its containers on each. Addresses and ids do not count, since
//! they may change when a container is recreated. A host that goes down changes nothing either: its containers may still run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::{DnsZone, is_id};

/// How long a container may be missing, or overlap with its successor, and still count as restarted.
const RESTART_TIME: Duration = Duration::from_secs(15);
/// How long a name without containers is remembered, and how many such names are.
const REMEMBER_FOR: Duration = Duration::from_secs(3600);
const MAX_REMEMBERED: usize = 16_384;

/// The number of a name's containers, by host.
type CountsByHost = BTreeMap<String, usize>;

/// A name that has started to lead somewhere else.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameMove {
    /// The name.
    pub name: String,
    /// The network in which it has moved.
    pub network: String,
    /// The kind of change.
    pub kind: MoveKind,
    /// The hosts that had it before.
    pub before: BTreeSet<String>,
    /// The hosts that have it now.
    pub now: BTreeSet<String>,
}

/// The ways in which a name moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveKind {
    /// This host has it now, in addition to others.
    ArrivedHere,
    /// This host has lost it, and others still have it.
    LeftHere,
    /// It had at most one host, and now has several.
    SecondHost,
    /// It had one container, and now has several on the same host.
    SecondContainer,
    /// None of its earlier hosts has it any more.
    OtherHost,
}

/// Compares each zone with the places to which names led before.
#[derive(Debug, Default)]
pub struct NameWatch {
    /// By name and network.
    names: BTreeMap<(String, String), WatchedName>,
}

#[derive(Debug, Default)]
struct WatchedName {
    settled: CountsByHost,
    /// The time since which it has had other containers than the settled ones.
    differs_since: Option<Instant>,
    /// The time since which it has had none.
    absent_since: Option<Instant>,
}

impl NameWatch {
    /// Starts from a zone, whose names count as being where they belong.
    #[must_use]
    pub fn new(zone: &DnsZone) -> Self {
        let watched = |(key, settled)| (key, WatchedName { settled, ..WatchedName::default() });
        Self { names: placements(zone).into_iter().map(watched).collect() }
    }

    /// Returns the moves as the host `own` sees them. Call it when the zone changes, and at [`Self::poll_timeout`].
    pub fn handle_zone(&mut self, zone: &DnsZone, own: &str, now: Instant) -> Vec<NameMove> {
        let placements = placements(zone);
        let own = own.to_ascii_lowercase();

        let mut remembered = 0;
        self.names.retain(|key, watched| {
            if placements.contains_key(key) {
                return true;
            }
            watched.differs_since = None;
            remembered += 1;
            now < *watched.absent_since.get_or_insert(now) + REMEMBER_FOR && remembered <= MAX_REMEMBERED
        });

        let mut moves = Vec::new();
        for (key, placement) in placements {
            let watched = self.names.entry(key.clone()).or_default();
            if watched.absent_since.take().is_some_and(|since| now >= since + REMEMBER_FOR) {
                watched.settled.clear();
            }
            if watched.settled == placement {
                watched.differs_since = None;
                continue;
            }

            let before = watched.settled.keys().cloned().collect();
            if let Some(kind) = watched.update(&placement, &own, now) {
                let (name, network) = key;
                moves.push(NameMove { name, network, kind, before, now: placement.into_keys().collect() });
            }
        }
        moves
    }

    /// The time at which a change has lasted too long for a restart.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.names.values().filter_map(|watched| watched.differs_since).min().map(|since| since + RESTART_TIME)
    }
}

impl WatchedName {
    /// Takes a placement that differs from the settled one.
    fn update(&mut self, placement: &CountsByHost, own: &str, now: Instant) -> Option<MoveKind> {
        if placement.keys().all(|host| !self.settled.contains_key(host)) {
            let is_new = self.settle(placement).is_empty();
            return if is_new {
                (placement.len() > 1).then_some(MoveKind::SecondHost)
            } else {
                Some(MoveKind::OtherHost)
            };
        }

        // No restart brings a name to another host, so that is reported at once. A move to a third host is reported only there.
        if placement.keys().any(|host| !self.settled.contains_key(host)) {
            let kind = if placement.contains_key(own) && !self.settled.contains_key(own) {
                Some(MoveKind::ArrivedHere)
            } else {
                (self.settled.len() == 1).then_some(MoveKind::SecondHost)
            };
            self.settled.extend(placement.clone());
            self.differs_since = (self.settled != *placement).then_some(self.differs_since.unwrap_or(now));
            return kind;
        }

        if now < *self.differs_since.get_or_insert(now) + RESTART_TIME {
            return None;
        }
        let before = self.settle(placement);
        if before.contains_key(own) && !placement.contains_key(own) {
            return Some(MoveKind::LeftHere);
        }
        (before.values().sum::<usize>() == 1).then_some(MoveKind::SecondContainer)
    }

    /// Returns the placement that was settled before.
    fn settle(&mut self, placement: &CountsByHost) -> CountsByHost {
        self.differs_since = None;
        std::mem::replace(&mut self.settled, placement.clone())
    }
}

fn placements(zone: &DnsZone) -> BTreeMap<(String, String), CountsByHost> {
    let mut all: BTreeMap<(String, String), CountsByHost> = BTreeMap::new();
    for (host, names) in &zone.by_host {
        for (name, addresses) in names.iter().filter(|(name, _)| !is_id(name.as_bytes())) {
            // A container has one address of each family in a network.
            let mut counts: BTreeMap<&str, [usize; 2]> = BTreeMap::new();
            for address in addresses {
                counts.entry(zone.networks.network_of(*address)).or_default()[usize::from(address.is_ipv6())] += 1;
            }
            for (network, [v4, v6]) in counts {
                all.entry((name.clone(), network.to_owned())).or_default().insert(host.clone(), v4.max(v6));
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::MoveKind::*;
    use super::*;
    use crate::zone::by_host::tests::zone;

    const HERE: &str = "h1 10.42.1.4 db 0123456789ab";
    const RECREATED: &str = "h1 10.42.1.5 db ba9876543210";
    const SECOND: &str = "h2 10.42.2.4 db";
    const THIRD: &str = "h3 10.42.3.4 db";

    /// The moves that h1 reports, when each zone comes at its second.
    fn moves(first: &[&str], later: &[(u64, &[&str])]) -> Vec<(u64, MoveKind)> {
        let start = Instant::now();
        let mut watch = NameWatch::new(&zone(first));
        let mut found = Vec::new();
        for (second, lines) in later {
            let moves = watch.handle_zone(&zone(lines), "h1", start + Duration::from_secs(*second));
            found.extend(moves.into_iter().map(|moved| (*second, moved.kind)));
        }
        found
    }

    #[test]
    fn second_database_is_reported_at_once_and_only_once() {
        assert_eq!(moves(&[SECOND], &[(1, &[SECOND, HERE]), (60, &[SECOND, HERE])]), [(1, ArrivedHere)]);
        assert_eq!(moves(&[HERE], &[(1, &[SECOND, HERE])]), [(1, SecondHost)]);
        assert_eq!(moves(&[SECOND], &[(1, &[SECOND, THIRD])]), [(1, SecondHost)]);
        assert_eq!(moves(&[], &[(1, &[SECOND, THIRD])]), [(1, SecondHost)]);
    }

    #[test]
    fn further_replica_is_news_only_on_its_own_host() {
        assert_eq!(moves(&[HERE, SECOND], &[(1, &[HERE, SECOND, THIRD])]), []);
        assert_eq!(moves(&[SECOND, THIRD], &[(1, &[HERE, SECOND, THIRD])]), [(1, ArrivedHere)]);
    }

    #[test]
    fn restart_or_recreation_is_no_move() {
        assert_eq!(moves(&[HERE], &[(1, &[]), (600, &[RECREATED]), (700, &[RECREATED])]), []);
        assert_eq!(moves(&[HERE], &[(1, &[HERE, RECREATED]), (5, &[RECREATED]), (60, &[RECREATED])]), []);
        let both: &[&str] = &[RECREATED, SECOND];
        assert_eq!(moves(&[HERE, SECOND], &[(1, &[SECOND]), (15, &[SECOND]), (16, both), (60, both)]), []);
        assert_eq!(moves(&[HERE, SECOND], &[(1, &[HERE]), (9, &[]), (90, &[SECOND]), (99, both)]), []);
        assert_eq!(moves(&[HERE, SECOND], &[(1, &[SECOND, THIRD]), (2, &[HERE, SECOND, THIRD])]), []);
    }

    #[test]
    fn lasting_change_is_reported_when_its_timer_ends() {
        assert_eq!(moves(&[HERE, SECOND], &[(1, &[SECOND]), (16, &[SECOND]), (60, &[SECOND])]), [(16, LeftHere)]);
        assert_eq!(moves(&[HERE], &[(1, &[HERE, RECREATED]), (16, &[HERE, RECREATED])]), [(16, SecondContainer)]);
        assert_eq!(moves(&[HERE, SECOND], &[(1, &[HERE]), (16, &[HERE])]), []);

        let now = Instant::now();
        let mut watch = NameWatch::new(&zone(&[HERE, SECOND]));
        assert_eq!(watch.poll_timeout(), None);
        watch.handle_zone(&zone(&[SECOND]), "h1", now);
        assert_eq!(watch.poll_timeout(), Some(now + RESTART_TIME));
    }

    #[test]
    fn name_that_returns_on_another_host_has_moved_unless_it_was_forgotten() {
        assert_eq!(moves(&[SECOND], &[(1, &[]), (600, &[THIRD])]), [(600, OtherHost)]);
        assert_eq!(moves(&[SECOND], &[(1, &[]), (3601, &[THIRD])]), []);
    }

    #[test]
    fn one_move_is_found_among_hundreds_of_hosts() {
        let line = |host: u32, number: u32| {
            let address = std::net::Ipv4Addr::from(0x0a2a_0000 + (host << 7) + number);
            format!("h{host} {address} {:012x} app-{host}-{number} agent", (host << 7) + number)
        };
        let lines: Vec<String> = (10..310).flat_map(|host| (0..100).map(move |number| line(host, number))).collect();
        let mut zone = zone(&lines.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!((10..310).map(|host| zone.containers_on(&format!("h{host}")).len()).sum::<usize>(), lines.len());

        let mut watch = NameWatch::new(&zone);
        zone.add_names_of_host("h2", [("app-77-7".to_owned(), vec![[10, 42, 2, 4].into()])].into());
        let moves = watch.handle_zone(&zone, "h1", Instant::now());
        assert_eq!(moves.iter().map(|moved| moved.name.as_str()).collect::<Vec<_>>(), ["app-77-7"]);
    }

    #[test]
    fn other_network_or_second_family_is_no_move() {
        let later: &[&str] = &[HERE, "h1 fd42::4 db", "h2 10.42.2.70 db"];
        assert_eq!(moves(&[HERE], &[(1, later), (60, later)]), []);
    }
}
