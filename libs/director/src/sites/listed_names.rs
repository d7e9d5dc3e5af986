//! The addresses at which the clients on a site's lists (`visitors`) find its proxies.
//!
//! A list adds no rule to the policy. Devices reach every proxy anyway, and containers its ports on its hosts, where no private site exists.

use std::net::IpAddr;

use overlay_control::api::{ProxyRunState, SiteList};
use overlay_wire::Prefix;
use overlay_wire::service::visitor::VisitorEntry;

use crate::proxy_requirements::PUBLIC_PORTS;
use crate::{ListedName, ProxyRequirements};

/// Returns the addresses of a site that these proxies serve.
pub(super) fn addresses(
    visitors: Vec<VisitorEntry>,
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

    ListedName { visitors, proxies: own, entrances: may_have_containers.then_some(listener_addresses) }
}
