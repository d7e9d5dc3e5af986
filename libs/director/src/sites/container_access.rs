//! Tells a proxy which instances of private sites each container may call, since the instances see only the proxy's address.
//!
//! A host does not know every container of the cluster. So the pool is cut wherever the policy can tell two addresses apart, and one
//! address is judged for each range. A new container without labels then needs no new table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::ContainerAccess;
use overlay_dataplane::PacketTables;
use overlay_dataplane::policy::SITE_PORTS;
use overlay_wire::Prefix;
use overlay_wire::policy::Selector;

use super::SiteContext;
use super::devices::{DeviceClient, judged_flow};
use crate::ClusterView;

/// Whether an address can be that of a container.
pub(super) fn is_container(address: IpAddr, tables: &PacketTables, view: &ClusterView) -> bool {
    view.rib.is_in_subnet(address)
        && !view.networks.hosts().contains(&address)
        && tables.policy.device_name(address).is_none()
}

/// Builds the table of this host's proxy, whose private sites have these instances.
pub(super) fn table(
    instances: &BTreeSet<SocketAddr>,
    tables: &PacketTables,
    here: &SiteContext<'_>,
) -> ContainerAccess {
    let mut access = ContainerAccess::default();
    let mut positions: BTreeMap<BTreeSet<SocketAddr>, usize> = BTreeMap::new();
    let mut last = None;

    for first in range_starts(tables, here) {
        let is_in_pool = here.config.overlay.pool.iter().any(|pool| pool.contains(first));
        let is_other = here.view.networks.hosts().contains(&first) || tables.policy.device_name(first).is_some();
        let position = (is_in_pool && !is_other).then(|| {
            let count = positions.len();
            *positions.entry(callable(first, instances, tables, here.endpoint)).or_insert(count)
        });
        if last.replace(position) != Some(position) {
            access.ranges.insert(first, position);
        }
    }

    access.callable.resize(positions.len(), BTreeSet::new());
    for (instances, position) in positions {
        access.callable[position] = instances;
    }
    access
}

/// The instances that a container may call. Most containers cannot reach the proxy, which saves judging each instance for them.
fn callable(
    from: IpAddr,
    instances: &BTreeSet<SocketAddr>,
    tables: &PacketTables,
    proxy: &[IpAddr],
) -> BTreeSet<SocketAddr> {
    let listeners = proxy.iter().flat_map(|address| SITE_PORTS.map(|port| SocketAddr::new(*address, port)));
    let mut calls = listeners.filter_map(|listener| judged_flow(&[from], listener));
    if !proxy.contains(&from) && !calls.any(|call| tables.decide_again(&call).allows()) {
        return BTreeSet::new();
    }

    let client = DeviceClient::container(from);
    instances.iter().copied().filter(|instance| client.check(tables, *instance, proxy).is_ok()).collect()
}

/// The addresses at which the policy's treatment of a source can change.
fn range_starts(tables: &PacketTables, here: &SiteContext<'_>) -> BTreeSet<IpAddr> {
    let view = here.view;
    let mut prefixes: Vec<Prefix> =
        here.config.overlay.pool.iter().chain(&here.config.node.prefixes).copied().collect();
    prefixes.extend(view.members.iter().flat_map(|member| &member.host_record).flat_map(|record| &record.prefixes));
    prefixes.extend(view.networks.iter().flat_map(|(_, network)| network.blocks()));
    prefixes.extend(tables.policy.rules().iter().filter_map(|rule| match rule.from {
        Selector::Prefix(prefix) => Some(prefix),
        _ => None,
    }));

    let instances = here.catalogue.services.values().flat_map(|service| &service.members);
    let singles = view.identities.known().map(|(address, _)| address);
    let singles = singles.chain(instances.map(|member| member.instance.address));
    let others = view.networks.hosts().iter().chain(tables.policy.devices().keys()).chain(here.endpoint);
    prefixes.extend(singles.chain(others.copied()).map(Prefix::host));

    prefixes.iter().flat_map(|prefix| [Some(prefix.addr()), address_after(prefix)]).flatten().collect()
}

/// The first address beyond a prefix, if its family has one.
fn address_after(prefix: &Prefix) -> Option<IpAddr> {
    match prefix.addr() {
        IpAddr::V4(first) => {
            let size = 1_u32.checked_shl(32 - u32::from(prefix.len()))?;
            Some(IpAddr::V4(first.to_bits().checked_add(size)?.into()))
        }
        IpAddr::V6(first) => {
            let size = 1_u128.checked_shl(128 - u32::from(prefix.len()))?;
            Some(IpAddr::V6(first.to_bits().checked_add(size)?.into()))
        }
    }
}
