//! The key schedule (HKDF-SHA-256, RFC 5869), and sealing and opening with its keys (NIST SP 800-38D).
//!
//! No nonce is used twice: a [`SealingKey`] is derived once from a fresh share of its owner, and only it makes a [`CounterRange`]. Neither can
//! be cloned or stored.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

use overlay_wire::HostId;
use overlay_wire::lanes::{DataHeader, HEADER_BYTES, KeyShare, SourcePort, TAG_BYTES};
use overlay_wire::replay::ReplayWindow;
use parking_lot::Mutex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use zeroize::Zeroize as _;

const LABEL: &[u8] = b"overlay data keys v1";
const CIPHER: &[u8] = b"aes-256-gcm\0";
/// The packets that one key seals at most, and the size up to which a packet counts as one (RFC 9001, appendix B.1).
pub(super) const MAX_PACKETS: u64 = 1 << 28;
const PACKET_BYTES: usize = 2048;
/// The forgeries after which keys open nothing more.
pub(super) const MAX_FAILURES: u64 = 1 << 32;

/// One end of a pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AesParty {
    /// Its host id.
    pub id: HostId,
    /// Its public WireGuard key.
    pub key: [u8; 32],
}

/// This host's part in all its pairs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalParty {
    /// The cluster's id.
    pub cluster: [u8; 32],
    /// This host.
    pub party: AesParty,
    /// Its number of workers.
    pub lanes: u8,
}

/// The two ends of a pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AesParties {
    /// This host.
    pub own: LocalParty,
    /// The other.
    pub peer: AesParty,
}

/// All inputs of one direction's keys.
pub(super) struct KeySchedule<'a> {
    pub(super) cluster: &'a [u8; 32],
    /// The sender, then the receiver.
    pub(super) ends: [&'a AesParty; 2],
    /// Their shares, in the same order.
    pub(super) shares: [&'a KeyShare; 2],
    pub(super) index: u32,
    pub(super) lanes: u8,
}

impl KeySchedule<'_> {
    fn keys(&self) -> impl Iterator<Item = LessSafeKey> {
        let secret = Salt::new(HKDF_SHA256, LABEL).extract([self.shares[0].0, self.shares[1].0].as_flattened());
        let ([from, to], index) = (self.ends, self.index.to_be_bytes());
        (0..self.lanes).map(move |lane| {
            let lane = [self.lanes, lane];
            let info: [&[u8]; 8] = [CIPHER, self.cluster, &from.id.0, &to.id.0, &from.key, &to.key, &index, &lane];
            let key = secret.expand(&info, &AES_256_GCM).expect("one key is shorter than HKDF's limit");
            LessSafeKey::new(UnboundKey::from(key))
        })
    }

    /// The sender's keys, by lane.
    pub(super) fn into_sealing(self) -> Vec<SealingKey> {
        let (index, lanes) = (self.index, self.lanes);
        let key = |(key, lane)| {
            let next = DataHeader { lane, lanes, port: SourcePort::Shared, index, counter: 1, stamp: 0 };
            SealingKey { key: Arc::new(key), next, used: 0 }
        };
        self.keys().zip(0..).map(key).collect()
    }

    /// The receiver's keys.
    pub(super) fn into_opening(self) -> OpeningKeys {
        let lanes = self.keys().map(|key| OpeningLane { key, window: Mutex::default() }).collect();
        let (latest, has_carried, failures) = Default::default();
        OpeningKeys { index: self.index, lanes, latest, has_carried, failures }
    }
}

/// The key of one lane, and its counter.
pub(super) struct SealingKey {
    key: Arc<LessSafeKey>,
    next: DataHeader,
    /// The part of [`MAX_PACKETS`] that is used. It is never below the number of counters taken.
    pub(super) used: u64,
}

impl SealingKey {
    /// Takes counters for packets of at most `longest` bytes; `None` if the key may not seal that much more.
    #[inline]
    pub(super) fn reserve(&mut self, count: u32, longest: usize, port: SourcePort, stamp: u32) -> Option<CounterRange> {
        let cost = u64::from(count) * longest.div_ceil(PACKET_BYTES).max(1) as u64;
        self.used = Some(self.used + cost).filter(|used| *used <= MAX_PACKETS)?;
        let next = DataHeader { port, stamp, ..self.next };
        self.next.counter += count;
        Some(CounterRange { key: Arc::clone(&self.key), next, left: count })
    }
}

/// Consecutive counters of one lane. Each seals one packet.
pub struct CounterRange {
    key: Arc<LessSafeKey>,
    next: DataHeader,
    left: u32,
}

impl CounterRange {
    /// The header of the next packet.
    #[must_use]
    pub fn header(&self) -> &DataHeader {
        &self.next
    }

    /// Seals in place. `datagram` is room for the header, the packet, and room for the tag.
    ///
    /// # Panics
    /// When the counters are used up, or there is no room.
    #[inline]
    pub fn seal(&mut self, datagram: &mut [u8]) {
        self.left = self.left.checked_sub(1).expect("a counter is reserved for each packet");
        let (header, nonce) = (self.next.emit(), Nonce::assume_unique_for_key(self.next.nonce()));
        self.next.counter += 1;
        let (front, rest) = datagram.split_at_mut(HEADER_BYTES);
        let (packet, tag) = rest.split_at_mut(rest.len() - TAG_BYTES);
        front.copy_from_slice(&header);
        let made = self.key.seal_in_place_separate_tag(nonce, Aad::from(header), packet);
        tag.copy_from_slice(made.expect("a packet is shorter than GCM's limit").as_ref());
    }
}

/// Why a data packet was not opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AesOpenError {
    /// There is no such lane, or the keys are retired.
    #[error("unknown key")]
    NoKey,
    /// The tag is wrong.
    #[error("authentication failed")]
    Authentication,
    /// It was seen before, or is too old for the window.
    #[error("replayed or too old")]
    Replay,
}

/// The result of opening a data packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenedAesPacket {
    /// The bytes that follow the header, with padding; zero for a check.
    pub len: usize,
    /// It came from the shared port, and no lane has delivered a later one. So its address is the sender's newest.
    pub newest: bool,
}

/// Aligned so that two workers do not share a cache line.
#[repr(align(64))]
struct OpeningLane {
    key: LessSafeKey,
    /// 2,048 packets.
    window: Mutex<ReplayWindow<32>>,
}

/// The receiver's keys of all lanes. Any worker may open any lane, because the kernel can join datagrams of two.
pub struct OpeningKeys {
    pub(super) index: u32,
    lanes: Box<[OpeningLane]>,
    /// The highest stamp from the shared port.
    latest: AtomicU32,
    has_carried: AtomicBool,
    pub(super) failures: AtomicU64,
}

impl OpeningKeys {
    /// Opens a datagram in place. `header` was parsed from it.
    ///
    /// # Errors
    /// When it is forged or replayed. Its bytes must not be read then.
    #[inline]
    pub fn open(&self, header: &DataHeader, datagram: &mut [u8]) -> Result<OpenedAesPacket, AesOpenError> {
        let lane = self.lanes.get(usize::from(header.lane)).filter(|_| !self.is_retired());
        let (lane, sealed) = lane.zip(datagram.get_mut(HEADER_BYTES..)).ok_or(AesOpenError::NoKey)?;
        let nonce = Nonce::assume_unique_for_key(header.nonce());
        let Ok(packet) = lane.key.open_in_place(nonce, Aad::from(header.emit()), sealed) else {
            self.failures.fetch_add(1, Relaxed);
            return Err(AesOpenError::Authentication);
        };
        let mut window = lane.window.lock();
        let is_highest = u64::from(header.counter) > window.highest();
        if !window.accept(header.counter.into()) {
            return Err(AesOpenError::Replay);
        }
        if packet.first().is_none_or(|first| *first == 0) {
            return Ok(OpenedAesPacket { len: 0, newest: false });
        }
        if !self.has_carried() {
            self.has_carried.store(true, Relaxed);
        }
        let newest = is_highest
            && header.port == SourcePort::Shared
            && header.stamp > self.latest.load(Relaxed)
            && header.stamp > self.latest.fetch_max(header.stamp, Relaxed);
        Ok(OpenedAesPacket { len: packet.len(), newest })
    }

    pub(super) fn latest_stamp(&self) -> u32 {
        self.latest.load(Relaxed)
    }

    /// Whether anything but checks was opened.
    #[inline]
    pub(super) fn has_carried(&self) -> bool {
        self.has_carried.load(Relaxed)
    }

    #[inline]
    pub(super) fn is_retired(&self) -> bool {
        self.failures.load(Relaxed) >= MAX_FAILURES
    }
}

impl fmt::Debug for CounterRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CounterRange").field("next", &self.next).finish_non_exhaustive()
    }
}

impl fmt::Debug for OpeningKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpeningKeys").field("index", &self.index).finish_non_exhaustive()
    }
}

/// A fresh share.
pub(super) fn random_share(rng: &mut impl rand_core::Rng) -> KeyShare {
    let mut share = KeyShare([0; 32]);
    rng.fill_bytes(&mut share.0);
    share
}

/// A share that is kept for a while, and wiped afterwards.
pub(super) struct KeptShare(pub(super) KeyShare);

impl Drop for KeptShare {
    fn drop(&mut self) {
        self.0.0.zeroize();
    }
}
