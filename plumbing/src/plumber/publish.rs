//! Publishing ports: the checks against the host, the journal, and the table that translates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use overlay_control::api::{
    CNI_OWNER, PODMAN_OWNER, PortProtocol, PortSelector, PublishRequest, PublishedPort, cni_container,
};
use overlay_dataplane::Published;

use super::super::desired::{self, Attachment};
use super::super::endpoint::check_owner;
use super::super::lease::{Lease, LeaseState};
use super::super::netlink::{KernelAddress, Link};
use super::super::nft::Look;
use super::super::ports::listeners::{Listener, find, in_the_way, listeners};
use super::super::ports::{Ended, Flow, Ports, Publication, forget, host_address, own, table};
use super::{Plumber, PlumbingError, Problem, Reconciled, Scope};

impl Plumber {
    /// Publishes ports together; each, and whether it is new. The same request again gives the same answer. A port that an
    /// engine asks for again, with another link of the same container, moves to that link. The sockets with the inodes `beside` are
    /// the caller's own, and not in the way.
    ///
    /// # Errors
    /// When one request is not acceptable, its port is held by somebody, or the kernel refuses; then nothing has changed.
    pub async fn publish(
        &mut self,
        requests: &[PublishRequest],
        beside: &[u64],
    ) -> Result<Vec<(PublishedPort, bool)>, PlumbingError> {
        let own = self.kernel.all_addresses().await?;
        let (mut all, mut listening) = (self.ports.clone(), BTreeMap::new());
        let beside: BTreeSet<u64> = beside.iter().copied().collect();
        let others = |protocol| listeners(protocol).into_iter().filter(|one| !beside.contains(&one.inode)).collect();
        let mut ports = Vec::with_capacity(requests.len());
        for request in requests {
            // Looked up once for each protocol.
            let listening: &Vec<Listener> =
                listening.entry(request.protocol).or_insert_with(|| others(request.protocol));
            ports.push(self.add_port(request, &mut all, &own, listening)?);
        }
        if !ports.iter().any(|(_, is_new)| *is_new) {
            return Ok(ports);
        }
        let before = self.ports.clone();
        self.ports.adopt(all)?;
        if let Err(error) = self.install_ports(Look::Known) {
            // The caller hears why; what the kernel had stays in force.
            self.ports.adopt(before)?;
            return Err(error);
        }
        // What came before was not translated, and would go on as it did.
        let is_own = |ip: IpAddr| ip.is_loopback() || own.iter().any(|address| address.ip == ip);
        let new = ports.iter().filter(|(_, is_new)| *is_new).map(|(port, _)| port);
        forget_flows(new, |port, flow| is_own(flow.to.ip()) && port.host_ip.is_none_or(|ip| ip == flow.to.ip()));
        self.reconcile(Scope::Routing).await;
        Ok(ports)
    }

    /// Checks a request and adds its port to a list, unless it is there; the port, and whether it is new.
    fn add_port(
        &self,
        request: &PublishRequest,
        all: &mut Ports,
        own: &[KernelAddress],
        listening: &[Listener],
    ) -> Result<(PublishedPort, bool), PlumbingError> {
        check_owner(&request.owner)?;
        if request.target.port() == 0 {
            return Err(PlumbingError::PortTarget { target: request.target, why: "it has no port" });
        }
        let host_ip = host_address(request)?;
        if let Some(same) = all.same(request, host_ip) {
            return Ok((same.clone(), false));
        }
        let is_own = |ip: &IpAddr| ip.is_loopback() || own.iter().any(|address| address.ip == *ip);
        if let Some(address) = host_ip.filter(|ip| !is_own(ip)) {
            return Err(PlumbingError::PortAddress { address, why: "no interface of this host has it" });
        }
        let (endpoint, lease) = self.target(request)?.unzip();
        let ipv4 = request.target.is_ipv4();
        let host_port = match request.host_port {
            0 => all.free(request, host_ip, |port| find(listening, host_ip, ipv4, port).is_some())?,
            port => port,
        };
        let held = |by: String| PlumbingError::PortHeld { port: host_port, protocol: request.protocol, by };
        let is_this = |port: &PublishedPort| {
            (port.host_ip, port.host_port, port.protocol) == (host_ip, host_port, request.protocol)
                && (port.target.is_ipv4(), port.target.port()) == (ipv4, request.target.port())
                && [&port.owner, &request.owner].iter().all(|owner| asks_with_each_link(owner))
        };
        let moves = self.namespace_of(endpoint.as_deref()).is_some_and(|netns| {
            all.withdraw(|port| is_this(port) && self.namespace_of(port.endpoint.as_deref()) == Some(netns))
        });
        if let Some(holder) = all.holder(host_ip, ipv4, request.protocol, host_port) {
            return Err(held(format!("{} publishes {holder}", holder.owner)));
        }
        // podman with CNI opens a socket on each port once it is published, to keep others away.
        let container = endpoint.as_deref().and_then(|name| container_of(self.journal.live(name)?));
        let is_excused = |socket: &Listener| {
            let mut had = self.ports.recent.at(Instant::now()).filter(|ended| is_this(&ended.port));
            had.any(|ended| Some(&ended.container) == container.as_ref() && ended.sockets.contains(socket))
        };
        if !moves && let Some(listener) = in_the_way(listening, host_ip, ipv4, host_port).find(|one| !is_excused(one)) {
            return Err(held(format!("{} listens on it", listener.describe())));
        }
        let port = PublishedPort {
            owner: request.owner.clone(),
            host_ip,
            host_port,
            protocol: request.protocol,
            target: request.target,
            endpoint,
        };
        all.add(Publication { port: port.clone(), lease })?;
        Ok((port, true))
    }

    fn namespace_of(&self, endpoint: Option<&str>) -> Option<&str> {
        self.journal.live(endpoint?).map(|lease| lease.netns.as_str())
    }

    /// Takes back the ports that a selector means; which they were.
    ///
    /// # Errors
    /// When the selector names nothing, or the list cannot be written.
    pub async fn unpublish(&mut self, selector: &PortSelector) -> Result<Vec<PublishedPort>, PlumbingError> {
        if selector.is_empty() {
            return Err(PlumbingError::NoSelector);
        }
        let gone = self.ports.remove(selector)?;
        if !gone.is_empty() {
            self.install_ports(Look::Known)?;
            forget_translated(&gone);
            self.reconcile(Scope::Routing).await;
        }
        Ok(gone)
    }

    /// Every published port.
    #[must_use]
    pub fn published(&self) -> Vec<PublishedPort> {
        self.ports.iter().map(|one| one.port.clone()).collect()
    }

    /// What the packet path must know of published ports.
    #[must_use]
    pub fn openings(&self) -> Published {
        self.ports.openings(&self.config)
    }

    /// The container that a request is about and its lease; `None` where the target is on another host.
    fn target(&self, request: &PublishRequest) -> Result<Option<(String, u64)>, PlumbingError> {
        let ip = request.target.ip();
        let refuse = |why| PlumbingError::PortTarget { target: request.target, why };
        let mut live = self.journal.iter().filter(|lease| lease.state != LeaseState::Cooling);
        if let Some(lease) = live.find(|lease| lease.addresses.contains(&ip)) {
            return Ok(Some((lease.name.clone(), lease.id)));
        }
        if self.config.own_prefixes.iter().any(|prefix| prefix.contains(ip)) {
            return Err(refuse("no container of this host has this address"));
        }
        let mut known = desired::overlay_destinations(&self.config, &self.learned).into_iter();
        if known.any(|prefix| prefix.contains(ip)) { Ok(None) } else { Err(refuse("it is not on the overlay")) }
    }

    fn install_ports(&mut self, look: Look) -> Result<bool, PlumbingError> {
        let ports = self.ports.iter().map(|one| &one.port);
        let script = table::script(&self.config, &self.own_servers, &self.closed(), &self.unheard, ports);
        let named: Vec<_> =
            self.own_servers.iter().filter(|server| server.asked == table::NAMES_PORT).copied().collect();
        if named.is_empty() {
            return self.nat.ensure(&script, look);
        }
        let guarded = script.clone() + &own::script(&self.config, &named);
        self.nat.ensure(&guarded, look).or_else(|error| {
            // A kernel that cannot tell sockets apart (CONFIG_NFT_SOCKET) has the ports all the same.
            let installed = self.nat.ensure(&script, look).map_err(|_| error)?;
            if installed {
                tracing::warn!("the kernel lacks nft_socket: while overlayd is stopped local users could answer questions about names");
            }
            Ok(installed)
        })
    }

    /// Ends ports whose container is gone, and puts the table in place.
    pub(super) fn reconcile_ports(&mut self, look: Look, outcome: &mut Reconciled) {
        let live = self.journal.iter().filter(|lease| lease.state != LeaseState::Cooling);
        let live: BTreeSet<u64> = live.map(|lease| lease.id).collect();
        let gone = self.ports.keep(|one| one.lease.is_none_or(|lease| live.contains(&lease)));
        if let Err(error) = self.names.keep(|lease| live.contains(&lease)) {
            outcome.problems.push(Problem::from(&error));
        }
        let gone = gone.unwrap_or_else(|error| {
            outcome.problems.push(Problem::from(&error));
            Vec::new()
        });
        self.remember(&gone);
        outcome.changes.extend(gone.iter().map(|port| format!("ended the published port {port}")));
        match self.install_ports(look) {
            Ok(false) => {}
            Ok(true) => outcome.changes.push(format!("installed published ports in {}", table::table(&self.config))),
            Err(error) => outcome.problems.push(Problem::from(&error)),
        }
        forget_translated(&gone);
    }

    /// Remembers the ports of CNI engines that ended with their link, and who listens on them at this moment.
    fn remember(&mut self, gone: &[PublishedPort]) {
        let mut listening = BTreeMap::new();
        for port in gone.iter().filter(|port| port.owner.starts_with(CNI_OWNER)) {
            let its = self.journal.iter().filter(|lease| port.endpoint.as_ref() == Some(&lease.name));
            let lease = its.filter(|lease| lease.state == LeaseState::Cooling).max_by_key(|lease| lease.id);
            let Some(container) = lease.and_then(container_of) else { continue };
            let all = listening.entry(port.protocol).or_insert_with(|| listeners(port.protocol));
            let sockets = in_the_way(all, port.host_ip, port.target.is_ipv4(), port.host_port).cloned().collect();
            self.ports.recent.insert(Ended { port: port.clone(), container, sockets }, Instant::now());
        }
    }

    /// Lets interfaces take answers to packets that the host sent to a published port from a loopback address. The table
    /// drops everything else for such an address.
    pub(super) async fn reconcile_loopback(
        &self,
        links: &[Link],
        attachments: &[Attachment],
        outcome: &mut Reconciled,
    ) {
        for name in self.ports.loopback_interfaces(&self.config, attachments) {
            let Some(link) = links.iter().find(|link| link.name == name) else { continue };
            let closed = self.sysctl.get(&format!("net/ipv4/conf/{name}/route_localnet"));
            if closed.is_some_and(|value| value == "0") {
                let result = self.kernel.route_localnet(link.index).await;
                outcome.note(result, || format!("set route_localnet of {name} to 1"));
            }
        }
    }
}

/// Whether an owner is an engine that asks for a container's ports with each of its links.
fn asks_with_each_link(owner: &str) -> bool {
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

/// Makes the kernel forget flows to ports, and asks it once for each family and protocol. Where it cannot be asked they end by
/// themselves.
fn forget_flows<'a>(all: impl Iterator<Item = &'a PublishedPort>, is_meant: impl Fn(&PublishedPort, &Flow) -> bool) {
    let mut kinds: BTreeMap<(bool, PortProtocol), BTreeMap<u16, Vec<&PublishedPort>>> = BTreeMap::new();
    for port in all {
        let numbers = kinds.entry((port.target.is_ipv4(), port.protocol)).or_default();
        numbers.entry(port.host_port).or_default().push(port);
    }
    for ((ipv4, protocol), numbers) in kinds {
        let is_one = |flow: &Flow| {
            let ports = numbers.get(&flow.to.port());
            ports.is_some_and(|ports| ports.iter().any(|port| is_meant(port, flow)))
        };
        match forget(ipv4, protocol, is_one) {
            Ok(0) => {}
            Ok(count) => tracing::info!(%protocol, count, "the kernel forgot flows to ports"),
            Err(error) => tracing::warn!(%protocol, cause = %error, "flows to ports stay until they end by themselves"),
        }
    }
}
