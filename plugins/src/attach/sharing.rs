//! Plans the routes of a container with one or more links.
//!
//! Each of our links has a default route, with metrics in the order of [`crate::primary`], so the kernel itself fails over
//! to the next link when one disappears. Each link also has routes to its network's blocks, so that the container uses
//! the right source address in each network. The routes of all links are rewritten whenever one is added, so the result
//! does not depend on the order of attachment.
//!
//! A default route that someone else added is left in place, because that engine's ports and outside access depend on
//! it. Our routes then cover the overlay. Whenever there is more than one way out, a rule and a separate table make
//! packets from one of our addresses leave through that address's link, as replies must.

use std::net::IpAddr;

use overlay_control::api::{
    AddressInventory, EndpointInfo, EndpointLease, NetworkInfo, NetworkRequest, PODMAN_OWNER, Request, Response,
};
use overlay_wire::Prefix;

use super::{Namespace, endpoint_of, own_table};
use crate::netlink::{DEFAULT_METRIC, MAIN_TABLE, NamespaceChange, NamespaceRoute, everything};
use crate::primary;

/// The metric for the link at a given position in the order. The first link gets the kernel's default metric.
fn metric_at(place: u32, family: IpAddr) -> u32 {
    if place == 0 && family.is_ipv4() { 0 } else { DEFAULT_METRIC.saturating_add(place) }
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// The default routes from other sources that a link leaves room for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum OtherDefaultRoutes {
    /// Only those that already exist.
    #[default]
    AsFound,
    /// Also one that may be added later. netavark sets up a container's networks in random order, and podman's own must
    /// get the same routes whether they come first or last.
    Expected,
}

impl OtherDefaultRoutes {
    /// The setting for an owner's endpoints.
    pub(crate) fn of(owner: Option<&str>) -> Self {
        if owner.is_some_and(|owner| owner.starts_with(PODMAN_OWNER)) { Self::Expected } else { Self::AsFound }
    }
}

/// The routes that a namespace had when it was asked.
#[derive(Debug)]
pub struct RouteQuery(Vec<NamespaceRoute>, OtherDefaultRoutes);

impl RouteQuery {
    /// Reads the main table. If that fails, configuring the namespace will fail too and report the reason.
    #[must_use]
    pub fn run(namespace: &Namespace) -> Self {
        let read = || namespace.kernel().and_then(|kernel| kernel.routes(MAIN_TABLE)).unwrap_or_default();
        Self(if namespace.is_bare() { Vec::new() } else { read() }, OtherDefaultRoutes::AsFound)
    }

    /// Sets which other default routes the link leaves room for.
    pub(crate) fn with_other_defaults(self, other_defaults: OtherDefaultRoutes) -> Self {
        Self(self.0, other_defaults)
    }

    /// For IPv4 and for IPv6, the interface of the default route if there is exactly one.
    pub(super) fn sole_default_interfaces(self) -> [Option<String>; 2] {
        [true, false].map(|is_ipv4| {
            let mut defaults = self.0.iter().filter(|route| route.to == everything(is_ipv4));
            defaults.next().filter(|_| defaults.next().is_none()).map(|route| route.interface.clone())
        })
    }
}

/// The existing state of the container and the cluster that a new link must fit into.
#[derive(Debug, Default)]
struct ExistingState {
    other_defaults: OtherDefaultRoutes,
    routes: Vec<NamespaceRoute>,
    /// Our other links in the container.
    others: Vec<EndpointInfo>,
    networks: Vec<NetworkInfo>,
    /// The addresses of the overlay and of its services.
    overlay: Vec<Prefix>,
}

/// One of our links, in one address family.
#[derive(Debug)]
struct LinkPath<'a> {
    link: &'a EndpointInfo,
    gateway: IpAddr,
    /// Its neighbours on a bridge.
    on_link: Vec<Prefix>,
}

impl LinkPath<'_> {
    fn direct(&self, to: Prefix, metric: u32) -> NamespaceRoute {
        NamespaceRoute { metric, ..NamespaceRoute::direct(to, self.link.interface.clone()) }
    }

    fn by_gateway(&self, to: Prefix, metric: u32) -> NamespaceRoute {
        NamespaceRoute { gateway: Some(self.gateway), ..self.direct(to, metric) }
    }
}

/// The routes and rules that a container should have once a new link is added.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutePlan {
    /// The changes to make once the link is up.
    pub(super) changes: Vec<NamespaceChange>,
    /// Source addresses that have their own routing table, each with that table.
    pub(super) sources: Vec<(IpAddr, u32)>,
}

impl RoutePlan {
    /// Plans the routes. The daemon is only asked if the namespace already has a default route.
    ///
    /// # Errors
    /// Any error from `ask`.
    pub fn find<E>(
        route_query: RouteQuery,
        namespace: &Namespace,
        lease: &EndpointLease,
        mut ask: impl FnMut(Request) -> Result<Response, E>,
    ) -> Result<Self, E> {
        let mut found =
            ExistingState { other_defaults: route_query.1, routes: route_query.0, ..ExistingState::default() };
        if found.other_defaults == OtherDefaultRoutes::Expected || found.routes.iter().any(NamespaceRoute::is_default) {
            if let Response::Endpoints(all) = ask(Request::EndpointList)? {
                found.others = namespace.links(all);
                found.others.retain(|one| one.name != lease.name);
            }
            if let Response::Networks(networks) = ask(Request::Network(NetworkRequest::List))? {
                found.networks = networks;
            }
            if let Response::Addresses(AddressInventory { pool, services, .. }) = ask(Request::AddressList)? {
                found.overlay = [pool, services].concat();
            }
        }
        Ok(Self::from_existing(lease, &found))
    }

    /// The plan for a container's only link.
    #[cfg(test)]
    pub(super) fn for_only_link(lease: &EndpointLease) -> Self {
        Self::from_existing(lease, &ExistingState::default())
    }

    fn from_existing(lease: &EndpointLease, found: &ExistingState) -> Self {
        let mut links = found.others.clone();
        links.push(endpoint_of(lease));
        primary::sort(&mut links, &found.networks);
        let mut sharing = Self::default();
        for family in [IpAddr::from([0; 4]), IpAddr::from([0u8; 16])] {
            let paths: Vec<LinkPath<'_>> =
                links.iter().filter_map(|link| found.link_path(link, lease, family)).collect();
            let foreign = found.foreign_default(family);
            let mut desired = found.ranked_routes(&paths, foreign);
            let stale = found.stale(&desired);
            if paths.len() > 1 {
                desired.extend(found.block_routes(&paths));
            }
            // Add the new routes first, so that no packet is left without one.
            sharing.changes.extend(desired.into_iter().map(NamespaceChange::ReplaceRoute).chain(stale));
            if paths.len() > 1 || foreign.is_some() {
                paths.iter().for_each(|link_path| sharing.answer_by(link_path));
            }
        }
        sharing
    }

    /// Makes packets from a link's address leave through that link.
    fn answer_by(&mut self, link_path: &LinkPath<'_>) {
        let LinkPath { link, gateway, on_link } = link_path;
        let (table, metric) = (own_table(&link.host_interface), metric_at(0, *gateway));
        let default = link_path.by_gateway(everything(gateway.is_ipv4()), metric);
        let routes = [default].into_iter().chain(on_link.iter().map(|near| link_path.direct(*near, metric)));
        self.changes.extend(routes.map(|route| NamespaceChange::ReplaceRoute(NamespaceRoute { table, ..route })));
        let addresses = link.addresses.iter().filter(|address| address.is_ipv4() == gateway.is_ipv4());
        self.sources.extend(addresses.map(|address| (*address, table)));
    }
}

impl ExistingState {
    fn is_ours(&self, route: &NamespaceRoute) -> bool {
        self.others.iter().any(|link| link.interface == route.interface)
    }

    /// Describes a link in one family, unless it has no default route there.
    fn link_path<'a>(&self, link: &'a EndpointInfo, new: &EndpointLease, family: IpAddr) -> Option<LinkPath<'a>> {
        let is_family = |address: IpAddr| address.is_ipv4() == family.is_ipv4();
        if link.name == new.name {
            let gateway = new.gateways.iter().copied().find(|gateway| is_family(*gateway))?;
            let on_link = new.on_link.iter().copied().filter(|near| is_family(near.addr())).collect();
            return Some(LinkPath { link, gateway, on_link });
        }
        let its = || self.routes.iter().filter(|route| route.interface == link.interface && route.is_of_family(family));
        let gateway = its().filter(|route| route.is_default()).find_map(|route| route.gateway)?;
        let direct = its().filter(|route| route.gateway.is_none()).map(|route| route.to);
        let is_host = |to: &Prefix| link.addresses.iter().chain([&gateway]).any(|ip| Prefix::host(*ip) == *to);
        let on_link = direct.filter(|to| !is_host(to) && !is_link_local(to.addr())).collect();
        Some(LinkPath { link, gateway, on_link })
    }

    /// If the active default route is someone else's, or may become so, returns the starting metric that keeps our
    /// routes behind all of theirs.
    fn foreign_default(&self, family: IpAddr) -> Option<u32> {
        let defaults = || self.routes.iter().filter(|route| route.is_default() && route.is_of_family(family));
        if self.other_defaults == OtherDefaultRoutes::AsFound {
            defaults().min_by_key(|route| route.metric).filter(|first| !self.is_ours(first))?;
        }
        let theirs = defaults().filter(|route| !self.is_ours(route)).map(|route| route.metric);
        Some(theirs.fold(DEFAULT_METRIC, u32::max).saturating_add(1))
    }

    /// The routes that every link has, at the metric of its position: one to the gateway and a default route through
    /// it.
    fn ranked_routes(&self, paths: &[LinkPath<'_>], foreign: Option<u32>) -> Vec<NamespaceRoute> {
        let (mut direct, mut onward) = (Vec::new(), Vec::new());
        for (link_path, place) in paths.iter().zip(0u32..) {
            let (metric, is_ipv4) = (metric_at(place, link_path.gateway), link_path.gateway.is_ipv4());
            if !is_link_local(link_path.gateway) {
                direct.push(link_path.direct(Prefix::host(link_path.gateway), metric));
            }
            let overlay = self.overlay.iter().filter(|prefix| foreign.is_some() && prefix.is_ipv4() == is_ipv4);
            onward.extend(overlay.map(|prefix| link_path.by_gateway(*prefix, metric)));
            onward
                .push(link_path.by_gateway(everything(is_ipv4), foreign.map_or(metric, |at| at.saturating_add(place))));
        }
        [direct, onward].concat()
    }

    /// The changes that remove routes at positions that no link occupies now. Routes at a reused position are
    /// replaced.
    fn stale(&self, desired: &[NamespaceRoute]) -> Vec<NamespaceChange> {
        let is_stale = |route: &&NamespaceRoute| {
            let rivals = || desired.iter().filter(|rival| rival.to == route.to);
            rivals().any(|rival| rival.interface == route.interface)
                && rivals().all(|rival| rival.metric != route.metric)
        };
        self.routes.iter().filter(is_stale).cloned().map(NamespaceChange::RemoveRoute).collect()
    }

    /// The routes to the blocks of each link's network. Neighbours on a bridge keep their better metric.
    fn block_routes(&self, paths: &[LinkPath<'_>]) -> Vec<NamespaceRoute> {
        let mut routes = Vec::new();
        for (at, link_path) in paths.iter().enumerate() {
            let before = paths[..at].iter().filter(|other| other.link.network == link_path.link.network);
            let metric = before.fold(DEFAULT_METRIC + 1, |metric, _| metric + 1);
            let network = self.networks.iter().find(|network| Some(&network.name) == link_path.link.network.as_ref());
            let blocks = network.into_iter().flat_map(|network| &network.hosts).flat_map(|host| &host.blocks);
            let blocks = blocks.filter(|block| block.is_ipv4() == link_path.gateway.is_ipv4());
            routes.extend(blocks.map(|block| link_path.by_gateway(*block, metric)));
        }
        routes
    }
}

#[cfg(test)]
mod tests;
