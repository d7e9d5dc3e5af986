//! Change indexes for the catalogue, which only ever increase. A client that watches a part of the catalogue sends the
//! index it saw last, and gets an answer once that part has a higher one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::catalogue::{Catalogue, CatalogueService};

/// A part of the catalogue that can be watched.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum WatchScope {
    /// Anything.
    All,
    /// The hosts and their health.
    Nodes,
    /// Which services there are, and their tags.
    Services,
    /// One service.
    Service(String),
}

/// A catalogue with the indexes of its parts.
#[derive(Clone, Debug, Default)]
pub struct IndexedCatalogue {
    /// The catalogue.
    pub catalogue: Arc<Catalogue>,
    index: u64,
    nodes: u64,
    list: u64,
    services: BTreeMap<Arc<str>, u64>,
    /// The index of the last removal. A service that does not exist changed no later than this.
    ended: u64,
}

impl IndexedCatalogue {
    /// Starts above every index that an earlier run could have returned: `floor`, and the time in Unix seconds times
    /// 2^20.
    #[must_use]
    pub fn new(floor: u64, unix_seconds: u64) -> Self {
        let index = (floor + 1).max(unix_seconds << 20);
        let catalogue = Arc::default();
        Self { catalogue, index, nodes: index, list: index, services: BTreeMap::new(), ended: index }
    }

    /// The indexes for a newer catalogue; `None` if nothing changed.
    #[must_use]
    pub fn next(&self, catalogue: Arc<Catalogue>) -> Option<Self> {
        let (before, now) = (&self.catalogue, &catalogue);
        // Answers about a service also describe its instances' hosts.
        let same_node = |name, node| before.nodes.get(name).is_some_and(|old| Arc::ptr_eq(old, node));
        let other_nodes: BTreeSet<&Arc<str>> =
            now.nodes.iter().filter(|(name, node)| !same_node(*name, *node)).map(|(name, _)| name).collect();
        let is_same = |name: &Arc<str>, service: &Arc<CatalogueService>| {
            before.services.get(name).is_some_and(|old| Arc::ptr_eq(old, service))
                && (other_nodes.is_empty() || !service.members.iter().any(|it| other_nodes.contains(&it.node)))
        };
        let changed = now.services.iter().filter(|(name, service)| !is_same(name, service));
        let changed: Vec<Arc<str>> = changed.map(|(name, _)| Arc::clone(name)).collect();
        let ended = before.services.keys().any(|name| !now.services.contains_key(name));
        let nodes = before.nodes != now.nodes;
        let is_rest_same = before.removed == now.removed
            && before.distances == now.distances
            && before.expired == now.expired
            && before.down_prefixes == now.down_prefixes;
        if changed.is_empty() && !ended && !nodes && is_rest_same {
            return None;
        }
        let index = self.index + 1;
        let has_other_tags = |name: &Arc<str>| {
            before.services.get(name).map(|old| old.tags()) != now.services.get(name).map(|new| new.tags())
        };
        let list = ended || changed.iter().any(has_other_tags);
        let mut services = self.services.clone();
        services.retain(|name, _| now.services.contains_key(name));
        services.extend(changed.into_iter().map(|name| (name, index)));
        let or = |is_new: bool, old: u64| if is_new { index } else { old };
        Some(Self {
            index,
            nodes: or(nodes, self.nodes),
            list: or(list, self.list),
            ended: or(ended, self.ended),
            services,
            catalogue,
        })
    }

    /// The index of a part.
    #[must_use]
    pub fn index(&self, part: &WatchScope) -> u64 {
        match part {
            WatchScope::All => self.index,
            WatchScope::Nodes => self.nodes,
            WatchScope::Services => self.list,
            WatchScope::Service(name) => self.services.get(name.as_str()).copied().unwrap_or(self.ended),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::HostPublication;
    use crate::catalogue::tests::{instance, report};
    use overlay_wire::service::Health;

    fn step(watched: &IndexedCatalogue, reports: &[HostPublication]) -> Option<IndexedCatalogue> {
        watched.next(Arc::new(Catalogue::new(reports, &[], &watched.catalogue)))
    }

    #[test]
    fn service_has_another_number_when_the_host_of_an_instance_is_another() {
        let service = |name: &str| WatchScope::Service(name.to_owned());
        let mut a = report("a", vec![instance("web", "10.42.1.4", 80, Health::Passing)]);
        let b = report("b", vec![instance("db", "10.42.2.4", 80, Health::Passing)]);
        let first = step(&IndexedCatalogue::new(5, 1000), &[a.clone(), b.clone()]).unwrap();
        a.addresses.push("10.42.1.1".parse().unwrap());
        let second = step(&first, &[a, b]).unwrap();
        assert!(second.index(&service("web")) > first.index(&service("web")));
        assert_eq!(second.index(&service("db")), first.index(&service("db")));
    }

    #[test]
    fn numbers_move_with_their_part_only_and_never_back() {
        let service = |name: &str| WatchScope::Service(name.to_owned());
        let mut a = report("a", vec![instance("web", "10.42.1.4", 80, Health::Passing)]);
        a.instances.push(instance("db", "10.42.1.5", 80, Health::Passing));
        let first = step(&IndexedCatalogue::new(5, 1000), &[a.clone()]).unwrap();
        assert!(first.index(&WatchScope::All) > 1000 << 20);
        assert!(step(&first, &[a.clone()]).is_none());
        a.instances[0].health = Health::Critical;
        let second = step(&first, &[a.clone()]).unwrap();
        assert!(second.index(&service("web")) > first.index(&service("web")));
        for part in [service("db"), WatchScope::Services, WatchScope::Nodes, service("none")] {
            assert_eq!(second.index(&part), first.index(&part), "{part:?}");
        }
        a.instances.remove(0);
        let third = step(&second, &[a]).unwrap();
        assert!(third.index(&service("web")) > second.index(&service("web")));
        assert!(third.index(&WatchScope::Services) > second.index(&WatchScope::Services));
        assert_eq!(third.index(&service("db")), first.index(&service("db")));
        let later = IndexedCatalogue::new(third.index(&WatchScope::All), 0);
        assert!(later.index(&WatchScope::All) > third.index(&WatchScope::All));
    }
}
