//! The peers of this host: for each its tunnel, its path over the underlay, and its counters.
//!
//! A peer's index ([`PeerIndex`]) lives as long as the daemon runs; its tunnel is replaced when the peer shows a new
//! WireGuard key.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_config::{ForeignKind, secret};
use overlay_wire::gre::ReceiveSequence;
use overlay_wire::relay::{HEADER_BYTES, StreamId};
use overlay_wire::{Encapsulation, HostId, PeerIndex};
use parking_lot::{Mutex, MutexGuard};

use crate::underlay::OuterDestination;
use crate::wireguard::lanes::LaneLabel;
use crate::wireguard::order::SendOrder;
use crate::wireguard::{PublicKeyBytes, RetryPace, WireguardTunnel};

/// How long datagrams may still come over a path that gossip has left.
const OLD_PATH_GRACE: Duration = Duration::from_secs(1);
/// Packets queued for a peer while its first handshake is under way, at most.
const PENDING_PACKETS: usize = 128;
/// The shortest interval between requests for a session, however many packets are pending, because all peers share the
/// handshake queue.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// The interval between fair unlocks of a peer. Each leaves the lock unused while its next owner wakes.
const FAIR_UNLOCK_EVERY: Duration = Duration::from_millis(1);

/// The kind and identity of a peer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TunnelPeerKind {
    /// A member of the cluster.
    Member(HostId),
    /// A `[[peer]]` entry that speaks WireGuard, by public key.
    ForeignWireguard(PublicKeyBytes),
    /// A `[[peer]]` entry that speaks IPIP or GRE, by underlay address: one of each kind may be there.
    ForeignPlain(IpAddr, Encapsulation),
    /// A laptop or phone, by public key. It knows this host by another key than the other peers do.
    Device(PublicKeyBytes),
}

impl TunnelPeerKind {
    /// The identity of a `[[peer]]` entry.
    #[must_use]
    pub fn foreign(kind: &ForeignKind) -> Self {
        match kind {
            ForeignKind::Wireguard { public_key, .. } => Self::ForeignWireguard(public_key.0),
            ForeignKind::Gre { endpoint, .. } | ForeignKind::Ipip { endpoint } => {
                Self::ForeignPlain(*endpoint, kind.encapsulation())
            }
        }
    }

    /// How soon initiations to this peer are repeated.
    #[must_use]
    pub fn pace(&self) -> RetryPace {
        if matches!(self, Self::Member(_)) { RetryPace::Quick } else { RetryPace::Protocol }
    }
}

/// A packet that waits for a session.
#[derive(Debug)]
struct StagedPacket {
    at: Instant,
    bytes: Vec<u8>,
}

/// The configured preshared key cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub struct PresharedKeyError;

/// A tunnel's settings besides the peer's key. A change rebuilds the tunnel.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct TunnelSettings {
    /// The preshared key.
    pub preshared: Option<[u8; 32]>,
    /// Seconds between keepalives.
    pub keepalive: Option<u16>,
    /// The configured address.
    pub endpoint: Option<SocketAddr>,
}

impl std::fmt::Debug for TunnelSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TunnelSettings").field("keepalive", &self.keepalive).finish_non_exhaustive()
    }
}

/// The path for a peer's WireGuard datagrams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SendPath {
    /// The peer, its relay, or a stream.
    pub destination: OuterDestination,
    /// The header that goes in front, if the destination is a relay.
    pub header: Option<[u8; HEADER_BYTES]>,
}

impl SendPath {
    /// The bytes that go in front of each datagram.
    #[inline]
    #[must_use]
    pub(crate) fn in_front(&self) -> &[u8] {
        self.header.as_ref().map_or(&[], |header| header)
    }
}

/// The state that packets change, under the peer's lock.
#[derive(Debug, Default)]
pub struct PeerState {
    /// The WireGuard tunnel, once the peer's key is known.
    pub tunnel: Option<WireguardTunnel>,
    /// The key the tunnel was built for.
    pub public_key: Option<PublicKeyBytes>,
    /// Another peer's key that this peer claimed to have, as last reported.
    pub refused_key: Option<PublicKeyBytes>,
    /// The tunnel's other settings.
    pub settings: TunnelSettings,
    /// The file that the preshared key of the settings was read from.
    preshared_file: Option<PathBuf>,
    /// Why the file that the configuration names now cannot be read.
    pub preshared_problem: Option<String>,
    /// The peer's direct path, which follows its newest datagram.
    pub path: Option<OuterDestination>,
    /// The address that gossip has just left, and until when datagrams from there do not move the path.
    former: Option<(SocketAddr, Instant)>,
    /// The relay or stream that gossip has chosen instead. No datagram changes it.
    pub bypass: Option<SendPath>,
    /// Which workers have sealed datagrams for it and not sent them yet.
    pub order: SendOrder,
    /// Next sequence number of a GRE peer that has them.
    pub gre_sequence: u32,
    /// The sequence numbers received from such a peer.
    pub gre_received: ReceiveSequence,
    pending: VecDeque<StagedPacket>,
    asked_at: Option<Instant>,
    /// When a worker next hands the lock to a waiting thread.
    fair_unlock_at: Option<Instant>,
}

impl PeerState {
    /// Unlocks the peer for a worker. Busy workers take the lock again before a sleeping thread has woken, and could keep the
    /// handshake thread or another worker out indefinitely. So now and then the lock passes straight to the longest waiter.
    #[inline]
    pub(crate) fn unlock(mut state: MutexGuard<'_, Self>, now: Instant) {
        if state.fair_unlock_at.is_none_or(|at| now >= at) {
            state.fair_unlock_at = Some(now + FAIR_UNLOCK_EVERY);
            MutexGuard::unlock_fair(state);
        }
    }

    /// Whether no packet waits, and the tunnel has no short timers.
    pub(crate) fn allows_slow_tick(&self) -> bool {
        self.pending.is_empty() && self.tunnel.as_ref().is_none_or(WireguardTunnel::allows_slow_tick)
    }

    /// Where the peer's WireGuard datagrams go.
    #[inline]
    #[must_use]
    pub fn send_path(&self) -> Option<SendPath> {
        self.bypass.or(self.path.map(|destination| SendPath { destination, header: None }))
    }

    /// Reads the tunnel's preshared key; `None` if none is configured. While the file is unreadable, the key last read
    /// from it stays in use.
    ///
    /// # Errors
    /// When there is no key. The tunnel is then removed, because it must not run without the configured key.
    pub fn read_preshared(&mut self, file: Option<&Path>) -> Result<Option<[u8; 32]>, PresharedKeyError> {
        match file.map(secret::read_key).transpose() {
            Ok(key) => {
                self.preshared_problem = None;
                self.preshared_file = file.map(Path::to_owned);
                Ok(key.map(|key| *key))
            }
            Err(error) => {
                let why = error.to_string();
                if self.preshared_problem.as_ref() != Some(&why) {
                    tracing::error!(cause = %why, "a preshared key cannot be read");
                    self.preshared_problem = Some(why);
                }
                let known = self.settings.preshared.filter(|_| self.preshared_file.as_deref() == file);
                if known.is_none() {
                    (self.tunnel, self.public_key, self.path) = (None, None, None);
                }
                known.map(Some).ok_or(PresharedKeyError)
            }
        }
    }

    /// Keeps the tunnel if it suits this key and these settings, and says whether it did. A new endpoint needs no new session when
    /// the peer is there already, as after `wg showconf` and `wg syncconf`.
    pub fn keep_tunnel(&mut self, public_key: &PublicKeyBytes, settings: &TunnelSettings) -> bool {
        let is_there = self.path.is_some_and(|path| Some(path.to) == settings.endpoint);
        if is_there {
            self.settings.endpoint = settings.endpoint;
        }
        self.public_key.as_ref() == Some(public_key) && self.settings == *settings
    }

    /// Queues a packet until there is a session. Returns how many packets were dropped to make room.
    pub fn queue_pending(&mut self, packet: &[u8], now: Instant) -> u64 {
        let mut dropped = self.drop_aged(now);
        if self.pending.len() >= PENDING_PACKETS {
            self.pending.pop_front();
            dropped += 1;
        }
        self.pending.push_back(StagedPacket { at: now, bytes: packet.to_vec() });
        dropped
    }

    /// Drops the pending packets that waited too long, and returns how many.
    pub(crate) fn drop_aged(&mut self, now: Instant) -> u64 {
        let timeout = self.tunnel.as_ref().map(WireguardTunnel::pace).unwrap_or_default().pending_timeout();
        let mut dropped = 0;
        while self.pending.front().is_some_and(|oldest| now.saturating_duration_since(oldest.at) > timeout) {
            self.pending.pop_front();
            dropped += 1;
        }
        dropped
    }

    /// Requests a session unless one was just requested; `send` returns whether the request fitted in the queue.
    pub(crate) fn ask_for_session(&mut self, now: Instant, send: impl FnOnce() -> bool) {
        let is_due = self.asked_at.is_none_or(|at| now.saturating_duration_since(at) >= ASK_EVERY);
        if is_due && send() {
            self.asked_at = Some(now);
        }
    }

    /// The next pending packet. Those that waited too long go first by `Self::drop_aged`.
    pub fn pop_pending(&mut self) -> Option<Vec<u8>> {
        self.pending.pop_front().map(|next| next.bytes)
    }
}

/// Counters of one peer, written by workers and read by anyone.
#[derive(Debug, Default)]
pub struct PeerCounters {
    /// Inner packets sent.
    pub tx_packets: AtomicU64,
    /// Inner bytes sent.
    pub tx_bytes: AtomicU64,
    /// Inner packets received.
    pub rx_packets: AtomicU64,
    /// Inner bytes received.
    pub rx_bytes: AtomicU64,
    /// Milliseconds since the daemon's start when a packet last came from the peer; zero for never.
    pub last_rx_ms: AtomicU64,
    /// The same for a plain packet that a worker received, and that has therefore passed the host's firewall.
    pub last_plain_ms: AtomicU64,
}

impl PeerCounters {
    /// Counts sent packets.
    pub fn sent(&self, packets: u64, bytes: u64) {
        self.tx_packets.fetch_add(packets, Ordering::Relaxed);
        self.tx_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts received packets.
    pub fn received(&self, packets: u64, bytes: u64, at_ms: u64) {
        self.rx_packets.fetch_add(packets, Ordering::Relaxed);
        self.rx_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.last_rx_ms.store(at_ms.max(1), Ordering::Relaxed);
    }
}

/// Time that workers spent waiting for a peer's lock.
#[derive(Debug, Default)]
pub struct LockWaits {
    /// How long in all.
    pub nanoseconds: AtomicU64,
}

impl LockWaits {
    #[cold]
    pub(crate) fn count<T>(&self, wait: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let got = wait();
        self.nanoseconds.fetch_add(start.elapsed().as_nanos() as u64, Ordering::Relaxed);
        got
    }
}

/// One peer.
#[derive(Debug)]
pub struct TunnelPeer {
    /// Its index in every snapshot.
    pub index: PeerIndex,
    /// Its kind and identity.
    pub kind: TunnelPeerKind,
    /// Its name in output.
    pub name: String,
    /// The upper 24 bits of every receiver index we hand to it.
    pub receiver: u32,
    /// The state that packets change.
    pub state: Mutex<PeerState>,
    /// Its traffic counters.
    pub counters: PeerCounters,
    /// The results of data-path probes.
    pub probes: Mutex<crate::probe::ProbeState>,
}

impl TunnelPeer {
    /// A peer without tunnel or path.
    #[must_use]
    pub fn new(index: PeerIndex, kind: TunnelPeerKind, name: String, receiver: u32) -> Self {
        Self {
            index,
            kind,
            name,
            receiver,
            state: Mutex::default(),
            counters: PeerCounters::default(),
            probes: Mutex::default(),
        }
    }

    /// Locks its state. Time spent waiting for another thread is added to `waits`.
    #[inline]
    pub(crate) fn lock(&self, waits: &LockWaits) -> MutexGuard<'_, PeerState> {
        self.state.try_lock().unwrap_or_else(|| waits.count(|| self.state.lock()))
    }

    /// Takes the label off one of its data messages. Only members write labels.
    #[inline]
    pub(crate) fn take_label(&self, datagram: &mut [u8]) -> LaneLabel {
        if matches!(self.kind, TunnelPeerKind::Member(_)) { LaneLabel::take(datagram) } else { LaneLabel::default() }
    }

    /// Moves the direct path to where an authenticated, newest packet came from, unless that is a stream.
    pub fn learn_path(state: &mut PeerState, from: SocketAddr, local: Option<IpAddr>) -> bool {
        let path = OuterDestination { to: from, source: local, tos: 0 };
        let is_straggler = || state.former.is_some_and(|(former, until)| former == from && Instant::now() < until);
        if state.path == Some(path) || StreamId::at(from).is_some() || is_straggler() {
            return false;
        }
        state.path = Some(path);
        true
    }

    /// Moves the direct path for gossip. Datagrams that are still under way on the old one would otherwise move it back.
    pub fn choose_path(state: &mut PeerState, to: SocketAddr, local: Option<IpAddr>) {
        let left = state.path.map(|old| (old.to, Instant::now() + OLD_PATH_GRACE));
        state.former = left.into_iter().chain(state.former).find(|(former, _)| *former != to);
        Self::learn_path(state, to, local);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wireguard::WireguardKeyPair;

    #[test]
    fn straggler_does_not_undo_a_choice_but_a_new_address_does() {
        let (mut state, [old, chosen, new]) = (PeerState::default(), [1, 2, 3].map(|it| ([192, 0, 2, it], 9).into()));
        TunnelPeer::learn_path(&mut state, old, None);
        TunnelPeer::choose_path(&mut state, chosen, None);
        state.former.as_mut().unwrap().1 += Duration::from_secs(1000);
        assert!(!TunnelPeer::learn_path(&mut state, old, None));
        assert!(TunnelPeer::learn_path(&mut state, new, None));
        TunnelPeer::choose_path(&mut state, old, None);
        assert_eq!(state.path.unwrap().to, old);
    }

    #[test]
    fn gre_and_ipip_peers_at_one_address_are_two() {
        let endpoint = IpAddr::from([192, 0, 2, 9]);
        let gre = ForeignKind::Gre { endpoint, key: None, checksum: false, sequence: false };
        assert_ne!(TunnelPeerKind::foreign(&gre), TunnelPeerKind::foreign(&ForeignKind::Ipip { endpoint }));
    }

    #[test]
    fn tunnel_without_the_preshared_key_that_is_asked_for_ends() {
        let directory = tempfile::tempdir().expect("a directory");
        let [here, missing] = ["here", "missing"].map(|name| directory.path().join(name));
        secret::write_key(&here, &[9; 32]).expect("written");
        let keys = WireguardKeyPair::from_secret([1; 32]);
        let mut state = PeerState::default();
        let build = |state: &mut PeerState, preshared| {
            state.tunnel =
                Some(WireguardTunnel::new(&keys, &WireguardKeyPair::from_secret([2; 32]).public(), preshared, None, 0));
            state.settings.preshared = preshared;
        };
        assert_eq!(state.read_preshared(None), Ok(None));
        build(&mut state, None);
        assert_eq!(state.read_preshared(Some(&missing)), Err(PresharedKeyError));
        assert!(state.tunnel.is_none() && state.preshared_problem.is_some());

        let key = state.read_preshared(Some(&here)).expect("readable");
        assert_eq!((key, &state.preshared_problem), (Some([9; 32]), &None));
        build(&mut state, key);
        // Its own key is still the one that is asked for; that of another file is not.
        std::fs::remove_file(&here).expect("removed");
        assert_eq!(state.read_preshared(Some(&here)), Ok(key));
        assert!(state.tunnel.is_some() && state.preshared_problem.is_some());
        assert_eq!(state.read_preshared(Some(&missing)), Err(PresharedKeyError));
        assert!(state.tunnel.is_none());
    }

    #[test]
    fn pending_packets_are_bounded_in_number_and_age() {
        let mut state = PeerState::default();
        let start = Instant::now();
        for i in 0..PENDING_PACKETS + 10 {
            assert_eq!(state.queue_pending(&[i as u8], start), u64::from(i >= PENDING_PACKETS));
        }
        assert_eq!(state.pending.len(), 128);
        assert_eq!(state.drop_aged(start + Duration::from_secs(1)), 0);
        assert_eq!(state.pop_pending(), Some(vec![10]));
        assert_eq!(state.drop_aged(start + Duration::from_millis(1001)), 127);
        assert_eq!(state.pop_pending(), None);
    }

    #[test]
    fn packet_for_a_foreign_peer_waits_for_the_repeated_initiation() {
        let key = WireguardKeyPair::from_secret([2; 32]).public();
        let tunnel = WireguardTunnel::new(&WireguardKeyPair::from_secret([1; 32]), &key, None, None, 0);
        let tunnel = Some(tunnel.with_pace(TunnelPeerKind::ForeignWireguard(key).pace()));
        let (mut state, start) = (PeerState { tunnel, ..PeerState::default() }, Instant::now());
        state.queue_pending(&[1], start);
        assert_eq!([10_000, 10_001].map(|ms| state.drop_aged(start + Duration::from_millis(ms))), [0, 1]);
    }

    #[test]
    fn flood_to_a_dead_peer_asks_for_a_session_ten_times_a_second() {
        let (mut state, start) = (PeerState::default(), Instant::now());
        state.ask_for_session(start, || false);
        let mut asked = Vec::new();
        for ms in 0..1000 {
            state.ask_for_session(start + Duration::from_millis(ms), || {
                asked.push(ms);
                true
            });
        }
        assert_eq!(asked, (0..10).map(|index| index * 100).collect::<Vec<u64>>(), "the first packet asks at once");
    }
}
