//! Leads the public addresses of the overlay's own services to their instances, the way a node leads a load balancer's address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_dataplane::OpenPort;
use overlay_dataplane::service::{Backend, Frontend, FrontendClients, FrontendState, ServiceTable};
use overlay_plumbing::tables::external_ports::{ExternalPort, ExternalPortTarget};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose, PublicAddresses, TrafficPolicy};
use overlay_wire::kubernetes::ServiceProtocol;

use super::DesiredAddresses;
use crate::proxy_requirements::PUBLIC_PORTS;
use crate::{PublicProxy, address_user};

type PublicFrontendKey = (SocketAddr, u8, FrontendClients);

/// The frontends and the kernel's external ports for all public addresses.
#[derive(Debug, Default)]
pub(crate) struct PublicPorts {
    /// Each frontend, with the service's own that it was made from.
    frontends: HashMap<PublicFrontendKey, (Arc<Frontend>, Arc<Frontend>)>,
    /// `None` if no service has a public address.
    pub(crate) external_ports: Option<BTreeMap<(ServiceProtocol, ExternalPort), ExternalPortTarget>>,
    /// The instances on this host that see the addresses of their clients.
    pub(crate) exposed: Vec<OpenPort>,
    /// The addresses that belong to proxies.
    pub(crate) of_proxies: Vec<IpAddr>,
    /// The addresses whose services this host may not have heard of yet.
    pub(crate) awaited: Vec<IpAddr>,
}

impl PublicPorts {
    /// All frontends.
    pub(crate) fn frontends(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.frontends.values().map(|(_, frontend)| frontend)
    }

    /// Whether the packet path has the same frontends with the other.
    pub(crate) fn has_frontends_of(&self, other: &Self) -> bool {
        let is_there = |(key, (_, it)): (&PublicFrontendKey, &(_, Arc<Frontend>))| {
            other.frontends.get(key).is_some_and(|(_, theirs)| Arc::ptr_eq(it, theirs))
        };
        self.external_ports.is_some() == other.external_ports.is_some()
            && self.of_proxies == other.of_proxies
            && self.awaited == other.awaited
            && self.frontends.len() == other.frontends.len()
            && self.frontends.iter().all(is_there)
    }

    /// Leads ports 80 and 443 of a proxy's addresses to its sockets on this host, whose overlay addresses are `own`.
    pub(crate) fn add_proxy(&mut self, proxy: &PublicProxy, own: &[IpAddr], desired: &mut DesiredAddresses) {
        for address in &proxy.public.addresses {
            let (is_its, is_blocked) = (
                desired.belongs_to(*address, EdgePurpose::Public, &address_user(&proxy.name)),
                desired.blocked.contains(address),
            );
            if is_its && !is_blocked {
                self.of_proxies.push(*address);
            }
            let Some(desired) = desired.usable.get_mut(address).filter(|it| is_its && it.blocker.is_none()) else {
                continue;
            };
            let Some(host) = own.iter().find(|own| own.is_ipv4() == address.is_ipv4()) else {
                desired.blocker = Some("this host has no overlay address of its family");
                continue;
            };
            let Some(ports) = proxy.ports else {
                desired.blocker = Some("the proxy does not run on this host");
                continue;
            };
            for (public, port) in PUBLIC_PORTS.into_iter().zip(ports).filter(|_| !is_blocked) {
                let external_port = (ServiceProtocol::Tcp, ExternalPort::Address((*address, public).into()));
                let destination = ExternalPortTarget { address: (*host, port).into(), sources: None };
                self.external_ports.get_or_insert_default().insert(external_port, destination);
            }
        }
    }

    /// The ports for these definitions and services. It notes in `desired` where an address lacks an instance.
    /// Blocked addresses get no ports, so that the machines that use them stay within reach.
    pub(crate) fn next(
        &self,
        definitions: &[(String, EdgeDefinition)],
        services: &ServiceTable,
        desired: &mut DesiredAddresses,
        is_own_container: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let mut next = Self::default();
        let mut by_service: HashMap<&str, Vec<&Arc<Frontend>>> = HashMap::new();
        for frontend in services.frontends().filter(|_| !definitions.is_empty()) {
            by_service.entry(&frontend.service).or_default().push(frontend);
        }
        // The service that has each port, and the addresses for which a service has an instance.
        let (mut taken, mut served) = (HashMap::<(SocketAddr, u8), &str>::new(), BTreeSet::new());
        let mut clashes = Vec::new();
        for (name, definition) in definitions {
            let EdgeDefinition::Public(PublicAddresses { addresses, traffic, .. }) = definition else { continue };
            next.external_ports.get_or_insert_default();
            let is_local = *traffic == TrafficPolicy::Local;
            let serves = |backend: &Backend| !is_local || is_own_container(backend.address.ip());
            for address in addresses {
                let is_blocked = desired.blocked.contains(address);
                let is_its = desired.belongs_to(*address, EdgePurpose::Public, name);
                let Some(desired) = desired.usable.get_mut(address).filter(|_| is_its) else { continue };
                let ports = by_service.get(name.as_str()).into_iter().flatten();
                let ports: Vec<_> = ports.filter(|port| port.vip.is_ipv4() == address.is_ipv4()).collect();
                if ports.is_empty() && !is_blocked && !services.has_heard_members {
                    next.awaited.push(*address);
                }
                for port in ports.iter().filter(|_| !is_blocked) {
                    let at = SocketAddr::new(*address, port.vip.port());
                    let first = *taken.entry((at, port.protocol)).or_insert(name);
                    if first != name {
                        clashes.push((format!("{at} cannot lead to {name}"), format!("{first} has this port already")));
                        continue;
                    }
                    next.add(self, port, (at, FrontendClients::InsideAtExternalAddress), |_| true);
                    let protocol = ServiceProtocol::ALL.into_iter().find(|it| it.number() == port.protocol);
                    let Some(protocol) = protocol.filter(|_| desired.blocker.is_none()) else { continue };
                    let clients = if is_local { FrontendClients::Outside } else { FrontendClients::OutsideMasked };
                    next.add(self, port, (port.vip, clients), serves);
                    let destination = ExternalPortTarget { address: port.vip, sources: None };
                    next.external_ports
                        .get_or_insert_default()
                        .insert((protocol, ExternalPort::Address(at)), destination);
                    let exposed = port.backends().iter().filter(|it| is_local && serves(it));
                    next.exposed.extend(exposed.map(|it| (port.protocol, it.address.ip(), it.address.port())));
                }
                let usable = || ports.iter().flat_map(|it| it.backends()).filter(|it| it.weight > 0 && !it.draining);
                served.extend(usable().next().map(|_| *address));
                desired.is_unserved = !served.contains(address) && !desired.has_purpose(EdgePurpose::Egress);
                // A service without any instance must not take the address away from its other users.
                let counts = desired.users.len() == 1 || usable().next().is_some();
                if is_local && counts && !usable().any(serves) {
                    desired
                        .blocker
                        .get_or_insert("its traffic is local, and none of its healthy containers is on this host");
                }
            }
        }
        clashes.into_iter().for_each(|(what, why)| desired.refuse(what, why));
        next.exposed.sort_unstable();
        next
    }

    fn add(
        &mut self,
        before: &Self,
        port: &Arc<Frontend>,
        to: (SocketAddr, FrontendClients),
        keeps: impl Fn(&Backend) -> bool,
    ) {
        let key = (to.0, port.protocol, to.1);
        let frontend = match before.frontends.get(&key).filter(|(base, _)| base.service == port.service) {
            Some((base, frontend)) if Arc::ptr_eq(base, port) => Arc::clone(frontend),
            Some((_, frontend)) => Arc::new(port.variant(to.0, to.1, keeps, Arc::clone(&frontend.state))),
            None => {
                Arc::new(port.variant(to.0, to.1, keeps, Arc::new(FrontendState::new(Arc::clone(&port.state.counts)))))
            }
        };
        self.frontends.insert(key, (Arc::clone(port), frontend));
    }
}
