//! Sorts the datagrams of the UDP port, and opens those that carry packets. Handshakes and gossip go to their threads.

use std::num::NonZeroU8;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::gossip::envelope::MAX_DATAGRAM_BYTES;
use overlay_wire::lanes::{self, DataHeader};
use overlay_wire::relay::{self, RelayHeader, RelayLeg};
use parking_lot::MutexGuard;

use crate::aes::{AesOpenError, OpeningKeys};
use crate::counters::PathDrop;
use crate::peers::TunnelPeer;
use crate::shared::{ForwarderState, HandshakeMessage, ReceivedDatagram};
use crate::sibling::{SiblingMessage, SiblingMessageKind};
use crate::underlay::{OuterDestination, UdpMessage};
use crate::wireguard::lanes::ReceivingSession;
use crate::wireguard::{OpenedPacket, WireguardOpenError, message_kind, receiver_index};
use crate::worker::context::BatchContext;
use crate::worker::progress::ReceiveProgress;
use crate::worker::relay::send_on;
use crate::worker::transmit::Transmitter;

/// The place of an opened packet.
#[derive(Debug)]
pub(super) enum PacketLocation {
    /// At the start of the caller's buffer, with this length.
    InBuffer(usize),
    /// Within its datagram.
    InPlace(Range<usize>),
}

/// Whether a datagram's source address is that of its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ArrivalPath {
    Direct,
    Relayed,
}

/// A lane's session, with the state that was read under its peer's lock.
struct CachedLane {
    number: NonZeroU8,
    session: ReceivingSession,
    path: Option<OuterDestination>,
}

/// The lane of the sender's last datagram, and the start of the message that held it.
#[derive(Clone, Copy)]
struct LastLane {
    message: usize,
    lane: Option<u8>,
}

/// The state of one batch. Consecutive datagrams of a peer share one lookup and one update of its counters.
pub(super) struct Unsealer<'s> {
    shared: &'s ForwarderState,
    progress: &'s ReceiveProgress,
    pub(super) context: BatchContext<'s>,
    /// The sender of the last datagram, and its packets and bytes that are not counted yet.
    sender: Option<&'s TunnelPeer>,
    uncounted: (u64, u64),
    /// The AES keys that were used last, with their index.
    keys: Option<(u32, Arc<OpeningKeys>)>,
    /// The sender's lane that was used last.
    lane: Option<CachedLane>,
    last_lane: Option<LastLane>,
}

impl<'s> Unsealer<'s> {
    pub(super) fn new(shared: &'s ForwarderState, progress: &'s ReceiveProgress, context: BatchContext<'s>) -> Self {
        Self { shared, progress, context, sender: None, uncounted: (0, 0), keys: None, lane: None, last_lane: None }
    }

    /// Handles one datagram of a message. Returns its packet and the sender, if it has one.
    #[inline]
    pub(super) fn take(
        &mut self,
        datagram: &mut [u8],
        message: &UdpMessage,
        buffer: &mut [u8],
        out: &mut Transmitter,
    ) -> Option<(&'s TunnelPeer, PacketLocation)> {
        let (at, arrival) =
            if is_data(datagram) { (0, ArrivalPath::Direct) } else { self.sort(datagram, message, out)? };
        let datagram = &mut datagram[at..];
        let Some(header) = DataHeader::parse(datagram) else {
            return self.open_wireguard(datagram, arrival, message, buffer, out);
        };
        let (peer, len) = self.open_aes(&header, (datagram, arrival), message)?;
        Some((peer, PacketLocation::InPlace(at + lanes::HEADER_BYTES..at + lanes::HEADER_BYTES + len)))
    }

    /// Counts the bytes of the packet that was taken last.
    #[inline]
    pub(super) fn count_bytes(&mut self, len: usize) {
        self.uncounted.1 += len as u64;
    }

    /// Passes on a datagram that is not a data packet. If a relay has wrapped one for this host, returns where it begins.
    fn sort(&mut self, datagram: &[u8], message: &UdpMessage, out: &mut Transmitter) -> Option<(usize, ArrivalPath)> {
        let is_sealed = |inner: &[u8]| message_kind(inner).is_some() || is_data(inner);
        match RelayHeader::parse(datagram).ok().filter(|(_, inner)| is_sealed(inner)) {
            Some((header, inner)) if header.leg == RelayLeg::ToRelay => {
                send_on(self.shared, &mut self.context, (&header, inner), message, out);
            }
            Some((header, inner)) => match self.context.snapshot.relaying.table.accept(&header) {
                None => self.shared.counters.add(PathDrop::RelayRefused, 1),
                Some(_) if is_data(inner) => return Some((relay::HEADER_BYTES, ArrivalPath::Relayed)),
                Some(answer) => {
                    self.pass_handshake(ReceivedDatagram {
                        answer_header: Some(answer.emit()),
                        ..copy(inner, message)
                    });
                }
            },
            None if message_kind(datagram).is_some() => self.pass_handshake(copy(datagram, message)),
            None if datagram.first().is_none_or(|kind| *kind <= lanes::DATA) => {
                self.shared.counters.add(PathDrop::Malformed, 1);
            }
            None if self.shared.gossip.try_send(copy(datagram, message)).is_ok() => {}
            None => self.shared.counters.add(PathDrop::GossipQueue, 1),
        }
        None
    }

    fn pass_handshake(&self, datagram: ReceivedDatagram) {
        if self.shared.handshakes.try_send(HandshakeMessage::Received(datagram)).is_err() {
            self.shared.counters.add(PathDrop::HandshakeQueue, 1);
        }
    }

    /// The peer that a datagram's index names.
    #[inline]
    fn sender(&mut self, index: u32, datagram: &[u8], message: &UdpMessage) -> Option<&'s TunnelPeer> {
        if self.sender.is_none_or(|peer| peer.receiver != index >> 8) {
            self.update_counters();
            self.last_lane = None;
            self.lane = None;
            let snapshot = self.context.snapshot;
            let path = snapshot.by_receiver.get(&(index >> 8)).and_then(|peer| snapshot.peer(*peer));
            self.sender = path.map(|path| &*path.peer);
            if path.is_none() {
                pass_to_predecessor(self.shared, index, datagram, message.tos);
            }
        }
        self.sender
    }

    fn update_counters(&mut self) {
        if let (Some(peer), (packets @ 1.., bytes)) = (self.sender, std::mem::take(&mut self.uncounted)) {
            peer.counters.received(packets, bytes, self.shared.millis(self.context.now));
        }
    }

    #[inline]
    fn open_wireguard(
        &mut self,
        datagram: &mut [u8],
        arrival: ArrivalPath,
        message: &UdpMessage,
        buffer: &mut [u8],
        out: &mut Transmitter,
    ) -> Option<(&'s TunnelPeer, PacketLocation)> {
        let peer = self.sender(receiver_index(datagram).unwrap_or(0), datagram, message)?;
        let label = peer.take_label(datagram);
        let opened = match label.session {
            Some(number) => self.open_in_lane(peer, number, datagram, buffer),
            None => self.open_in_main_session(peer, datagram, arrival, buffer, out),
        };
        let opened = opened.inspect_err(|error| self.shared.counters.add(drop_reason(*error), 1)).ok()?;

        if label.is_from_own_port {
            if opened.len == 0 {
                self.answer_check(peer);
            }
        } else if opened.newest && arrival == ArrivalPath::Direct {
            self.learn_path(peer, message);
        }
        let last_lane = LastLane { message: message.bytes.start, lane: label.lane };
        if self
            .last_lane
            .replace(last_lane)
            .is_some_and(|last| last.message == last_lane.message && last.lane != last_lane.lane)
        {
            self.report_joined_lanes(peer);
        }
        self.uncounted.0 += 1;
        (opened.len > 0).then_some((peer, PacketLocation::InBuffer(opened.len)))
    }

    #[inline]
    fn open_in_main_session(
        &mut self,
        peer: &TunnelPeer,
        datagram: &[u8],
        arrival: ArrivalPath,
        buffer: &mut [u8],
        out: &mut Transmitter,
    ) -> Result<OpenedPacket, WireguardOpenError> {
        let now = self.context.now;
        let waits = &self.shared.lock_waits;
        let locked = self.context.lock_peer(peer.index, waits).ok_or(WireguardOpenError::NoSession)?;
        let must_wait = arrival == ArrivalPath::Direct
            && locked
                .state
                .tunnel
                .as_ref()
                .is_some_and(|tunnel| tunnel.would_overrun(datagram) && tunnel.lanes.may_wait(now));
        if must_wait {
            MutexGuard::unlocked(&mut locked.state, || {
                // Another worker may be waiting for this one's batch.
                out.flush();
                waits.count(|| self.progress.wait_for_others());
            });
        }

        let tunnel = locked.state.tunnel.as_mut().ok_or(WireguardOpenError::NoSession)?;
        let opened = tunnel.open(datagram, buffer);
        if must_wait && opened.is_err() {
            tunnel.lanes.handle_forgery(now);
        }

        let opened = opened?;
        if opened.len == 0 && (tunnel.lanes.is_due() || tunnel.aes.is_due(Instant::now())) {
            wake_handshakes(self.shared, peer);
        }
        // A responder's first session becomes usable with the first packet opened.
        locked.usable = true;
        Ok(opened)
    }

    #[inline]
    fn open_in_lane(
        &mut self,
        peer: &TunnelPeer,
        number: NonZeroU8,
        datagram: &[u8],
        buffer: &mut [u8],
    ) -> Result<OpenedPacket, WireguardOpenError> {
        self.context.unlock_peer();
        if self.lane.as_ref().is_none_or(|lane| lane.number != number) {
            let state = peer.lock(&self.shared.lock_waits);
            let session = state.tunnel.as_ref().and_then(|tunnel| tunnel.lanes.receiver.session(number));
            self.lane = session.map(|session| CachedLane { number, session: Arc::clone(session), path: state.path });
        }

        self.lane.as_ref().ok_or(WireguardOpenError::NoSession)?.session.lock().open(datagram, buffer)
    }

    /// Has the check answered that the last lane's session has just opened, if there is one.
    #[cold]
    fn answer_check(&mut self, peer: &TunnelPeer) {
        self.context.unlock_peer();
        let Some(check) = self.lane.as_ref().and_then(|lane| lane.session.lock().check.take()) else { return };

        if let Some(tunnel) = &mut peer.lock(&self.shared.lock_waits).tunnel {
            tunnel.lanes.handle_check(check);
        }
        wake_handshakes(self.shared, peer);
    }

    #[cold]
    fn report_joined_lanes(&mut self, peer: &TunnelPeer) {
        let now = self.context.now;
        let Some(locked) = self.context.lock_peer(peer.index, &self.shared.lock_waits) else { return };
        if locked.state.tunnel.as_mut().is_some_and(|tunnel| tunnel.lanes.handle_joined(now)) {
            tracing::warn!(peer = %peer.name,
        cause = "an old kernel ignores the TTL when it coalesces datagrams, or a firewall rewrites it",
        "one worker receives all packets of this peer");
            wake_handshakes(self.shared, peer);
        }
    }

    /// Follows a peer to the source of its newest datagram.
    #[inline]
    fn learn_path(&mut self, peer: &TunnelPeer, message: &UdpMessage) {
        let known = self.lane.as_ref().and_then(|lane| lane.path);
        if known.is_some_and(|path| path.to == message.from && path.source == message.local) {
            return;
        }

        self.lane = None;
        if let Some(locked) = self.context.lock_peer(peer.index, &self.shared.lock_waits) {
            TunnelPeer::learn_path(&mut locked.state, message.from, message.local);
        }
    }

    #[inline]
    fn open_aes(
        &mut self,
        header: &DataHeader,
        (datagram, arrival): (&mut [u8], ArrivalPath),
        message: &UdpMessage,
    ) -> Option<(&'s TunnelPeer, usize)> {
        let (shared, peer) = (self.shared, self.sender(header.index, datagram, message)?);
        self.context.unlock_peer();
        if self.keys.as_ref().is_none_or(|(index, _)| *index != header.index) {
            let state = peer.lock(&shared.lock_waits);
            let keys = state.tunnel.as_ref().and_then(|tunnel| tunnel.aes.opening_keys(header.index));
            self.keys = keys.map(|keys| (header.index, Arc::clone(keys)));
        }
        let opened = self.keys.as_ref().map_or(Err(AesOpenError::NoKey), |(_, keys)| keys.open(header, datagram));
        let reason = |error: &AesOpenError| match error {
            AesOpenError::NoKey => PathDrop::UnknownSession,
            AesOpenError::Authentication => PathDrop::Authentication,
            AesOpenError::Replay => PathDrop::Replay,
        };
        let opened = opened.inspect_err(|error| shared.counters.add(reason(error), 1)).ok()?;
        if opened.len == 0 {
            peer.lock(&shared.lock_waits).tunnel.as_mut()?.aes.handle_check(header);
            wake_handshakes(shared, peer);
            return None;
        }
        if opened.newest && arrival == ArrivalPath::Direct {
            let mut state = peer.lock(&shared.lock_waits);
            if state.tunnel.as_ref().is_some_and(|tunnel| tunnel.aes.is_newest(header)) {
                TunnelPeer::learn_path(&mut state, message.from, message.local);
            }
        }
        self.uncounted.0 += 1;
        Some((peer, opened.len))
    }
}

impl Drop for Unsealer<'_> {
    fn drop(&mut self) {
        self.update_counters();
    }
}

fn drop_reason(error: WireguardOpenError) -> PathDrop {
    match error {
        WireguardOpenError::NoSession => PathDrop::UnknownSession,
        WireguardOpenError::Authentication => PathDrop::Authentication,
        WireguardOpenError::Replay | WireguardOpenError::CounterLimit => PathDrop::Replay,
        WireguardOpenError::Malformed | WireguardOpenError::OutputTooShort => PathDrop::Malformed,
    }
}

#[inline]
fn is_data(datagram: &[u8]) -> bool {
    message_kind(datagram) == Some(4) || DataHeader::parse(datagram).is_some()
}

/// Has the handshake thread send a peer's messages about AES keys and lanes now. If its queue is full, they go with its next tick.
#[cold]
fn wake_handshakes(shared: &ForwarderState, peer: &TunnelPeer) {
    let _ = shared.handshakes.try_send(HandshakeMessage::Wanted(peer.index));
}

/// Passes on a datagram of an unknown session if that is the predecessor's, and drops it otherwise.
#[cold]
fn pass_to_predecessor(shared: &ForwarderState, index: u32, datagram: &[u8], tos: u8) {
    let (sibling, receiver) = (shared.sibling.load(), index >> 8);
    let sibling = sibling.as_ref().filter(|sibling| sibling.peer(receiver).is_some());
    if !sibling.is_some_and(|it| {
        it.send(SiblingMessage { content: SiblingMessageKind::Sealed, tos, receiver, bytes: datagram })
    }) {
        shared.counters.add(PathDrop::UnknownSession, 1);
    }
}

/// Copies an unauthenticated datagram for another thread. No handshake or gossip is longer than [`MAX_DATAGRAM_BYTES`], so one more
/// byte is enough for the reader to refuse it, and a stranger cannot fill the queues with 64 KiB each.
pub(super) fn copy(datagram: &[u8], message: &UdpMessage) -> ReceivedDatagram {
    let kept = datagram.get(..=MAX_DATAGRAM_BYTES).unwrap_or(datagram);
    ReceivedDatagram { from: message.from, local: message.local, answer_header: None, bytes: kept.into() }
}
