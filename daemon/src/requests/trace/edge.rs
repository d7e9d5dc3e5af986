//! The steps that edge addresses add to the path of a packet.

use std::net::IpAddr;

use overlay_control::api::{EdgeAddress, LocalEdgeRole, TraceOutcome, TraceStep};
use overlay_dataplane::egress::EgressGateway;
use overlay_dataplane::service::FrontendClients;
use overlay_dataplane::{OwnerLocation, PacketTables};
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_wire::HostId;
use overlay_wire::edge::EdgePurpose;
use overlay_wire::gossip::TracedPacket;

use super::PacketTracer;
use crate::requests::lookup::pod_names::takes_connections;

/// The steps of a packet before the packet path, as at a public address.
pub(super) struct ArrivalSteps {
    pub(super) steps: Vec<TraceStep>,
    /// The packet as it goes on from this host.
    pub(super) translated: Option<TracedPacket>,
    /// Why the rest of its path is not known here.
    pub(super) missing: Option<String>,
}

impl ArrivalSteps {
    pub(super) fn of(step: TraceStep, translated: Option<TracedPacket>) -> Self {
        Self { steps: vec![step], translated, missing: None }
    }
}

impl PacketTracer {
    /// The first steps of a packet from outside to a public address; `None` for any other packet.
    pub(super) fn arrival(&self, packet: &TracedPacket) -> Option<ArrivalSteps> {
        let report = self.edge.report.load();
        let table = self.packet_path.shared.services.load();
        let at_port = table.find((packet.dst, packet.dst_port).into(), packet.protocol);
        // The other ports of a host's own address stay the host's.
        if at_port.is_none() && self.is_own(packet.dst) {
            return None;
        }
        let users = report.addresses.iter().filter(|it| it.address == packet.dst && it.purpose == EdgePurpose::Public);
        let found = users.min_by_key(|user| at_port.is_none_or(|frontend| *frontend.service != user.name));
        let EdgeAddress { address, name, announcer, here, note, .. } =
            found.filter(|_| self.owner(packet.src).is_none() && !self.is_own(packet.src))?;
        let host = self.settings.config.load().node.name.clone();
        let step = |step: &str, outcome, text, permit: Option<&str>| TraceStep {
            host: host.clone(),
            step: step.to_owned(),
            outcome,
            text,
            permit: permit.map(str::to_owned),
        };
        let mut arrival = ArrivalSteps { steps: Vec::new(), translated: None, missing: None };
        let Some(announcer) = announcer else {
            let text = format!("{address} is the public address of {name}, and no host announces it: {note}");
            arrival.steps.push(step("edge", TraceOutcome::NoRoute, text, Some("`overlayctl status` says what to do")));
            return Some(arrival);
        };
        let text = format!("{address} is the public address of {name}; {announcer} announces it");
        arrival.steps.push(step("edge", TraceOutcome::Pass, text, None));
        if *here != LocalEdgeRole::Announcing {
            arrival.missing =
                Some(format!("the packet arrives at {announcer}; run `overlayctl trace` there for the rest"));
            return Some(arrival);
        }
        if name.starts_with(&overlay_director::address_user("")) {
            arrival.steps.push(match (packet.protocol, packet.dst_port) {
                (6, 80 | 443) => {
                    step("proxy", TraceOutcome::Pass, "overlay-proxy accepts the connection".to_owned(), None)
                }
                _ => step("proxy", TraceOutcome::Dropped, "a proxy has only the TCP ports 80 and 443".to_owned(), None),
            });
            arrival.missing = Some("the rest depends on the request; give `overlayctl trace` its URL".to_owned());
            return Some(arrival);
        }
        let frontend = table.all_frontends().find(|it| {
            (&*it.service, it.protocol, it.vip.port()) == (name.as_str(), packet.protocol, packet.dst_port)
                && it.clients.are_outside()
                && it.vip.is_ipv4() == address.is_ipv4()
        });
        let backend = frontend.and_then(|it| it.backends().iter().find(|backend| takes_connections(backend)));
        arrival.steps.push(match (frontend, backend) {
            (Some(frontend), Some(backend)) => {
                let mask =
                    table.gateway_address(packet.src).filter(|_| frontend.clients == FrontendClients::OutsideMasked);
                let (src, dst) = (mask.unwrap_or(packet.src), backend.address);
                arrival.translated = Some(TracedPacket { src, dst: dst.ip(), dst_port: dst.port(), ..*packet });
                let text = format!("{name} leads to an instance such as {} at {dst}, which sees {src}", backend.id);
                step("service", TraceOutcome::Pass, text, None)
            }
            (Some(_), None) => {
                let text = format!("{name} has no instance that takes connections from outside here");
                step("service", TraceOutcome::NoRoute, text, Some("a healthy instance"))
            }
            (None, _) => {
                let text = format!("{name} serves nothing at this port; a public address does not answer ping");
                step("service", TraceOutcome::NoRoute, text, Some("use a port of the service: -p, --port"))
            }
        });
        Some(arrival)
    }

    /// The member through which a local container's packet leaves the cluster.
    pub(super) fn egress_gateway(&self, packet: &TracedPacket) -> Option<HostId> {
        let snapshot = self.packet_path.shared.snapshot.load();
        let egress = snapshot
            .tables
            .egress
            .egress_route(packet.src, packet.dst)
            .filter(|_| snapshot.tables.is_outside(packet.dst));
        let EgressGateway::Peer(index) = egress?.gateway else { return None };
        let peer = self.peer_table.all_peers().into_iter().find(|peer| peer.index == index)?;
        if let TunnelPeerKind::Member(host) = peer.kind { Some(host) } else { None }
    }

    /// Advice for a container that has no egress gateway.
    pub(super) fn gateway_advice(&self, tables: &PacketTables, src: IpAddr, dst: IpAddr) -> Option<String> {
        let egress = tables.egress.egress_route(src, dst)?;
        let report = self.edge.report.load();
        let found = report.addresses.iter().find(|it| it.address == egress.address);
        let why = found.map_or("the rule is invalid, see `overlayctl status`", |it| &it.note);
        Some(format!("a host that announces {} for the egress rule {}: {why}", egress.address, egress.rule))
    }
}

/// Describes the egress rule that applies to a packet, and names the peer that it goes to.
pub(super) fn describe_egress(tables: &PacketTables, src: IpAddr, dst: IpAddr) -> Option<(String, Option<String>)> {
    let egress = tables.egress.egress_route(src, dst).filter(|_| tables.is_outside(dst))?;
    let peer = if let EgressGateway::Peer(peer) = egress.gateway {
        Some(tables.peer_name(OwnerLocation::Peer(peer)))
    } else {
        None
    };
    let through = peer.as_deref().unwrap_or("this host");
    Some((format!("rule {}: it leaves through {through} with the source {}", egress.rule, egress.address), peer))
}
