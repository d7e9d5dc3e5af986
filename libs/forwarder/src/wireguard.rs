//! The WireGuard protocol engine: the only file that names `boringtun`, fenced in where the library trusts its caller.
//!
//! This wrapper adds the following to `noise::Tunn`:
//! - output space is checked before each call (the library panics on short output);
//! - counters at or above the protocol's limit are refused before decryption, and sending stops long before it;
//! - a session is looked for, and its age checked, before sealing (the library would queue without an age limit);
//! - low-order public keys are refused;
//! - handshakes pass the first MAC and, under load, a cookie bound to address and port and a limit per source, before any
//!   Diffie-Hellman; the library's own shared limiter never triggers;
//! - the highest counter is tracked, so that only the newest authenticated packet moves an endpoint;
//! - an initiation is repeated sooner than the protocol's five seconds where that is safe ([`RetryPace`]);
//! - received data is always acknowledged, by a keepalive if nothing else is sent;
//! - handshakes bear the right time after the clock was put forward (the library reads it once for each tunnel);
//! - a peer with a keepalive is tried for ever;
//! - the messages about [AES keys](crate::aes) are exchanged inside the sessions, and those keys end with them;
//! - so are the handshakes of the further sessions that busy `lanes` get.
//!
//! Constants: the WireGuard paper (Donenfeld, NDSS 2017), section 6.1, and `device/constants.go` of wireguard-go.

mod guard;
pub(crate) mod lanes;
pub mod order;
mod timers;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use getrandom::SysRng;
use overlay_wire::lanes::{KeyMessage, MESSAGE_BYTES};
use rand_core::UnwrapErr;

pub(crate) use guard::{HandshakeGuard, HandshakeVerdict};
use lanes::{CounterGaps, LaneLabel, LaneMessage, LocalLanes, OwnPortCheck, PeerLanes};
pub use timers::RetryPace;
use timers::{KeepaliveTimer, PendingInitiation, RetryStep};

use crate::aes::{AgreementDatagram, CompletedHandshake, KeyAgreement};
use crate::clock::since_boot;

/// Bytes that sealing adds: message header (16) and tag (16).
pub(crate) const DATA_OVERHEAD: usize = 32;
/// Most bytes of any handshake message.
pub const HANDSHAKE_MAX: usize = 148;
/// Counters at or above this are refused (`RejectAfterMessages`).
const REJECT_AFTER_MESSAGES: u64 = u64::MAX - (1 << 13);
/// Sealing stops here and asks for a new session. The protocol's `RekeyAfterMessages` is 2^60, but labels use the bits above this.
const REKEY_AFTER_MESSAGES: u64 = 1 << 47;
/// A session older than this is never used (`RejectAfterTime`).
const REJECT_AFTER_TIME: Duration = Duration::from_secs(180);
/// The sessions that the library keeps for a peer (`N_SESSIONS`).
const SESSIONS: usize = 8;
/// If the wall clock gains more than this on the boot clock, it was set forward. A smaller gain may be the time between
/// two readings.
const CLOCK_STEP: Duration = Duration::from_secs(1);

/// A 32-byte X25519 public key.
pub type PublicKeyBytes = [u8; 32];

/// The two messages of a handshake.
pub(crate) type InitiationBytes = [u8; HANDSHAKE_MAX];
pub(crate) type ResponseBytes = [u8; 92];
/// A sealed message about lanes.
pub(crate) type LaneDatagram = [u8; lanes::MESSAGE_BYTES + DATA_OVERHEAD];

/// Our X25519 key pair.
#[derive(Clone)]
pub struct WireguardKeyPair {
    secret: StaticSecret,
    public: PublicKey,
}

impl WireguardKeyPair {
    /// Takes a secret; clamped as RFC 7748 says.
    #[must_use]
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let secret = StaticSecret::from(secret);
        let public = PublicKey::from(&secret);
        Self { secret, public }
    }

    /// The secret half, for a successor.
    #[must_use]
    pub fn secret(&self) -> [u8; 32] {
        self.secret.to_bytes()
    }

    /// The public half.
    #[must_use]
    pub fn public(&self) -> PublicKeyBytes {
        self.public.to_bytes()
    }
}

impl fmt::Debug for WireguardKeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(..)")
    }
}

/// Whether a public key is one of the points that make every shared secret zero.
#[must_use]
pub fn is_low_order(public: &PublicKeyBytes) -> bool {
    !StaticSecret::from([7; 32]).diffie_hellman(&PublicKey::from(*public)).was_contributory()
}

/// Why a packet was not sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// There is no session, or it is too old or used up: a handshake is needed first.
    #[error("no session")]
    NoSession,
    /// The output is shorter than the packet and its overhead.
    #[error("output too short")]
    OutputTooShort,
}

/// Why a datagram was not opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireguardOpenError {
    /// The counter is at the end of its range.
    #[error("counter out of range")]
    CounterLimit,
    /// Seen before, or too old for the window.
    #[error("replayed or too old")]
    Replay,
    /// No such session here, or it has ended.
    #[error("unknown session")]
    NoSession,
    /// Authentication failed.
    #[error("authentication failed")]
    Authentication,
    /// Too short, of a wrong type, or the inner packet contradicts its length field.
    #[error("malformed")]
    Malformed,
    /// The output is shorter than the datagram.
    #[error("output too short")]
    OutputTooShort,
}

/// The result of opening a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenedPacket {
    /// Bytes of the inner packet; zero for a keepalive or a message about AES keys or lanes.
    pub len: usize,
    /// No packet with a higher counter was seen: its sender's address is the peer's newest.
    pub newest: bool,
}

/// The result of handling a handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HandshakeOutcome {
    /// Bytes of an answer in the output buffer.
    pub reply: Option<usize>,
    /// A session that may send exists now and did not before this message.
    pub established: bool,
    /// The message proved the peer's identity.
    pub authenticated: bool,
    /// The message answers one of ours, so it is not a replay and its address may be learned. An old initiation, in
    /// contrast, is accepted once the newest is forgotten, which happens at a start or when the clock is set forward.
    pub is_answer: bool,
}

/// The state of a main session that the library does not expose.
struct SessionState {
    began: Instant,
    /// The peer's process, by the upper 24 bits of its index.
    process: u32,
    gaps: CounterGaps,
}

/// A tunnel to one peer. Every method is called under that peer's lock.
pub struct WireguardTunnel {
    /// The AES keys that were agreed in its sessions.
    pub aes: KeyAgreement,
    pub(crate) lanes: PeerLanes,
    tunn: Tunn,
    build: Box<dyn Fn() -> Tunn + Send + Sync>,
    /// The wall clock and the boot clock when the library's tunnel was built. From then on the library follows the boot
    /// clock.
    built_at: (SystemTime, Duration),
    sealed: u64,
    newest: (u32, u64),
    pace: RetryPace,
    initiation: Option<PendingInitiation>,
    unanswered: KeepaliveTimer,
    last_handshake: Option<Instant>,
    /// The sessions, by their index modulo the library's number of sessions.
    sessions: [Option<SessionState>; SESSIONS],
    /// When the session began in which the library seals: the newest that the peer has confirmed.
    current_began: Option<Instant>,
    has_ticked: bool,
}

impl WireguardTunnel {
    /// Builds a tunnel without a session. `index` is the 24-bit receiver index that the peer will write.
    ///
    /// # Panics
    /// When `index` has more than 24 bits.
    #[must_use]
    pub fn new(
        keys: &WireguardKeyPair,
        peer: &PublicKeyBytes,
        preshared: Option<[u8; 32]>,
        keepalive: Option<u16>,
        index: u32,
    ) -> Self {
        assert!(index < 1 << 24, "a receiver index has 24 bits");
        let (keys, peer) = (keys.clone(), PublicKey::from(*peer));
        let build = move || {
            // `HandshakeGuard` limits the rate, so the library's limiter must never trigger.
            let unlimited = Arc::new(RateLimiter::new(&keys.public, u64::MAX));
            Tunn::new(keys.secret.clone(), peer, preshared, keepalive, index, Some(unlimited))
        };
        Self {
            aes: KeyAgreement::new(index),
            lanes: PeerLanes::default(),
            tunn: build(),
            build: Box::new(build),
            built_at: (SystemTime::now(), since_boot()),
            sealed: 0,
            newest: (0, 0),
            pace: RetryPace::default(),
            initiation: None,
            unanswered: KeepaliveTimer::Nothing,
            last_handshake: None,
            sessions: Default::default(),
            current_began: None,
            has_ticked: false,
        }
    }

    /// Sets how soon initiations are repeated.
    #[must_use]
    pub fn with_pace(self, pace: RetryPace) -> Self {
        Self { pace, ..self }
    }

    /// How soon initiations are repeated.
    #[must_use]
    pub fn pace(&self) -> RetryPace {
        self.pace
    }

    /// Whether a session may seal now. Reads the clock: ask once per batch.
    #[must_use]
    pub fn has_session(&self) -> bool {
        self.sealed < REKEY_AFTER_MESSAGES
            && self.tunn.time_since_last_handshake().is_some_and(|age| age < REJECT_AFTER_TIME)
    }

    /// When the last handshake completed.
    #[must_use]
    pub fn last_handshake(&self) -> Option<Instant> {
        self.last_handshake
    }

    /// Seals one packet, padding included, into `out`; bytes written.
    ///
    /// # Errors
    /// Without a session (the caller has asked [`Self::has_session`]) or with short output.
    #[inline]
    pub fn seal(&mut self, packet: &[u8], out: &mut [u8]) -> Result<usize, SealError> {
        if self.sealed >= REKEY_AFTER_MESSAGES {
            return Err(SealError::NoSession);
        }

        let len = seal(&mut self.tunn, packet, out)?;
        // The library dates sessions more coarsely than `follow_session`, and may have chosen another.
        if let Some(theirs) = receiver_index(out) {
            self.lanes.handle_process(theirs >> 8);
        }
        self.sealed += 1;
        self.unanswered = KeepaliveTimer::Nothing;
        Ok(len)
    }

    /// Opens one data datagram into `out`.
    ///
    /// # Errors
    /// When it does not authenticate, was seen before, or is malformed.
    #[inline]
    pub fn open(&mut self, datagram: &[u8], out: &mut [u8]) -> Result<OpenedPacket, WireguardOpenError> {
        let (Some(receiver), Some(counter)) = (receiver_index(datagram), counter(datagram)) else {
            return Err(WireguardOpenError::Malformed);
        };
        let mut len = open(&mut self.tunn, datagram, counter, out)?;
        self.follow_session(receiver);
        if let Some(session) = &mut self.sessions[receiver as usize % SESSIONS] {
            session.gaps.handle_opened(counter);
            // The library leaves the plaintext of a packet of length zero in place.
            if len == 0
                && let Some(message) = LaneMessage::parse(&out[..datagram.len() - DATA_OVERHEAD])
            {
                self.lanes.handle_message(message, session.process);
            }
        }

        if len > 0 {
            self.unanswered.handle_data();
        }
        self.aes.handle_packet(receiver, Instant::now);
        if let Some(message) = KeyMessage::parse(&out[..len]) {
            self.handle_key_message(&message, receiver);
            out[..std::mem::take(&mut len)].fill(0);
        }
        let newest = self.newest.0 != receiver || counter > self.newest.1;
        if newest {
            self.newest = (receiver, counter);
        }
        Ok(OpenedPacket { len, newest })
    }

    /// As [`Self::open`], in the session that the datagram's label named. Workers open a lane's datagrams without the tunnel.
    pub(crate) fn open_labelled(
        &mut self,
        label: LaneLabel,
        datagram: &[u8],
        out: &mut [u8],
    ) -> Result<OpenedPacket, WireguardOpenError> {
        match label.session {
            Some(number) => {
                self.lanes.receiver.session(number).ok_or(WireguardOpenError::NoSession)?.lock().open(datagram, out)
            }
            None => self.open(datagram, out),
        }
    }

    /// Whether opening this datagram would make others too old that may still wait for another worker.
    #[inline]
    pub(crate) fn would_overrun(&self, datagram: &[u8]) -> bool {
        let (Some(receiver), Some(counter)) = (receiver_index(datagram), counter(datagram)) else { return false };
        let session = self.sessions[receiver as usize % SESSIONS].as_ref();
        session.is_some_and(|session| session.gaps.would_overrun(counter))
    }

    /// Notes that the peer has confirmed a session, which the library then seals in unless it has a newer one.
    #[inline]
    fn follow_session(&mut self, index: u32) {
        if let Some(session) = &self.sessions[index as usize % SESSIONS]
            && Some(session.began) > self.current_began
        {
            self.current_began = Some(session.began);
            self.lanes.handle_process(session.process);
        }
    }

    /// The next datagram about lanes. To be called until `None`, with every tick.
    pub(crate) fn poll_lanes(&mut self, local: &LocalLanes, now: Instant) -> Option<LaneDatagram> {
        if !self.has_session() {
            self.lanes.handle_no_session();
            return None;
        }

        let new_session = || LaneSession { tunn: Box::new((self.build)()), highest: None, check: None };
        let message = self.lanes.poll_transmit(local, &new_session, now)?;
        let mut datagram = [0; size_of::<LaneDatagram>()];
        self.seal(&message.emit(), &mut datagram).ok()?;
        Some(datagram)
    }

    /// The number of lanes that send in a session of their own.
    #[must_use]
    pub fn lane_sessions(&self, now: Instant) -> usize {
        self.lanes.sender.as_ref().and_then(|sender| sender.sessions(now)).map_or(0, |sessions| sessions.count())
    }

    /// The number of UDP ports from which WireGuard's datagrams leave.
    #[must_use]
    pub fn source_ports(&self, now: Instant) -> u8 {
        1 + self.lanes.sender.as_ref().map_or(0, |sender| sender.own_ports(now)) as u8
    }

    #[cold]
    fn handle_key_message(&mut self, message: &KeyMessage, session: u32) {
        if let Some(SessionState { began, .. }) = self.sessions[session as usize % SESSIONS] {
            self.aes.handle_message(message, (Instant::now(), began + REJECT_AFTER_TIME), &mut UnwrapErr(SysRng));
        }
    }

    /// Writes the next datagram about AES keys into `out`, and returns its length. To be called until `None`, with every tick.
    pub(crate) fn poll_aes(&mut self, now: Instant, out: &mut [u8; HANDSHAKE_MAX]) -> Option<usize> {
        const { assert!(MESSAGE_BYTES + DATA_OVERHEAD <= HANDSHAKE_MAX) };
        if !self.has_session() {
            self.aes.handle_no_session(now);
            return None;
        }
        match self.aes.poll_transmit(now, &mut UnwrapErr(SysRng))? {
            AgreementDatagram::Message(message) => self.seal(&message.emit(), out).ok(),
            AgreementDatagram::Check(datagram) => {
                out[..datagram.len()].copy_from_slice(&datagram);
                Some(datagram.len())
            }
        }
    }

    /// Writes a handshake initiation into `out` unless one is under way. Returns its length.
    pub(crate) fn initiate(&mut self, now: Instant, out: &mut [u8; HANDSHAKE_MAX]) -> Option<usize> {
        if self.initiation.is_some() {
            return None;
        }
        let len = self.format_initiation(out)?;
        self.initiation = Some(PendingInitiation::new(out, 0, now));
        Some(len)
    }

    /// Writes a handshake initiation into `out`, in place of any that is under way. Returns its length.
    pub fn renew(&mut self, now: Instant, out: &mut [u8; HANDSHAKE_MAX]) -> Option<usize> {
        self.initiation = None;
        self.initiate(now, out)
    }

    fn format_initiation(&mut self, out: &mut [u8; HANDSHAKE_MAX]) -> Option<usize> {
        match self.tunn.format_handshake_initiation(out, true) {
            TunnResult::WriteToNetwork(message) => Some(message.len()),
            _ => None,
        }
    }

    /// Handles an initiation, response or cookie reply that passed the handshake guard.
    pub fn handle_handshake(
        &mut self,
        datagram: &[u8],
        now: Instant,
        out: &mut [u8; HANDSHAKE_MAX],
    ) -> HandshakeOutcome {
        let had = self.has_session();
        if !self.has_ticked {
            // The library dates the session by its last tick, and there is none before the peer's address is known. What it would
            // send is not needed: the peer is there.
            let _ = self.tunn.update_timers(out);
        }
        let kind = datagram.first().copied();
        let reply = match self.tunn.decapsulate(None, datagram, out) {
            TunnResult::WriteToNetwork(message) => Some(message.len()),
            TunnResult::Done => None,
            _ => return HandshakeOutcome::default(),
        };
        let (authenticated, is_answer) = (kind != Some(3), kind == Some(2));
        if authenticated {
            self.last_handshake = Some(now);
            self.sealed = 0;
            let own = if is_answer { receiver_index(datagram) } else { sender_index(out) };
            if let Some((own, theirs)) = own.zip(sender_index(datagram)) {
                let session = SessionState { began: now, process: theirs >> 8, gaps: CounterGaps::default() };
                self.sessions[own as usize % SESSIONS] = Some(session);
                self.lanes.handle_handshake();
                if is_answer {
                    self.follow_session(own);
                }
                self.aes.handle_handshake(CompletedHandshake { theirs, unconfirmed: (!is_answer).then_some(own) }, now);
            }
            if is_answer {
                self.initiation = None;
            }
        } else if let Some(attempt) = &mut self.initiation {
            attempt.handle_cookie(receiver_index(datagram));
        }
        HandshakeOutcome { reply, established: !had && self.has_session(), authenticated, is_answer }
    }

    /// Takes a message that the library queued while it had no session; call until `None` after a session came up.
    pub(crate) fn take_queued(&mut self, out: &mut [u8]) -> Option<usize> {
        match self.tunn.decapsulate(None, &[], out) {
            TunnResult::WriteToNetwork(message) => Some(message.len()),
            _ => None,
        }
    }

    /// Whether the clock was put forward since the library read it, and no session is lost when it reads it again. A peer refuses
    /// handshakes dated before one that it has seen.
    fn is_dated_back(&self, now: Instant) -> bool {
        let (wall, booted) = self.built_at;
        self.last_handshake.is_none_or(|at| now.saturating_duration_since(at) >= REJECT_AFTER_TIME)
            && SystemTime::now()
                .duration_since(wall + since_boot().saturating_sub(booted))
                .is_ok_and(|ahead| ahead > CLOCK_STEP)
    }

    /// Whether all its timers take several seconds, so that one tick a second is enough.
    pub(crate) fn allows_slow_tick(&self) -> bool {
        self.initiation.is_none() && !self.aes.is_requested() && self.tunn.persistent_keepalive().is_none()
    }

    /// Runs the timers; a message to send, if any. To be called at least every 250 ms once the peer's address is known, or every
    /// second while it has no short timers.
    pub fn tick(&mut self, now: Instant, out: &mut [u8; HANDSHAKE_MAX]) -> Option<usize> {
        self.has_ticked = true;
        if self.is_dated_back(now) {
            (self.tunn, self.built_at) = ((self.build)(), (SystemTime::now(), since_boot()));
            (self.sealed, self.newest) = (0, (0, 0));
            // Where nobody waits for a session the next packet begins one.
            if self.initiation.take().is_some() || self.tunn.persistent_keepalive().is_some() {
                return self.initiate(now, out);
            }
        }
        let owes_keepalive = self.unanswered.tick(now);
        if let Some(attempt) = self.initiation {
            let is_answered = self.has_session() && self.last_handshake.is_some_and(|at| at >= attempt.at);
            match if is_answered { RetryStep::End } else { attempt.due(self.pace, now) } {
                RetryStep::Nothing => {}
                RetryStep::Repeat => {
                    let len = self.format_initiation(out);
                    self.initiation = Some(PendingInitiation::new(out, attempt.repeats + 1, now));
                    return len;
                }
                // Without an answer the library repeats from here on, every five seconds, for ninety.
                RetryStep::End => self.initiation = None,
            }
        }
        match self.tunn.update_timers(out) {
            TunnResult::WriteToNetwork(message) => {
                match message_kind(message) {
                    // No packet may start a second handshake while this one is under way.
                    Some(1) if self.pace == RetryPace::Protocol => {
                        self.initiation = Some(PendingInitiation::new(message, 0, now))
                    }
                    Some(4) => self.unanswered = KeepaliveTimer::Nothing,
                    _ => {}
                }
                Some(message.len())
            }
            // After ninety seconds without an answer the library sends no keepalive any more. A peer that has one may be
            // able to reach us only after we reached it, so it is tried for ever.
            TunnResult::Err(WireGuardError::ConnectionExpired) if self.tunn.persistent_keepalive().is_some() => {
                self.initiate(now, out)
            }
            _ if owes_keepalive => {
                self.unanswered = KeepaliveTimer::Nothing;
                self.has_session().then(|| self.seal(&[], out).ok()).flatten()
            }
            _ => None,
        }
    }
}

impl fmt::Debug for WireguardTunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WireguardTunnel").field("sealed", &self.sealed).finish_non_exhaustive()
    }
}

/// The session of one lane. It has a single handshake and no timers, so its owner has to drop it in time.
pub(crate) struct LaneSession {
    tunn: Box<Tunn>,
    highest: Option<u64>,
    /// A check that was opened and still needs its answer.
    pub(crate) check: Option<OwnPortCheck>,
}

impl LaneSession {
    fn initiate(&mut self) -> Option<InitiationBytes> {
        match self.tunn.format_handshake_initiation(&mut [0; HANDSHAKE_MAX], true) {
            TunnResult::WriteToNetwork(initiation) => initiation.try_into().ok(),
            _ => None,
        }
    }

    fn respond(&mut self, initiation: &InitiationBytes) -> Option<ResponseBytes> {
        match self.tunn.decapsulate(None, initiation, &mut [0; HANDSHAKE_MAX]) {
            TunnResult::WriteToNetwork(response) => response.try_into().ok(),
            _ => None,
        }
    }

    /// Returns whether the response fits. The keepalive that would confirm the session is left out, since the responder never seals.
    fn complete(&mut self, response: &ResponseBytes) -> bool {
        matches!(self.tunn.decapsulate(None, response, &mut [0; HANDSHAKE_MAX]), TunnResult::WriteToNetwork(_))
    }

    /// As [`WireguardTunnel::seal`].
    #[inline]
    pub(crate) fn seal(&mut self, packet: &[u8], out: &mut [u8]) -> Result<usize, SealError> {
        seal(&mut self.tunn, packet, out)
    }

    /// As [`WireguardTunnel::open`].
    #[inline]
    pub(crate) fn open(&mut self, datagram: &[u8], out: &mut [u8]) -> Result<OpenedPacket, WireguardOpenError> {
        let counter = counter(datagram).ok_or(WireguardOpenError::Malformed)?;
        let len = open(&mut self.tunn, datagram, counter, out)?;
        if len == 0
            && let Some(LaneMessage::Check(check)) = LaneMessage::parse(&out[..datagram.len() - DATA_OVERHEAD])
        {
            self.check = Some(check);
        }

        let newest = Some(counter) > self.highest;
        if newest {
            self.highest = Some(counter);
        }
        Ok(OpenedPacket { len, newest })
    }
}

#[inline]
fn seal(tunn: &mut Tunn, packet: &[u8], out: &mut [u8]) -> Result<usize, SealError> {
    if out.len() < (packet.len() + DATA_OVERHEAD).max(HANDSHAKE_MAX) {
        return Err(SealError::OutputTooShort);
    }
    match tunn.encapsulate(packet, out) {
        TunnResult::WriteToNetwork(sealed) if sealed.len() == packet.len() + DATA_OVERHEAD => Ok(sealed.len()),
        // An initiation instead of data: the session ended between the check and here.
        _ => Err(SealError::NoSession),
    }
}

/// Returns the length of the inner packet.
#[inline]
fn open(tunn: &mut Tunn, datagram: &[u8], counter: u64, out: &mut [u8]) -> Result<usize, WireguardOpenError> {
    if counter >= REJECT_AFTER_MESSAGES {
        return Err(WireguardOpenError::CounterLimit);
    }
    if out.len() < datagram.len() {
        return Err(WireguardOpenError::OutputTooShort);
    }
    match tunn.decapsulate(None, datagram, out) {
        TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _) => Ok(packet.len()),
        TunnResult::Done => Ok(0),
        TunnResult::WriteToNetwork(_) => Err(WireguardOpenError::Malformed),
        TunnResult::Err(error) => Err(match error {
            WireGuardError::DuplicateCounter | WireGuardError::InvalidCounter => WireguardOpenError::Replay,
            WireGuardError::NoCurrentSession | WireGuardError::WrongIndex => WireguardOpenError::NoSession,
            WireGuardError::InvalidAeadTag => WireguardOpenError::Authentication,
            _ => WireguardOpenError::Malformed,
        }),
    }
}

/// The kind of a WireGuard message: 1 initiation, 2 response, 3 cookie reply, 4 data.
#[inline]
#[must_use]
pub(crate) fn message_kind(datagram: &[u8]) -> Option<u8> {
    match datagram.first_chunk::<4>() {
        Some([kind @ 1..=4, 0, 0, 0]) => Some(*kind),
        _ => None,
    }
}

/// The receiver index of a data message, response or cookie reply; its upper 24 bits name the peer.
#[inline]
#[must_use]
pub(crate) fn receiver_index(datagram: &[u8]) -> Option<u32> {
    let at = match message_kind(datagram)? {
        3 | 4 => 4,
        2 => 8,
        _ => return None,
    };
    datagram.get(at..at + 4)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes))
}

/// The sender's index of an initiation or response.
fn sender_index(message: &[u8]) -> Option<u32> {
    message.get(4..)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes))
}

#[inline]
fn counter(datagram: &[u8]) -> Option<u64> {
    datagram.get(8..16)?.first_chunk().map(|bytes| u64::from_le_bytes(*bytes))
}

/// Reads the initiator's public key out of an initiation (one Diffie-Hellman).
fn initiator(keys: &WireguardKeyPair, datagram: &[u8]) -> Option<PublicKeyBytes> {
    match Tunn::parse_incoming_packet(datagram) {
        Ok(Packet::HandshakeInit(message)) => {
            parse_handshake_anon(&keys.secret, &keys.public, &message).ok().map(|half| half.peer_static_public)
        }
        _ => None,
    }
}

/// The library's own first-MAC and cookie check.
struct CookieChecker(RateLimiter);

impl CookieChecker {
    fn new(keys: &WireguardKeyPair, per_second: u64) -> Self {
        Self(RateLimiter::new(&keys.public, per_second))
    }

    fn reset(&self) {
        self.0.reset_count();
    }

    /// `Ok(None)` when it passes, `Ok(Some(len))` with a cookie reply under load.
    fn verify(&self, source: IpAddr, datagram: &[u8], out: &mut [u8; HANDSHAKE_MAX]) -> Result<Option<usize>, ()> {
        match self.0.verify_packet(Some(source), datagram, out) {
            Ok(_) => Ok(None),
            Err(TunnResult::WriteToNetwork(reply)) => Ok(Some(reply.len())),
            Err(_) => Err(()),
        }
    }
}

#[cfg(test)]
mod tests;
