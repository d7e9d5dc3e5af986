//! Seals packets with WireGuard, in a pair's main session or in that of their lane.

use std::ops::ControlFlow;
use std::time::Instant;

use overlay_wire::ecn;
use parking_lot::{Mutex, MutexGuard};

use super::outgoing::{InnerInfo, OutgoingPackets, padded};
use super::{SentTotals, Transmitter};
use crate::counters::PathDrop;
use crate::shared::HandshakeMessage;
use crate::underlay::OuterDestination;
use crate::wireguard::lanes::{FlowHash, LaneDemand, LaneLabel, LaneMessage, OwnPortCheck, PortChoice, SendingSession};
use crate::wireguard::order::FlushFirst;
use crate::wireguard::{DATA_OVERHEAD, HANDSHAKE_MAX, SealError};
use crate::worker::context::{LaneRoute, LockedPeer, SendPlan};

impl Transmitter {
    /// The lane of packets that go in the main session, if the peer knows lanes. A busy lane asks for a session of its own.
    #[inline]
    pub(super) fn choose_lane(
        &self,
        locked: &mut LockedPeer<'_>,
        flow: FlowHash,
        packets: usize,
        now: Instant,
    ) -> Option<u8> {
        let sender = locked.state.tunnel.as_mut()?.lanes.sender.as_mut()?;
        let lane = sender.lane(flow)?;
        if sender.handle_packets(lane, packets, now) == LaneDemand::Busy {
            // If the queue is full, the next tick does it.
            let _ = self.shared.handshakes.try_send(HandshakeMessage::Wanted(locked.index));
        }
        Some(lane)
    }

    /// Returns how many packets were sealed, and their bytes.
    pub(super) fn seal_in_main_session(
        &mut self,
        locked: &mut LockedPeer<'_>,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
        mut lane: Option<u8>,
        now: Instant,
    ) -> SentTotals {
        let count = outgoing.count() as u64;
        while let Err(flush_first) = locked.state.order.reserve(&mut self.flush_publisher, count) {
            MutexGuard::unlocked(&mut locked.state, || self.wait_for_older(&flush_first));
            if let FlushFirst::Other(batch) = &flush_first {
                locked.state.order.forget(batch);
            }
            locked.usable = locked.state.tunnel.as_ref().is_some_and(|tunnel| tunnel.has_session());
        }

        let Some(plan) = locked.send_plan() else {
            self.wait_for_session(locked, &outgoing, now);
            return SentTotals::NONE;
        };
        let Some(tunnel) = locked.state.tunnel.as_mut() else { return SentTotals::NONE };
        // Another process may have taken over there during the wait, and its number of workers is not known yet.
        if tunnel.lanes.sender.is_none() {
            lane = None;
        }

        self.seal(&plan, LaneLabel { lane, ..LaneLabel::default() }, outgoing, inner, |packet, out| {
            tunnel.seal(packet, out).inspect_err(|_| locked.usable = false)
        })
    }

    /// Returns whether a lane's packets leave from this worker's own port. It sends a check from there if one is due.
    #[inline]
    pub(super) fn choose_port(
        &mut self,
        route: &LaneRoute,
        lane: &Mutex<SendingSession>,
        inner: InnerInfo,
        packets: usize,
        now: Instant,
    ) -> bool {
        let to = route.send_plan.is_direct.then_some(route.send_plan.path.destination.to);
        let PortChoice { is_own, check } = route.sessions.choose_port(self.lane.number, to, packets as u32, now);
        if let Some(check) = check {
            self.send_check(route, lane, check, inner.mtu);
        }
        is_own
    }

    /// A check is as long as the MTU, because the port may take another path.
    #[cold]
    fn send_check(&mut self, route: &LaneRoute, lane: &Mutex<SendingSession>, check: OwnPortCheck, inner_mtu: usize) {
        let family = usize::from(route.send_plan.path.destination.to.is_ipv6());
        if self.udp[family].as_ref().is_some_and(|listening| self.lane.open_port(family, listening).is_some()) {
            let mut padded = LaneMessage::Check(check).emit().to_vec();
            padded.resize(inner_mtu.max(padded.len()), 0);
            self.seal_in_lane_session(
                route,
                lane,
                true,
                OutgoingPackets::Packet(&padded),
                InnerInfo::own(padded.len()),
            );
        }
    }

    /// Seals in a lane's session, and returns how many packets and bytes. No peer may be locked.
    pub(super) fn seal_in_lane_session(
        &mut self,
        route: &LaneRoute,
        lane: &Mutex<SendingSession>,
        is_from_own_port: bool,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
    ) -> SentTotals {
        let mut lane = lane.try_lock().unwrap_or_else(|| self.shared.lock_waits.count(|| lane.lock()));
        while let Err(flush_first) = lane.order.reserve(&mut self.flush_publisher, outgoing.count() as u64) {
            MutexGuard::unlocked(&mut lane, || self.wait_for_older(&flush_first));
            if let FlushFirst::Other(batch) = &flush_first {
                lane.order.forget(batch);
            }
        }

        let label = LaneLabel { is_from_own_port, ..lane.label };
        self.seal(&route.send_plan, label, outgoing, inner, |packet, out| lane.session.seal(packet, out))
    }

    /// Pads and seals the packets straight into a socket's batch.
    #[inline]
    fn seal(
        &mut self,
        plan: &SendPlan,
        mut label: LaneLabel,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
        mut seal: impl FnMut(&[u8], &mut [u8]) -> Result<usize, SealError>,
    ) -> SentTotals {
        let count = outgoing.count() as u64;
        let destination = OuterDestination { tos: ecn::encapsulate(inner.tos), ..plan.path.destination };
        let sockets = if label.is_from_own_port { &mut self.lane.ports } else { &mut self.udp };
        let Some(socket) = &mut sockets[usize::from(destination.to.is_ipv6())] else {
            self.shared.counters.add(PathDrop::NoPath, count);
            return SentTotals::NONE;
        };
        // Relays and streams join the datagrams of all lanes, so these keep their order only with a single worker.
        if !plan.is_direct {
            label.lane = None;
        }
        socket.batch.set_lane(label.lane);

        let in_front = plan.path.in_front().len();
        let fragments = outgoing.fragments(inner.mtu);
        let mut packets = 0;
        let mut bytes = 0;
        outgoing.for_each(&mut self.header_scratch, |packet| {
            let len = packet.len();
            let padded = padded(len, inner.mtu);
            let packet = if padded == len {
                packet
            } else {
                self.scratch[..len].copy_from_slice(packet);
                self.scratch[len..padded].fill(0);
                &self.scratch[..padded]
            };

            let Some(out) = socket.reserve(in_front + (padded + DATA_OVERHEAD).max(HANDSHAKE_MAX), &self.shared) else {
                self.shared.counters.add(PathDrop::UnderlayFull, count - packets);
                return ControlFlow::Break(());
            };
            let (front, datagram) = out.split_at_mut(in_front);
            if let Some(header) = &plan.path.header {
                front.copy_from_slice(header);
            }
            let Ok(sealed) = seal(packet, datagram) else {
                self.shared.counters.add(PathDrop::NoSession, count - packets);
                return ControlFlow::Break(());
            };
            label.write(datagram);
            socket.commit(in_front + sealed, &destination, fragments, plan.sending);

            packets += 1;
            bytes += len as u64;
            ControlFlow::Continue(())
        });
        SentTotals { packets, bytes }
    }

    /// Lets datagrams with older counters leave first. No lock may be held.
    #[cold]
    fn wait_for_older(&mut self, flush_first: &FlushFirst) {
        self.flush();
        if let FlushFirst::Other(batch) = flush_first {
            self.shared.lock_waits.count(|| batch.wait());
        }
    }

    fn wait_for_session(&mut self, locked: &mut LockedPeer<'_>, outgoing: &OutgoingPackets<'_>, now: Instant) {
        let mut dropped = 0;
        for i in 0..outgoing.count() {
            let len = outgoing.emit(i, &mut self.scratch);
            dropped += locked.state.queue_pending(&self.scratch[..len], now);
        }
        if dropped > 0 {
            self.shared.counters.add(PathDrop::NoSession, dropped);
        }
        let request = HandshakeMessage::Wanted(locked.index);
        locked.state.ask_for_session(now, || self.shared.handshakes.try_send(request).is_ok());
    }
}
