//! How the services of all hosts become one catalogue.
//!
//! [`Catalogue`] merges what the hosts publish. This module decides what goes into the merge: which hosts count as present,
//! and which virtual addresses are in their cooldown, during which no other service may get them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::Prefix;
use overlay_wire::gossip::HostZone;
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::service::Instance;
use serde::{Deserialize, Serialize};

use crate::catalogue::{Catalogue, HostPresence, HostPublication, StoredService, VipCooldown};
use crate::guard::{IsolationGuard, SavedIsolationGuard};

/// One host's records about services.
#[derive(Clone, Debug, Default)]
pub struct HostServices {
    /// The host's name.
    pub name: Arc<str>,
    /// Its identity, as text.
    pub id: Arc<str>,
    /// Its own addresses in the overlay.
    pub addresses: Vec<IpAddr>,
    /// Its zone and region.
    pub place: HostZone,
    /// The instances that it has permission to publish.
    pub instances: Vec<Instance>,
    /// The services of its configuration, if it is this host and may define services.
    pub definitions: BTreeMap<String, TimedDefinition>,
}

/// Another member: what it publishes, and how this host sees it.
#[derive(Clone, Debug)]
pub struct MemberServices {
    /// Its records.
    pub host: HostServices,
    /// Whether gossip reaches it and its data path is not known to be down.
    pub is_reachable: bool,
    /// Whether it announced that it is stopping.
    pub has_left: bool,
}

/// Everything that a catalogue is made from.
#[derive(Debug)]
pub struct CatalogueInput<'a> {
    /// This host.
    pub own: HostServices,
    /// Every other member.
    pub members: Vec<MemberServices>,
    /// The ranges of virtual addresses.
    pub ranges: &'a [Prefix],
    /// The catalogue that has been active until now.
    pub previous: &'a Catalogue,
    /// The services in the cluster's store, by name.
    pub stored: BTreeMap<String, StoredService>,
}

/// Builds each catalogue from the one before and from what the hosts publish now.
#[derive(Debug, Default)]
pub struct CatalogueAssembler {
    guard: IsolationGuard,
    cooldown: VipCooldown,
}

/// The state of a [`CatalogueAssembler`], with times that count from the moment of saving.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedAssembler {
    guard: SavedIsolationGuard,
    cooldown: Vec<(String, Vec<IpAddr>, Duration)>,
}

impl CatalogueAssembler {
    /// The state for a successor.
    #[must_use]
    pub fn save(&self, now: Instant) -> SavedAssembler {
        SavedAssembler { guard: self.guard.save(now), cooldown: self.cooldown.save(now) }
    }

    /// Restores a saved assembler.
    #[must_use]
    pub fn load(saved: SavedAssembler, now: Instant) -> Self {
        Self { guard: IsolationGuard::load(saved.guard, now), cooldown: VipCooldown::load(saved.cooldown, now) }
    }

    /// Builds the catalogue. Call it whenever the input changes, and at [`Self::poll_timeout`].
    pub fn handle_input(&mut self, input: CatalogueInput<'_>, now: Instant) -> Catalogue {
        let CatalogueInput { own, members, ranges, previous, stored } = input;
        let reachable = || members.iter().filter(|member| member.is_reachable).map(|member| &member.host);
        let present: BTreeSet<String> = reachable().map(|host| host.name.to_string()).collect();
        members.iter().filter(|member| member.has_left).for_each(|member| self.guard.handle_left(&member.host.name));
        let doubted = self.guard.handle_present(present.clone(), now);
        let mut reports = vec![own.into_report(HostPresence::Here)];
        for MemberServices { host, .. } in members {
            let presence = match &*host.name {
                name if present.contains(name) => HostPresence::Here,
                name if doubted.contains(name) => HostPresence::Doubted,
                _ => HostPresence::Gone,
            };
            reports.push(host.into_report(presence));
        }
        Catalogue::from_previous(&reports, stored, ranges, previous, &mut self.cooldown, now)
    }

    /// When the same input may give another catalogue.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        [self.guard.poll_timeout(), self.cooldown.poll_timeout()].into_iter().flatten().min()
    }
}

impl HostServices {
    fn into_report(self, presence: HostPresence) -> HostPublication {
        let Self { name, id, addresses, place, instances, definitions } = self;
        HostPublication { name, id, addresses, presence, place, instances, definitions }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use overlay_wire::service::ServiceDefinition;

    use super::*;
    use crate::catalogue::ServiceAuthor;

    const NOW_MS: u64 = 1_000_000;

    fn host(name: &str) -> HostServices {
        HostServices { name: name.into(), id: name.into(), ..HostServices::default() }
    }

    fn defining(name: &str, at_ms: u64) -> HostServices {
        let timed = TimedDefinition { at_ms, definition: Some(ServiceDefinition::default()) };
        HostServices { definitions: BTreeMap::from([("web".to_owned(), timed)]), ..host(name) }
    }

    fn up(host: HostServices) -> MemberServices {
        MemberServices { host, is_reachable: true, has_left: false }
    }

    fn input(own: HostServices, members: Vec<MemberServices>, previous: &Catalogue) -> CatalogueInput<'_> {
        CatalogueInput { own, members, ranges: &[], previous, stored: BTreeMap::new() }
    }

    #[test]
    fn configured_service_counts_before_it_is_stored() {
        let empty = Catalogue::default();
        let input = input(defining("a", NOW_MS), Vec::new(), &empty);
        assert!(CatalogueAssembler::default().handle_input(input, Instant::now()).services.contains_key("web"));
    }

    #[test]
    fn members_that_vanish_together_are_doubted_for_a_minute_unless_they_left() {
        let (mut assembler, empty, start) = (CatalogueAssembler::default(), Catalogue::default(), Instant::now());
        let mut presence = |is_reachable: bool, now| {
            let member =
                |name| MemberServices { host: host(name), is_reachable, has_left: !is_reachable && name == "f" };
            let members = ["b", "c", "d", "e", "f"].map(member).to_vec();
            let catalogue = assembler.handle_input(input(host("a"), members, &empty), now);
            (["a", "b", "f"].map(|name| catalogue.nodes[name].presence), assembler.poll_timeout())
        };
        let end = start + Duration::from_secs(60);
        assert_eq!(presence(true, start), ([HostPresence::Here; 3], None));
        assert_eq!(
            presence(false, start),
            ([HostPresence::Here, HostPresence::Doubted, HostPresence::Gone], Some(end))
        );
        assert_eq!(presence(false, end), ([HostPresence::Here, HostPresence::Gone, HostPresence::Gone], None));
    }

    #[test]
    fn stored_definition_is_in_force_and_a_differing_report_is_its_rival() {
        let definition = ServiceDefinition { connect_retries: 7, ..ServiceDefinition::default() };
        let author = ServiceAuthor { node: "gone".into(), at_ms: NOW_MS };
        let stored = StoredService { definition: Some(definition.clone()), author: author.clone(), rivals: Vec::new() };
        let empty = Catalogue::default();
        let mut input = input(defining("b", 5), vec![up(host("a"))], &empty);
        input.stored.insert("web".to_owned(), stored);

        let web = &CatalogueAssembler::default().handle_input(input, Instant::now()).services["web"];
        assert_eq!(web.definition, definition);
        assert_eq!(web.author, Some(author));
        assert_eq!(web.rivals, [ServiceAuthor { node: "b".into(), at_ms: 5 }]);
    }
}
