//! Makes this host's report: its ports, its peers and the daemon's listeners.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use overlay_config::{Config, ForeignKind};
use overlay_control::api::{EntryPoint, EntryPointKind, Openness};
use overlay_control::first_names;
use overlay_dataplane::service::{FrontendClients, ServiceTable};
use overlay_plumbing::desired::IpFamily;
use overlay_plumbing::tables::external_ports::{ExternalPort, ExternalPorts};

use super::ExposureContext;
use super::cluster::ClusterModel;
use super::report::{ExposureReports, ForwardedPort, HostExposure, KernelPorts, PeerRanges, fingerprint};
use super::survey::ExposureSurvey;

impl HostExposure {
    /// Makes this host's report.
    #[must_use]
    pub fn new(context: &ExposureContext, kernel: KernelPorts, services: &ServiceTable) -> Self {
        let config = &context.host.config;
        let tables = &context.host.snapshot.tables;
        let peers = config.peers.iter().map(|peer| PeerRanges {
            name: peer.name.clone(),
            prefixes: peer.allowed_ips.clone(),
            is_plain: !matches!(peer.kind, ForeignKind::Wireguard { .. }),
        });

        let mut report = Self {
            ways: Vec::new(),
            published: kernel.published,
            service_ports: if tables.is_node {
                service_ports(context, &kernel.entrances, services)
            } else {
                Vec::new()
            },
            registered: tables.policy.registered_ports().collect(),
            servers: kernel.servers,
            peers: peers.collect(),
            trusted_sources: config.plumbing.trusted_sources.clone(),
            trusted_interfaces: config.plumbing.trusted_interfaces.clone(),
            addresses: context.host.own_addresses.clone(),
            policy: fingerprint(&context.policy),
            is_node: tables.is_node,
            has_network_policies: tables
                .policy
                .pod_policy()
                .is_some_and(|pod_policy| !pod_policy.policies().is_empty()),
        };

        let alone = report.clone().alone(context);
        report.ways = ExposureSurvey::of(&ClusterModel::active(context, &alone)).host_port_entry_points();
        report.ways.extend(listeners(config));
        report
    }

    /// The reports of a cluster in which only this host has been asked.
    #[must_use]
    pub fn alone(self, context: &ExposureContext) -> ExposureReports {
        let mut reports = ExposureReports::default();
        reports.insert(context.host.config.node.name.clone(), Ok(self));
        reports
    }
}

/// A node's external ports of Services, each with the endpoints that this node can judge: all but the pods of other nodes.
fn service_ports(context: &ExposureContext, external: &ExternalPorts, services: &ServiceTable) -> Vec<ForwardedPort> {
    let tables = &context.host.snapshot.tables;
    let outer = services.all_frontends().filter(|frontend| frontend.clients.are_outside());
    let frontends: HashMap<_, _> = outer.map(|frontend| ((frontend.protocol, frontend.vip), frontend)).collect();

    let mut ports = Vec::new();
    for ((protocol, external_port), destination) in &external.entrances {
        let (kind, at) = match *external_port {
            ExternalPort::NodePort(IpFamily::V4, port) => {
                (EntryPointKind::NodePort, (Ipv4Addr::UNSPECIFIED, port).into())
            }
            ExternalPort::NodePort(IpFamily::V6, port) => {
                (EntryPointKind::NodePort, (Ipv6Addr::UNSPECIFIED, port).into())
            }
            ExternalPort::Address(at) => (EntryPointKind::Balancer, at),
        };
        let key = if destination.sources.is_some() { "`loadBalancerSourceRanges`" } else { "the Service" };
        let mut port = ForwardedPort {
            kind,
            at,
            protocol: protocol.number(),
            label: destination.address.to_string(),
            targets: vec![destination.address],
            sources: destination.sources.clone(),
            mask: None,
            key: key.to_owned(),
        };

        // Without a frontend, the kernel leads straight to a pod with `hostNetwork`.
        if let Some(frontend) = frontends.get(&(port.protocol, destination.address)) {
            let backends = frontend.backends().iter().map(|backend| backend.address);
            port.label = frontend.service.to_string();
            port.targets = backends.filter(|to| tables.is_own_container(to.ip()) || !tables.in_pool(to.ip())).collect();
            port.mask =
                services.gateway_address(at.ip()).filter(|_| frontend.clients == FrontendClients::OutsideMasked);
        }
        ports.extend((!port.targets.is_empty()).then_some(port));
    }
    ports
}

/// The daemon's own ports outside loopback.
fn listeners(config: &Config) -> Vec<EntryPoint> {
    let listener = |name: String, server: &str, key: &str, openness, who: &str| EntryPoint {
        openness,
        kind: EntryPointKind::Listener,
        name,
        who: who.to_owned(),
        leads_to: vec![server.to_owned()],
        decided_by: vec![format!("`{key}`")],
        ..EntryPoint::default()
    };
    let with_key = "anybody with a key or token";
    let is_outer = |at: &SocketAddr| !at.ip().is_loopback();

    let underlay = format!("*:{}/udp", config.overlay.listen_port);
    let mut entry_points =
        vec![listener(underlay, "overlayd", "overlay.listen_port", Openness::Authenticated, with_key)];
    if let Some(at) = config.relay.listen.filter(is_outer) {
        entry_points.push(listener(format!("{at}/tcp"), "overlayd", "relay.listen", Openness::Authenticated, with_key));
    }
    if let Some(at) = config.metrics.listen.filter(is_outer) {
        entry_points.push(listener(format!("{at}/tcp"), "metrics", "metrics.listen", Openness::Anybody, "anybody"));
    }
    if !config.overlay.trusted_underlay.is_empty() {
        let ranges = first_names(config.overlay.trusted_underlay.iter().map(ToString::to_string));
        let name = "gre, ipip".to_owned();
        entry_points.push(listener(name, "overlayd", "overlay.trusted_underlay", Openness::Restricted, &ranges));
    }
    entry_points
}
