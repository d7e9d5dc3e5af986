//! The checks on a handshake message before any Diffie-Hellman: format, first MAC, and under load a cookie and a limit
//! per source (WireGuard paper, section 5.3).
//!
//! Nothing is charged to a source until a cookie has proved it. Otherwise anyone who forges a member's address could
//! use up its budget and block its handshakes. Until then a message costs one BLAKE2s of at most 148 bytes, under a
//! microsecond.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::bucket::{Rate, TokenBucket};

use super::{CookieChecker, HANDSHAKE_MAX, PublicKeyBytes, WireguardKeyPair, initiator, message_kind, receiver_index};

/// Messages per second and source, and the burst (wireguard-go `ratelimiter.go` has 20 and 5).
const PER_SOURCE: Rate = Rate { per_second: 20, burst: 10 };
/// The same for all hosts of an IPv6 /64 together: a rack has hundreds that start at once, and a single host may have all its addresses.
const PER_SUBNET: Rate = Rate { per_second: 1000, burst: 1000 };
/// Sources remembered. Beyond it the oldest half is forgotten: a flood from many sources meets the cookie instead.
const SOURCES: usize = 4096;
/// Handshake messages per second from all sources together before cookies are asked for.
const COOKIE_ABOVE: u64 = 200;

/// The verdict on a handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandshakeVerdict {
    /// An initiation from the owner of this key.
    Initiation(PublicKeyBytes),
    /// A response or cookie reply for the tunnel with this 24-bit index.
    Answer(u32),
    /// Under load: send these bytes of the output buffer back, nothing else.
    Cookie(usize),
    /// Silence, with the counter to raise.
    Drop(&'static str),
}

impl HandshakeVerdict {
    /// The verdict on a message that was not made for our key.
    pub(crate) const WRONG_KEY: Self = Self::Drop("handshake_mac");
}

/// The first checks on the handshake path.
pub(crate) struct HandshakeGuard {
    keys: WireguardKeyPair,
    macs: CookieChecker,
    /// Messages whose MACs were right since `reset_at`. Those beyond [`COOKIE_ABOVE`] came with a cookie.
    verified: u64,
    reset_at: Instant,
    sources: HashMap<u128, TokenBucket>,
    port_hash: RandomState,
}

impl HandshakeGuard {
    /// Builds the guard for our key pair.
    #[must_use]
    pub(crate) fn new(keys: WireguardKeyPair, now: Instant) -> Self {
        let macs = CookieChecker::new(&keys, COOKIE_ABOVE);
        Self { keys, macs, verified: 0, reset_at: now, sources: HashMap::new(), port_hash: RandomState::new() }
    }

    /// Judges one handshake message; a cookie reply is written to `out`.
    pub(crate) fn admit(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        now: Instant,
        out: &mut [u8; HANDSHAKE_MAX],
    ) -> HandshakeVerdict {
        let expected = match message_kind(datagram) {
            Some(1) => 148,
            Some(2) => 92,
            Some(3) => 64,
            _ => return HandshakeVerdict::Drop("handshake_malformed"),
        };
        if datagram.len() != expected {
            return HandshakeVerdict::Drop("handshake_malformed");
        }
        if now.saturating_duration_since(self.reset_at) >= Duration::from_secs(1) {
            self.reset_at = now;
            self.verified = 0;
            self.macs.reset();
        }
        // The library binds its cookie to an address only; a keyed hash of address and port stands in for one.
        match self.macs.verify(self.bound_to_port(from), datagram, out) {
            Ok(None) => {}
            Ok(Some(len)) => return HandshakeVerdict::Cookie(len),
            Err(()) => return HandshakeVerdict::WRONG_KEY,
        }
        // A cookie reply has no MACs, and its tunnel takes it only with the right tag.
        if expected != 64 {
            self.verified += 1;
            if self.verified > COOKIE_ABOVE && !self.take_token(from.ip(), now) {
                return HandshakeVerdict::Drop("handshake_rate");
            }
        }
        if let Some(index) = receiver_index(datagram) {
            return HandshakeVerdict::Answer(index >> 8);
        }
        match initiator(&self.keys, datagram) {
            Some(public) => HandshakeVerdict::Initiation(public),
            None => HandshakeVerdict::Drop("handshake_authentication"),
        }
    }

    fn bound_to_port(&self, from: SocketAddr) -> IpAddr {
        let half = |salt: u8| u128::from(self.port_hash.hash_one((salt, from)));
        IpAddr::V6(Ipv6Addr::from(half(0) << 64 | half(1)))
    }

    /// Takes from the budget of a source that a cookie has proved.
    pub(super) fn take_token(&mut self, source: IpAddr, now: Instant) -> bool {
        match source {
            IpAddr::V4(v4) => self.take(u128::from(u32::from(v4)), PER_SOURCE, now),
            // A subnet's key is a multicast address, so it cannot collide with a host's.
            IpAddr::V6(v6) => {
                let (host, subnet) = (u128::from(v6), u128::from(v6) >> 64 | 0xff << 120);
                self.take(host, PER_SOURCE, now) && self.take(subnet, PER_SUBNET, now)
            }
        }
    }

    fn take(&mut self, key: u128, rate: Rate, now: Instant) -> bool {
        if self.sources.len() >= SOURCES && !self.sources.contains_key(&key) {
            let mut ages: Vec<Instant> = self.sources.values().map(TokenBucket::last_used).collect();
            let middle = ages.len() / 2;
            let (_, median, _) = ages.select_nth_unstable(middle);
            let median = *median;
            self.sources.retain(|_, bucket| bucket.last_used() > median);
        }
        self.sources.entry(key).or_insert_with(|| TokenBucket::full(rate, now)).take(rate, 1, now)
    }
}

impl std::fmt::Debug for HandshakeGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HandshakeGuard").field("sources", &self.sources.len()).finish_non_exhaustive()
    }
}
