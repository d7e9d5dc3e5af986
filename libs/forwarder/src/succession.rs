//! Moves the WireGuard sessions of all peers to a successor (the process that takes over from a running daemon) without losing a packet.
//!
//! The successor shakes hands with the same static key while the predecessor still carries packets. It withholds the keepalive that
//! would confirm each session, so peers go on sending in the old one (WireGuard paper, section 5.1). After the switch its first packet
//! moves them. Whatever is still under way in an old session is opened by the predecessor.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::PeerIndex;
use overlay_wire::lanes::{self, DataHeader};
use overlay_wire::relay::HEADER_BYTES;

use crate::counters::PathDrop;
use crate::handshake::{flush, push};
use crate::peers::{TunnelPeer, TunnelPeerKind};
use crate::shared::{ForwarderState, HandshakeMessage, WorkerCommand};
use crate::sibling::{FROM_DEVICE, MAX_MESSAGE_BYTES, SiblingConnection, SiblingMessage, SiblingMessageKind};
use crate::underlay::{OuterFragments, SendBatch};
use crate::wireguard::{HANDSHAKE_MAX, WireguardTunnel, receiver_index};
use crate::worker::WorkerPool;

/// The waits after each initiation. A member has room for seven sessions beside the one in use, and each initiation may take one.
const RETRY_WAITS: [Duration; 4] =
    [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2)];
/// Foreign peers get only the first waits, because they may have gone to sleep.
const FOREIGN_ATTEMPTS: usize = 2;
/// Initiations sent at once, and the pause after them. The responses must fit the predecessor's handshake queue.
const BURST: usize = 64;
const BURST_PAUSE: Duration = Duration::from_millis(10);
/// A peer that still uses an old session after this long has made it after the successor's, and gets another handshake.
const MOVED_WITHIN: Duration = Duration::from_millis(500);

/// A peer without a session.
struct PendingPeer {
    peer: Arc<TunnelPeer>,
    attempts: usize,
    due: Instant,
}

/// In the successor: makes an unconfirmed session with each of these peers. Returns those that did not answer.
///
/// # Errors
/// When the predecessor is gone.
pub fn make_sessions(
    peers: Vec<Arc<TunnelPeer>>,
    sockets: &[Option<Arc<OwnedFd>>; 2],
    sibling: &SiblingConnection,
) -> io::Result<Vec<Arc<TunnelPeer>>> {
    let (mut silent, mut burst_at) = (Vec::new(), Instant::now());
    let mut awaited: HashMap<u32, PendingPeer> =
        peers.into_iter().map(|peer| (peer.receiver, PendingPeer { peer, attempts: 0, due: burst_at })).collect();
    let (mut batch, mut buffer) =
        (SendBatch::new(BURST * (HEADER_BYTES + HANDSHAKE_MAX), false), vec![0; MAX_MESSAGE_BYTES]);
    let mut out = [0; HANDSHAKE_MAX];
    while !awaited.is_empty() {
        let now = Instant::now();
        if now >= burst_at {
            let is_over = |it: &PendingPeer| {
                let is_member = matches!(it.peer.kind, TunnelPeerKind::Member(_));
                it.due <= now && it.attempts >= if is_member { RETRY_WAITS.len() } else { FOREIGN_ATTEMPTS }
            };
            silent.extend(awaited.extract_if(|_, it| is_over(it)).map(|(_, it)| it.peer));
            for it in awaited.values_mut().filter(|it| it.due <= now).take(BURST) {
                (it.due, it.attempts) = (now + RETRY_WAITS[it.attempts], it.attempts + 1);
                let state = &mut *it.peer.state.lock();
                if let (Some(send_path), Some(tunnel)) = (state.send_path(), state.tunnel.as_mut())
                    && let Some(len) = tunnel.renew(now, &mut out)
                {
                    push(&mut batch, sockets, &out[..len], &send_path, OuterFragments::Never);
                }
            }
            flush(&mut batch, sockets);
            burst_at = Instant::now() + BURST_PAUSE;
        }
        let Some(SiblingMessage { content: SiblingMessageKind::Response, receiver, bytes, .. }) =
            sibling.receive(&mut buffer, Some(BURST_PAUSE))?
        else {
            continue;
        };
        // The confirming keepalive is left in `out`.
        let mut is_answered = |it: &PendingPeer| {
            let mut state = it.peer.state.lock();
            state.tunnel.as_mut().is_some_and(|tunnel| tunnel.handle_handshake(bytes, now, &mut out).is_answer)
        };
        if awaited.get(&receiver).is_some_and(&mut is_answered) {
            awaited.remove(&receiver);
        }
    }
    Ok(silent)
}

/// In the predecessor: opens the datagrams of its sessions for the successor, until the connection ends.
pub fn open_for_successor(shared: &ForwarderState, sibling: &SiblingConnection) {
    let (mut buffer, mut packet) = (vec![0; MAX_MESSAGE_BYTES], vec![0; MAX_MESSAGE_BYTES]);
    while let Ok(message) = sibling.receive(&mut buffer, None) {
        let Some(message) = message.filter(|message| message.content == SiblingMessageKind::Sealed) else { continue };
        let snapshot = shared.snapshot.load();
        let header = DataHeader::parse(message.bytes);
        let index = header.map(|header| header.index).or_else(|| receiver_index(message.bytes));
        let index = index.and_then(|index| snapshot.by_receiver.get(&(index >> 8)));
        let Some(path) = index.and_then(|index| snapshot.peer(*index)) else { continue };
        let opened = path.peer.state.lock().tunnel.as_mut().and_then(|tunnel| match &header {
            None => Some(0..open_wireguard(&path.peer, tunnel, message.bytes, &mut packet)?),
            Some(header) => {
                let datagram = &mut packet[..message.bytes.len()];
                datagram.copy_from_slice(message.bytes);
                let len = tunnel.aes.opening_keys(header.index)?.open(header, datagram).ok()?.len;
                Some(lanes::HEADER_BYTES..lanes::HEADER_BYTES + len)
            }
        });
        if let Some(opened) = opened {
            let (receiver, bytes) = (path.peer.receiver, &packet[opened]);
            sibling.send(SiblingMessage { content: SiblingMessageKind::Opened, receiver, bytes, ..message });
        }
    }
}

/// Opens a datagram of the main session or of a lane's. Returns the length of its packet.
fn open_wireguard(
    peer: &TunnelPeer,
    tunnel: &mut WireguardTunnel,
    datagram: &[u8],
    packet: &mut [u8],
) -> Option<usize> {
    let mut datagram = datagram.to_vec();
    let label = peer.take_label(&mut datagram);
    Some(tunnel.open_labelled(label, &datagram, packet).ok()?.len)
}

/// In the successor: gives the predecessor's packets to the first worker, until the connection ends.
pub fn receive_from_predecessor(shared: &ForwarderState, sibling: &SiblingConnection, workers: &WorkerPool) {
    let (mut buffer, switched_at) = (vec![0; MAX_MESSAGE_BYTES], Instant::now());
    let mut renewed_at: HashMap<PeerIndex, Instant> = HashMap::new();
    while let Ok(message) = sibling.receive(&mut buffer, None) {
        let Some(SiblingMessage { content, tos, receiver, bytes }) = message else { continue };
        let command = match (content, sibling.peer(receiver)) {
            (SiblingMessageKind::Opened, Some(peer)) => {
                let since = renewed_at.entry(peer).or_insert(switched_at);
                if since.elapsed() > MOVED_WITHIN && shared.handshakes.try_send(HandshakeMessage::Renew(peer)).is_ok() {
                    *since = Instant::now();
                }
                WorkerCommand::Opened { peer, tos, packet: bytes.to_vec() }
            }
            (SiblingMessageKind::Pending, peer) if peer.is_some() || receiver == FROM_DEVICE => {
                WorkerCommand::Pending { peer, description: bytes.to_vec() }
            }
            _ => continue,
        };
        if !bytes.is_empty() && !workers.send_to_first(command) {
            shared.counters.add(PathDrop::UnknownSession, 1);
        }
    }
    shared.sibling.store(None);
}
