//! Our routes and policy rules, and where they yield to the host's own networks.
//!
//! Containers depend on the pool, so an overlap with the pool is only reported. Ranges of virtual addresses yield for the host's own
//! programs; otherwise a service started elsewhere could cut this host off. Prefixes of peers yield for both the host and its
//! containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _};
use overlay_control::api::Problem;
use overlay_dataplane::policy::GuardedPorts;
use overlay_wire::Prefix;

use super::outcome::{ReconcileOutcome, ReconcileScope};
use crate::desired::{self, IpFamily, IpRouteSpec, IpRouteTarget, IpRuleSpec, RouteKey, VethAttachment};
use crate::error::problem;
use crate::host_networks::HostNetworks;
use crate::netlink::RouteNetlink;
use crate::protected::ProtectedNetworks;
use crate::{LearnedRoutes, PlumbingConfig};

const CODE: &str = "HOST_NETWORK";
/// The most overlaps with prefixes of peers that `status` lists: one screenful.
const MAX_SHOWN: usize = 8;
/// The most former underlay addresses that are retained, newest first: two for each member of the largest cluster.
const MAX_FORMER_UNDERLAY: usize = 2048;
/// How many requests to add a route may be in flight at once.
const MAX_ROUTES_IN_FLIGHT: usize = 64;

/// The routing tables and rules of the overlay.
#[derive(Debug)]
pub(super) struct RouteReconciler {
    config: Arc<PlumbingConfig>,
    kernel: RouteNetlink,
    /// The overlay's destinations, without the ranges of virtual addresses that overlap a network of the host.
    learned: LearnedRoutes,
    /// All ranges of virtual addresses.
    virtuals: Vec<Prefix>,
    host_networks: HostNetworks,
    protected: ProtectedNetworks,
    /// The routes that our tables were last given.
    installed: BTreeMap<RouteKey, IpRouteSpec>,
    /// The rules for guarded ports that the kernel was last given.
    guarded_port_rules: BTreeSet<IpRuleSpec>,
}

impl RouteReconciler {
    pub(super) fn new(config: Arc<PlumbingConfig>, kernel: RouteNetlink) -> Self {
        Self {
            config,
            kernel,
            learned: LearnedRoutes::default(),
            virtuals: Vec::new(),
            host_networks: HostNetworks::default(),
            protected: ProtectedNetworks::default(),
            installed: BTreeMap::new(),
            guarded_port_rules: BTreeSet::new(),
        }
    }

    pub(super) fn learned(&self) -> &LearnedRoutes {
        &self.learned
    }

    /// Returns all ranges of virtual addresses, including those that yield to a network of the host.
    pub(super) fn virtuals(&self) -> &[Prefix] {
        &self.virtuals
    }

    /// Returns the addresses of the host's interfaces that are up, each with its interface.
    pub(super) fn live_addresses(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        self.host_networks.live_addresses()
    }

    /// Returns the host's addresses outside the overlay.
    pub(super) fn host_addresses(&self) -> &[IpAddr] {
        self.host_networks.addresses()
    }

    /// Returns the networks that no peer may take over.
    pub(super) fn protected(&self) -> &ProtectedNetworks {
        &self.protected
    }

    /// Says whether a peer has a prefix outside the pool, in which case every change to the host's own routes matters.
    pub(super) fn depends_on_host_routes(&self) -> bool {
        self.learned.remote.iter().any(|prefix| !self.is_in_pool(prefix))
    }

    /// Treats the routes that an earlier run left as learned, until [`Self::set`] is called.
    pub(super) async fn adopt(&mut self) {
        let Ok(links) = self.kernel.links().await else { return };
        let Some(tun) = links.into_iter().find(|link| link.name == self.config.interface) else { return };
        for family in IpFamily::ALL {
            // Routes that cannot be read now are added again once they are learned.
            let left = self.kernel.routes(family, self.config.tables.overlay).await.unwrap_or_default();
            let ours = left.into_iter().filter(|route| route.protocol == self.config.route_protocol);
            let into_overlay = |spec: &IpRouteSpec| spec.target == IpRouteTarget::Interface(tun.index);
            let into_overlay = ours.filter(|route| route.spec.as_ref().is_some_and(into_overlay));
            self.learned.remote.extend(into_overlay.map(|route| route.key.destination));
        }
    }

    pub(super) fn adopt_virtuals(&mut self, ranges: &[Prefix]) {
        self.virtuals = ranges.iter().filter(|range| self.learned.remote.contains(range)).copied().collect();
        self.learned.remote.retain(|prefix| !ranges.contains(prefix));
        self.learned.virtuals.clone_from(&self.virtuals);
    }

    pub(super) fn set(&mut self, learned: LearnedRoutes) {
        self.virtuals.clone_from(&learned.virtuals);
        let before = std::mem::replace(&mut self.learned, learned);
        self.retain_underlay(before.underlay);
        self.yield_to_host();
    }

    /// Reads which networks the host has now.
    pub(super) async fn scan_host_networks(&mut self, outcome: &mut ReconcileOutcome) {
        let (tun, ours) = (&self.config.interface, Some(self.config.route_protocol));
        match HostNetworks::read(&self.kernel, tun, self.config.group, ours).await {
            Ok(found) => self.host_networks = found,
            Err(error) => outcome.report(&error),
        }
        self.yield_to_host();
    }

    /// Computes the routes that our tables should hold. `can_carry` says whether the TUN device supports the family of an address.
    pub(super) fn desired_routes(
        &self,
        attachments: &[VethAttachment],
        tun: u32,
        can_carry: impl Fn(IpAddr) -> bool,
    ) -> BTreeMap<RouteKey, IpRouteSpec> {
        let mut routes = desired::routes(&self.config, &self.learned, attachments, tun);
        routes.retain(|key, _| can_carry(key.destination.addr()));
        desired::exclude_host_networks(&mut routes, &self.config, &self.learned, &self.protected);
        routes
    }

    /// Makes our tables hold exactly the desired routes.
    pub(super) async fn reconcile_routes(
        &mut self,
        scope: ReconcileScope,
        desired: BTreeMap<RouteKey, IpRouteSpec>,
        outcome: &mut ReconcileOutcome,
    ) {
        let before = std::mem::replace(&mut self.installed, desired);
        let desired = &self.installed;
        let mut kept = before.iter().peekable();
        let added: Vec<_> = desired.iter().filter(|route| kept.next_if_eq(route).is_none()).collect();
        let missing = if scope == ReconcileScope::Changes && kept.next().is_none() {
            added.into_iter().map(|(key, spec)| (*key, spec.clone())).collect()
        } else {
            self.remove_other_routes(desired.clone(), outcome).await
        };
        self.add_routes(missing, outcome).await;
    }

    /// Removes the routes outside the desired state. Returns the desired ones that the kernel lacks.
    async fn remove_other_routes(
        &self,
        desired: BTreeMap<RouteKey, IpRouteSpec>,
        outcome: &mut ReconcileOutcome,
    ) -> BTreeMap<RouteKey, IpRouteSpec> {
        let mut missing = desired;
        let tables = self.config.tables;
        for family in IpFamily::ALL {
            for table in [tables.local, tables.overlay, tables.egress] {
                let present = match self.kernel.routes(family, table).await {
                    Ok(present) => present,
                    Err(error) => {
                        outcome.report(&error);
                        continue;
                    }
                };
                for route in present.into_iter().filter(|r| r.protocol == self.config.route_protocol) {
                    if route.spec.is_some() && route.spec.as_ref() == missing.get(&route.key) {
                        missing.remove(&route.key);
                    } else {
                        let what = format!("removed route {} from table {table}", route.key.destination);
                        outcome.note(self.kernel.delete_route(&route).await, || what);
                    }
                }
            }
        }
        missing
    }

    async fn add_routes(&self, missing: BTreeMap<RouteKey, IpRouteSpec>, outcome: &mut ReconcileOutcome) {
        // The host's own networks come first, so that a prefix around them never takes them over, even for a moment.
        let mut missing: Vec<_> = missing.into_iter().collect();
        missing.sort_by_key(|(_, spec)| spec.target != IpRouteTarget::Elsewhere);
        let put = async |(key, spec)| (key, self.kernel.put_route(key, &spec, self.config.route_protocol).await);
        let mut puts = stream::iter(missing).map(put).buffered(MAX_ROUTES_IN_FLIGHT);
        while let Some((key, result)) = puts.next().await {
            outcome.note(result, || format!("added route {} to table {}", key.destination, key.table));
        }
    }

    /// Adds our missing policy rules and removes stale ones.
    pub(super) async fn reconcile_rules(
        &mut self,
        scope: ReconcileScope,
        guarded: &[GuardedPorts],
        outcome: &mut ReconcileOutcome,
    ) {
        let guarded_port_rules = desired::guarding_rules(&self.config, guarded);
        if scope == ReconcileScope::Changes && guarded_port_rules == self.guarded_port_rules {
            return;
        }
        self.guarded_port_rules = guarded_port_rules;

        let mut missing = &desired::rules(&self.config) | &self.guarded_port_rules;
        let mut stale = Vec::new();
        for family in IpFamily::ALL {
            let present = match self.kernel.rules(family).await {
                Ok(present) => present,
                Err(error) => {
                    outcome.report(&error);
                    continue;
                }
            };
            for rule in present.into_iter().filter(|rule| self.is_ours(rule.table, rule.protocol)) {
                if !rule.spec.as_ref().is_some_and(|spec| missing.remove(spec)) {
                    stale.push(rule);
                }
            }
        }
        if !stale.is_empty() {
            // Packets need a rule at every moment. One that the kernel refuses now is tried again and reported below.
            for rule in &missing {
                let _ = self.kernel.add_rule(rule, self.config.route_protocol).await;
            }
        }
        for rule in stale {
            outcome.note(self.kernel.delete_rule(&rule).await, || format!("removed a rule to table {}", rule.table));
        }
        for rule in missing {
            let result = self.kernel.add_rule(&rule, self.config.route_protocol).await;
            outcome.note(result, || format!("added rule {} ({:?})", rule.priority, rule.family));
        }
    }

    /// Reports the prefixes of peers that yield to a network of the host, wholly or in part.
    pub(super) fn shadowed_prefix_problems(&self) -> Vec<Problem> {
        let shadowed_prefix_problems = |prefix: Prefix| {
            let (first, others) = self.protected.overlapping(&prefix).split_first()?;
            let place = match self.host_networks.own().find(|(network, _)| network == first) {
                Some((_, interface)) => format!("{first} on {interface}"),
                None => format!("the underlay address {} of a peer", first.addr()),
            };
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            Some(problem(
                "HOST_NETWORK_KEPT",
                format!("the prefix {prefix} of a peer overlaps {place}{more}"),
                "this host and its containers keep their own route to these addresses and do not reach them through the peer",
                format!(
                    "if both are the same network, nothing needs to be done; otherwise renumber one of them or announce a narrower \
                     prefix on the peer that `overlayctl route why {prefix}` names"
                ),
            ))
        };
        let learned = desired::learned_destinations(&self.config, &self.learned);
        learned.into_iter().filter_map(shadowed_prefix_problems).take(MAX_SHOWN).collect()
    }

    /// Reports where the pool or a range of virtual addresses overlaps a network of the host.
    pub(super) fn overlap_problems(&self) -> Vec<Problem> {
        let beside_flannel = self.learned.unmoved.as_ref().map(|_| self.host_networks.clone().without_flannel());
        let networks = beside_flannel.as_ref().unwrap_or(&self.host_networks);
        let overlap = |range: &Prefix| Some((*range, networks.overlap(range)?));
        let pool = self.config.pool.iter().filter_map(overlap).map(|(range, networks)| {
            problem(
                CODE,
                format!("the pool {range} overlaps {networks}"),
                "what this host sends there goes into the overlay, and what arrives there from outside is dropped",
                "give that network of the host other addresses, or take it down; a pool can only be changed with a new cluster",
            )
        });
        let virtuals = self.virtuals.iter().filter_map(overlap).map(|(range, networks)| {
            problem(
                CODE,
                format!("the service range {range} overlaps {networks}"),
                "this host keeps its network: its own programs do not reach services by their addresses, containers do",
                "set services.cidr to a range that no host uses, the same on all hosts; if the range is that of Kubernetes, renumber the network",
            )
        });
        pool.chain(virtuals).collect()
    }

    /// Leaves out virtual addresses that lie in a network of the host, and notes which networks no peer may take over.
    fn yield_to_host(&mut self) {
        if self.config.is_node {
            self.host_networks.forget_addresses_in(&self.virtuals);
        }
        let is_free = |range: &&Prefix| self.host_networks.overlap(range).is_none();
        self.learned.virtuals = self.virtuals.iter().filter(is_free).copied().collect();
        let own = self.host_networks.own().map(|(network, _)| network);
        let own = own.chain(self.learned.underlay.iter().copied().map(Prefix::host));
        self.protected = own.filter(|network| !self.is_in_pool(network)).collect();
    }

    /// Retains former underlay addresses while a prefix covers them: a peer that is down or uses its other address may return to them.
    fn retain_underlay(&mut self, former: Vec<IpAddr>) {
        let routed: ProtectedNetworks =
            desired::learned_destinations(&self.config, &self.learned).into_iter().collect();
        let mut known: BTreeSet<IpAddr> = self.learned.underlay.iter().copied().collect();
        let former =
            former.into_iter().filter(|address| routed.covers(&Prefix::host(*address)) && known.insert(*address));
        self.learned.underlay.extend(former.take(MAX_FORMER_UNDERLAY));
    }

    fn is_in_pool(&self, prefix: &Prefix) -> bool {
        self.config.pool.iter().any(|pool| pool.covers(prefix))
    }

    fn is_ours(&self, table: u32, protocol: u8) -> bool {
        let tables = self.config.tables;
        protocol == self.config.route_protocol && [tables.local, tables.overlay, tables.egress].contains(&table)
    }
}
