//! The handshake thread: WireGuard handshakes, lanes, AES keys and timers of every peer, off the packet path.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use overlay_wire::PeerIndex;
use parking_lot::MutexGuard;

use crate::counters::PathDrop;
use crate::peers::{PeerState, SendPath, TunnelPeer, TunnelPeerKind};
use crate::shared::{HandshakeMessage, ReceivedDatagram, SharedRef};
use crate::sibling::{SiblingMessage, SiblingMessageKind};
use crate::snapshot::{PathPeer, Snapshot};
use crate::underlay::socket::steer_lanes;
use crate::underlay::{OuterDestination, OuterFragments, SendBatch};
use crate::wireguard::lanes::LocalLanes;
use crate::wireguard::{
    DATA_OVERHEAD, HANDSHAKE_MAX, HandshakeGuard, HandshakeVerdict, PublicKeyBytes, WireguardKeyPair, receiver_index,
};
use crate::worker::{inner_mtu, needs_fragments};

/// How often every tunnel's timers run; the engine wants at most 250 ms.
const TICK: Duration = Duration::from_millis(200);
/// The interval while only timers of several seconds run.
const SLOW_TICK: Duration = Duration::from_secs(1);
/// How long a message keeps the ticks quick.
const QUICK_FOR: Duration = Duration::from_secs(2);
/// Room for handshake messages and pending packets of one iteration.
const SEND_BYTES: usize = 512 << 10;
/// Messages about lanes for one peer in an iteration, so that it cannot keep the thread to itself.
const LANE_MESSAGES: usize = 128;

/// The thread's state.
pub struct HandshakeThread {
    shared: SharedRef,
    guard: HandshakeGuard,
    /// The guard for the key that devices know.
    device_guard: Option<HandshakeGuard>,
    local: LocalLanes,
    messages: Receiver<HandshakeMessage>,
    sockets: [Option<Arc<OwnedFd>>; 2],
    batch: SendBatch,
    sealed: Box<[u8]>,
}

impl HandshakeThread {
    /// Assembles the thread's state. `sockets` are the UDP sockets of IPv4 and IPv6.
    #[must_use]
    pub fn new(
        shared: SharedRef,
        keys: WireguardKeyPair,
        messages: Receiver<HandshakeMessage>,
        sockets: [Option<Arc<OwnedFd>>; 2],
    ) -> Self {
        Self {
            guard: HandshakeGuard::new(keys, Instant::now()),
            device_guard: None,
            local: LocalLanes::new(1),
            shared,
            messages,
            sockets,
            batch: SendBatch::new(SEND_BYTES, false),
            sealed: vec![0; 65_535 + DATA_OVERHEAD].into_boxed_slice(),
        }
    }

    /// Sets the number of workers, over which members spread their packets.
    #[must_use]
    pub fn with_workers(self, workers: usize) -> Self {
        Self { local: LocalLanes::new(workers), ..self }
    }

    /// Sets this host's keys towards devices.
    #[must_use]
    pub fn with_device_keys(self, keys: WireguardKeyPair) -> Self {
        Self { device_guard: Some(HandshakeGuard::new(keys, Instant::now())), ..self }
    }

    /// Runs until it is stopped.
    pub fn run(mut self) {
        let (mut next_tick, mut quick_until) = (Instant::now() + TICK, Instant::now() + QUICK_FOR);
        loop {
            let wait = next_tick.saturating_duration_since(Instant::now());
            match self.messages.recv_timeout(wait) {
                Ok(message) => {
                    let shared = self.shared.clone();
                    let snapshot = shared.snapshot.load();
                    let now = Instant::now();
                    (next_tick, quick_until) = (next_tick.min(now + TICK), now + QUICK_FOR);
                    match message {
                        HandshakeMessage::Received(datagram) => self.received(&snapshot, &datagram, now),
                        HandshakeMessage::Wanted(index) => self.handle_session_request(&snapshot, index, now),
                        HandshakeMessage::Renew(index) => {
                            snapshot.peer(index).into_iter().for_each(|it| self.renew(it, now))
                        }
                        HandshakeMessage::RenewAll => {
                            // A successor that failed may have left its own steering on the sockets.
                            steer_lanes(&self.sockets, self.local.workers.into());
                            snapshot.peers.iter().for_each(|path| self.renew(path, now));
                        }
                        HandshakeMessage::Confirm => snapshot.peers.iter().for_each(|path| self.confirm(path, now)),
                        HandshakeMessage::Stop => return,
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let now = Instant::now();
            if now >= next_tick {
                let shared = self.shared.clone();
                let snapshot = shared.snapshot.load();
                for path in &snapshot.peers {
                    self.tick(&snapshot, path, now);
                }
                let allows_slow_tick =
                    now > quick_until && snapshot.peers.iter().all(|path| path.peer.state.lock().allows_slow_tick());
                next_tick = now + if allows_slow_tick { SLOW_TICK } else { TICK };
            }
            self.flush();
        }
    }

    fn received(&mut self, snapshot: &Snapshot, datagram: &ReceivedDatagram, now: Instant) {
        // The successor checks its responses itself. Here a large cluster's would pass for a flood.
        if let Some(sibling) = &*self.shared.sibling.load()
            && let Some(receiver) = receiver_index(&datagram.bytes).map(|index| index >> 8)
            && !snapshot.by_receiver.contains_key(&receiver)
        {
            sibling.send(SiblingMessage {
                content: SiblingMessageKind::Response,
                tos: 0,
                receiver,
                bytes: &datagram.bytes,
            });
            return;
        }
        let (mut out, header) = ([0; HANDSHAKE_MAX], datagram.answer_header);
        let back =
            SendPath { destination: OuterDestination { to: datagram.from, source: datagram.local, tos: 0 }, header };
        let mut admission = self.guard.admit(datagram.from, &datagram.bytes, now, &mut out);
        let is_from_device = admission == HandshakeVerdict::WRONG_KEY;
        if is_from_device && let Some(guard) = &mut self.device_guard {
            admission = guard.admit(datagram.from, &datagram.bytes, now, &mut out);
        }
        let path = match admission {
            HandshakeVerdict::Initiation(public) if is_from_device => {
                snapshot.peers.iter().find(|path| path.peer.kind == TunnelPeerKind::Device(public))
            }
            HandshakeVerdict::Initiation(public) => by_key(snapshot, &public),
            HandshakeVerdict::Answer(index) => snapshot.by_receiver.get(&index).and_then(|index| snapshot.peer(*index)),
            HandshakeVerdict::Cookie(len) => {
                self.send(&back, &out[..len]);
                return;
            }
            HandshakeVerdict::Drop(_) => {
                self.shared.counters.add(PathDrop::Handshake, 1);
                return;
            }
        };
        let Some(path) = path else {
            self.shared.counters.add(PathDrop::Handshake, 1);
            return;
        };
        let mut state = path.peer.state.lock();
        let Some(tunnel) = state.tunnel.as_mut() else {
            self.shared.counters.add(PathDrop::Handshake, 1);
            return;
        };
        let outcome = tunnel.handle_handshake(&datagram.bytes, now, &mut out);
        // An initiator's address is learned only from its first data packet.
        if outcome.is_answer {
            if header.is_none() {
                TunnelPeer::learn_path(&mut state, datagram.from, datagram.local);
            }
        } else if !outcome.authenticated && datagram.bytes.first() != Some(&3) {
            self.shared.counters.add(PathDrop::Handshake, 1);
        }
        if let Some(len) = outcome.reply {
            self.send(&back, &out[..len]);
        }
        if outcome.established {
            tracing::debug!(peer = %path.peer.name, endpoint = %datagram.from, "session established");
            let mtu = inner_mtu(snapshot, path.peer.index);
            self.send_pending(path, mtu, &mut state, now);
        }
        self.send_aes(&mut state, now);
        self.send_lanes(path, &mut state, now);
    }

    /// Runs the timers and handshakes of a member's lanes, and sends their messages.
    fn send_lanes(&mut self, path: &PathPeer, state: &mut MutexGuard<'_, PeerState>, now: Instant) {
        let is_unused = state.tunnel.as_ref().is_none_or(|tunnel| tunnel.lanes.is_unused());
        // A hello would keep the session of a plain pair alive.
        if !matches!(path.peer.kind, TunnelPeerKind::Member(_)) || is_unused && !path.encapsulation.is_encrypted() {
            return;
        }

        for _ in 0..LANE_MESSAGES {
            let (Some(send_path), Some(tunnel)) = (state.send_path(), state.tunnel.as_mut()) else { return };
            let Some(datagram) = tunnel.poll_lanes(&self.local, now) else { return };
            self.send(&send_path, &datagram);
            // Workers wait for one handshake at most.
            MutexGuard::bump(state);
        }
    }

    /// Runs the timers of the AES keys, and sends their messages.
    fn send_aes(&mut self, state: &mut PeerState, now: Instant) {
        let (send_path, mut out) = (state.send_path(), [0; HANDSHAKE_MAX]);
        while let Some(len) = state.tunnel.as_mut().and_then(|tunnel| tunnel.poll_aes(now, &mut out)) {
            send_path.iter().for_each(|send_path| self.send(send_path, &out[..len]));
        }
    }

    /// Drops packets that waited too long for a session.
    fn drop_aged(&self, state: &mut PeerState, now: Instant) {
        let dropped = state.drop_aged(now);
        if dropped > 0 {
            self.shared.counters.add(PathDrop::NoSession, dropped);
        }
    }

    fn send_pending(&mut self, path: &PathPeer, inner_mtu: usize, state: &mut PeerState, now: Instant) {
        let Some(send_path) = state.send_path() else { return };
        self.drop_aged(state, now);
        let (mut packets, mut bytes) = (0, 0);
        while let Some(mut packet) = state.pop_pending() {
            let len = packet.len();
            let fits = len <= inner_mtu;
            let fragments = if fits { OuterFragments::Never } else { needs_fragments(packet.first().copied(), len) };
            packet.resize(len.next_multiple_of(16).min(inner_mtu.max(len)), 0);
            let Some(tunnel) = state.tunnel.as_mut() else { return };
            let Ok(sealed) = tunnel.seal(&packet, &mut self.sealed) else { return };
            push(&mut self.batch, &self.sockets, &self.sealed[..sealed], &send_path, fragments);
            packets += 1;
            bytes += len as u64;
        }
        if let Some(tunnel) = state.tunnel.as_mut() {
            while let Some(len) = tunnel.take_queued(&mut self.sealed) {
                push(&mut self.batch, &self.sockets, &self.sealed[..len], &send_path, OuterFragments::Never);
            }
        }
        if packets > 0 {
            path.peer.counters.sent(packets, bytes);
        }
    }

    fn handle_session_request(&mut self, snapshot: &Snapshot, index: PeerIndex, now: Instant) {
        let Some(path) = snapshot.peer(index) else { return };
        let mut state = path.peer.state.lock();
        self.send_lanes(path, &mut state, now);
        let state = &mut *state;
        let (Some(send_path), Some(tunnel)) = (state.send_path(), state.tunnel.as_mut()) else { return };
        if tunnel.has_session() {
            self.send_pending(path, inner_mtu(snapshot, path.peer.index), state, now);
            return self.send_aes(state, now);
        }
        let mut out = [0; HANDSHAKE_MAX];
        if let Some(len) = tunnel.initiate(now, &mut out) {
            self.send(&send_path, &out[..len]);
        }
    }

    fn renew(&mut self, path: &PathPeer, now: Instant) {
        let (state, mut out) = (&mut *path.peer.state.lock(), [0; HANDSHAKE_MAX]);
        let (Some(send_path), Some(tunnel)) = (state.send_path(), state.tunnel.as_mut()) else { return };
        let is_in_use =
            tunnel.has_session() || tunnel.last_handshake().is_none() && self.shared.sibling.load().is_some();
        if let Some(len) = is_in_use.then(|| tunnel.renew(now, &mut out)).flatten() {
            self.send(&send_path, &out[..len]);
        }
    }

    fn confirm(&mut self, path: &PathPeer, now: Instant) {
        let (mut state, mut out) = (path.peer.state.lock(), [0; HANDSHAKE_MAX]);
        let send_path = state.send_path();
        let tunnel = state.tunnel.as_mut().filter(|tunnel| tunnel.has_session());
        let (Some(len), Some(send_path)) = (tunnel.and_then(|it| it.seal(&[], &mut out).ok()), send_path) else {
            return;
        };
        self.send(&send_path, &out[..len]);
        self.send_lanes(path, &mut state, now);
        drop(state);
        // Other implementations forget an unconfirmed session at the next handshake, which the predecessor may have made meanwhile.
        if !matches!(path.peer.kind, TunnelPeerKind::Member(_)) {
            self.renew(path, now);
        }
    }

    fn tick(&mut self, snapshot: &Snapshot, path: &PathPeer, now: Instant) {
        let mut state = path.peer.state.lock();
        self.send_lanes(path, &mut state, now);
        let state = &mut *state;
        self.drop_aged(state, now);
        self.send_aes(state, now);
        let (Some(send_path), Some(tunnel)) = (state.send_path(), state.tunnel.as_mut()) else { return };
        let mut out = [0; HANDSHAKE_MAX];
        if let Some(len) = tunnel.tick(now, &mut out) {
            self.send(&send_path, &out[..len]);
        }
        // A responder learns only with the first data packet that it may send.
        if tunnel.has_session() {
            self.send_pending(path, inner_mtu(snapshot, path.peer.index), state, now);
        }
    }

    fn send(&mut self, send_path: &SendPath, bytes: &[u8]) {
        push(&mut self.batch, &self.sockets, bytes, send_path, OuterFragments::Never);
    }

    fn flush(&mut self) {
        // One batch serves both families in turn: `push` flushes when the family changes.
        flush(&mut self.batch, &self.sockets);
    }
}

fn by_key<'s>(snapshot: &'s Snapshot, public: &PublicKeyBytes) -> Option<&'s PathPeer> {
    snapshot.peers.iter().filter(|path| !matches!(path.peer.kind, TunnelPeerKind::Device(_))).find(|path| {
        matches!(&path.peer.kind, TunnelPeerKind::ForeignWireguard(key) if key == public)
            || path.peer.state.lock().public_key.as_ref() == Some(public)
    })
}

pub(crate) fn push(
    batch: &mut SendBatch,
    sockets: &[Option<Arc<OwnedFd>>; 2],
    bytes: &[u8],
    send_path: &SendPath,
    fragments: OuterFragments,
) {
    let (destination, wrapped) = (&send_path.destination, send_path.header.map(|header| [&header[..], bytes].concat()));
    let bytes = wrapped.as_deref().unwrap_or(bytes);
    if batch.family().is_some_and(|v6| v6 != destination.to.is_ipv6()) || !batch.push(bytes, destination, fragments) {
        flush(batch, sockets);
        batch.push(bytes, destination, fragments);
    }
}

pub(crate) fn flush(batch: &mut SendBatch, sockets: &[Option<Arc<OwnedFd>>; 2]) {
    if let Some(v6) = batch.family() {
        if let Some(fd) = &sockets[usize::from(v6)] {
            batch.flush(fd.as_raw_fd());
        }
        // A full socket leaves only handshake messages and pending packets, which are repeated or given up.
        batch.clear();
    }
}

impl std::fmt::Debug for HandshakeThread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HandshakeThread").field("front", &self.guard).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::ForwarderState;

    #[test]
    fn packets_for_a_peer_that_is_never_reached_are_dropped_and_counted() {
        let now = Instant::now();
        let shared = ForwarderState::alone(now);
        let (_, messages) = crossbeam_channel::bounded(1);
        let mut thread =
            HandshakeThread::new(shared.clone(), WireguardKeyPair::from_secret([1; 32]), messages, [None, None]);
        // Neither its key nor its address is known.
        let peer = TunnelPeer::new(PeerIndex(0), TunnelPeerKind::ForeignWireguard([2; 32]), "h2".to_owned(), 1);
        let (path, snapshot) = (PathPeer::of(peer), Snapshot::default());
        assert_eq!(path.peer.state.lock().queue_pending(&[0; 20], now), 0);
        for (seconds, dropped) in [(1, 0), (2, 1), (3, 1)] {
            thread.tick(&snapshot, &path, now + Duration::from_secs(seconds));
            let counted = shared.counters.all().find(|(reason, _)| *reason == PathDrop::NoSession);
            assert_eq!(counted, Some((PathDrop::NoSession, dropped)));
        }
        assert_eq!(path.peer.state.lock().pop_pending(), None);
    }
}
