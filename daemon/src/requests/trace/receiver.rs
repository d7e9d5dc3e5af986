//! The end of a path at a host itself: at its proxy, or at an address from which only that host can trace on.

use std::net::IpAddr;

use overlay_control::api::{TraceOutcome, TraceReceiver, TraceStep};
use overlay_dataplane::service::{Frontend, NatContext};
use overlay_director::host_addresses;
use overlay_routing::gossip::MemberView;
use overlay_wire::edge::EdgePurpose;
use overlay_wire::gossip::TracedPacket;
use overlay_wire::packet::protocol;

use super::PacketTracer;
use super::sender::SenderKind;
use super::service::BackendStep;

impl PacketTracer {
    /// The name of the host that has an address on an interface.
    pub(super) fn host_at(&self, address: IpAddr) -> Option<String> {
        if self.is_own(address) {
            return Some(self.settings.config.load().node.name.clone());
        }
        let tables = &self.packet_path.shared.snapshot.load().tables;
        if let Some(host) = tables.policy.underlay().host(address) {
            return Some(tables.peer_name(host.location));
        }
        if let Some(listener) =
            self.sites.requirements.borrow().listeners.iter().find(|listener| listener.addresses.contains(&address))
        {
            return Some(listener.host.clone());
        }
        let has_it = |member: &&MemberView| {
            member.candidates.iter().any(|at| at.ip() == address)
                || member.host_record.iter().any(|record| host_addresses(&record.prefixes).contains(&address))
        };
        self.gossip_view.view.load().members.iter().find(has_it).map(|member| member.name.clone())
    }

    pub(super) fn is_public(&self, address: IpAddr) -> bool {
        self.edge
            .report
            .load()
            .addresses
            .iter()
            .any(|edge| edge.address == address && edge.purpose == EdgePurpose::Public)
    }

    /// Whether the kernel redirects a local packet for a public address to this host's own proxy.
    pub(super) fn is_for_own_proxy(&self, packet: &TracedPacket) -> bool {
        let has_address = self
            .sites
            .requirements
            .borrow()
            .public
            .iter()
            .any(|proxy| proxy.ports.is_some() && proxy.public.addresses.contains(&packet.dst));
        has_address
            && packet.protocol == protocol::TCP
            && matches!(packet.dst_port, 80 | 443)
            && matches!(self.sender(packet.src), SenderKind::Host | SenderKind::Container)
    }

    /// The step that redirects a container to the proxy of another host; `None` if the packet keeps its destination.
    pub(super) fn proxy_step(&self, packet: &TracedPacket, frontend: &Frontend) -> Option<BackendStep> {
        let shared = &self.packet_path.shared;
        let snapshot = shared.snapshot.load();
        let context = NatContext {
            tables: &snapshot.tables,
            services: &shared.services.load(),
            conntrack: &self.packet_path.conntrack,
        };
        let is_refused =
            context.refusal_at_proxy(packet.protocol, (packet.src, packet.src_port).into(), frontend.vip).is_some();
        if is_refused
            || !matches!(self.sender(packet.src), SenderKind::Container | SenderKind::Spoke)
            || self.is_for_own_proxy(packet)
        {
            return None;
        }

        let start = format!("{} is an address of the {}", packet.dst, frontend.service);
        let Some(backend) = frontend.backends().first() else {
            let step = self.own_step("nat", TraceOutcome::PathDown, format!("{start}, which runs on no host"));
            return Some((
                TraceStep { permit: Some("a running proxy; see `overlayctl proxy list`".to_owned()), ..step },
                None,
            ));
        };
        let text = format!("{start}: it goes through the overlay to {} on {}", backend.address, backend.id);
        Some((self.own_step("nat", TraceOutcome::Pass, text), Some(backend.address)))
    }

    /// The host that receives a packet itself, once it has been translated.
    pub(super) fn receiver(&self, packet: &TracedPacket) -> Option<TraceReceiver> {
        let own = self.settings.config.load().node.name.clone();
        let announcer =
            || self.edge.report.load().addresses.iter().find(|edge| edge.address == packet.dst)?.announcer.clone();
        let host =
            if self.is_for_own_proxy(packet) { own.clone() } else { self.host_at(packet.dst).or_else(announcer)? };

        let is_outside = self.target_owner(packet).is_none();
        let is_replaced = match self.sender(packet.src) {
            SenderKind::Host => is_outside,
            SenderKind::Container => is_outside && host != own && self.settings.config.load().plumbing.masquerade,
            SenderKind::AnnouncedNetwork | SenderKind::Spoke | SenderKind::Peer | SenderKind::Outside => false,
        };
        let source = if is_replaced { self.source_towards(packet.dst)? } else { packet.src };

        let plan = self.sites.plan.load();
        let proxy = plan.list.proxies.iter().find(|proxy| proxy.hosts.iter().any(|its| its.name == host));
        let ports = proxy.and_then(|proxy| {
            let listener = plan.facts.listeners.iter().find(|listener| listener.host == host);
            if proxy.public.contains(&packet.dst) {
                return Some([80, 443]);
            }
            (!self.is_public(packet.dst)).then(|| listener.map_or([80, 443], |listener| listener.ports))
        });
        let is_proxy = packet.protocol == protocol::TCP && ports.is_some_and(|ports| ports.contains(&packet.dst_port));
        Some(TraceReceiver { host, source, is_proxy })
    }

    /// Says where a path goes on that reaches another host beside the overlay.
    pub(super) fn continuation_note(&self, packet: &TracedPacket, receiver: &TraceReceiver) -> Option<String> {
        let TraceReceiver { host, source, is_proxy } = receiver;
        let is_elsewhere =
            !is_proxy && *host != self.settings.config.load().node.name && self.target_owner(packet).is_none();
        is_elsewhere.then(|| {
            format!("it arrives at {host} from {source}; run `overlayctl trace` there with that source for the rest")
        })
    }
}
