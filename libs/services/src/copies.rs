//! Copies of service definitions, so that a definition outlives the host on which it was made.
//!
//! Each host works out on its own which copies to store. Hosts that may define services are ranked by their hash with
//! the service's name, lowest first. A host knows only what the others publish, so there may briefly be one copy too
//! many.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::sync::Arc;

use overlay_wire::gossip::services::TimedDefinition;
use siphasher::sip::SipHasher13;

use crate::catalogue::{HostReport, Presence};

/// How many hosts publish a definition, including its author.
const HOLDERS: usize = 3;
/// Removals take room in records, so all but this many of the newest are forgotten after a day.
const MAX_REMOVALS: usize = 1024;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The changes to this host's published definitions: by service, the copy that it stores from now on, or `None` for a definition that
/// it removes. The first report is its own. `definers` are the identities of the hosts that are present and may define services.
#[must_use]
pub(crate) fn changes(
    reports: &[HostReport],
    definers: &BTreeSet<Arc<str>>,
    now_ms: u64,
) -> BTreeMap<String, Option<TimedDefinition>> {
    let Some((here, others)) = reports.split_first() else { return BTreeMap::new() };
    if !definers.contains(&here.id) {
        return here.copies.iter().map(|name| (name.clone(), None)).collect();
    }
    // If half or more do not answer, this host may be the one that is cut off. It would then copy everything, and bring
    // back services that were removed in the meantime.
    let is_cut_off = reports.iter().filter(|report| report.presence == Presence::Here).count() * 2 <= reports.len();
    let mut versions: BTreeMap<&str, Vec<(&HostReport, &TimedDefinition)>> = BTreeMap::new();
    for report in reports {
        for (name, said) in &report.definitions {
            versions.entry(name).or_default().push((report, said));
        }
    }
    let is_removed = |versions: &[(_, &TimedDefinition)]| versions.iter().all(|(_, it)| it.definition.is_none());
    let removals = versions.values().filter(|versions| is_removed(versions));
    let mut times: Vec<u64> = removals.filter_map(|versions| versions.iter().map(|(_, it)| it.at_ms).max()).collect();
    times.sort_unstable();
    let kept_from_ms = times.iter().nth_back(MAX_REMOVALS - 1).map_or(0, |at| now_ms.saturating_sub(DAY_MS).min(*at));
    let changes = versions.into_iter().filter_map(|(name, versions)| {
        let newest = versions.iter().map(|(_, said)| *said).max()?;
        let is_over = is_removed(&versions) && (newest.is_expired(now_ms) || newest.at_ms < kept_from_ms);
        let own = here.definitions.get(name);
        let is_copy = here.copies.contains(name);
        let change = match own {
            Some(_) if is_over => None,
            // A definition made on this host stays even if it lost, so that the conflict remains visible.
            Some(_) if !is_copy => return None,
            Some(own) => {
                // An absent host may be removed at any time, and its definition with it.
                let holders =
                    versions.iter().filter(|(report, said)| report.presence != Presence::Gone && *said == newest);
                let holders: Vec<&Arc<str>> = holders.map(|(report, _)| &report.id).collect();
                match (own == newest, rank_among(name, &here.id, holders.iter().copied())) {
                    (true, before) if before < HOLDERS => return None,
                    (false, _) if holders.len() < HOLDERS => Some(newest.clone()),
                    _ => None,
                }
            }
            None => {
                let counted = versions.iter().filter(|(report, _)| is_cut_off || report.presence != Presence::Gone);
                let keeping = counted.filter(|(report, said)| *said == newest || report.copies.contains(name));
                let missing = HOLDERS.saturating_sub(keeping.count());
                let free = others
                    .iter()
                    .filter(|report| definers.contains(&report.id) && !report.definitions.contains_key(name));
                if is_over || missing == 0 || rank_among(name, &here.id, free.map(|report| &report.id)) >= missing {
                    return None;
                }
                Some(newest.clone())
            }
        };
        Some((name.to_owned(), change))
    });
    changes.collect()
}

/// How many of the others come before a host.
fn rank_among<'a>(name: &str, own: &str, others: impl Iterator<Item = &'a Arc<str>>) -> usize {
    let rank = |id: &str| {
        let mut hasher = SipHasher13::new();
        hasher.write(name.as_bytes());
        hasher.write_u8(0);
        hasher.write(id.as_bytes());
        hasher.finish()
    };
    let own_rank = (rank(own), own);
    others.filter(|id| (rank(id), &***id) < own_rank).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::Catalogue;
    use crate::catalogue::tests::report;
    use overlay_wire::gossip::services::REMOVAL_LASTS_MS;
    use overlay_wire::service::Definition;

    /// Hosts that hear each other at once.
    struct Hosts(Vec<HostReport>);

    impl Hosts {
        fn new(count: usize) -> Self {
            Self((0..count).map(|n| report(&format!("h{n}"), Vec::new())).collect())
        }

        fn say(&mut self, host: usize, at_ms: u64, port: Option<u16>) {
            let definition =
                port.map(|port| Definition { ports: vec![port.to_string().parse().unwrap()], ..Definition::default() });
            self.0[host].copies.remove("web");
            self.0[host].definitions.insert("web".into(), TimedDefinition { at_ms, definition });
        }

        /// Each host in turn does what it has to, until nobody has anything to do.
        fn converge(&mut self, now_ms: u64) {
            let here: Vec<usize> = (0..self.0.len()).filter(|at| self.0[*at].presence == Presence::Here).collect();
            let definers: BTreeSet<Arc<str>> = here.iter().map(|at| Arc::clone(&self.0[*at].id)).collect();
            for _ in 0..10 {
                let mut is_quiet = true;
                for own in here.iter().copied() {
                    let mut heard = self.0.clone();
                    heard.swap(0, own);
                    for (name, change) in changes(&heard, &definers, now_ms) {
                        is_quiet = false;
                        let report = &mut self.0[own];
                        match change {
                            Some(said) => {
                                report.copies.insert(name.clone());
                                report.definitions.insert(name, said);
                            }
                            None => {
                                report.copies.remove(&name);
                                report.definitions.remove(&name);
                            }
                        }
                    }
                }
                if is_quiet {
                    return;
                }
            }
            panic!("they never agree");
        }

        fn port(&self) -> Option<(u16, String, usize)> {
            let catalogue = Catalogue::new(&self.0, &[], &Catalogue::default());
            let web = catalogue.services.get("web")?;
            Some((web.ports[0].port, web.author.as_ref()?.node.to_string(), web.rivals.len()))
        }

        fn holders(&self) -> usize {
            self.0.iter().filter(|report| report.definitions.contains_key("web")).count()
        }
    }

    #[test]
    fn definition_outlives_the_hosts_that_hold_it() {
        let mut hosts = Hosts::new(9);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        assert_eq!((hosts.holders(), hosts.port()), (HOLDERS, Some((80, "h0".into(), 0))));
        // One after the other is removed from the cluster, the author first.
        for left in (1..9).rev() {
            let holder = hosts.0.iter().position(|report| report.definitions.contains_key("web")).unwrap();
            hosts.0.remove(holder);
            hosts.converge(10);
            assert_eq!((hosts.holders(), hosts.port().map(|it| it.0)), (left.min(HOLDERS), Some(80)));
        }
    }

    #[test]
    fn definition_is_copied_again_when_its_holders_fail_and_not_only_when_they_are_removed() {
        let mut hosts = Hosts::new(9);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        let holding = hosts.0.iter_mut().filter(|report| report.definitions.contains_key("web"));
        holding.for_each(|report| report.presence = Presence::Gone);
        hosts.converge(10);
        hosts.0.retain(|report| report.presence == Presence::Here);
        assert_eq!((hosts.holders(), hosts.port().map(|it| it.0)), (HOLDERS, Some(80)));
    }

    #[test]
    fn host_that_sees_no_more_than_half_copies_nothing() {
        let mut hosts = Hosts::new(8);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        // The holders and one more are out of sight.
        hosts.0.sort_by_key(|report| !report.definitions.contains_key("web"));
        hosts.0[..=HOLDERS].iter_mut().for_each(|report| report.presence = Presence::Gone);
        hosts.converge(10);
        assert_eq!(hosts.holders(), HOLDERS);
        hosts.0[HOLDERS].presence = Presence::Here;
        hosts.converge(10);
        assert_eq!(hosts.holders(), 2 * HOLDERS, "the control");
        // One more goes, so that half are out of sight again, the first holders among them.
        let other = hosts.0.iter().position(|report| report.definitions.is_empty()).unwrap();
        hosts.0[other].presence = Presence::Gone;
        hosts.converge(10);
        assert_eq!(hosts.holders(), 2 * HOLDERS, "the copies that are left are not dropped");
    }

    #[test]
    fn newer_word_takes_the_place_of_copies_and_only_who_said_something_else_is_a_rival() {
        let mut hosts = Hosts::new(6);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        hosts.say(0, 6, Some(81));
        assert_eq!(hosts.port(), Some((81, "h0".into(), 0)), "copies that are behind are no rivals");
        hosts.converge(10);
        assert_eq!((hosts.holders(), hosts.port()), (HOLDERS, Some((81, "h0".into(), 0))));
        let other = hosts.0.iter().position(|report| report.definitions.is_empty()).unwrap();
        hosts.say(other, 7, Some(82));
        hosts.converge(10);
        assert_eq!(hosts.port(), Some((82, format!("h{other}"), 1)));
        hosts.0.remove(other);
        assert_eq!(hosts.port().map(|it| it.0), Some(82), "the newest definition counts without its author");
    }

    #[test]
    fn ended_service_stays_ended_while_anybody_says_otherwise_and_is_forgotten_then() {
        let mut hosts = Hosts::new(5);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        hosts.say(1, 6, None);
        hosts.converge(10);
        assert_eq!(hosts.port(), None);
        let late = 7 + REMOVAL_LASTS_MS;
        hosts.converge(late);
        assert_eq!(hosts.port(), None, "h0 has not withdrawn its removal");
        hosts.0.remove(1);
        hosts.converge(late);
        assert_eq!(hosts.port(), None, "nor does it count when who ended it is gone");
        hosts.0.remove(0);
        hosts.converge(late);
        assert_eq!(hosts.holders(), 0);
    }

    #[test]
    fn host_that_was_off_for_a_weekend_does_not_bring_a_removed_service_back() {
        let mut hosts = Hosts::new(5);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        let away = hosts.0.remove(0);
        hosts.say(0, 20, None);
        hosts.converge(20);
        hosts.converge(3 * DAY_MS);
        hosts.0.push(away);
        hosts.converge(3 * DAY_MS);
        assert_eq!(hosts.port(), None);
    }

    #[test]
    fn oldest_of_too_many_removals_are_forgotten_after_a_day() {
        let mut hosts = Hosts::new(1);
        let removal = |at_ms| (format!("job-{at_ms}"), TimedDefinition { at_ms, definition: None });
        hosts.0[0].definitions.extend((0..2000).map(removal));
        hosts.converge(DAY_MS);
        assert_eq!(hosts.0[0].definitions.len(), 2000);
        hosts.converge(2 * DAY_MS);
        assert_eq!(hosts.0[0].definitions, (0..2000).rev().take(MAX_REMOVALS).map(removal).collect());
    }

    #[test]
    fn host_that_may_not_define_services_keeps_nothing() {
        let mut hosts = Hosts::new(2);
        hosts.say(0, 5, Some(80));
        hosts.converge(10);
        let (heard, definers) = ([hosts.0[1].clone(), hosts.0[0].clone()], [Arc::clone(&hosts.0[0].id)].into());
        assert_eq!(changes(&heard, &definers, 10), [("web".to_owned(), None)].into());
    }
}
