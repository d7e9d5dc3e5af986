//! The coordinator of the plumbing. Each of its parts owns one subject, and the [`Plumber`] calls them in the right order.
//!
//! A reconcile installs the nft tables first, so that nothing is reachable before it is filtered. Settings, links, addresses and
//! routes follow, and the rules that make the routes effective come last. [`footprint`] removes all of it.

mod address_requests;
mod addresses;
mod audit;
mod edge;
mod endpoints;
mod external;
mod fail_closed;
mod firewalls;
pub(super) mod footprint;
mod foreign_bridges;
mod guards;
mod links;
mod outcome;
mod port_requests;
mod publish;
mod routing;
mod settings;
mod shortcut;
mod take_over;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use overlay_control::api::{EndpointRequest, LabelChange, Problem};
use overlay_dataplane::HostPolicy;
use overlay_wire::Prefix;
use overlay_wire::gossip::names::ContainerNames;
use overlay_wire::gossip::underlay::DirectPorts;

use self::addresses::AddressManager;
pub(super) use self::addresses::OwnNetworks;
use self::edge::EdgeReconciler;
use self::endpoints::EndpointManager;
use self::external::ExternalPortReconciler;
use self::fail_closed::FailClosedReconciler;
use self::firewalls::{FeaturesInUse, ForeignFirewalls};
use self::footprint::FootprintStore;
use self::foreign_bridges::ForeignBridges;
use self::guards::{GuardInputs, GuardReconciler};
use self::links::{LinkReconciler, VethSpec};
pub use self::outcome::ReconcileOutcome;
pub(super) use self::outcome::ReconcileScope;
use self::publish::PortPublisher;
use self::routing::RouteReconciler;
use self::settings::KernelSettings;
use self::shortcut::ShortcutReconciler;
use crate::attachment::LocalAttachments;
use crate::desired::VethAttachment;
use crate::interfaces::{HostInterface, conflicting_tunnels};
use crate::lease::{Lease, OwnLabels};
use crate::netlink::{HostLink, RouteNetlink};
use crate::protected::ProtectedNetworks;
use crate::tables::edge::EdgeRules;
use crate::{LearnedRoutes, PlumbingConfig, PlumbingError, TeardownErrors, endpoint, foreign_rules};

/// The host plumbing of one daemon, in the network namespace of the thread that made it.
#[derive(Debug)]
pub struct Plumber {
    config: Arc<PlumbingConfig>,
    kernel: RouteNetlink,
    addresses: AddressManager,
    endpoints: EndpointManager,
    links: LinkReconciler,
    routing: RouteReconciler,
    guards: GuardReconciler,
    publisher: PortPublisher,
    external: ExternalPortReconciler,
    edge: EdgeReconciler,
    shortcut: ShortcutReconciler,
    fail_closed: FailClosedReconciler,
    settings: KernelSettings,
    firewalls: ForeignFirewalls,
    foreign_bridges: ForeignBridges,
    footprints: FootprintStore,
    /// Problems that only a full reconcile finds. The others report them again.
    full_scope_problems: Vec<Problem>,
    /// Other programs' rules that were in the way when rules were last listed.
    rule_conflicts: Vec<Problem>,
    /// The host as the last reconcile saw it; `None` if it failed in any step.
    cached: Option<CachedHostState>,
}

/// The state that a reconcile of [`ReconcileScope::Changes`] does not read again.
#[derive(Debug)]
struct CachedHostState {
    /// The links, without veths that were made since.
    links: Vec<HostLink>,
    /// Whether the host's networks were read.
    has_host_networks: bool,
}

/// The lease for a requested endpoint, before the reconcile that binds it.
enum RequestedLease {
    /// An earlier request made it.
    Existing(Lease),
    /// This request saved it and made its veth.
    New(Lease),
}

// The host as a whole.
impl Plumber {
    /// Opens netlink and loads the saved state, without changing the host. Must run inside a tokio runtime.
    ///
    /// # Errors
    /// When netlink cannot be opened or a state file cannot be loaded.
    pub fn open(config: PlumbingConfig) -> Result<Self, PlumbingError> {
        let config = Arc::new(config);
        let kernel = RouteNetlink::open()?;
        Ok(Self {
            addresses: AddressManager::open(config.clone())?,
            publisher: PortPublisher::open(config.clone(), kernel.clone())?,
            endpoints: EndpointManager::open(config.clone(), kernel.clone())?,
            settings: KernelSettings::open(config.clone())?,
            footprints: FootprintStore::open(&config.state_dir),
            links: LinkReconciler::new(config.clone(), kernel.clone()),
            routing: RouteReconciler::new(config.clone(), kernel.clone()),
            guards: GuardReconciler::new(config.clone()),
            external: ExternalPortReconciler::new(config.clone()),
            edge: EdgeReconciler::new(config.clone()),
            shortcut: ShortcutReconciler::new(config.clone(), kernel.clone()),
            fail_closed: FailClosedReconciler::new(config.clone()),
            firewalls: ForeignFirewalls::new(config.clone()),
            foreign_bridges: ForeignBridges::new(kernel.clone(), config.group),
            full_scope_problems: Vec::new(),
            rule_conflicts: Vec::new(),
            cached: None,
            config,
            kernel,
        })
    }

    /// Returns the configuration.
    #[must_use]
    pub fn config(&self) -> &PlumbingConfig {
        &self.config
    }

    /// Repairs the host. A step that fails becomes a problem, and the other steps still run.
    pub async fn reconcile(&mut self, scope: ReconcileScope) -> ReconcileOutcome {
        let needs_host_networks = self.needs_host_networks();
        let suffices = |cached: &CachedHostState| {
            scope == ReconcileScope::Changes && (cached.has_host_networks || !needs_host_networks)
        };
        match self.cached.take().filter(suffices) {
            Some(cached) => self.reconcile_listed(scope, Ok(cached.links)).await,
            None => self.reconcile_listed(scope.max(ReconcileScope::Routing), self.kernel.links().await).await,
        }
    }

    fn needs_host_networks(&self) -> bool {
        self.routing.depends_on_host_routes() || self.guards.depends_on_host_addresses()
    }

    /// Like [`Self::reconcile`], from a listing of links that may be incomplete.
    pub(super) async fn reconcile_listed(
        &mut self,
        scope: ReconcileScope,
        listed: Result<Vec<HostLink>, PlumbingError>,
    ) -> ReconcileOutcome {
        let mut outcome = ReconcileOutcome::default();
        let (is_full, looks) = (scope == ReconcileScope::Everything, scope != ReconcileScope::Changes);
        let listed_count = listed.as_ref().map_or(0, Vec::len);
        self.footprints.register(&self.config);
        let mut links = match self.links.complete(listed, self.endpoints.leases()).await {
            Ok(links) => links,
            Err(error) => {
                outcome.report(&error);
                return outcome;
            }
        };
        self.addresses.expire(&mut outcome);
        if looks {
            self.endpoints.expire(&links, self.addresses.plugin_reservations(), &mut outcome).await;
            links = self.links.reconcile_bridges(links, self.endpoints.leases(), &mut outcome).await;
        }

        let has_host_networks = is_full || self.needs_host_networks();
        if has_host_networks && looks {
            self.routing.scan_host_networks(&mut outcome).await;
        }
        self.foreign_bridges.scan(scope, &links, self.settings.sysctl(), &mut outcome).await;
        if looks {
            self.foreign_bridges.scan_forwarding(&self.config, &links, self.settings.sysctl());
        }
        outcome.problems.extend(self.foreign_bridges.problem());
        self.external.set_outward(self.foreign_bridges.dns_blocked());
        self.edge.set_links(&links);
        // Links that the listing lacked were appended to it.
        let unchecked = if looks { &links[..] } else { &links[listed_count..] };
        let unchecked: BTreeSet<&str> = unchecked.iter().map(|link| link.name.as_str()).collect();
        self.settings.reconcile_ipv6(self.endpoints.leases(), &unchecked, &mut outcome);
        let attachments = self.endpoints.veth_attachments(&links, &self.settings);
        if is_full {
            self.full_scope_problems = self.firewalls.scan(&mut self.shortcut, self.foreign_bridges.transit());
        }

        self.reconcile_tables(scope, &attachments, &mut outcome);
        // Without the guard, forwarding would make the host a router.
        if is_full && self.guards.are_active() {
            let (changes, problems) = self.settings.apply();
            outcome.changes.extend(changes);
            self.full_scope_problems.extend(problems);
        }
        self.reconcile_fail_closed(scope, &links, &unchecked, &mut outcome);
        self.reconcile_veths(&links, &unchecked, &mut outcome).await;
        self.reconcile_forwarding(scope, &links, &attachments, &mut outcome).await;
        if is_full && self.guards.are_active() && !self.links.has_unguarded() {
            self.remove_former(&mut outcome).await;
        }

        outcome.problems.extend(self.full_scope_problems.iter().cloned());
        let in_use = FeaturesInUse::of(self.endpoints.leases(), &self.publisher, self.settings.sysctl());
        outcome.problems.extend(self.firewalls.problems(in_use));
        if looks {
            let conflicts = foreign_rules::find(&self.kernel, &self.config).await;
            self.rule_conflicts = conflicts.unwrap_or_else(|error| vec![Problem::from(&error)]);
        }
        outcome.problems.extend(self.rule_conflicts.iter().cloned());
        outcome.problems.extend(self.publisher.missing_address_problem(scope).await);
        outcome.problems.extend(self.routing.overlap_problems());
        outcome.problems.extend(self.routing.shadowed_prefix_problems());
        self.cached = (!outcome.has_failed).then_some(CachedHostState { links, has_host_networks });
        outcome
    }

    /// Installs the nft tables that filter and translate.
    fn reconcile_tables(
        &mut self,
        scope: ReconcileScope,
        attachments: &Arc<[VethAttachment]>,
        outcome: &mut ReconcileOutcome,
    ) {
        self.guards.reconcile_bridge_guard(scope, attachments, outcome);
        if self.publisher.ports().next().is_some() || self.guards.has_callers() {
            self.guards.set_callers(self.callers());
        }
        self.guards.reconcile_host_policy(scope, outcome);
        self.endpoints.prune_names(outcome);
        let restrictions = self.restrictions();
        self.publisher.reconcile(scope, self.endpoints.leases(), &restrictions, outcome);
        // Before the guard, whose masquerading would give chosen containers the host's address.
        self.edge.reconcile(scope, outcome);
        let inputs = GuardInputs {
            learned: self.routing.learned(),
            virtuals: self.routing.virtuals(),
            attachments,
            dns_blocked: self.foreign_bridges.dns_blocked(),
            transit: self.foreign_bridges.transit(),
            tracking: self.firewalls.tracking(),
        };
        self.guards.reconcile_guard(scope, inputs, outcome);
        self.external.reconcile(scope, self.routing.host_addresses(), outcome);
    }

    /// Installs what drops unmarked packets. A new link gets its filters while it is down, because adding them can lose a packet.
    fn reconcile_fail_closed(
        &mut self,
        scope: ReconcileScope,
        links: &[HostLink],
        unchecked: &BTreeSet<&str>,
        outcome: &mut ReconcileOutcome,
    ) {
        let is_full = scope == ReconcileScope::Everything;
        if is_full && self.guards.are_active() {
            self.fail_closed.reconcile_policies(&self.foreign_bridges.transit().overlay_only_families, outcome);
        }

        let needs_check = |link: &&HostLink| is_full || !link.up && unchecked.contains(link.name.as_str());
        let by_name: BTreeMap<&str, &HostLink> =
            links.iter().filter(needs_check).map(|link| (link.name.as_str(), link)).collect();
        for lease in self.endpoints.leases().all_live().filter(|lease| self.guards.are_active_for(lease)) {
            if let Some(link) = by_name.get(lease.host_ifname.as_str()) {
                self.fail_closed.plan(lease, link);
            }
        }
        if scope != ReconcileScope::Changes {
            self.fail_closed.retain_links(links);
        }
        self.filter_links();
    }

    /// Lets the host fail closed from now on. Call it once no predecessor can take the host back.
    pub fn allow_failing_closed(&mut self) {
        self.fail_closed.allow();
        let mut outcome = ReconcileOutcome::default();
        if self.guards.are_active() {
            self.fail_closed.reconcile_policies(&self.foreign_bridges.transit().overlay_only_families, &mut outcome);
        }
        self.filter_links();
    }

    /// The time for [`Self::filter_links`]. The last run's shortcut may set no marks, so that must have been replaced.
    pub(crate) fn link_filters_due(&self) -> Option<std::time::Instant> {
        self.fail_closed.next_due().filter(|_| !self.shortcut.is_adopted())
    }

    /// Attaches the filters of links that are due.
    pub(crate) fn filter_links(&mut self) {
        if self.link_filters_due().is_some() {
            self.fail_closed.filter_links();
        }
    }

    /// Sets up the `unchecked` veths.
    async fn reconcile_veths(
        &mut self,
        links: &[HostLink],
        unchecked: &BTreeSet<&str>,
        outcome: &mut ReconcileOutcome,
    ) {
        let leases = self.endpoints.leases().all_live().filter(|lease| unchecked.contains(lease.host_ifname.as_str()));
        let arp_ignore = self.settings.sysctl().arp_ignore();
        let veths: Vec<_> = leases.map(|lease| VethSpec::of(lease, &self.settings, &self.guards, arp_ignore)).collect();
        self.links.reconcile_veths(&veths, links, &self.settings, outcome).await;
    }

    /// Makes packets flow: adds routes and rules, and plans the shortcut.
    async fn reconcile_forwarding(
        &mut self,
        scope: ReconcileScope,
        links: &[HostLink],
        attachments: &Arc<[VethAttachment]>,
        outcome: &mut ReconcileOutcome,
    ) {
        let leases = self.endpoints.leases();
        self.publisher.reconcile_loopback(links, attachments, self.settings.sysctl(), outcome).await;
        let tun = links.iter().find(|link| link.name == self.config.interface);
        match tun {
            Some(tun) => {
                if scope != ReconcileScope::Changes {
                    self.links.reconcile_tun(tun, &self.settings, outcome).await;
                }
                let routes = self.routing.desired_routes(attachments, tun.index, |ip| self.settings.can_carry(ip));
                self.routing.reconcile_routes(scope, routes, outcome).await;
            }
            None => outcome.report(&PlumbingError::InterfaceMissing(self.config.interface.clone())),
        }
        self.routing.reconcile_rules(scope, self.guards.guarded_for_host(), outcome).await;
        let script =
            self.shortcut.script(scope, self.routing.learned(), attachments, leases, tun.map(|tun| tun.index)).await;
        self.shortcut.note_devices(attachments, tun.map(|tun| tun.index));
        self.shortcut.set(script.inspect_err(|error| outcome.report(error)).unwrap_or(None), scope);
        if self.shortcut.may_misroute() {
            // Notices about other firewalls are only collected before idle work.
            self.shortcut.note_firewall_change();
            self.shortcut.apply();
        }
    }

    /// Removes what an earlier configuration left under other names. The tables of this one must be active.
    async fn remove_former(&mut self, outcome: &mut ReconcileOutcome) {
        if !self.footprints.has_former() {
            return;
        }
        let errors = self.footprints.remove_former(&self.kernel).await;
        if errors.is_empty() {
            outcome.changes.push("removed what an earlier configuration had left".to_owned());
        }
        outcome.problems.extend(errors.iter().map(Problem::from));
    }

    /// Says whether any link stays down because its tables are not active.
    #[must_use]
    pub(crate) fn has_unguarded(&self) -> bool {
        self.links.has_unguarded()
    }

    /// Says whether there is work that no caller waits for, to be done when the thread is idle.
    #[must_use]
    pub(crate) fn has_idle_work(&self) -> bool {
        self.shortcut.is_due() || self.needs_listing()
    }

    fn needs_listing(&self) -> bool {
        self.guards.needs_listing()
            || self.publisher.needs_listing()
            || self.external.needs_listing()
            || self.edge.needs_listing()
    }

    /// The earliest time for [`Self::do_idle_work`].
    #[must_use]
    pub(crate) fn idle_work_not_before(&self) -> Option<std::time::Instant> {
        self.shortcut.kept_until()
    }

    /// Notes that another program has changed nft. No further link gets the shortcut before the firewalls are read again.
    pub(crate) fn note_firewall_change(&mut self) {
        self.shortcut.note_firewall_change();
    }

    /// Does the work that no caller waits for: applies the shortcut and lists new tables.
    pub(crate) fn do_idle_work(&mut self) {
        self.shortcut.apply();
        if self.needs_listing() {
            self.cache_table_listings();
        }
    }

    /// Lists the tables that have changed since the last call, for later comparison.
    pub(crate) fn cache_table_listings(&mut self) {
        self.guards.cache_listings();
        self.publisher.cache_listing();
        self.external.cache_listing();
        self.edge.cache_listing();
    }

    /// Returns the kind of each kernel tunnel that is up and would decapsulate our packets, by name.
    ///
    /// # Errors
    /// When links cannot be listed.
    pub async fn kernel_tunnels(&self) -> Result<BTreeMap<String, String>, PlumbingError> {
        let links: Vec<HostInterface> = self.kernel.links().await?.iter().map(HostInterface::from).collect();
        let kind = |tunnel: &HostInterface| tunnel.tunnel.map(|kind| (tunnel.name.clone(), kind.name().to_owned()));
        Ok(conflicting_tunnels(&links).into_iter().filter_map(kind).collect())
    }

    /// Removes all of our plumbing and continues after failures. Containers' veths and leases stay for a later start, but the veths are
    /// set down, so that nothing is reachable unfiltered.
    ///
    /// # Errors
    /// All steps that failed.
    pub(crate) async fn remove_all(&mut self) -> Result<(), TeardownErrors> {
        self.footprints.register(&self.config);
        let leased = self.endpoints.leases().iter().map(|lease| lease.host_ifname.clone()).collect();
        // Forwarding ends before the guard does.
        let mut errors = self.settings.restore();
        errors.extend(self.footprints.remove_all(&self.kernel, &leased).await);
        if errors.is_empty() { Ok(()) } else { Err(TeardownErrors(errors)) }
    }

    /// Removes what earlier runs have left, under whatever names, and returns whether there was anything. If nothing about them is
    /// saved, it removes what `otherwise` would have made.
    ///
    /// # Errors
    /// All steps that failed.
    pub async fn clear(state_dir: &Path, otherwise: Option<&PlumbingConfig>) -> Result<bool, TeardownErrors> {
        footprint::clear(state_dir, otherwise).await
    }
}

// Routes and policy.
impl Plumber {
    /// Keeps the routes into the overlay that an earlier run left, until [`Self::set_routes`] replaces them.
    pub(crate) async fn adopt_routes(&mut self) {
        self.routing.adopt().await;
        // Such routes do not outlive a boot, so the interface indexes in a shortcut are still right.
        if !self.routing.learned().remote.is_empty() {
            self.shortcut.adopt();
        }
    }

    /// Guards the adopted routes that lead to these ranges of virtual addresses.
    pub(crate) fn adopt_virtuals(&mut self, ranges: &[Prefix]) {
        self.routing.adopt_virtuals(ranges);
    }

    /// Sets the learned routes. They take effect with the next reconcile.
    pub(crate) fn set_routes(&mut self, learned: LearnedRoutes) {
        self.addresses.set_cluster_networks(learned.networks.clone());
        self.external.set(learned.external_ports.as_ref());
        self.edge.set(learned.edge.as_ref());
        self.routing.set(learned);
    }

    /// Returns the rules for edge addresses that the kernel has.
    pub(crate) fn edge_rules(&self) -> &Arc<EdgeRules> {
        self.edge.active()
    }

    /// Returns the host's addresses outside the overlay.
    pub(crate) fn underlay_addresses(&self) -> &[IpAddr] {
        self.routing.host_addresses()
    }

    /// Returns those at which other machines may reach it. Every host has the addresses of engines' bridges.
    pub(crate) fn reachable_addresses(&self) -> BTreeSet<IpAddr> {
        let outer = self.routing.live_addresses().filter(|(_, interface)| !self.is_engine_bridge(interface));
        outer.map(|(address, _)| address).collect()
    }

    /// Returns the ports of this host that other programs forward.
    pub(crate) fn forwarded_ports(&self) -> &[DirectPorts] {
        self.firewalls.forwarded()
    }

    /// Returns the networks that no peer may take over.
    #[must_use]
    pub fn protected(&self) -> &ProtectedNetworks {
        self.routing.protected()
    }

    /// Says whether a peer has a prefix outside the pool, in which case every change to the host's own routes matters.
    #[must_use]
    pub(crate) fn depends_on_host_routes(&self) -> bool {
        self.routing.depends_on_host_routes()
    }

    /// Says whether an interface is another engine's bridge, whose containers the overlay reaches only at their published ports.
    #[must_use]
    pub fn is_engine_bridge(&self, interface: &str) -> bool {
        self.foreign_bridges.is_bridge(interface) && !self.foreign_bridges.transit().lans.contains(interface)
    }

    /// Says whether the machines on an interface get a placeholder address at this host's published ports, like its own containers.
    #[must_use]
    pub fn masks_callers_on(&self, interface: &str) -> bool {
        self.foreign_bridges.is_bridge(interface) && !self.foreign_bridges.dns_blocked().contains(interface)
    }

    /// Why containers' packets have to pass the host's IP stack, if they do.
    #[must_use]
    pub fn shortcut_obstacle(&self) -> Option<String> {
        self.shortcut.disabled_reason()
    }

    /// The fallbacks of a shortcut or of filters that the kernel has refused. Those are installed outside reconciles, which do not report them.
    #[must_use]
    pub(crate) fn fallbacks(&self) -> Vec<Problem> {
        self.shortcut.fallback_problem().into_iter().chain(self.fail_closed.fallback_problem()).collect()
    }

    /// Says whether there is a problem that a change to another firewall's rules could end.
    #[must_use]
    pub(crate) fn has_firewall_problems(&self) -> bool {
        self.firewalls.has_problems()
    }

    /// Sets the policy between containers and this host. It takes effect with the next reconcile. The initial policy has no rules.
    pub(crate) fn set_host_policy(&mut self, policy: &HostPolicy) {
        self.guards.set_host_policy(policy);
    }

    /// Applies a policy between containers and this host now.
    ///
    /// # Errors
    /// When the kernel refuses it or `nft` cannot be run; then nothing has changed.
    pub fn apply_host_policy(&mut self, policy: &HostPolicy) -> Result<(), PlumbingError> {
        self.guards.apply_host_policy(policy)
    }

    /// Returns the policy between containers and this host.
    #[must_use]
    pub fn host_policy(&self) -> &HostPolicy {
        self.guards.policy()
    }

    /// Says whether the kernel has taken the latest policy between containers and this host.
    #[must_use]
    pub fn has_host_policy(&self) -> bool {
        self.guards.has_host_policy()
    }
}

// Endpoints.
impl Plumber {
    /// Saves a lease and makes the host side of an endpoint: veth, addresses, route and binding. Repeating the request before the
    /// commit returns the same lease.
    ///
    /// # Errors
    /// When names or addresses are refused or the kernel refuses; then nothing is left behind.
    pub async fn prepare(&mut self, request: &EndpointRequest) -> Result<Lease, PlumbingError> {
        let (mut outcomes, _) = self.prepare_all(std::slice::from_ref(request)).await;
        outcomes.pop().unwrap_or_else(|| Err(PlumbingError::InterfaceMissing(request.name.clone())))
    }

    /// Prepares several endpoints with a single reconcile, and also returns its problems if it ran.
    pub(crate) async fn prepare_all(
        &mut self,
        requests: &[EndpointRequest],
    ) -> (Vec<Result<Lease, PlumbingError>>, Option<Vec<Problem>>) {
        let requests: Vec<_> = requests.iter().map(|request| (request.clone(), None)).collect();
        self.prepare_identified(&requests).await
    }

    /// Like [`Self::prepare_all`]. Each request comes with its container's identity, if the plugin has named one.
    pub(crate) async fn prepare_identified(
        &mut self,
        requests: &[(EndpointRequest, Option<String>)],
    ) -> (Vec<Result<Lease, PlumbingError>>, Option<Vec<Problem>>) {
        let mut leased = Vec::with_capacity(requests.len());
        for (request, identity) in requests {
            leased.push(self.lease(request, identity.as_deref()).await);
        }
        let is_new = |leased: &Result<RequestedLease, PlumbingError>| matches!(leased, Ok(RequestedLease::New(_)));
        let any_new = leased.iter().any(is_new);
        let outcome = if any_new { self.reconcile(ReconcileScope::Changes).await } else { ReconcileOutcome::default() };
        let (mut leases, mut is_undone) = (Vec::with_capacity(leased.len()), false);
        for leased in leased {
            leases.push(match leased {
                // It may have been made by an earlier request of this batch.
                Ok(RequestedLease::Existing(lease)) if any_new => {
                    self.links.ensure_ready(&lease, &self.guards, &outcome).await.map(|()| lease)
                }
                Ok(RequestedLease::Existing(lease)) => Ok(lease),
                Ok(RequestedLease::New(lease)) => match self.links.ensure_ready(&lease, &self.guards, &outcome).await {
                    Ok(()) => Ok(lease),
                    Err(error) => {
                        // The caller gets the original error. A failed clean-up is retried from the saved lease.
                        let _ = self.endpoints.undo_prepared(&lease).await;
                        (self.cached, is_undone) = (None, true);
                        Err(error)
                    }
                },
                Err(error) => Err(error),
            });
        }
        (leases, (any_new && !is_undone).then_some(outcome.problems))
    }

    async fn lease(
        &mut self,
        request: &EndpointRequest,
        identity: Option<&str>,
    ) -> Result<RequestedLease, PlumbingError> {
        endpoint::check_names(request)?;
        if let Some(lease) = self.endpoints.resume(request)? {
            return Ok(RequestedLease::Existing(lease));
        }
        let placement = self.addresses.place_endpoint(request, identity, &mut self.endpoints, &self.settings)?;
        // Only a reconcile that lists links creates a bridge, or notices that a veth of the same name was replaced.
        let (name, _) = endpoint::interface_names(&self.config.interface, &request.name);
        self.cached.take_if(|cached| placement.bridge.is_some() || cached.links.iter().any(|link| link.name == name));
        self.endpoints.create(request, placement).await.map(RequestedLease::New)
    }

    /// Marks an endpoint as in use, once the caller has configured the container. It may be repeated.
    ///
    /// # Errors
    /// When the lease is unknown or cannot be saved.
    pub fn commit(&mut self, id: u64) -> Result<Lease, PlumbingError> {
        self.endpoints.commit(id)
    }

    /// Undoes a prepared endpoint. Its addresses are free again at once.
    ///
    /// # Errors
    /// When the lease is unknown, committed, or cannot be undone.
    pub async fn abort(&mut self, id: u64) -> Result<(), PlumbingError> {
        self.endpoints.abort(id).await?;
        self.reconcile(ReconcileScope::Routing).await;
        Ok(())
    }

    /// Removes an endpoint and starts the cooldown of its addresses.
    ///
    /// # Errors
    /// When it is unknown or cannot be removed.
    pub async fn remove(&mut self, name: &str) -> Result<Lease, PlumbingError> {
        let unknown = || PlumbingError::EndpointUnknown(name.to_owned());
        let lease = self.endpoints.leases().live(name).cloned().ok_or_else(unknown)?;
        self.endpoints.end(&lease, self.addresses.plugin_reservations()).await?;
        self.reconcile(ReconcileScope::Routing).await;
        Ok(lease)
    }

    /// Lists every endpoint, prepared or committed.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Lease> {
        self.endpoints.leases().all_live().cloned().collect()
    }

    /// Describes every endpoint for names and services.
    #[must_use]
    pub fn local_attachments(&self) -> LocalAttachments {
        let mut attachments = LocalAttachments::default();
        self.update_attachments(&mut attachments);
        attachments
    }

    /// Brings an earlier result of [`Self::local_attachments`] up to date. Returns whether it has changed.
    pub(crate) fn update_attachments(&self, attachments: &mut LocalAttachments) -> bool {
        self.endpoints.update_attachments(attachments)
    }

    /// Returns the addresses of containers that their engine confines to the overlay.
    #[must_use]
    pub fn internal_addresses(&self) -> BTreeSet<IpAddr> {
        self.endpoints.internal_addresses()
    }

    /// Returns the labels of this host's containers.
    #[must_use]
    pub fn labels(&self) -> Arc<OwnLabels> {
        self.endpoints.leases().labels()
    }

    /// Changes and saves the labels of an endpoint. Returns whether anything changed.
    ///
    /// # Errors
    /// When there is no such endpoint, the labels are invalid, or they cannot be saved.
    pub fn change_labels(&mut self, change: &LabelChange) -> Result<bool, PlumbingError> {
        self.endpoints.change_labels(change)
    }

    /// Brings the names of this host's containers up to date: those that callers set, and the endpoint's own if a person chose it.
    /// Returns whether they have changed.
    pub(crate) fn update_names(&self, names: &mut ContainerNames) -> bool {
        self.endpoints.update_names(names, &self.settings)
    }

    /// Sets and saves the names of an endpoint. Returns whether anything changed.
    ///
    /// # Errors
    /// When there is no such endpoint, a name is invalid, or the names cannot be saved.
    pub fn set_names(&mut self, endpoint: &str, names: &[String]) -> Result<bool, PlumbingError> {
        self.endpoints.set_names(endpoint, names)
    }

    /// Sets the servers for an endpoint's outside names. Returns whether they changed.
    ///
    /// # Errors
    /// When there is no such endpoint, or the change cannot be saved.
    pub fn set_dns_servers(&mut self, endpoint: &str, servers: &[IpAddr]) -> Result<bool, PlumbingError> {
        self.endpoints.set_dns_servers(endpoint, servers)
    }
}
