//! Decides where the NodePorts and external addresses of a Service lead on this node, and which endpoints outside clients get.

use std::net::{IpAddr, SocketAddr};

use overlay_plumbing::desired::IpFamily;
use overlay_plumbing::protected::ProtectedNetworks;
use overlay_plumbing::tables::external_ports::{ExternalPort, ExternalPortTarget};
use overlay_services::kubernetes::{FlowEligibility, PortTarget};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::{ExternalAccess, KubernetesPort, ServiceProtocol};

/// The state that a Service's external ports depend on, besides the tables.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ThisNode<'a> {
    /// The prefixes of its pods.
    pub(crate) pods: &'a [Prefix],
    /// The prefixes of the whole overlay.
    pub(crate) pool: &'a [Prefix],
    /// The UDP port of the daemons.
    pub(crate) underlay_port: u16,
    /// The prefixes of the members that are down.
    pub(crate) down: Option<&'a ProtectedNetworks>,
}

impl ThisNode<'_> {
    pub(super) fn is_down(&self, address: IpAddr) -> bool {
        self.down.is_some_and(|down| down.covers(&Prefix::host(address)))
    }

    pub(super) fn is_pod(&self, address: IpAddr) -> bool {
        self.pods.iter().any(|pods| pods.contains(address))
    }

    pub(super) fn is_underlay(&self, protocol: ServiceProtocol, port: u16) -> bool {
        protocol == ServiceProtocol::Udp && port == self.underlay_port
    }
}

/// The external ports that lead to a port at a ClusterIP, each with the clients that may use it. None takes an address of the overlay or of a
/// Service, or the port that carries the overlay.
pub(super) fn external_ports<'a>(
    external: &'a ExternalAccess,
    cluster_ip: IpAddr,
    port: &KubernetesPort,
    node: ThisNode<'_>,
    service_ranges: &[Prefix],
) -> Vec<(ExternalPort, Option<&'a [Prefix]>)> {
    // The kernel would send packets for such a ClusterIP to the host's router.
    if !service_ranges.iter().any(|range| range.contains(cluster_ip)) {
        return Vec::new();
    }
    let is_usable = |address: IpAddr| {
        address.is_ipv4() == cluster_ip.is_ipv4()
            && !node.is_underlay(port.protocol, port.port)
            && !Prefix::host(address).is_reserved()
            && !node.pool.iter().chain(node.pods).chain(service_ranges).any(|range| range.contains(address))
    };
    let unrestricted =
        external.addresses.iter().filter(|it| !external.balancer_addresses.contains(it)).map(|it| (*it, None));
    let balanced = external.balancer_addresses.iter().map(|it| (*it, external.balancer_sources.as_deref()));
    let addresses = unrestricted.chain(balanced).filter(|(address, _)| is_usable(*address));
    let node_ports = external.node_ports.iter().filter(|it| it.name == port.name && it.protocol == port.protocol);
    node_ports
        .filter(|it| !node.is_underlay(it.protocol, it.port))
        .map(|it| (ExternalPort::NodePort(IpFamily::of(cluster_ip), it.port), None))
        .chain(
            addresses.map(|(address, sources)| (ExternalPort::Address(SocketAddr::new(address, port.port)), sources)),
        )
        .collect()
}

/// The endpoint to which the kernel sends outside clients itself, given the endpoints on this node: one with `hostNetwork`, unless a pod
/// serves too. Its answers do not pass the daemon, which would therefore have to replace the client's address (SNAT).
pub(super) fn direct_target(local: &[PortTarget<'_>], node: ThisNode<'_>) -> Option<SocketAddr> {
    // Only the endpoints that accept new flows count.
    let serving = || local.iter().filter(|it| it.share == FlowEligibility::New).map(|it| it.address);
    serving().next().filter(|_| !serving().any(|it| node.is_pod(it.ip())))
}

/// An entry for the kernel's maps.
pub(super) fn destination(address: SocketAddr, sources: Option<&[Prefix]>) -> ExternalPortTarget {
    ExternalPortTarget { address, sources: sources.map(<[Prefix]>::to_vec) }
}
