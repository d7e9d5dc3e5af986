//! The hosts that were members while a recording ran.
//!
//! Each host keeps only its own flows, and they leave the cluster with it. So all hosts remember who else was there, and whoever reads
//! the recording can say whose part is missing, even if that host came and went while the reader was down.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::HostId;
use serde::{Deserialize, Serialize};

/// The most hosts of a roster. They take about 1 MiB.
const MAX_HOSTS: usize = 16_384;
/// The most former members that are named. They must fit one answer to a member, beside the recording's coverage.
const MAX_NAMED: usize = 16;

/// Hosts by id, because a new host may take the name of one that has left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostRoster {
    pub(crate) names: BTreeMap<HostId, String>,
    /// Whether there were more hosts than it has room for.
    pub(crate) has_more: bool,
}

impl HostRoster {
    /// Adds a host, and returns whether that changes anything.
    pub(crate) fn insert(&mut self, host: HostId, name: &str) -> bool {
        if self.names.contains_key(&host) {
            return false;
        }
        if self.names.len() >= MAX_HOSTS {
            return !std::mem::replace(&mut self.has_more, true);
        }
        self.names.insert(host, name.to_owned());
        true
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.has_more |= other.has_more;
        for (host, name) in &other.names {
            self.insert(*host, name);
        }
    }

    /// The first of its hosts that are no longer members.
    pub(crate) fn departed(&self, members: &BTreeSet<HostId>) -> Self {
        let mut departed = self.names.iter().filter(|(host, _)| !members.contains(host));
        let names = departed.by_ref().take(MAX_NAMED).map(|(host, name)| (*host, name.clone())).collect();
        Self { names, has_more: self.has_more || departed.next().is_some() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty() && !self.has_more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: usize) -> HostId {
        HostId((number as u128).to_be_bytes())
    }

    #[test]
    fn host_stays_departed_when_another_takes_its_name() {
        let mut roster = HostRoster::default();
        assert!(roster.insert(host(1), "runner") && roster.insert(host(2), "runner"));
        assert!(!roster.insert(host(2), "runner"));

        assert!(roster.departed(&[host(1), host(2)].into()).is_empty());
        assert_eq!(roster.departed(&[host(2)].into()).names, [(host(1), "runner".to_owned())].into());
    }

    #[test]
    fn hosts_beyond_the_limits_are_not_forgotten_silently() {
        let mut roster = HostRoster::default();
        for number in 0..MAX_HOSTS {
            roster.insert(host(number), "runner");
        }
        let all = roster.names.keys().copied().collect();
        let departed = roster.departed(&BTreeSet::new());
        assert!(departed.names.len() == MAX_NAMED && departed.has_more && roster.departed(&all).is_empty());

        assert!(roster.insert(host(MAX_HOSTS), "runner"));
        assert!(roster.departed(&all).has_more);
    }
}
