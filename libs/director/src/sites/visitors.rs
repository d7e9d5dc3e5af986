//! Sites' allow-lists (`visitors`): the devices and containers on them, what the policy still denies those, and how they find the proxy.
//!
//! A list adds no rule to the policy. Devices reach every proxy anyway, and containers its ports on its hosts, where no private site exists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{ListedClients, PoolInstance, ProxyRunState, SiteDetail, SiteList};
use overlay_dataplane::PacketTables;
use overlay_routes::Site;
use overlay_routes::site::SiteSettings;
use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::policy::{FilterAction, Selector, project};
use overlay_wire::service::visitor::VisitorEntry;

use super::devices::{self, DeviceClient};
use crate::proxy_requirements::PUBLIC_PORTS;
use crate::{ClusterView, ListedName, ProxyRequirements};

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

/// Builds the table of this host's proxy, which has these addresses.
pub(super) fn table<'a>(
    lists: impl Iterator<Item = (&'a [VisitorEntry], Vec<&'a Vec<PoolInstance>>)>,
    requirements: &ProxyRequirements,
    tables: &PacketTables,
    view: &ClusterView,
    proxy: &[IpAddr],
) -> Option<ListedClients> {
    let mut instances: BTreeMap<&VisitorEntry, BTreeSet<SocketAddr>> = BTreeMap::new();
    for (list, pools) in lists {
        for visitor in list {
            instances
                .entry(visitor)
                .or_default()
                .extend(pools.iter().copied().flatten().map(|instance| instance.address));
        }
    }
    if instances.is_empty() {
        return None;
    }

    let population = KnownVisitors::new(tables, view, &requirements.addresses);
    let can_refuse =
        tables.policy.rules().iter().any(|rule| rule.action != FilterAction::Allow || rule.options.http.is_some());
    let mut table = ListedClients::default();
    for (visitor, instances) in instances {
        let addresses_of = population.addresses_of(visitor);
        for member in addresses_of.iter().filter(|member| can_refuse || tables.policy.device_name(**member).is_some()) {
            let client = DeviceClient::listed(*member);
            for instance in instances.iter().filter(|instance| client.check(tables, **instance, proxy).is_err()) {
                table.denied.entry(*member).or_default().insert(*instance);
            }
        }
        if !matches!(visitor, VisitorEntry::Range(_)) {
            table.members.insert(visitor.clone(), addresses_of);
        }
    }
    Some(table)
}

/// Adds to a site who is on its list, and whom the proxies with these addresses keep from its services.
pub fn add_clients(site: &mut SiteDetail, tables: &PacketTables, view: &ClusterView, proxies: &[IpAddr]) {
    let settings = Site::parse(&site.info.name, &site.text).map(|site| site.settings).unwrap_or_default();
    if settings.confines_devices() {
        site.refused_devices = devices::refused_devices(tables, &site.pools, proxies);
    }

    let population = KnownVisitors::new(tables, view, proxies);
    let mut judged = BTreeSet::new();
    for visitor in &settings.visitors {
        let addresses_of = population.addresses_of(visitor);
        if !matches!(visitor, VisitorEntry::Range(_)) {
            site.listed.extend(&addresses_of);
        }
        judged.extend(addresses_of);
    }
    let named = |address| (tables.policy.device_name(address).map_or("", |name| name), DeviceClient::listed(address));
    site.refused_devices.extend(devices::refusals(judged.into_iter().map(named), tables, &site.pools, proxies));
}

/// Whether a site's list, and its confinement of devices, let a client inside the overlay through to some instances.
pub(crate) fn admits_client(
    settings: &SiteSettings,
    client: IpAddr,
    instances: &[SocketAddr],
    proxies: &[IpAddr],
    tables: &PacketTables,
    view: &ClusterView,
) -> bool {
    let passes =
        |client: &DeviceClient| instances.iter().all(|instance| client.check(tables, *instance, proxies).is_ok());
    let device = tables.policy.device_name(client);
    if let Some(name) = device
        && settings.confines_devices()
        && !passes(&DeviceClient::device(tables, name))
    {
        return false;
    }
    if settings.visitors.is_empty() {
        return true;
    }

    let labels = view.identities.labels(client).unwrap_or_default();
    let containers = if device.is_some() { Vec::new() } else { vec![(client, &*labels)] };
    let population = KnownVisitors { tables, view, containers };
    settings.visitors.iter().any(|visitor| population.addresses_of(visitor).contains(&client))
        && passes(&DeviceClient::listed(client))
}

/// Returns the addresses of a site that these proxies serve.
pub(super) fn addresses(
    visitors: &[VisitorEntry],
    proxies: &[String],
    list: &SiteList,
    requirements: &ProxyRequirements,
    pool: &[Prefix],
) -> ListedName {
    let hosts = list.proxies.iter().filter(|proxy| proxies.contains(&proxy.name)).flat_map(|proxy| &proxy.hosts);
    let own: Vec<IpAddr> =
        hosts.filter(|host| host.state == ProxyRunState::Running).flat_map(|host| host.addresses.clone()).collect();

    let may_have_containers = visitors.iter().any(|visitor| match visitor {
        VisitorEntry::Range(range) => pool.iter().any(|pool| pool.overlaps(range)),
        _ => matches!(visitor, VisitorEntry::Network(_) | VisitorEntry::Project(..)),
    });
    let listeners = requirements.listeners.iter().filter(|it| it.is_running && proxies.contains(&it.proxy));
    let public = requirements.public.iter().filter(|it| it.is_served && proxies.contains(&it.name));
    // A URL has no room for other ports. The proxy's own addresses are the last resort, since other networks need a rule for them.
    let choices: [Vec<IpAddr>; 3] = [
        listeners.filter(|it| it.ports == PUBLIC_PORTS).flat_map(|it| it.overlay.clone()).collect(),
        public.flat_map(|it| it.public.addresses.clone()).collect(),
        own.clone(),
    ];
    let listener_addresses = choices.into_iter().find(|addresses| !addresses.is_empty()).unwrap_or_default();

    ListedName {
        visitors: visitors.to_vec(),
        proxies: own,
        entrances: may_have_containers.then_some(listener_addresses),
    }
}
