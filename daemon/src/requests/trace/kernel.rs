//! The steps that the kernel takes before the packet path, or in its place: the guard, published ports, and the host's own routes.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_forwarder::underlay::route::route_to;
use overlay_plumbing::lease::Lease;
use overlay_wire::gossip::TracedPacket;
use overlay_wire::kubernetes::ServiceProtocol;

use super::PacketTracer;
use super::edge::ArrivalSteps;
use super::mesh::tuple_of;
use super::sender::SenderKind;
use crate::requests::policy::OwnPortOutcome;

pub(super) const BY_OWN_FIREWALL: &str = "to a host's own address, where its firewall decides";
pub(super) const DROPPED_AT_BORDER: &str = "this host drops packets from outside that are addressed to the overlay";
const BY_OWN_ROUTES: &str = "by the host's own routes, on which the policy has no say";

impl PacketTracer {
    /// Whether an interface of this host has an address.
    pub(super) fn is_own(&self, address: IpAddr) -> bool {
        self.host_info.addresses.contains(&address)
            || self.plumbing.host_boundary().borrow().addresses.contains(&address)
            || self.source_towards(address) == Some(address)
    }

    /// The source that this host's own routes choose.
    pub(super) fn source_towards(&self, address: IpAddr) -> Option<IpAddr> {
        let mark = self.settings.config.load().plumbing.mark_socket;
        route_to((address, 9).into(), mark).ok().map(|route| route.source)
    }

    /// The address of this host's prefix with a number, in the family of another.
    pub(super) fn own_prefix_address(&self, number: u8, like: IpAddr) -> Option<IpAddr> {
        let config = self.settings.config.load();
        config.node.prefixes.iter().find(|prefix| prefix.is_ipv4() == like.is_ipv4())?.nth(number.into())
    }

    /// The first steps of a packet that the kernel translates, drops or keeps out of the overlay.
    pub(super) async fn kernel_steps(&self, packet: &TracedPacket, leases: &[Lease]) -> Option<ArrivalSteps> {
        let snapshot = self.packet_path.shared.snapshot.load_full();
        let tables = &snapshot.tables;
        let sender = self.sender(packet.src);
        if matches!(sender, SenderKind::Peer | SenderKind::Spoke) {
            return None;
        }
        if tables.is_node {
            return self.node_port_steps(packet, sender).await;
        }
        let is_to_host = self.is_own(packet.dst);
        let is_virtual = self.packet_path.shared.services.load().is_virtual(packet.dst);
        let is_inward = is_virtual || tables.local.prefixes.iter().any(|own| own.contains(packet.dst));
        let end = |step: &str, outcome, text: &str| {
            Some(ArrivalSteps::of(self.own_step(step, outcome, text.to_owned()), None))
        };

        if sender == SenderKind::Outside && is_inward && !self.may_enter(packet.src).await {
            let text = DROPPED_AT_BORDER.to_owned();
            let mut advice = "a published port or a public address, called at that address".to_owned();
            if let Some(claim) = self.gossip_view.view.load().rib.why_ip(packet.src).refused.first() {
                advice += &format!(
                    "; or the refused route of {}: `overlayctl route why {}`",
                    super::name_or_this_host(&claim.name),
                    claim.prefix
                );
            }
            let permit = Some(advice);
            return Some(ArrivalSteps::of(
                TraceStep { permit, ..self.own_step("guard", TraceOutcome::Denied, text) },
                None,
            ));
        }
        let is_internal = || leases.iter().any(|lease| lease.internal && lease.addresses.contains(&packet.src));
        if !is_inward && (is_to_host || self.is_public(packet.dst)) && is_internal() {
            return end(
                "guard",
                TraceOutcome::Denied,
                "an internal network has no route to the outside, whatever the rules say",
            );
        }
        if is_to_host && let Some(target) = self.published_target(&tuple_of(packet)).await {
            return self.through_port(packet, target).await;
        }

        let is_outside_overlay = self.is_outside_overlay(packet.dst);
        let is_beside = is_outside_overlay
            || !is_inward && self.sender(packet.dst) == SenderKind::AnnouncedNetwork
            || is_to_host && !is_inward;
        match sender {
            SenderKind::Host if is_outside_overlay || is_to_host => {
                self.through_frontend(packet).or_else(|| end("route", TraceOutcome::Pass, BY_OWN_ROUTES))
            }
            SenderKind::Outside | SenderKind::AnnouncedNetwork if is_beside && self.host_at(packet.dst).is_some() => {
                end("route", TraceOutcome::Pass, BY_OWN_FIREWALL)
            }
            SenderKind::AnnouncedNetwork if is_beside && !self.is_public(packet.dst) => {
                end("route", TraceOutcome::Pass, BY_OWN_ROUTES)
            }
            _ => None,
        }
    }

    /// The first step of a packet to a NodePort, an external address or a hostPort. A Service wins over a hostPort.
    async fn node_port_steps(&self, packet: &TracedPacket, sender: SenderKind) -> Option<ArrivalSteps> {
        let is_to_host = self.is_own(packet.dst);
        let called = SocketAddr::new(packet.dst, packet.dst_port);
        // The daemon itself translates what pods send to other addresses, and to external addresses that this node has.
        let is_external = self.packet_path.shared.services.load().find(called, packet.protocol).is_some();
        if sender == SenderKind::Container && (!is_to_host || is_external) {
            return None;
        }

        let protocol = ServiceProtocol::ALL.into_iter().find(|known| known.number() == packet.protocol);
        if let Some(destination) =
            self.plumbing.read(move |plumber| plumber.external_port_target(protocol?, called)).await.ok()?
        {
            return self.through_service(packet, sender, &destination);
        }
        if let Some(target) = self.published_target(&tuple_of(packet)).await.filter(|_| is_to_host) {
            return self.through_port(packet, target).await;
        }

        let step = self.own_step("route", TraceOutcome::Pass, BY_OWN_ROUTES.to_owned());
        (sender == SenderKind::Host && self.is_outside_overlay(packet.dst)).then(|| ArrivalSteps::of(step, None))
    }

    /// A node's packet with the source that its kernel gives it on the way into the overlay.
    pub(super) fn with_node_source(&self, packet: TracedPacket) -> TracedPacket {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let is_own_pod = tables.local.prefixes.iter().any(|own| own.contains(packet.dst));
        let enters = tables.is_node && !self.is_outside_overlay(packet.dst) && !is_own_pod;
        let source = tables.host_address(packet.src).filter(|_| enters && self.is_own(packet.src));
        TracedPacket { src: source.unwrap_or(packet.src), ..packet }
    }

    fn is_outside_overlay(&self, address: IpAddr) -> bool {
        let shared = &self.packet_path.shared;
        !shared.services.load().is_virtual(address) && shared.snapshot.load().tables.is_outside(address)
    }

    /// Whether the configuration may let a machine outside call overlay addresses.
    pub(super) async fn may_enter(&self, source: IpAddr) -> bool {
        let border = self.plumbing.read(|plumber| plumber.config().border.clone()).await;
        border.is_ok_and(|border| {
            !border.trusted_interfaces.is_empty() || border.trusted_sources.iter().any(|range| range.contains(source))
        })
    }

    async fn through_port(&self, packet: &TracedPacket, target: SocketAddr) -> Option<ArrivalSteps> {
        let called = tuple_of(packet);
        let outcome = self.at_own_port(&called).await;
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let is_local = tables.is_own_container(target.ip());
        let is_relayed = target.is_ipv4() != packet.dst.is_ipv4();
        let (src, src_port) = match outcome {
            Some(OwnPortOutcome::Refused(refusal)) => {
                return Some(ArrivalSteps::of(self.refusal_step(&called, target, refusal), None));
            }
            Some(OwnPortOutcome::Served(text)) if is_relayed => {
                return Some(ArrivalSteps::of(self.own_step("published", TraceOutcome::Pass, text.to_owned()), None));
            }
            Some(OwnPortOutcome::Served(_)) => return None,
            Some(OwnPortOutcome::Redirected(translated)) => (translated.src, translated.src_port),
            None if is_relayed && !self.is_own(packet.src) => return None,
            None if !is_local || is_relayed || packet.dst.is_loopback() => {
                (self.own_prefix_address(1, target.ip())?, packet.src_port)
            }
            None => (packet.dst, packet.src_port),
        };
        let text = format!("the port is published, and leads to {target}, which sees {src}");
        let step = self.own_step("published", TraceOutcome::Pass, text);

        let translated = TracedPacket { src, src_port, dst: target.ip(), dst_port: target.port(), ..*packet };
        Some(ArrivalSteps::of(step, Some(translated)))
    }

    /// The host's own packet to a service's public address, where this host could announce that.
    fn through_frontend(&self, packet: &TracedPacket) -> Option<ArrivalSteps> {
        let table = self.packet_path.shared.services.load();
        let public = table.find((packet.dst, packet.dst_port).into(), packet.protocol)?;
        if !table.all_frontends().any(|other| other.service == public.service && other.clients.are_outside()) {
            return None;
        }
        let src = table.gateway_address(packet.dst)?;
        let (step, backend) = self.backend_step(&TracedPacket { src, ..*packet })?;
        let translated =
            backend.map(|backend| TracedPacket { src, dst: backend.ip(), dst_port: backend.port(), ..*packet });
        Some(ArrivalSteps::of(step, translated))
    }
}
