//! The steps and the advice for devices, and for foreign peers' networks that a host announces or should announce.

use std::net::IpAddr;

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_control::{ApiError, Code};
use overlay_dataplane::{DecidedBy, DefaultReason, DropReason, FlowTuple, OwnerLocation, PacketTables};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::ShellWord;
use overlay_wire::gossip::TracedPacket;
use overlay_wire::packet::protocol;
use overlay_wire::{Mtu, PeerIndex, Prefix};

use super::PacketTracer;
use crate::requests::not_found;

impl PacketTracer {
    /// The addresses of the device that a word names, with or without `device:`. None if a bare word names no device.
    pub(super) fn device_addresses(&self, word: &str) -> Result<Vec<IpAddr>, ApiError> {
        let name = word.strip_prefix("device:").unwrap_or(word);
        let addresses = self.packet_path.shared.snapshot.load().tables.policy.device_addresses(name);
        if !addresses.is_empty() {
            return Ok(addresses);
        }

        if self.gossip_view.view.load().devices.by_name.contains_key(name) {
            let what = format!("the device {name} has no active address");
            let why = "its host has gone, or its address or key is taken";
            return Err(ApiError::new(Code::Invalid, what, why, "`overlayctl status` says what to do"));
        }
        if name == word { Ok(addresses) } else { Err(not_found("device", name, "overlayctl device list")) }
    }

    /// Whether a device may call an address. A container in several networks has some that it may not.
    pub(super) fn is_open_to_device(&self, src: IpAddr, dst: IpAddr, dst_port: u16) -> bool {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let tuple = FlowTuple { src, dst, protocol: protocol::TCP, src_port: 0, dst_port };
        tables.policy.device_name(src).is_some() && tables.decide_again(&tuple).allows()
    }

    /// The last step of a packet that leaves through a spoke's tunnel.
    pub(super) fn tunnel_step(&self, tables: &PacketTables, peer: PeerIndex, packet: &TracedPacket) -> TraceStep {
        let name = tables.peer_name(OwnerLocation::Peer(peer));
        let mtu = tables.peer(peer).map_or(Mtu::IPV6_MIN, |peer| peer.inner_mtu);
        let mtu = if packet.dst.is_ipv4() { mtu.get() } else { mtu.max(Mtu::IPV6_MIN).get() };
        if packet.size > mtu && !(packet.may_fragment && packet.dst.is_ipv4()) {
            let text = format!("{} bytes, and the tunnel to {name} takes {mtu}: the sender is told so", packet.size);
            let permit = Some(format!("packets of at most {mtu} bytes"));
            return TraceStep { permit, ..self.own_step("size", TraceOutcome::TooBig, text) };
        }
        if tables.policy.device_name(packet.dst).is_none() {
            return self.path_step(&name, &|step, outcome, text| self.own_step(step, outcome, text));
        }

        let device = self.peer_table.all_peers().into_iter().find(|known| known.index == peer);
        if device.is_some_and(|device| device.state.lock().send_path().is_some()) {
            return self.own_step("delivery", TraceOutcome::Pass, format!("to {name}, where it was last heard from"));
        }
        let permit = Some("its tunnel, switched on; `overlayctl device list` shows when it was last seen".to_owned());
        TraceStep { permit, ..self.own_step("delivery", TraceOutcome::PathDown, format!("{name} has not connected")) }
    }

    /// Says that a path begins or ends behind a foreign peer for which this host speaks.
    pub(super) fn beyond_spoke(&self, packet: &TracedPacket) -> Option<String> {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let mut foreign = [packet.src, packet.dst].into_iter().filter(|end| tables.policy.device_name(*end).is_none());
        let name = tables.peer_name(OwnerLocation::Peer(foreign.find_map(|end| tables.spoke(end))?));
        Some(format!("{name} is a foreign peer and cannot be asked: its part is not known"))
    }

    /// The step on a member that does not route one of our foreign peers' networks; `None` if neither end is in such a network.
    pub(super) fn unrouted_step(&self, member: &str, packet: &TracedPacket) -> Option<TraceStep> {
        let TracedPacket { src, dst, .. } = *packet;
        let (permit, outcome, text) = match self.announcement_advice(src) {
            Some(permit) => {
                let text = format!("no active route covers {src} ({})", DropReason::ForeignSource);
                (permit, TraceOutcome::AntiSpoof, text)
            }
            None => (self.announcement_advice(dst)?, TraceOutcome::NoRoute, format!("no active route leads to {dst}")),
        };
        Some(TraceStep { host: member.to_owned(), step: "path".to_owned(), outcome, text, permit: Some(permit) })
    }

    /// The commands that bring a foreign peer's address into the cluster; `None` for any other address.
    pub(super) fn announcement_advice(&self, address: IpAddr) -> Option<String> {
        let best = self.gossip_view.view.load().rib.why_ip(address).best;
        let claim =
            best.filter(|claim| matches!(claim.owner, PrefixOwner::Foreign(_)) && !claim.prefix.is_default_route())?;

        let config = self.settings.config.load();
        let host = &config.node.name;
        let grant = |prefix: &Prefix| format!("`overlayctl route grant {prefix} {}`", ShellWord(&host));
        let mut announced = config.node.announce.iter().filter(|prefix| !prefix.is_default_route());
        Some(match announced.find(|prefix| prefix.covers(&claim.prefix)) {
            Some(prefix) => format!("{}; `overlayctl route why {prefix}` shows who refuses it", grant(prefix)),
            None => format!("`overlayctl route add {}` on {host}, and {}", claim.prefix, grant(&claim.prefix)),
        })
    }

    /// The change that would permit a packet, where it differs from that for containers.
    pub(super) fn spoke_advice(
        &self,
        tables: &PacketTables,
        packet: &TracedPacket,
        reason: DropReason,
        by: Option<DecidedBy>,
    ) -> Option<String> {
        let TracedPacket { src, dst, .. } = *packet;
        match (reason, by) {
            (DropReason::Transit, _) if tables.spoke(src).is_some() => {
                let beyond =
                    || format!("no rule does: the tunnel leads only into the cluster, so call {dst} without it");
                Some(self.announcement_advice(dst).unwrap_or_else(beyond))
            }
            (DropReason::Transit, _) => {
                let is_in_cluster = !tables.is_outside(dst) || self.packet_path.shared.services.load().is_virtual(dst);
                self.announcement_advice(src).filter(|_| is_in_cluster)
            }
            (_, Some(DecidedBy::Default(DefaultReason::DeviceExpired))) => {
                let mut devices = [src, dst].into_iter().filter_map(|end| tables.policy.devices().get(&end));
                let name = &devices.find(|device| device.is_expired)?.name;
                Some(format!("a later expiry: `overlayctl device set {} --expires 30d`", ShellWord(&name)))
            }
            (_, Some(DecidedBy::Default(DefaultReason::DeviceUnknownToProxy))) => {
                Some("a few seconds' wait, or a running proxy: `overlayctl proxy list`".to_owned())
            }
            _ => None,
        }
    }
}
