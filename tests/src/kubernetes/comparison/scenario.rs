//! Random pods, Services, host ports and rules that divert traffic, with the connections that try them.

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::sim::link::below;

pub(super) const NODES: [&str; 2] = ["n1", "n2"];
/// The ranges of the nodes' own addresses.
pub(super) const NODE_RANGES: [&str; 2] = ["192.0.2.0/24", "2001:db8::/64"];
const PODS: usize = 4;
const SERVICES: u16 = 6;
/// The first port of a Service, and its first node port. Host ports come from the same numbers, so that they clash.
const FIRST_PORT: u16 = 8000;
const FIRST_NODE_PORT: u16 = 30_100;
/// The first port that a rule diverts.
const FIRST_DIVERTED_PORT: u16 = 82;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

pub(super) const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// An address outside the overlay, in either family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Address {
    OfNode(usize),
    /// One that no machine has, and that the underlay routes to this node.
    RoutedTo(usize),
    /// One that no machine has, and that the underlay does not route.
    Nowhere,
}

impl Address {
    pub(super) fn of(self, family: Family) -> IpAddr {
        let (v4, v6, last) = match self {
            Self::OfNode(node) => ([192, 0, 2], 0, node as u8 + 1),
            Self::RoutedTo(node) => ([203, 0, 113], 0x113, node as u8 + 1),
            Self::Nowhere => ([203, 0, 113], 0x113, 200),
        };
        match family {
            Family::V4 => Ipv4Addr::new(v4[0], v4[1], v4[2], last).into(),
            Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, v6, 0, 0, 0, 0, last.into()).into(),
        }
    }

    pub(super) fn node(self) -> Option<usize> {
        match self {
            Self::OfNode(node) | Self::RoutedTo(node) => Some(node),
            Self::Nowhere => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Pod {
    pub(super) node: usize,
    pub(super) host_ports: Vec<u16>,
    /// Whether its host ports are bound to its node's IPv4 address.
    pub(super) has_host_ip: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Backend {
    Pod(usize),
    /// A server in a node's own network.
    Node(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exposure {
    ClusterIp,
    NodePort,
    ExternalIp(Address),
    /// `admits` is the only range of clients, if it has one.
    LoadBalancer {
        address: Address,
        admits: Option<[&'static str; 2]>,
    },
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) port: u16,
    pub(super) node_port: u16,
    pub(super) exposure: Exposure,
    pub(super) is_external_local: bool,
    pub(super) is_internal_local: bool,
    pub(super) ready: Vec<Backend>,
    /// An endpoint that is terminating and still serves.
    pub(super) terminating: Option<Backend>,
}

/// The target of a rule on both nodes for a port of [`Address::Nowhere`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Diversion {
    Redirect,
    ToNode(usize),
    /// As kind does for Docker's resolver. IPv6 has no such address.
    ToLoopback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    Pod(usize),
    Node(usize),
    Outside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    ClusterIp(usize),
    At(Address, u16),
}

/// One kind of connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Probe {
    pub(super) client: Client,
    pub(super) target: Target,
    pub(super) family: Family,
    pub(super) is_udp: bool,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) pods: Vec<Pod>,
    pub(super) services: Vec<Service>,
    pub(super) diversions: Vec<(u16, Diversion)>,
    pub(super) probes: Vec<Probe>,
}

struct Dice(ChaCha8Rng);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        below(&mut self.0, limit)
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn address(&mut self) -> Address {
        let node = self.below(NODES.len());
        if self.one_in(2) { Address::OfNode(node) } else { Address::RoutedTo(node) }
    }

    fn backend(&mut self) -> Backend {
        if self.one_in(6) { Backend::Node(self.below(NODES.len())) } else { Backend::Pod(self.below(PODS)) }
    }

    fn service(&mut self, number: u16) -> Service {
        let ranges = [NODE_RANGES, ["198.51.100.0/24", "2001:db8:100::/64"]];
        let exposure = match self.below(6) {
            0 => Exposure::ClusterIp,
            1 => Exposure::NodePort,
            2 => Exposure::ExternalIp(self.address()),
            _ => Exposure::LoadBalancer { address: self.address(), admits: ranges.get(self.below(5)).copied() },
        };

        let mut ready: Vec<Backend> = (0..[0, 1, 1, 1, 2, 2][self.below(6)]).map(|_| self.backend()).collect();
        ready.dedup();
        let terminating = self.one_in(3).then(|| self.backend()).filter(|backend| !ready.contains(backend));
        Service {
            port: FIRST_PORT + number,
            node_port: FIRST_NODE_PORT + number,
            exposure,
            is_external_local: exposure != Exposure::ClusterIp && self.one_in(2),
            is_internal_local: self.one_in(4),
            ready,
            terminating,
        }
    }
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let mut dice = Dice(ChaCha8Rng::seed_from_u64(seed));
        let services = (0..SERVICES).map(|number| dice.service(number)).collect();

        let mut pods: Vec<Pod> = (0..PODS)
            .map(|number| Pod { node: number % NODES.len(), host_ports: Vec::new(), has_host_ip: dice.one_in(4) })
            .collect();
        for port in (0..SERVICES).flat_map(|number| [FIRST_PORT + number, FIRST_NODE_PORT + number]) {
            if dice.one_in(2) {
                pods[dice.below(PODS)].host_ports.push(port);
            }
        }

        let kinds = [Diversion::Redirect, Diversion::ToLoopback, Diversion::ToNode(0), Diversion::ToNode(1)];
        let diversions = (FIRST_DIVERTED_PORT..).take(2).map(|port| (port, kinds[dice.below(kinds.len())])).collect();

        let mut scenario = Self { seed, pods, services, diversions, probes: Vec::new() };
        scenario.add_probes(&mut dice);
        scenario
    }

    fn targets(&self) -> Vec<Target> {
        let mut all = Vec::new();
        for (number, service) in self.services.iter().enumerate() {
            all.push(Target::ClusterIp(number));
            all.extend(service.address().map(|address| Target::At(address, service.port)));
            if service.has_node_port() {
                all.extend((0..NODES.len()).map(|node| Target::At(Address::OfNode(node), service.node_port)));
            }
        }
        for pod in &self.pods {
            let ports = pod.host_ports.iter().map(|port| Target::At(Address::OfNode(pod.node), *port));
            all.extend(Vec::from_iter(ports.filter(|target| !all.contains(target))));
        }
        all.extend(self.diversions.iter().map(|(port, _)| Target::At(Address::Nowhere, *port)));
        all
    }

    fn add_probes(&mut self, dice: &mut Dice) {
        let clients =
            [Client::Pod(0), Client::Pod(1), Client::Pod(2), Client::Node(0), Client::Node(1), Client::Outside];
        for target in self.targets() {
            let is_inside = matches!(target, Target::ClusterIp(_) | Target::At(Address::Nowhere, _));
            // A server at all of a node's addresses answers a datagram from whichever its routes choose.
            let may_be_node = matches!(target, Target::At(Address::Nowhere, _))
                || self.service_at(target).is_some_and(|it| it.backends().any(|it| matches!(it, Backend::Node(_))));

            for client in clients.into_iter().filter(|client| *client != Client::Outside || !is_inside) {
                for family in [Family::V4, Family::V6] {
                    self.probes.push(Probe { client, target, family, is_udp: dice.one_in(3) && !may_be_node });
                }
            }
        }
    }

    pub(super) fn service_at(&self, target: Target) -> Option<&Service> {
        match target {
            Target::ClusterIp(number) => self.services.get(number),
            Target::At(address, port) => self.services.iter().find(|service| {
                let is_node_port = service.has_node_port() && matches!(address, Address::OfNode(_));
                is_node_port && port == service.node_port || service.address() == Some(address) && port == service.port
            }),
        }
    }

    pub(super) fn has_host_port(&self, target: Target) -> bool {
        let Target::At(Address::OfNode(node), port) = target else { return false };
        self.pods.iter().any(|pod| pod.node == node && pod.host_ports.contains(&port))
    }

    pub(super) fn node_of(&self, client: Client) -> Option<usize> {
        match client {
            Client::Pod(pod) => Some(self.pods[pod].node),
            Client::Node(node) => Some(node),
            Client::Outside => None,
        }
    }
}

impl Service {
    pub(super) fn address(&self) -> Option<Address> {
        match self.exposure {
            Exposure::ExternalIp(address) | Exposure::LoadBalancer { address, .. } => Some(address),
            Exposure::ClusterIp | Exposure::NodePort => None,
        }
    }

    pub(super) fn has_node_port(&self) -> bool {
        matches!(self.exposure, Exposure::NodePort | Exposure::LoadBalancer { .. })
    }

    pub(super) fn backends(&self) -> impl Iterator<Item = Backend> {
        self.ready.iter().copied().chain(self.terminating)
    }
}
