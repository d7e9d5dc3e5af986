//! The plugin's presence in the network namespaces of running containers, which Docker calls sandboxes.
//!
//! It relays DNS there, and makes the settings that dockerd does not let a driver ask for.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use overlay_control::api::AddressInventory;
use overlay_wire::Prefix;
use overlay_wire::dns_relay::RelayedLink;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::dns::{self, ClientContainer, DnsListeners, OverlayResolver, StoredListeners};
use super::policy_routing::{InstalledRoutes, LinkAddress};
use super::state::PluginState;
use crate::attach::Namespace;
use crate::dockerd_process;
use crate::netlink::{MAIN_TABLE, NamespaceChange, NamespaceRoute, RtnetlinkClient};

/// Before Docker 28, the namespace appears after the join. dockerd then needs tens of milliseconds more to start the container.
const APPEARANCE_POLL: Duration = Duration::from_millis(3);
/// How long that may take before it counts as a failure.
const APPEARANCE_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between other comparisons with the plugin's state.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The metric of routes that are added later. dockerd may still be adding its own, and fails on an equal one.
const LATE_METRIC: u32 = 2048;

/// One overlay link of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SandboxLink {
    /// The id and the name of its Docker network.
    network: String,
    network_name: String,
    addresses: Vec<IpAddr>,
    /// Each pool of the network with its gateway.
    gateways: Vec<(Prefix, IpAddr)>,
    /// Whether dockerd has finished attaching it, and the daemon has its names.
    is_named: bool,
}

#[derive(Debug)]
struct Sandbox {
    /// Its links, best first.
    links: Vec<SandboxLink>,
    since: Instant,
    entered: io::Result<EnteredSandbox>,
}

#[derive(Debug)]
struct EnteredSandbox {
    container: Arc<ClientContainer>,
    routes: InstalledRoutes,
    /// Whether `routes` fits the links, and dockerd had set all of them up.
    is_routed: bool,
    _relay: JoinSet<()>,
    _listeners: DnsListeners,
}

#[derive(Debug, Default)]
pub(super) struct SandboxTable {
    pub(super) overlay: Arc<OverlayResolver>,
    /// The runtime of the relays, once the plugin serves.
    runtime: OnceLock<Handle>,
    /// The pool and the ranges of services.
    ranges: Mutex<Vec<Prefix>>,
    by_path: Mutex<BTreeMap<String, Sandbox>>,
    /// This host's blocks of each Docker network, as of the last join. It is locked after `by_path`.
    blocks: Mutex<BTreeMap<String, Vec<Prefix>>>,
    changed: Condvar,
}

impl SandboxTable {
    /// Enters the containers that run already.
    pub(super) fn start(&self, runtime: Handle, state: &Mutex<PluginState>, stored: StoredListeners) {
        self.runtime.get_or_init(|| runtime);
        self.sync_with(state, stored);
    }

    /// Follows the plugin's state, and repeats what has failed. Runs forever.
    pub(super) fn run(&self, state: &Mutex<PluginState>) {
        loop {
            let mut all = self.by_path.lock();
            let is_awaited = |sandbox: &Sandbox| {
                !sandbox.entered.as_ref().is_ok_and(|it| it.is_routed) && sandbox.since.elapsed() < APPEARANCE_TIMEOUT
            };
            if all.values().any(is_awaited) {
                self.changed.wait_for(&mut all, APPEARANCE_POLL);
                if !all.iter().any(|(path, sandbox)| is_awaited(sandbox) && Namespace::named(path).path().exists()) {
                    continue;
                }
            } else {
                self.changed.wait_for(&mut all, SYNC_INTERVAL);
            }
            drop(all);
            self.sync_with(state, StoredListeners::new());
        }
    }

    /// Enters the containers that have joined, and leaves those that have ended.
    pub(super) fn sync(&self, state: &Mutex<PluginState>) {
        self.sync_with(state, StoredListeners::new());
        self.changed.notify_one();
    }

    fn sync_with(&self, state: &Mutex<PluginState>, mut stored: StoredListeners) {
        let Some(runtime) = self.runtime.get() else { return };
        let mut all = self.by_path.lock();
        let desired = links_by_sandbox(&state.lock());
        if desired.values().flatten().any(|link| !link.is_named) {
            *self.overlay.may_lack_names_until.lock() = Some(Instant::now() + SYNC_INTERVAL * 2);
        }

        let mut before = std::mem::take(&mut *all);
        for (path, links) in desired {
            let mut sandbox = match before.remove(&path) {
                Some(Sandbox { entered: Ok(mut entered), links: known, mut since }) => {
                    if known != links {
                        describe(&entered.container, &links);
                        (entered.is_routed, since) = (false, Instant::now());
                    }
                    Sandbox { links, since, entered: Ok(entered) }
                }
                failed => {
                    let since = failed.map_or_else(Instant::now, |sandbox| sandbox.since);
                    Sandbox { entered: self.enter(runtime, &path, &links, stored.remove(&path)), links, since }
                }
            };
            sandbox.route(&self.ranges.lock(), &self.blocks.lock());
            all.insert(path, sandbox);
        }
        if !before.is_empty() {
            // Removing a table waits for the kernel.
            runtime.spawn_blocking(move || drop(before));
        }
    }

    fn enter(
        &self,
        runtime: &Handle,
        path: &str,
        links: &[SandboxLink],
        stored: Option<DnsListeners>,
    ) -> io::Result<EnteredSandbox> {
        let namespace = Namespace::named(&dockerd_process::mounted_namespace(path).to_string_lossy());
        let entered = namespace.enter(|| {
            let _context = runtime.enter();
            let listeners = stored.map_or_else(|| DnsListeners::open(path), Ok)?;
            let kernel = Mutex::new(RtnetlinkClient::open()?);
            let container = Arc::new(ClientContainer {
                namespace: namespace.clone(),
                kernel,
                links: Mutex::default(),
                pools: Mutex::default(),
            });
            describe(&container, links);
            let relay = dns::start(&listeners, Arc::clone(&container), Arc::clone(&self.overlay))?;
            listeners.store();
            Ok(EnteredSandbox {
                container,
                routes: InstalledRoutes::default(),
                is_routed: false,
                _relay: relay,
                _listeners: listeners,
            })
        });
        entered.flatten()
    }

    /// Notes the addresses of the overlay.
    pub(super) fn set_ranges(&self, book: &AddressInventory) {
        let ranges = [&book.pool[..], &book.services].concat();
        let before = std::mem::replace(&mut *self.ranges.lock(), ranges.clone());
        if before != ranges {
            self.refresh_routes(|_| true);
        }
    }

    /// Looks again at the default routes of the containers whose namespaces `is_meant` chooses.
    pub(super) fn refresh_routes(&self, is_meant: impl Fn(&str) -> bool) {
        for (_, sandbox) in self.by_path.lock().iter_mut().filter(|(path, _)| is_meant(path)) {
            if let Ok(entered) = &mut sandbox.entered {
                entered.is_routed = false;
            }
            sandbox.route(&self.ranges.lock(), &self.blocks.lock());
        }
    }

    /// The running containers that get no names from the plugin: the path of each namespace, with the cause.
    pub(super) fn failures(&self) -> BTreeMap<String, String> {
        let all = self.by_path.lock();
        let running = all.iter().filter(|(_, sandbox)| sandbox.links.iter().all(|link| link.is_named));
        let failed = running.filter_map(|(path, sandbox)| Some((path, sandbox.entered.as_ref().err()?)));
        // A namespace that is gone was that of a container that has ended.
        let failed = failed.filter(|(_, error)| error.kind() != io::ErrorKind::NotFound);
        failed.map(|(path, error)| (path.clone(), error.to_string())).collect()
    }

    /// The namespaces of the running containers that lack the route to a gateway of theirs.
    pub(super) fn without_routes(&self) -> Vec<String> {
        let is_cut_off = |sandbox: &Sandbox| {
            let Ok(EnteredSandbox { container, is_routed: true, .. }) = &sandbox.entered else { return false };
            let Ok(routes) = container.kernel.lock().routes(MAIN_TABLE) else { return false };
            let mut gateways = sandbox.links.iter().filter(|link| link.is_named).flat_map(|link| link.gateways.first());
            gateways.any(|(_, gateway)| {
                routes.iter().all(|route| !route.to.contains(*gateway) && route.gateway != Some(*gateway))
            })
        };
        self.by_path.lock().iter().filter(|(_, sandbox)| is_cut_off(sandbox)).map(|(path, _)| path.clone()).collect()
    }

    /// Gives the containers of a network routes to its blocks on this host, if they have another network too. That one may have the default
    /// route, and dockerd allows no route to the host's whole prefix.
    pub(super) fn route_blocks(&self, network: &str, blocks: Vec<Prefix>) {
        let all = self.by_path.lock();
        for sandbox in all.values() {
            if let Ok(EnteredSandbox { container, .. }) = &sandbox.entered
                && let Some(link) = sandbox.links.iter().find(|link| link.network == network)
                && (sandbox.links.len() > 1 || !container.other_subnets().is_empty())
            {
                route_link(container, link, &blocks);
            }
        }
        self.blocks.lock().insert(network.to_owned(), blocks);
    }

    /// Drops the blocks of a network that dockerd has removed.
    pub(super) fn forget_blocks(&self, network: &str) {
        self.blocks.lock().remove(network);
    }

    /// Removes a running container's routes to blocks that its next network has got since, in part or whole.
    pub(super) fn remove_conflicting_routes(&self, path: &str, addresses: &[IpAddr], blocks: &[Prefix]) {
        let all = self.by_path.lock();
        let Some(Sandbox { entered: Ok(entered), links, .. }) = all.get(path) else { return };
        let conflicts = |route: &NamespaceRoute| {
            let is_ours =
                links.iter().flat_map(|link| &link.gateways).any(|(_, gateway)| route.gateway == Some(*gateway));
            let is_outdated = blocks.contains(&route.to) || addresses.iter().any(|address| route.to.contains(*address));
            is_ours && !route.is_default() && is_outdated
        };

        let kernel = entered.container.kernel.lock();
        for route in kernel.routes(MAIN_TABLE).unwrap_or_default().into_iter().filter(conflicts) {
            // If it stays, dockerd names it in its error.
            let _ = kernel.apply(&NamespaceChange::RemoveRoute(route));
        }
    }
}

impl Sandbox {
    /// Gives the container [its rules](super::policy_routing), and its [routes to blocks](super::blocks), unless they are up to date.
    fn route(&mut self, ranges: &[Prefix], blocks: &BTreeMap<String, Vec<Prefix>>) {
        let Ok(entered @ EnteredSandbox { is_routed: false, .. }) = &mut self.entered else { return };
        let mut link_addresses = Vec::new();
        for link in &self.links {
            let link_address = |&address: &IpAddr| {
                let (_, gateway) = link.gateways.iter().find(|(pool, _)| pool.contains(address))?;
                Some(LinkAddress { address, gateway: *gateway })
            };
            link_addresses.extend(link.addresses.iter().filter_map(link_address));
        }
        let routed = entered.routes.update(&entered.container.kernel.lock(), &link_addresses, ranges);
        if let Err(error) = &routed
            && self.links.iter().all(|link| link.is_named)
        {
            eprintln!(
                "{:?} may reply to its own host through another network: {error}",
                link_addresses.first().map(|link_address| link_address.address)
            );
        }
        for link in self.links.iter().filter(|_| self.links.len() > 1) {
            route_link(&entered.container, link, blocks.get(&link.network).map_or(&[], Vec::as_slice));
        }
        // The next change to its links tries again.
        entered.is_routed = routed.unwrap_or(true);
    }
}

fn links_by_sandbox(state: &PluginState) -> BTreeMap<String, Vec<SandboxLink>> {
    let joined = state.endpoints.iter().filter(|(_, endpoint)| !endpoint.deleted);
    let mut joined: Vec<_> =
        joined.filter_map(|(_, endpoint)| Some((endpoint, state.network(&endpoint.network)?))).collect();
    joined.sort_by_cached_key(|(endpoint, network)| network.sort_key(endpoint.priority));

    let mut links: BTreeMap<String, Vec<SandboxLink>> = BTreeMap::new();
    for (endpoint, network) in joined {
        let Some(sandbox) = endpoint.sandbox.clone().filter(|path| !path.is_empty()) else { continue };
        links.entry(sandbox).or_default().push(SandboxLink {
            network: endpoint.network.clone(),
            network_name: network.name.clone().unwrap_or_default(),
            addresses: endpoint.addresses.clone(),
            gateways: network.gateways.clone(),
            is_named: endpoint.named,
        });
    }
    links
}

/// Applies a container's links.
fn describe(container: &ClientContainer, links: &[SandboxLink]) {
    let mut option = Vec::new();
    for link in links {
        if let Some(&address) = link.addresses.first() {
            RelayedLink { address, network: link.network_name.as_bytes() }.emit(&mut option);
        }
    }
    *container.links.lock() = option;
    *container.pools.lock() = links.iter().flat_map(|link| &link.gateways).map(|(pool, _)| *pool).collect();

    // Replies to a newer block leave by the primary link, so a strict filter would drop what arrives from there on another.
    if links.len() > 1 {
        let kernel = container.kernel.lock();
        let addresses = kernel.addresses().unwrap_or_default();
        for address in
            addresses.iter().filter(|address| links.iter().any(|link| link.addresses.contains(&address.local)))
        {
            // It fails only if dockerd has just removed the link.
            let _ = kernel.loosen_reverse_path_filter(address.link_index);
        }
    }
}

fn route_link(container: &ClientContainer, link: &SandboxLink, blocks: &[Prefix]) {
    if let Err(error) = add_routes(&container.kernel.lock(), link, blocks) {
        eprintln!("{:?} lacks routes to new containers of this host: {error}", link.addresses);
    }
}

fn add_routes(kernel: &RtnetlinkClient, link: &SandboxLink, blocks: &[Prefix]) -> io::Result<()> {
    let routes = kernel.routes(MAIN_TABLE)?;
    for (_, gateway) in &link.gateways {
        let Some(to_gateway) = routes.iter().find(|route| route.to == Prefix::host(*gateway)) else { continue };
        let is_missing =
            |block: &&Prefix| block.is_ipv4() == gateway.is_ipv4() && routes.iter().all(|route| route.to != **block);
        for block in blocks.iter().filter(is_missing) {
            let route = NamespaceRoute {
                gateway: Some(*gateway),
                metric: LATE_METRIC,
                ..NamespaceRoute::direct(*block, to_gateway.interface.clone())
            };
            kernel.apply(&NamespaceChange::ReplaceRoute(route))?;
        }
    }
    Ok(())
}
