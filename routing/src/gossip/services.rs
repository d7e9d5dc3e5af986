//! Collects the instances and zones that members publish.
//!
//! An instance is accepted only if the member's certificate grants the service and, for an overlay address, the
//! record's signer owns that address.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::HostId;
use overlay_wire::gossip::{HostZone, Record, RecordKey, RecordKind, ServicesBody};
use overlay_wire::membership::MemberRights;
use overlay_wire::service::Instance;

use super::peers::GossipPeers;
use super::remainders::{MoreTags, RemainderParts, whole_instance};
use super::sources::TableSources;
use super::trust::TrustState;
use crate::ownership::PrefixOwner;
use crate::rib::Rib;

/// The certificate label that lists the services a host may run. Names are comma-separated, and a trailing `*` matches
/// any suffix. Without the label, the host may run any service.
pub const SERVICES_LABEL: &str = "services";

/// One member's published instances and zone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReceivedServices {
    /// Its location.
    pub place: HostZone,
    /// Its instances.
    pub instances: Vec<Instance>,
}

/// The members' records as last read.
#[derive(Debug, Default)]
pub(super) struct ServiceCache(BTreeMap<HostId, CachedServices>);

/// One member's decoded service records.
#[derive(Debug)]
struct CachedServices {
    /// The records with their versions.
    versions: Vec<(RecordKey, u64)>,
    services: Arc<ReceivedServices>,
    /// The services of the member's previous run, kept while some records still date from that run.
    earlier: Option<Arc<ReceivedServices>>,
}

impl ReceivedServices {
    /// Reads a member's records on top of what it published earlier. If two describe the same thing, the newer one
    /// wins.
    fn read<'r>(
        records: impl Iterator<Item = &'r Record>,
        remainders: &RemainderParts,
        earlier: Option<&Self>,
    ) -> Self {
        let mut read = earlier.cloned().unwrap_or_default();
        let before = std::mem::take(&mut read.instances).into_iter();
        let mut instances: BTreeMap<String, Instance> =
            before.map(|instance| (instance.id.clone(), instance)).collect();
        let mut records: Vec<&Record> = records.filter(|record| !record.is_withdrawal()).collect();
        records.sort_by_key(|record| record.version);
        for record in records {
            if record.key.kind == RecordKind::SERVICES {
                let listed = ServicesBody::decode(&record.body).unwrap_or_default().instances.into_iter();
                instances.extend(listed.map(|(id, instance)| (id, whole_instance(instance, remainders))));
            } else if record.key.shard == 0 {
                read.place = HostZone::decode(&record.body).unwrap_or_default();
            }
        }
        read.instances = instances.into_values().collect();
        read
    }
}

/// The metadata keys that hold an instance's Eureka virtual host names, separated by commas.
pub(crate) const VIRTUAL_HOST_KEYS: [&str; 2] = ["eureka.vipAddress", "eureka.secureVipAddress"];

/// The first of an instance's names (its service or a virtual host name) that the grant does not cover.
#[must_use]
pub fn ungranted_name(patterns: Option<&str>, service: &str, meta: &BTreeMap<String, String>) -> Option<String> {
    patterns?;
    let lists = VIRTUAL_HOST_KEYS.into_iter().filter_map(|key| meta.get(key));
    let names = [service].into_iter().chain(lists.flat_map(|list| list.split(',')));
    // Look-ups ignore case and surrounding space.
    names.map(|name| name.trim().to_ascii_lowercase()).find(|name| !name.is_empty() && !is_granted(patterns, name))
}

/// Whether a list of names and name prefixes covers a service.
fn is_granted(patterns: Option<&str>, service: &str) -> bool {
    let fits = |pattern: &str| match pattern.strip_suffix('*') {
        Some(start) => service.starts_with(start),
        None => service == pattern,
    };
    patterns.is_none_or(|patterns| patterns.split(',').any(fits))
}

impl ServiceCache {
    /// The instances and the zone that each member has published.
    pub(super) fn read(&mut self, sources: TableSources<'_>, rib: &Rib) -> BTreeMap<HostId, Arc<ReceivedServices>> {
        let TableSources { peers, store, .. } = sources;
        let mut heard = BTreeMap::new();
        let mut cache = std::mem::take(&mut self.0);
        for peer in peers.values().filter(|peer| peer.refused_release.is_none()) {
            let of_kind = |kind| store.of_kind(peer.host, kind);
            let records = || of_kind(RecordKind::SERVICES).chain(of_kind(RecordKind::ZONE));
            let all = records().chain(of_kind(RecordKind::MORE_TAGS));
            let versions: Vec<(RecordKey, u64)> = all.map(|record| (record.key, record.version)).collect();
            if versions.is_empty() {
                continue;
            }
            let cached = match cache.remove(&peer.host) {
                Some(cached) if cached.versions == versions => cached,
                cached => {
                    // A restarted host shards its records differently, and they arrive one by one. Until all have
                    // arrived, keep instances that none of them lists. Versions start at the boot epoch.
                    let began = store.host_body(peer.host).map_or(0, |host| host.boot_epoch);
                    let are_mixed = records().any(|record| !record.is_withdrawal() && record.version < began);
                    let earlier = cached.filter(|_| are_mixed).map(|cached| cached.earlier.unwrap_or(cached.services));
                    let services = Arc::new(ReceivedServices::read(
                        records(),
                        &store.table::<MoreTags>(peer.host),
                        earlier.as_deref(),
                    ));
                    CachedServices { versions, services, earlier }
                }
            };
            let services = Arc::clone(&cached.services);
            self.0.insert(peer.host, cached);
            heard.insert(peer.host, authorised(sources, rib, peer.host, services));
        }
        heard
    }
}

/// Removes the instances that a member has no right to publish.
fn authorised(
    sources: TableSources<'_>,
    rib: &Rib,
    host: HostId,
    read: Arc<ReceivedServices>,
) -> Arc<ReceivedServices> {
    let is_own = |instance: &Instance| match rib.owner(instance.address) {
        Some(owner) => owner == PrefixOwner::Member(host),
        None => instance.external,
    };
    let granted = patterns(sources.trust, sources.peers, host);
    let counts =
        |instance: &Instance| is_own(instance) && ungranted_name(granted, &instance.service, &instance.meta).is_none();
    if read.instances.iter().all(counts) {
        return read;
    }
    let mut read = ReceivedServices::clone(&read);
    read.instances.retain(counts);
    Arc::new(read)
}

/// The services that a host's certificate lets it run; `None` means all.
pub(super) fn patterns<'a>(trust: &'a TrustState, peers: &'a GossipPeers, host: HostId) -> Option<&'a str> {
    trust.certificate_of(peers, host)?.certificate.labels.get(SERVICES_LABEL).map(String::as_str)
}

/// The right that a host needs to define services.
pub const DEFINING_RIGHT: MemberRights = MemberRights::POLICY;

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
