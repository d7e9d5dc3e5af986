//! Seals packets with WireGuard, in a pair's main session or in that of their lane.

use std::ops::ControlFlow;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use super::Transmitter;
use super::outgoing::{Inner, Outgoing, padded};
use super::outlet::{DatagramWriter, Framing};
use crate::counters::PathDrop;
use crate::shared::HandshakeMessage;
use crate::wireguard::lanes::{Check, Demand, FlowHash, Label, Message, PortChoice, SendingSession};
use crate::wireguard::order::FlushFirst;
use crate::wireguard::{DATA_OVERHEAD, HANDSHAKE_MAX, SealError};
use crate::worker::turn::{Exit, LaneRoute, LockedPeer};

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
        if sender.handle_packets(lane, packets, now) == Demand::Busy {
            // If the queue is full, the next tick does it.
            let _ = self.shared.handshakes.try_send(HandshakeMessage::Wanted(locked.index));
        }
        Some(lane)
    }

    /// Returns how many packets were sealed, and their bytes.
    pub(super) fn seal_in_main_session(
        &mut self,
        locked: &mut LockedPeer<'_>,
        outgoing: Outgoing<'_>,
        inner: Inner,
        mut lane: Option<u8>,
        now: Instant,
    ) -> (u64, u64) {
        let count = outgoing.count() as u64;
        while let Err(flush_first) = locked.state.order.reserve(&mut self.sender, count) {
            MutexGuard::unlocked(&mut locked.state, || self.wait_for_older(&flush_first));
            if let FlushFirst::Other(batch) = &flush_first {
                locked.state.order.forget(batch);
            }
            locked.usable = locked.state.tunnel.as_ref().is_some_and(|tunnel| tunnel.has_session());
        }

        let Some(exit) = locked.exit() else {
            self.wait_for_session(locked, &outgoing, now);
            return (0, 0);
        };
        let Some(tunnel) = locked.state.tunnel.as_mut() else { return (0, 0) };
        // An older release may have taken over there during the wait.
        if tunnel.lanes.sender.is_none() {
            lane = None;
        }

        self.seal(&exit, Label { lane, ..Label::default() }, outgoing, inner, |packet, out| {
            tunnel.seal(packet, out).inspect_err(|_| locked.usable = false)
        })
    }

    /// The same in a lane's session. No peer may be locked.
    pub(super) fn seal_in_lane_session(
        &mut self,
        route: &LaneRoute,
        lane: &Mutex<SendingSession>,
        outgoing: Outgoing<'_>,
        inner: Inner,
        now: Instant,
    ) -> (u64, u64) {
        let is_from_own_port = self.choose_port(route, inner, outgoing.count(), now);
        self.seal_with(&route.exit, lane, is_from_own_port, outgoing, inner)
    }

    /// Returns whether a lane's packets leave from this worker's own port. It sends a check from there if one is due.
    #[inline]
    pub(super) fn choose_port(&mut self, route: &LaneRoute, inner: Inner, count: usize, now: Instant) -> bool {
        let to = route.exit.is_direct.then_some(route.exit.way.destination.to);
        let PortChoice { is_own, check } = route.sessions.choose_port(self.lane.number, to, count as u32, now);
        if let Some(check) = check {
            self.send_check(route, inner, check);
        }
        is_own
    }

    /// A check is as long as the MTU, because the port may take another path.
    #[cold]
    fn send_check(&mut self, route: &LaneRoute, inner: Inner, check: Check) {
        let family = usize::from(route.exit.way.destination.to.is_ipv6());
        let (Some(lane), Some(listening)) = (route.sessions.get(inner.flow), &self.udp[family]) else { return };
        if self.lane.open_port(family, listening).is_some() {
            let mut padded = Message::Check(check).emit().to_vec();
            padded.resize(inner.mtu.max(padded.len()), 0);
            self.seal_with(&route.exit, lane, true, Outgoing::Packet(&padded), Inner::own(padded.len()));
        }
    }

    #[inline]
    fn seal_with(
        &mut self,
        exit: &Exit,
        lane: &Mutex<SendingSession>,
        is_from_own_port: bool,
        outgoing: Outgoing<'_>,
        inner: Inner,
    ) -> (u64, u64) {
        let mut lane = lane.try_lock().unwrap_or_else(|| self.shared.lock_waits.count(|| lane.lock()));
        while let Err(flush_first) = lane.order.reserve(&mut self.sender, outgoing.count() as u64) {
            MutexGuard::unlocked(&mut lane, || self.wait_for_older(&flush_first));
            if let FlushFirst::Other(batch) = &flush_first {
                lane.order.forget(batch);
            }
        }

        self.seal(exit, Label { is_from_own_port, ..lane.label }, outgoing, inner, |packet, out| {
            lane.session.seal(packet, out)
        })
    }

    /// Pads and seals the packets straight into a socket's batch.
    #[inline]
    fn seal(
        &mut self,
        exit: &Exit,
        label: Label,
        outgoing: Outgoing<'_>,
        inner: Inner,
        mut seal: impl FnMut(&[u8], &mut [u8]) -> Result<usize, SealError>,
    ) -> (u64, u64) {
        let count = outgoing.count() as u64;
        let framing = Framing { exit, label, tos: inner.tos, fragments: outgoing.fragments(inner.mtu) };
        let Some(mut writer) = DatagramWriter::new(&mut self.udp, &mut self.lane.ports, &self.shared, framing) else {
            self.shared.counters.add(PathDrop::NoPath, count);
            return (0, 0);
        };

        let mut packets = 0;
        let mut bytes = 0;
        outgoing.for_each(&mut self.headers, |packet| {
            let len = packet.len();
            let padded = padded(len, inner.mtu);
            let packet = if padded == len {
                packet
            } else {
                self.scratch[..len].copy_from_slice(packet);
                self.scratch[len..padded].fill(0);
                &self.scratch[..padded]
            };

            if let Err(reason) = writer.push((padded + DATA_OVERHEAD).max(HANDSHAKE_MAX), |out| seal(packet, out)) {
                self.shared.counters.add(reason, count - packets);
                return ControlFlow::Break(());
            }

            packets += 1;
            bytes += len as u64;
            ControlFlow::Continue(())
        });
        (packets, bytes)
    }

    /// Lets datagrams with older counters leave first. No lock may be held.
    #[cold]
    fn wait_for_older(&mut self, flush_first: &FlushFirst) {
        self.flush();
        if let FlushFirst::Other(batch) = flush_first {
            // It may be one of this worker's own jobs.
            self.finish_jobs();
            self.shared.lock_waits.count(|| batch.wait());
        }
    }

    fn wait_for_session(&mut self, locked: &mut LockedPeer<'_>, outgoing: &Outgoing<'_>, now: Instant) {
        let mut dropped = 0;
        for i in 0..outgoing.count() {
            let len = outgoing.emit(i, &mut self.scratch);
            dropped += locked.state.queue_pending(&self.scratch[..len], now);
        }
        if dropped > 0 {
            self.shared.counters.add(PathDrop::NoSession, dropped);
        }
        let wanted = HandshakeMessage::Wanted(locked.index);
        locked.state.ask_for_session(now, || self.shared.handshakes.try_send(wanted).is_ok());
    }
}
