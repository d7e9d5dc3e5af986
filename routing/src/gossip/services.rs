//! Services: publishing this host's instances and definitions, and what members say of theirs.
//!
//! Whose instances count: an address inside the overlay only where its owner is who signed the record, and a service only
//! where the member's certificate grants it. Definitions count from members that may write for the whole cluster; where
//! files name the members, from all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::services::{MAX_DEFINITION_SHARDS, MAX_SERVICE_SHARDS, Place, Said};
use overlay_wire::gossip::{DefinitionsBody, HostBody, Record, RecordKey, RecordKind, ServicesBody};
use overlay_wire::membership::Rights;
use overlay_wire::service::Instance;

use super::Gossip;
use super::membership::Authority;
use crate::ownership::Owner;

/// The label of a certificate that says which services its host may run: names with commas between, `*` at the end of one
/// for any rest. Without it, all.
pub const SERVICES_LABEL: &str = "services";

/// What one member says.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HeardServices {
    /// Where it is.
    pub place: Place,
    /// Its instances.
    pub instances: Vec<Instance>,
    /// What it says services are.
    pub definitions: BTreeMap<String, Said>,
    /// Those of them that it keeps for another host.
    pub copies: BTreeSet<String>,
}

/// Members' records as they were read last.
#[derive(Debug, Default)]
pub(super) struct ServiceCache(BTreeMap<HostId, Known>);

/// What the records of one member say.
#[derive(Debug)]
struct Known {
    /// The records with their versions.
    versions: Vec<(RecordKey, u64)>,
    services: Arc<HeardServices>,
    /// What the member's earlier run said, while some records are still from then.
    earlier: Option<Arc<HeardServices>>,
}

impl HeardServices {
    /// Reads a member's records on top of what it said earlier. Of two that tell of the same thing the newer one counts.
    fn read<'r>(records: impl Iterator<Item = &'r Record>, earlier: Option<&Self>) -> Self {
        let mut read = earlier.cloned().unwrap_or_default();
        let before = std::mem::take(&mut read.instances).into_iter();
        let mut instances: BTreeMap<String, Instance> =
            before.map(|instance| (instance.id.clone(), instance)).collect();
        let mut records: Vec<&Record> = records.filter(|record| !record.is_withdrawal()).collect();
        records.sort_by_key(|record| record.version);
        for record in records {
            if record.key.kind == RecordKind::SERVICES {
                instances.extend(ServicesBody::decode(&record.body).unwrap_or_default().instances);
            } else {
                let body = DefinitionsBody::decode(&record.body).unwrap_or_default();
                read.copies.retain(|name| !body.services.contains_key(name));
                read.copies.extend(body.copies);
                read.definitions.extend(body.services);
                if record.key.shard == 0 {
                    read.place = body.place;
                }
            }
        }
        read.instances = instances.into_values().collect();
        read
    }
}

/// The metadata in which an instance has Eureka's virtual host names, separated by commas.
pub const VIRTUAL_HOST_KEYS: [&str; 2] = ["eureka.vipAddress", "eureka.secureVipAddress"];

/// The first name that an instance would be found by and the grant does not cover: its service, or a virtual host name.
#[must_use]
pub fn ungranted_name(patterns: Option<&str>, service: &str, meta: &BTreeMap<String, String>) -> Option<String> {
    patterns?;
    let lists = VIRTUAL_HOST_KEYS.into_iter().filter_map(|key| meta.get(key));
    let names = [service].into_iter().chain(lists.flat_map(|list| list.split(',')));
    // Look-ups ignore case and surrounding space.
    names.map(|name| name.trim().to_ascii_lowercase()).find(|name| !name.is_empty() && !is_granted(patterns, name))
}

/// Whether a list of names and beginnings of names covers a service.
fn is_granted(patterns: Option<&str>, service: &str) -> bool {
    let fits = |pattern: &str| match pattern.strip_suffix('*') {
        Some(start) => service.starts_with(start),
        None => service == pattern,
    };
    patterns.is_none_or(|patterns| patterns.split(',').any(fits))
}

impl Gossip {
    /// Publishes this host's instances; how many there was no room for.
    pub fn publish_services(&mut self, instances: &BTreeMap<String, Instance>, now: Instant) -> usize {
        let own = |shard| self.store.get(&RecordKey { shard, ..self.own_key(RecordKind::SERVICES) });
        let before = (0..MAX_SERVICE_SHARDS as u16).map_while(own).map(|record| ServicesBody::decode(&record.body));
        let (pieces, left_out) = ServicesBody::place(before.map(Result::unwrap_or_default).collect(), instances);
        // A piece of acceptable instances within its room always encodes.
        let bodies = pieces
            .iter()
            .map(|piece| if piece.instances.is_empty() { Vec::new() } else { piece.encode().unwrap_or_default() });
        let bodies: Vec<Vec<u8>> = bodies.collect();
        self.publish_pieces(RecordKind::SERVICES, bodies, now);
        left_out
    }

    /// Publishes what this host says services are, `copies` of them for other hosts, and where it is itself; how many services there
    /// was no room for.
    pub fn publish_definitions(
        &mut self,
        place: &Place,
        services: &BTreeMap<String, Said>,
        copies: &BTreeSet<String>,
        now: Instant,
    ) -> usize {
        let own = |shard| self.store.get(&RecordKey { shard, ..self.own_key(RecordKind::DEFINITIONS) });
        let before =
            (0..MAX_DEFINITION_SHARDS as u16).map_while(own).map(|record| DefinitionsBody::decode(&record.body));
        let before: Vec<DefinitionsBody> = before.map(Result::unwrap_or_default).collect();
        let (mut pieces, mut left_out) = DefinitionsBody::place(before.clone(), place, services, copies);
        if left_out > 0 && !copies.is_empty() {
            // What was said here comes before what is kept for others.
            let own = services.iter().filter(|(name, _)| !copies.contains(*name));
            let own = own.map(|(name, said)| (name.clone(), said.clone())).collect();
            (pieces, left_out) = DefinitionsBody::place(before, place, &own, &BTreeSet::new());
        }
        let bodies =
            pieces.iter().map(|piece| if piece.is_empty() { Vec::new() } else { piece.encode().unwrap_or_default() });
        let bodies: Vec<Vec<u8>> = bodies.collect();
        self.publish_pieces(RecordKind::DEFINITIONS, bodies, now);
        left_out
    }

    /// Publishes the records of one kind whose bodies changed, and tells near members at once.
    fn publish_pieces(&mut self, kind: RecordKind, mut bodies: Vec<Vec<u8>>, now: Instant) {
        let published = self.store.of_kind(self.host, kind).count();
        bodies.resize_with(bodies.len().max(published), Vec::new);
        let mut changed = Vec::new();
        for (shard, body) in (0..).zip(bodies) {
            let key = RecordKey { shard, ..self.own_key(kind) };
            let held = self.store.get(&key).map(|held| held.version);
            if !body.is_empty() || held.is_some() {
                self.publish(key, body, now);
            }
            changed.extend(self.store.get(&key).filter(|record| Some(record.version) != held).cloned());
        }
        self.tell_at_once(&changed);
    }

    /// What each member says of services.
    pub fn services(&mut self) -> BTreeMap<HostId, Arc<HeardServices>> {
        let mut heard = BTreeMap::new();
        let mut cache = std::mem::take(&mut self.service_cache.0);
        for peer in self.peers.values() {
            let of_kind = |kind| self.store.of_kind(peer.host, kind);
            let records = || of_kind(RecordKind::SERVICES).chain(of_kind(RecordKind::DEFINITIONS));
            let versions: Vec<(RecordKey, u64)> = records().map(|record| (record.key, record.version)).collect();
            if versions.is_empty() {
                continue;
            }
            let known = match cache.remove(&peer.host) {
                Some(known) if known.versions == versions => known,
                known => {
                    // A host that starts anew cuts its records anew, and they come one by one: what none of them names meanwhile has
                    // not ended. Versions begin at the boot epoch.
                    let host = self.store.get(&RecordKey { owner: peer.host, kind: RecordKind::HOST, shard: 0 });
                    let host = host.and_then(|record| HostBody::decode(&record.body).ok());
                    let began = host.map_or(0, |host| host.boot_epoch);
                    let are_mixed = records().any(|record| !record.is_withdrawal() && record.version < began);
                    let earlier = known.filter(|_| are_mixed).map(|known| known.earlier.unwrap_or(known.services));
                    let services = Arc::new(HeardServices::read(records(), earlier.as_deref()));
                    Known { versions, services, earlier }
                }
            };
            let services = Arc::clone(&known.services);
            self.service_cache.0.insert(peer.host, known);
            heard.insert(peer.host, self.believed(peer.host, services));
        }
        heard
    }

    /// What counts of a member's words.
    fn believed(&self, host: HostId, read: Arc<HeardServices>) -> Arc<HeardServices> {
        let is_own = |instance: &Instance| match self.rib.owner(instance.address) {
            Some(owner) => owner == Owner::Member(host),
            None => instance.external,
        };
        let granted = self.service_patterns(host);
        let counts = |instance: &Instance| {
            is_own(instance) && ungranted_name(granted, &instance.service, &instance.meta).is_none()
        };
        let may_define = self.may_define_services(host);
        if read.instances.iter().all(counts) && (may_define || read.definitions.is_empty()) {
            return read;
        }
        let mut read = HeardServices::clone(&read);
        read.instances.retain(counts);
        if !may_define {
            read.definitions.clear();
        }
        Arc::new(read)
    }

    /// Which services a host may run, by its certificate; `None`: all.
    #[must_use]
    pub fn service_patterns(&self, host: HostId) -> Option<&str> {
        let certificate = if host == self.host {
            self.trust.certificate.as_ref()
        } else {
            self.peers.get(&host).and_then(|peer| match &peer.authority {
                Authority::Certificate(held) => Some(&**held),
                Authority::Static => None,
            })
        };
        certificate.and_then(|held| held.certificate.labels.get(SERVICES_LABEL)).map(String::as_str)
    }

    /// Whether a host may say what services are, for the whole cluster.
    #[must_use]
    pub fn may_define_services(&self, host: HostId) -> bool {
        let is_static = match self.peers.get(&host) {
            Some(peer) => matches!(peer.authority, Authority::Static),
            None => self.trust.certificate.is_none(),
        };
        is_static || self.has_policy_right(host)
    }
}

/// The right that saying so takes.
pub const DEFINING_RIGHT: Rights = Rights::POLICY;

#[cfg(test)]
mod tests {
    use super::is_granted;

    #[test]
    fn grant_is_a_list_of_names_and_beginnings() {
        assert!(is_granted(None, "web"));
        for (patterns, service, granted) in [
            ("web", "web", true),
            ("web", "web-1", false),
            ("web*", "web-1", true),
            ("db,web-*", "web-1", true),
            ("db,web-*", "web", false),
            ("*", "anything", true),
            ("", "web", false),
        ] {
            assert_eq!(is_granted(Some(patterns), service), granted, "{patterns} {service}");
        }
    }
}
