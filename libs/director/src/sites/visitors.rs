//! Sites' allow-lists (`visitors`): the devices and containers on them, and what the policy still denies those.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{ListedClients, SiteDetail};
use overlay_dataplane::PacketTables;
use overlay_routes::admission::{ClientDirectory, NameScope, PolicyDemand, SiteClient, admit};
use overlay_routes::{Rule, Site};
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::{FilterAction, Selector, project};
use overlay_wire::service::visitor::VisitorEntry;

use super::devices::{self, DeviceClient};
use super::plan::SitesPlan;
use super::{SiteContext, container_access};
use crate::ClusterView;

/// The devices and containers that lists can name.
struct KnownVisitors<'a> {
    tables: &'a PacketTables,
    view: &'a ClusterView,
    containers: Vec<(IpAddr, &'a LabelSet)>,
}

impl<'a> KnownVisitors<'a> {
    /// The hosts' own addresses and those of the `proxies` stand for other clients, so they do not count as containers here.
    fn new(tables: &'a PacketTables, view: &'a ClusterView, proxies: &[IpAddr]) -> Self {
        let others: BTreeSet<&IpAddr> =
            view.networks.hosts().iter().chain(proxies).chain(tables.policy.devices().keys()).collect();
        let containers = view.identities.known().filter(|(address, _)| !others.contains(address));
        Self { tables, view, containers: containers.map(|(address, labels)| (address, &**labels)).collect() }
    }

    fn addresses_of(&self, visitor: &VisitorEntry) -> BTreeSet<IpAddr> {
        let containers = |is_member: &dyn Fn(IpAddr, &LabelSet) -> bool| {
            self.containers.iter().filter(|(address, labels)| is_member(*address, labels)).map(|it| it.0).collect()
        };
        match visitor {
            VisitorEntry::Range(range) => containers(&|address, _| range.contains(address)),
            VisitorEntry::Network(name) => {
                let blocks = self.view.networks.prefixes(name).unwrap_or_default();
                containers(&|address, _| blocks.iter().any(|block| block.contains(address)))
            }
            VisitorEntry::Project(name, service) => {
                let Some(Selector::Label { key, value }) = project::selector(name, service.as_deref()) else {
                    return BTreeSet::new();
                };
                containers(&|_, labels| labels.get(&key) == Some(&value))
            }
            _ => {
                let devices = self.tables.policy.devices().iter();
                devices.filter(|(_, device)| visitor.has_device(&device.name)).map(|(address, _)| *address).collect()
            }
        }
    }
}

impl ClientDirectory for KnownVisitors<'_> {
    fn is_device(&self, peer: IpAddr) -> bool {
        self.tables.policy.device_name(peer).is_some()
    }

    fn is_member(&self, entry: &VisitorEntry, peer: IpAddr) -> bool {
        entry.range().is_none() && self.addresses_of(entry).contains(&peer)
    }
}

/// Builds the table of this host's proxy.
pub(super) fn table(plan: &SitesPlan, tables: &PacketTables, here: &SiteContext<'_>) -> Option<ListedClients> {
    if !plan.judges_containers() {
        return None;
    }

    let mut instances: BTreeMap<&VisitorEntry, BTreeSet<SocketAddr>> = BTreeMap::new();
    let mut of_private_sites = BTreeSet::new();
    for (site, own) in plan.sites_with_instances() {
        let own = Vec::from_iter(own);
        for visitor in BTreeSet::from_iter(site.visitors()) {
            instances.entry(visitor).or_default().extend(&own);
        }
        of_private_sites.extend(own.into_iter().filter(|_| site.settings.private));
    }

    let population = KnownVisitors::new(tables, here.view, &plan.facts.addresses);
    let can_refuse =
        tables.policy.rules().iter().any(|rule| rule.action != FilterAction::Allow || rule.options.http.is_some());
    let mut table = ListedClients::default();
    for (visitor, instances) in instances {
        let addresses_of = population.addresses_of(visitor);
        for member in addresses_of.iter().filter(|member| can_refuse || population.is_device(**member)) {
            let client = DeviceClient::listed(*member);
            for instance in instances.iter().filter(|instance| client.check(tables, **instance, here.endpoint).is_err())
            {
                table.denied.entry(*member).or_default().insert(*instance);
            }
        }
        if visitor.range().is_none() {
            table.members.insert(visitor.clone(), addresses_of);
        }
    }
    if plan.has_private_sites {
        table.containers = container_access::table(&of_private_sites, tables, here);
    }
    Some(table)
}

impl SitesPlan {
    /// Adds to a site who is on its lists, and whom its proxies keep from its services. `container` is judged as one of a private site.
    pub fn add_clients(
        &self,
        detail: &mut SiteDetail,
        container: Option<IpAddr>,
        tables: &PacketTables,
        view: &ClusterView,
    ) {
        let Some(site) = self.parsed_site(&detail.info.name) else { return };
        let serving = self.list.proxies.iter().filter(|proxy| detail.info.proxies.contains(&proxy.name));
        let proxies: Vec<IpAddr> =
            serving.flat_map(|proxy| &proxy.hosts).flat_map(|host| host.addresses.clone()).collect();

        if site.settings.private || site.settings.visitors.is_empty() {
            detail.refused_devices = devices::refused_devices(tables, &detail.pools, &proxies);
        }

        let population = KnownVisitors::new(tables, view, &proxies);
        let mut judged = BTreeSet::new();
        for visitor in BTreeSet::from_iter(site.visitors()) {
            let addresses = population.addresses_of(visitor);
            judged.extend(&addresses);
            if visitor.range().is_none() {
                detail.members.insert(visitor.clone(), addresses);
            }
        }

        let named =
            |address| (tables.policy.device_name(address).map_or("", |name| name), DeviceClient::listed(address));
        let container = container.filter(|address| container_access::is_container(*address, tables, view));
        let clients = judged.into_iter().map(named).chain(container.map(|it| ("", DeviceClient::container(it))));
        detail.refused_devices.extend(devices::refusals(clients, tables, &detail.pools, &proxies));
    }
}

/// Whether a rule of a site lets a client through to its instances, apart from logins.
pub(crate) fn admits_client(
    (site, scope, rule): (&Site, NameScope, &Rule),
    client: &SiteClient,
    instances: &[SocketAddr],
    proxies: &[IpAddr],
    tables: &PacketTables,
    view: &ClusterView,
) -> bool {
    let peer = client.peer;
    let is_container = container_access::is_container(peer, tables, view);
    let labels = view.identities.labels(peer).unwrap_or_default();
    let directory =
        KnownVisitors { tables, view, containers: Vec::from_iter(is_container.then_some((peer, &*labels))) };

    let judged = match (admit(site, scope, Some(rule), client, &directory), tables.policy.device_name(peer)) {
        (Err(_), _) => return false,
        (Ok(PolicyDemand::Allowed), Some(device)) => DeviceClient::device(tables, device),
        (Ok(PolicyDemand::Allowed), None) if is_container => DeviceClient::container(peer),
        (Ok(PolicyDemand::NotRefused), device) if is_container || device.is_some() => DeviceClient::listed(peer),
        (Ok(_), _) => return true,
    };
    instances.iter().all(|instance| judged.check(tables, *instance, proxies).is_ok())
}
