//! The catalogue as a container sees it: its own instances and those that the filter lets it call, without the overlay's metadata.
//!
//! Each container has its own catalogue with its own indexes. So a change of the policy ends its blocking queries and outdates its
//! cached responses as any other change does, and a change that it may not see does neither.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::{FilterDecision, FlowTuple, PacketTables};
use overlay_forwarder::snapshot::Snapshot;
use overlay_services::catalogue::{CatalogueService, is_own_meta};
use overlay_services::{Catalogue, IndexedCatalogue, WatchScope};
use overlay_wire::service::{Instance, PortProtocol, UDP_META};
use parking_lot::Mutex;

use super::HttpState;
use super::container_access::RequestClient;
use crate::changes::director_handle::DirectorRequest;
use crate::process::clock::unix_now;

/// How often a container's blocking query looks for a change of the filter, or of the container's links.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A view that nobody has used for this long is dropped. Its client then gets one needless answer.
const MAX_IDLE: Duration = Duration::from_secs(600);

/// The views of the containers that use the API, by the address from which they ask.
#[derive(Debug, Default)]
pub(super) struct ContainerViews(Mutex<ViewTable>);

#[derive(Debug, Default)]
struct ViewTable {
    views: HashMap<IpAddr, ContainerView>,
    /// The highest index of any view. A new view starts above it, so that no index of an address is used twice.
    highest_index: u64,
}

#[derive(Debug)]
struct ContainerView {
    visible: Arc<IndexedCatalogue>,
    /// The whole catalogue, from which it was made.
    source: Arc<Catalogue>,
    rights: Option<RightsVersion>,
    used: Instant,
}

/// Everything beside the catalogue that decides what a container may call.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RightsVersion {
    filter_revision: u64,
    container_addresses: Vec<IpAddr>,
}

/// A container's rights at one moment.
struct ContainerRights {
    version: RightsVersion,
    snapshot: Arc<Snapshot>,
    /// This host's addresses outside the overlay.
    host_addresses: Vec<IpAddr>,
    /// Remote addresses whose labels the filter has lacked.
    unlabelled: Mutex<Vec<IpAddr>>,
}

impl ContainerRights {
    /// Whether an instance is the container's own, or it may call one of its ports from any of its links.
    fn may_see(&self, service: Option<&CatalogueService>, instance: &Instance) -> bool {
        let sources = &self.version.container_addresses;
        if sources.contains(&instance.address) {
            return true;
        }

        for (protocol, dst_port) in ports_of(service, instance) {
            for src in sources.iter().copied().filter(|src| src.is_ipv4() == instance.address.is_ipv4()) {
                let tuple =
                    FlowTuple { src, dst: instance.address, protocol: protocol.number(), src_port: 0, dst_port };
                let decision = self.decide(&self.snapshot.tables, &tuple);
                if decision.allows() {
                    return true;
                }
                if decision.missing().is_some() {
                    self.unlabelled.lock().push(instance.address);
                }
            }
        }
        false
    }

    fn decide(&self, tables: &PacketTables, tuple: &FlowTuple) -> FilterDecision {
        let ((from, to), labels) = tables.classes_of(tuple, |address| self.host_addresses.contains(&address));
        tables.policy.decide_with(tuple, from, to, labels)
    }
}

/// The ports at which clients call an instance. One without any has port 0, which only a rule for all ports matches.
fn ports_of(service: Option<&CatalogueService>, instance: &Instance) -> Vec<(PortProtocol, u16)> {
    let mut ports = Vec::new();
    if let Some(service) = service.filter(|service| !service.definition.ports.is_empty() || instance.port == 0) {
        ports.extend(service.ports.iter().filter_map(|port| Some((port.protocol, service.target(port, instance)?))));
    }
    if ports.is_empty() {
        let is_udp = instance.meta.get(UDP_META.0).is_some_and(|value| value == UDP_META.1);
        ports.push((if is_udp { PortProtocol::Udp } else { PortProtocol::Tcp }, instance.port));
    }
    ports
}

impl ContainerViews {
    /// Brings a container's view up to date, and returns it.
    fn refresh(
        &self,
        container: IpAddr,
        whole: &IndexedCatalogue,
        rights: &RightsVersion,
        may_see: impl Fn(&CatalogueService, &Instance) -> bool,
    ) -> Arc<IndexedCatalogue> {
        let mut table = self.0.lock();
        let ViewTable { views, highest_index } = &mut *table;
        if !views.contains_key(&container) {
            views.retain(|_, view| view.used.elapsed() < MAX_IDLE);
        }
        let view = views.entry(container).or_insert_with(|| ContainerView {
            visible: Arc::new(IndexedCatalogue::new(whole.index(&WatchScope::All).max(*highest_index), unix_now())),
            source: Arc::default(),
            rights: None,
            used: Instant::now(),
        });

        view.used = Instant::now();
        view.update(&whole.catalogue, rights, may_see);
        *highest_index = view.visible.index(&WatchScope::All).max(*highest_index);
        Arc::clone(&view.visible)
    }
}

impl ContainerView {
    fn update(
        &mut self,
        whole: &Arc<Catalogue>,
        rights: &RightsVersion,
        may_see: impl Fn(&CatalogueService, &Instance) -> bool,
    ) {
        let has_same_rights = self.rights.as_ref() == Some(rights);
        if has_same_rights && Arc::ptr_eq(&self.source, whole) {
            return;
        }

        let mut services = BTreeMap::new();
        for (name, service) in &whole.services {
            let before = self.visible.catalogue.services.get(name);
            let is_same = self.source.services.get(name).is_some_and(|source| Arc::ptr_eq(source, service));
            let part = if has_same_rights && is_same {
                before.cloned()
            } else {
                // An index moves whenever its service is another allocation.
                let part = service.visible_part(|instance| may_see(service, instance));
                before.filter(|before| part.as_ref() == Some(*before)).cloned().or(part)
            };
            services.extend(part.map(|part| (Arc::clone(name), part)));
        }

        let expired = whole.expired.iter().filter(|(node, id)| {
            let mut members = services.values().flat_map(|service| &service.members);
            members.any(|member| member.node == *node && member.instance.id == *id)
        });
        let expired = expired.cloned().collect();
        let (nodes, distances) = (whole.nodes.clone(), whole.distances.clone());
        let visible = Catalogue { nodes, services, distances, expired, ..Catalogue::default() };
        if let Some(next) = self.visible.next(Arc::new(visible)) {
            self.visible = Arc::new(next);
        }
        self.source = Arc::clone(whole);
        self.rights = Some(rights.clone());
    }
}

impl HttpState {
    /// The catalogue that a client may see.
    pub(super) fn catalogue_for(&self, client: &RequestClient) -> Arc<IndexedCatalogue> {
        let whole = self.parts.service_state.catalogue.load();
        let Some(container) = client.container() else { return whole };

        let rights = self.rights_of(container);
        let may_see = |service: &CatalogueService, instance: &Instance| rights.may_see(Some(service), instance);
        let visible = self.container_views.refresh(container, &whole, &rights.version, may_see);

        // The nodes of a large cluster send labels only on request. Their arrival is a new revision of the filter.
        let unlabelled = rights.unlabelled.into_inner();
        if !unlabelled.is_empty() {
            let request = DirectorRequest::AskLabels(unlabelled, tokio::sync::oneshot::channel().0);
            let _ = self.parts.director.changes.try_send(request);
        }
        visible
    }

    /// The instances of this host that a client may see, by their ids. The catalogue may not have them yet.
    pub(super) fn local_instances_for(&self, client: &RequestClient) -> BTreeMap<String, Instance> {
        let mut instances = self.parts.service_state.registry.instances();
        let Some(container) = client.container() else { return instances };

        let (rights, whole) = (self.rights_of(container), self.parts.service_state.catalogue.load());
        instances.retain(|_, instance| {
            let service = whole.catalogue.services.get(instance.service.as_str());
            rights.may_see(service.map(Arc::as_ref), instance)
        });
        for instance in instances.values_mut() {
            instance.meta.retain(|key, _| !is_own_meta(key));
        }
        instances
    }

    /// Waits until the index of `part` in a container's view differs from `known`.
    pub(super) async fn view_changed(&self, client: &RequestClient, part: &WatchScope, known: u64) {
        let mut catalogue_changes = self.parts.service_state.catalogue.subscribe();
        while self.catalogue_for(client).index(part) == known {
            // The sender outlives the server, so only the timeout can fail.
            let _ = tokio::time::timeout(RECHECK_INTERVAL, catalogue_changes.changed()).await;
        }
    }

    fn rights_of(&self, container: IpAddr) -> ContainerRights {
        let (shared, zone) = (&self.parts.packet_path.shared, self.parts.name_state.zone.load());
        let links = zone.links_of(&container);
        let mut container_addresses = shared.learned.addresses_of(links);
        container_addresses.extend(links);
        container_addresses.sort_unstable();
        container_addresses.dedup();

        let snapshot = shared.snapshot.load_full();
        ContainerRights {
            version: RightsVersion { filter_revision: snapshot.tables.revision, container_addresses },
            snapshot,
            host_addresses: self.parts.plumbing.host_boundary().borrow().addresses.clone(),
            unlabelled: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_services::catalogue::{HostPresence, HostPublication};
    use overlay_wire::gossip::HostZone;
    use overlay_wire::service::{Health, Registration};

    use super::*;

    fn publish(before: &IndexedCatalogue, services: &[(&str, u16)]) -> IndexedCatalogue {
        let instance = |(name, port): &(&str, u16)| {
            let mut registration = Registration::new(name, [10, 42, 2, 4].into(), *port);
            registration.meta.insert("overlay-hosts".to_owned(), "hidden.example".to_owned());
            registration.complete().unwrap().instance(|_| Health::Passing)
        };
        let publication = HostPublication {
            name: "h2".into(),
            id: "id".into(),
            addresses: Vec::new(),
            presence: HostPresence::Here,
            place: HostZone::default(),
            instances: services.iter().map(instance).collect(),
            definitions: BTreeMap::new(),
        };
        before.next(Arc::new(Catalogue::new(&[publication], &[], &before.catalogue))).unwrap()
    }

    #[test]
    fn index_moves_with_the_rights_and_not_with_hidden_services() {
        let views = ContainerViews::default();
        let look = |whole: &IndexedCatalogue, filter_revision, allowed: &[&str]| {
            let rights = RightsVersion { filter_revision, container_addresses: Vec::new() };
            let may_see = |service: &CatalogueService, _: &Instance| allowed.contains(&&*service.name);
            let view = views.refresh([10, 42, 1, 4].into(), whole, &rights, may_see);
            let names: Vec<&str> = view.catalogue.services.keys().map(|name| &**name).collect();
            assert_eq!(names, allowed);
            [WatchScope::All, WatchScope::Services, WatchScope::Service("db".to_owned())].map(|part| view.index(&part))
        };
        let has_risen = |before: [u64; 3], now: [u64; 3]| before.into_iter().zip(now).all(|(before, now)| before < now);

        let whole = publish(&IndexedCatalogue::new(1, 1), &[("db", 5432), ("web", 80)]);
        let first = look(&whole, 1, &["web"]);
        let whole = publish(&whole, &[("db", 5433), ("web", 80)]);
        assert_eq!(look(&whole, 1, &["web"]), first);
        assert_eq!(look(&whole, 2, &["web"]), first);

        let allowed = look(&whole, 3, &["db", "web"]);
        assert!(has_risen(first, allowed));
        assert!(has_risen(allowed, look(&whole, 4, &["web"])));
    }
}
