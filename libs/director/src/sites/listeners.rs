//! The addresses and ports at which each host of a proxy serves its sites, as this host's containers call them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::ProxyRunState;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::edge::is_announceable;

use super::SiteContext;
use super::proxies::{PlannedProxy, PlannedProxyHost};
use crate::{ProxyListener, host_addresses};

/// The most addresses of one host that are led to its proxy.
const MAX_ADDRESSES: usize = 32;

/// The listeners of all proxies. A host that is not heard keeps the one that it had `before`.
pub(super) fn assemble(
    proxies: &[PlannedProxy],
    before: &[ProxyListener],
    own_addresses: &[IpAddr],
    here: &SiteContext<'_>,
) -> Vec<ProxyListener> {
    let mut listeners = Vec::new();
    for proxy in proxies {
        for host in proxy.hosts.iter().filter(|host| host.id.is_some() || !here.has_heard_members) {
            let known = before.iter().find(|known| known.proxy == proxy.name && known.host == host.name);
            if host.run != ProxyRunState::Running {
                listeners.extend(known.map(|known| ProxyListener { is_running: false, ..known.clone() }));
            } else if takes_containers(proxy, host) {
                listeners.extend(listener(proxy, host, known, own_addresses, here));
            }
        }
    }
    listeners
}

/// The ports of this host's running proxies that take no containers through the overlay.
pub(super) fn direct_ports(proxies: &[PlannedProxy], here: &SiteContext<'_>) -> Vec<SocketAddr> {
    let mut ports = Vec::new();
    for proxy in proxies {
        let own = proxy.hosts.iter().filter(|host| host.id == Some(here.own) && host.run == ProxyRunState::Running);
        for state in own.filter(|host| !takes_containers(proxy, host)).map(|host| &host.presence.state) {
            ports.extend(state.listens_at.into_iter().flat_map(|ip| state.ports.map(|port| SocketAddr::new(ip, port))));
        }
    }
    ports
}

/// Whether the proxy listens at its host's overlay address. It must not choose the ports, or it could open any of its host.
pub(super) fn takes_containers(proxy: &PlannedProxy, host: &PlannedProxyHost) -> bool {
    let state = &host.presence.state;
    state.ports == proxy.definition.ports && state.listens_at.is_some_and(|address| address.is_unspecified())
}

fn listener(
    proxy: &PlannedProxy,
    host: &PlannedProxyHost,
    known: Option<&ProxyListener>,
    own_addresses: &[IpAddr],
    here: &SiteContext<'_>,
) -> Option<ProxyListener> {
    let mut addresses = host.presence.host_addresses.clone()?;
    let mut overlay = host_addresses(&here.config.node.prefixes);
    if host.id != Some(here.own) {
        let member = here.view.member(host.id?)?;
        overlay = host_addresses(&member.host_record.as_ref()?.prefixes);
        overlay.retain(|address| here.view.rib.owner(*address) == Some(PrefixOwner::Member(member.host)));

        // Across a NAT, a private address belongs to another machine.
        let proven = member.validated_source.map(|at| at.ip());
        let is_near = proven.is_some_and(|address| addresses.contains(&address))
            && member.observed.is_some_and(|at| own_addresses.contains(&at.ip()));
        let is_unsure = proven.is_none() || member.observed.is_none();
        let was_led = |address: &IpAddr| is_unsure && known.is_some_and(|known| known.addresses.contains(address));
        let others: BTreeSet<IpAddr> =
            here.view.members.iter().filter_map(|other| Some(other.validated_source?.ip())).collect();
        addresses.retain(|address| {
            let is_taken = own_addresses.contains(address) || others.contains(address);
            proven == Some(*address) || !is_taken && (is_near || !is_private(*address) || was_led(address))
        });
    }

    let inner = [&here.config.overlay.pool[..], &here.config.services.cidr].concat();
    addresses.retain(|address| is_announceable(*address) && !inner.iter().any(|range| range.contains(*address)));
    addresses.sort_by_key(|address| is_private(*address));
    addresses.truncate(MAX_ADDRESSES);
    overlay.retain(|address| address.is_ipv4() || host.presence.state.listens_at.is_some_and(|at| at.is_ipv6()));
    Some(ProxyListener {
        proxy: proxy.name.clone(),
        host: host.name.clone(),
        overlay,
        addresses,
        ports: proxy.definition.ports,
        is_running: true,
    })
}

/// Whether many networks use an address (RFC 1918, 6598 and 4193).
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private() || matches!(address.octets(), [100, 64..128, ..]),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}
