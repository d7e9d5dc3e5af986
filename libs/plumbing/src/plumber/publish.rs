//! Publishes ports: validates requests against the host, saves the ports, and installs the nft table that translates them.
//!
//! The same table leads containers' queries to the daemon's own servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::ProblemCode;
use overlay_control::api::{
    CNI_OWNER, DOCKER_OWNER, PODMAN_OWNER, PortProtocol, PortSelector, PublishRequest, PublishedPort, cni_container,
};
use overlay_control::api::{Problem, display_name};
use overlay_dataplane::PublishedPortTable;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::ServiceProtocol;

use super::outcome::{ReconcileOutcome, ReconcileScope};
use crate::desired::{self, VethAttachment};
use crate::endpoint::check_owner;
use crate::error::problem;
use crate::lease::{Lease, LeaseState, LeaseStore};
use crate::names::GivenNames;
use crate::netlink::{HostLink, KernelAddress, RouteNetlink};
use crate::nft::{NftTableSet, TableVerification};
use crate::ports::listeners::{ListeningSocket, conflicting, find, listeners};
use crate::ports::table::OwnServer;
use crate::ports::{
    EndedPort, KernelFlow, PortPublication, PortStore, forget, forget_of_any_protocol, host_address, own, table,
};
use crate::sysctl::Sysctl;
use crate::{LearnedRoutes, PlumbingConfig, PlumbingError};

/// The published ports and their nft table.
#[derive(Debug)]
pub(super) struct PortPublisher {
    config: Arc<PlumbingConfig>,
    kernel: RouteNetlink,
    ports: PortStore,
    nat: NftTableSet,
    own_servers: Vec<OwnServer>,
    /// Whether those have been set.
    knows_servers: bool,
    /// Whether the kernel has refused the rules that check their sockets.
    are_servers_unguarded: bool,
    /// The addresses of ports that the host lacked when its own were last listed.
    missing_addresses: BTreeSet<IpAddr>,
}

/// The possible targets of a port: local containers, and the overlay's destinations.
#[derive(Debug, Clone, Copy)]
pub(super) struct PublishTargets<'a> {
    pub(super) leases: &'a LeaseStore,
    pub(super) names: &'a GivenNames,
    pub(super) learned: &'a LearnedRoutes,
}

/// The sources that the table restricts.
#[derive(Debug)]
pub(super) struct SourceRestrictions {
    /// The prefixes of local containers that are confined to the overlay.
    pub(super) internal: Vec<Prefix>,
    /// The bridges whose DNS queries are not answered.
    pub(super) dns_blocked: BTreeSet<String>,
    /// The only peers whose DNS queries are answered.
    pub(super) spokes: Vec<Prefix>,
    /// The protocols, ports and addresses that Services have.
    pub(super) service_ports: Vec<(ServiceProtocol, u16, Prefix)>,
}

/// The host's addresses, and the sockets that listen with the protocol of a request.
#[derive(Debug, Clone, Copy)]
struct HostSockets<'a> {
    own: &'a [KernelAddress],
    listening: &'a [ListeningSocket],
}

impl PortPublisher {
    /// Loads the published ports.
    pub(super) fn open(config: Arc<PlumbingConfig>, kernel: RouteNetlink) -> Result<Self, PlumbingError> {
        Ok(Self {
            ports: PortStore::open(&config.state_dir)?,
            nat: NftTableSet::new("install published ports", vec![("inet", table::table(&config))]),
            own_servers: Vec::new(),
            knows_servers: false,
            are_servers_unguarded: false,
            missing_addresses: BTreeSet::new(),
            config,
            kernel,
        })
    }

    pub(super) fn servers(&self) -> &[OwnServer] {
        &self.own_servers
    }

    /// Sets the daemon's own servers for the next reconcile.
    pub(super) fn set_servers(&mut self, servers: Vec<OwnServer>) {
        (self.own_servers, self.knows_servers) = (servers, true);
    }

    /// Deletes tracked flows that lead to the server ports of an earlier run. Otherwise a client that keeps querying
    /// from one source port would never reach the new ones.
    pub(super) fn forget_earlier_servers(&self) {
        let servers = &self.own_servers;
        let is_stale = |flow: &KernelFlow| {
            servers.iter().any(|server| flow.to == (server.address.ip(), server.asked).into())
                && servers.iter().all(|server| flow.answers != server.address)
        };
        for ipv4 in servers.iter().map(|server| server.address.is_ipv4()).collect::<BTreeSet<bool>>() {
            if let Err(error) = forget_of_any_protocol(ipv4, is_stale) {
                tracing::warn!(cause = %error, "clients that queried an earlier run get no response until they change their source port");
            }
        }
    }

    pub(super) fn is_unsaved(&self) -> bool {
        self.ports.is_unsaved
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.iter().map(|one| &one.port)
    }

    /// Returns the packet path's view of the published ports.
    pub(super) fn openings(&self) -> PublishedPortTable {
        self.ports.published_port_table(&self.config)
    }

    /// Says whether the table has been installed but not listed yet.
    pub(super) fn needs_listing(&self) -> bool {
        self.nat.needs_listing()
    }

    /// Lists the table if it is newly installed, for later comparison.
    pub(super) fn cache_listing(&mut self) {
        // A table that cannot be listed is installed again by the next full reconcile.
        let _ = self.nat.cache_listing();
    }

    /// Publishes all of the ports or none. Returns each port and whether it is new. `beside` has the inodes of the caller's own sockets.
    pub(super) async fn publish(
        &mut self,
        requests: &[PublishRequest],
        beside: &[u64],
        targets: PublishTargets<'_>,
        restrictions: &SourceRestrictions,
    ) -> Result<Vec<(PublishedPort, bool)>, PlumbingError> {
        let own = self.kernel.all_addresses().await?;
        let (mut all, mut listening) = (self.ports.clone(), BTreeMap::new());
        let beside: BTreeSet<u64> = beside.iter().copied().collect();
        let others = |protocol| listeners(protocol).into_iter().filter(|one| !beside.contains(&one.inode)).collect();
        let mut ports = Vec::with_capacity(requests.len());
        for request in requests {
            // Looked up once for each protocol.
            let listening: &Vec<ListeningSocket> =
                listening.entry(request.protocol).or_insert_with(|| others(request.protocol));
            ports.push(self.add_port(request, &mut all, HostSockets { own: &own, listening }, targets)?);
        }
        if !ports.iter().any(|(_, is_new)| *is_new) {
            return Ok(ports);
        }
        let before = self.ports.clone();
        self.ports.adopt(all)?;
        if let Err(error) = self.install(TableVerification::Skip, restrictions) {
            // The previous table is still active.
            self.ports.adopt(before)?;
            return Err(error);
        }
        // Flows that began before the port was published would stay untranslated.
        let is_own = |ip: IpAddr| ip.is_loopback() || own.iter().any(|address| address.ip == ip);
        let new = ports.iter().filter(|(_, is_new)| *is_new).map(|(port, _)| port);
        forget_flows(new, |port, flow| is_own(flow.to.ip()) && port.host_ip.is_none_or(|ip| ip == flow.to.ip()));
        Ok(ports)
    }

    /// Removes the ports that a selector matches, and returns them.
    pub(super) fn unpublish(
        &mut self,
        selector: &PortSelector,
        restrictions: &SourceRestrictions,
    ) -> Result<Vec<PublishedPort>, PlumbingError> {
        if selector.is_empty() {
            return Err(PlumbingError::NoSelector);
        }
        let gone = self.ports.remove(selector);
        if !gone.is_empty() {
            self.install(TableVerification::Skip, restrictions)?;
            forget_translated(&gone);
        }
        Ok(gone)
    }

    /// Removes the ports whose container is gone, and installs the table.
    pub(super) fn reconcile(
        &mut self,
        scope: ReconcileScope,
        leases: &LeaseStore,
        restrictions: &SourceRestrictions,
        outcome: &mut ReconcileOutcome,
    ) {
        let live: BTreeSet<u64> = leases.all_live().map(|lease| lease.id).collect();
        let gone = self.ports.retain(|one| one.lease.is_none_or(|lease| live.contains(&lease)));
        let gone = gone.unwrap_or_else(|error| {
            outcome.report(&error);
            Vec::new()
        });
        self.note_ended(&gone, leases);
        outcome.changes.extend(gone.iter().map(|port| format!("removed the published port {port}")));
        let result = self.install(scope.verification(), restrictions);
        outcome.note_if_changed(result, || format!("installed published ports in {}", table::table(&self.config)));
        outcome.problems.extend(self.are_servers_unguarded.then(|| {
            problem(
                "DNS_UNGUARDED",
                "while overlayd is stopped, a local user could answer containers' DNS queries",
                "the kernel refused the rule that checks whose socket gets them",
                "use a kernel with the module nft_socket",
            )
        }));
        forget_translated(&gone);
    }

    /// Reports the ports that are published on an address which the host lacks.
    pub(super) async fn missing_address_problem(&mut self, scope: ReconcileScope) -> Option<Problem> {
        let is_of_interface = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        let named: BTreeSet<IpAddr> = self.ports().filter_map(|port| port.host_ip).filter(is_of_interface).collect();
        self.missing_addresses.retain(|address| named.contains(address));
        if scope != ReconcileScope::Changes
            && !named.is_empty()
            && let Ok(own) = self.kernel.all_addresses().await
        {
            self.missing_addresses = named.into_iter().filter(|ip| own.iter().all(|own| own.ip != *ip)).collect();
        }

        let address = self.missing_addresses.first()?;
        let port = self.ports().find(|port| port.host_ip == Some(*address))?;
        Some(problem(
            ProblemCode::PortAddressMissing.name(),
            format!("the published port {port} does not answer"),
            format!("no interface of this host has the address {address}"),
            "bring that address up, or publish the port on another one",
        ))
    }

    /// Lets interfaces accept replies to packets that the host sent to a published port from a loopback address. The table drops
    /// all other packets for such an address.
    pub(super) async fn reconcile_loopback(
        &self,
        links: &[HostLink],
        attachments: &[VethAttachment],
        sysctl: &Sysctl,
        outcome: &mut ReconcileOutcome,
    ) {
        for name in self.ports.loopback_interfaces(&self.config, attachments) {
            let Some(link) = links.iter().find(|link| link.name == name) else { continue };
            let closed = sysctl.get(&format!("net/ipv4/conf/{name}/route_localnet"));
            if closed.is_some_and(|value| value == "0") {
                let result = self.kernel.route_localnet(link.index).await;
                outcome.note(result, || format!("set route_localnet of {name} to 1"));
            }
        }
    }

    /// Validates a request and adds its port to `all`, unless it is there already. Returns the port and whether it is new.
    fn add_port(
        &self,
        request: &PublishRequest,
        all: &mut PortStore,
        HostSockets { own, listening }: HostSockets<'_>,
        targets: PublishTargets<'_>,
    ) -> Result<(PublishedPort, bool), PlumbingError> {
        check_owner(&request.owner)?;
        if request.target.port() == 0 {
            return Err(PlumbingError::PortTarget { target: request.target, why: "it has no port" });
        }
        let host_ip = host_address(request)?;
        if let Some(same) = all.same(request, host_ip) {
            return Ok((same.clone(), false));
        }
        let is_own =
            |ip: &IpAddr| ip.is_loopback() || ip.is_unspecified() || own.iter().any(|address| address.ip == *ip);
        if let Some(address) = host_ip.filter(|ip| !is_own(ip) && !request.awaits_address) {
            return Err(PlumbingError::PortAddress { address, why: "no interface of this host has it" });
        }
        let (endpoint, lease) = self.target(request, targets)?.unzip();
        let ipv4 = host_ip.unwrap_or(request.target.ip()).is_ipv4();
        let one_address = host_ip.filter(|ip| !ip.is_unspecified());
        let host_port = match request.host_port {
            0 => all.free(request, host_ip, |port| find(listening, one_address, ipv4, port).is_some())?,
            port => port,
        };
        let in_use = |by: String| PlumbingError::PortHeld { port: host_port, protocol: request.protocol, by };
        let is_this = |port: &PublishedPort| {
            (port.host_ip, port.host_port, port.protocol) == (host_ip, host_port, request.protocol)
                && (port.target.is_ipv4(), port.target.port()) == (ipv4, request.target.port())
                && [&port.owner, &request.owner].iter().all(|owner| requests_ports_per_link(owner))
        };
        let namespace_of = |endpoint: Option<&str>| Some(targets.leases.live(endpoint?)?.netns.as_str());
        let moves = namespace_of(endpoint.as_deref()).is_some_and(|netns| {
            all.withdraw(host_port, |port| is_this(port) && namespace_of(port.endpoint.as_deref()) == Some(netns))
        });
        if let Some(existing) = all.conflicting_port(host_ip, ipv4, request.protocol, host_port) {
            let lease = existing.endpoint.as_deref().and_then(|endpoint| targets.leases.live(endpoint));
            let container = lease
                .filter(|_| existing.owner.contains('/'))
                .and_then(|lease| display_name(targets.names.of(lease.id)));
            let who = container.map_or_else(|| existing.owner.clone(), |name| format!("the container {name}"));
            return Err(in_use(format!("{who} publishes {existing}")));
        }
        // podman with CNI opens a socket on each port once it is published, to keep others away.
        let container = endpoint.as_deref().and_then(|name| container_of(targets.leases.live(name)?));
        let is_excused = |socket: &ListeningSocket| {
            let mut had = self.ports.recent.at(Instant::now()).filter(|ended| is_this(&ended.port));
            had.any(|ended| Some(&ended.container) == container.as_ref() && ended.sockets.contains(socket))
        };
        // The Docker plugin's sockets on its IPv6 ports take no IPv4, which the listing does not show.
        let has_ipv6_holder = ipv4
            && all.numbered(host_port).any(|port| {
                port.protocol == request.protocol
                    && port.listen_address().is_ipv6()
                    && port.owner.starts_with(DOCKER_OWNER)
            });
        let is_in_way = |socket: &&ListeningSocket| !is_excused(socket) && !(has_ipv6_holder && socket.is_ipv6());
        if !moves && let Some(listener) = conflicting(listening, one_address, ipv4, host_port).find(is_in_way) {
            return Err(in_use(format!("{} listens on it", listener.describe())));
        }
        let port = PublishedPort {
            owner: request.owner.clone(),
            host_ip,
            host_port,
            protocol: request.protocol,
            target: request.target,
            endpoint,
        };
        all.add(PortPublication { port: port.clone(), lease })?;
        Ok((port, true))
    }

    /// Returns the endpoint and lease that a request leads to; `None` if the target is on another host.
    fn target(
        &self,
        request: &PublishRequest,
        targets: PublishTargets<'_>,
    ) -> Result<Option<(String, u64)>, PlumbingError> {
        let ip = request.target.ip();
        let refuse = |why| PlumbingError::PortTarget { target: request.target, why };
        if let Some(lease) = targets.leases.all_live().find(|lease| lease.addresses.contains(&ip)) {
            return Ok(Some((lease.name.clone(), lease.id)));
        }
        if self.config.own_prefixes.iter().any(|prefix| prefix.contains(ip)) {
            return Err(refuse("no container of this host has this address"));
        }
        let mut known = desired::overlay_destinations(&self.config, targets.learned).into_iter();
        if known.any(|prefix| prefix.contains(ip)) { Ok(None) } else { Err(refuse("it is not on the overlay")) }
    }

    fn install(
        &mut self,
        verification: TableVerification,
        restrictions: &SourceRestrictions,
    ) -> Result<bool, PlumbingError> {
        let ports = self.ports.iter().map(|one| &one.port).filter(|port| !port.is_relayed());
        let SourceRestrictions { internal, dns_blocked, service_ports, .. } = restrictions;
        let script = table::script_beside(service_ports, &self.config, &self.own_servers, internal, dns_blocked, ports);
        let script = own::merged(&self.config, &script, &own::spokes_script(&self.config, &restrictions.spokes));
        let named: Vec<_> =
            self.own_servers.iter().filter(|server| server.asked == table::NAMES_PORT).copied().collect();
        if !self.knows_servers {
            let starting = own::merged(&self.config, &script, &own::starting_script(&self.config));
            return self.nat.ensure(&starting, verification);
        }
        if named.is_empty() || self.are_servers_unguarded && verification == TableVerification::Skip {
            return self.nat.ensure(&script, verification);
        }
        let guarded = own::merged(&self.config, &script, &own::script(&self.config, &named));
        self.are_servers_unguarded = false;
        self.nat.ensure(&guarded, verification).or_else(|error| {
            // A kernel without CONFIG_NFT_SOCKET cannot match sockets, but still gets the ports.
            let installed = self.nat.ensure(&script, verification).map_err(|_| error)?;
            self.are_servers_unguarded = true;
            Ok(installed)
        })
    }

    /// Notes the ports of CNI engines that ended with their link, and which sockets listen on them right now.
    fn note_ended(&mut self, gone: &[PublishedPort], leases: &LeaseStore) {
        let mut listening = BTreeMap::new();
        for port in gone.iter().filter(|port| port.owner.starts_with(CNI_OWNER)) {
            let its = leases.iter().filter(|lease| port.endpoint.as_ref() == Some(&lease.name));
            let lease = its.filter(|lease| lease.state == LeaseState::Cooling).max_by_key(|lease| lease.id);
            let Some(container) = lease.and_then(container_of) else { continue };
            let all = listening.entry(port.protocol).or_insert_with(|| listeners(port.protocol));
            let sockets = conflicting(all, port.host_ip, port.target.is_ipv4(), port.host_port).cloned().collect();
            self.ports.recent.insert(EndedPort { port: port.clone(), container, sockets }, Instant::now());
        }
    }
}

/// Whether an owner is an engine that asks for a container's ports with each of its links.
fn requests_ports_per_link(owner: &str) -> bool {
    [CNI_OWNER, PODMAN_OWNER].iter().any(|start| owner.starts_with(start))
}

/// The id and namespace of the container of a link that the CNI plugin made.
fn container_of(lease: &Lease) -> Option<(String, String)> {
    Some((cni_container(&lease.name, &lease.interface)?.to_owned(), lease.netns.clone()))
}

/// Makes the kernel forget the flows that it translates for ports.
fn forget_translated(ports: &[PublishedPort]) {
    forget_flows(ports.iter(), |port, flow| flow.answers == port.target);
}

/// Makes the kernel forget flows to ports, with one request per family and protocol. If that fails, the flows time out
/// by themselves.
fn forget_flows<'a>(
    all: impl Iterator<Item = &'a PublishedPort>,
    is_selected: impl Fn(&PublishedPort, &KernelFlow) -> bool,
) {
    let mut kinds: BTreeMap<(bool, PortProtocol), BTreeMap<u16, Vec<&PublishedPort>>> = BTreeMap::new();
    for port in all.filter(|port| !port.is_relayed()) {
        let numbers = kinds.entry((port.target.is_ipv4(), port.protocol)).or_default();
        numbers.entry(port.host_port).or_default().push(port);
    }
    for ((ipv4, protocol), numbers) in kinds {
        let is_one = |flow: &KernelFlow| {
            let ports = numbers.get(&flow.to.port());
            ports.is_some_and(|ports| ports.iter().any(|port| is_selected(port, flow)))
        };
        match forget(ipv4, protocol, is_one) {
            Ok(0) => {}
            Ok(count) => tracing::info!(%protocol, count, "flushed conntrack entries for ports"),
            Err(error) => tracing::warn!(%protocol, cause = %error, "flows to ports remain until they expire"),
        }
    }
}
