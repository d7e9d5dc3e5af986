//! The sealed channel to one member: keys derived from both box keys, the send sequence and the replay window.

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::{Content, MAX_MESSAGE_BYTES, sealed_header};
use rand_chacha::ChaCha20Rng;
use rand_core::RngCore as _;
use x25519_dalek::{PublicKey, SharedSecret, StaticSecret};

use crate::crypto::{Direction, Key, Sealed, diffie_hellman, seal};

/// It remembers 1,024 sequence numbers.
type ReplayWindow = overlay_wire::replay::ReplayWindow<16>;

/// The channel to one member for as long as both box keys last.
pub(super) struct Pair {
    their_box: [u8; 32],
    their_epoch: u64,
    send_key: Key,
    receive_key: Key,
    send_tag: [u8; 8],
    receive_tag: [u8; 8],
    gre_key: u32,
    sequence: u64,
    window: ReplayWindow,
}

/// This host's side of every pair.
pub(super) struct OwnSide<'a> {
    pub(super) cluster: &'a [u8; 32],
    pub(super) host: HostId,
    pub(super) secret: &'a StaticSecret,
    pub(super) public: &'a PublicKey,
    /// The highest sequence of channels that ended.
    pub(super) ended_at: u64,
}

/// Why a sealed datagram was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenError {
    Unauthenticated,
    Replayed,
}

/// The state kept for a channel that ended because its member was removed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ended {
    their_box: [u8; 32],
    their_epoch: u64,
    /// The highest sequence number accepted.
    highest: u64,
    /// The newest (boot epoch, counter) of a first contact.
    pub(super) newest_seen: Option<(u64, u64)>,
}

pub(super) struct Opened {
    pub(super) message: Vec<u8>,
    /// Whether its sequence is the highest so far.
    pub(super) is_newest: bool,
}

impl Pair {
    /// Derives the channel; `None` when the member's box key is a small-order point.
    pub(super) fn new(own: &OwnSide<'_>, them: HostId, their_box: [u8; 32], their_epoch: u64) -> Option<Self> {
        let shared = diffie_hellman(own.secret, &PublicKey::from(their_box))?;
        Some(Self::from_shared(own, them, their_box, their_epoch, &shared))
    }

    /// Derives the channel from the secret that both box keys share.
    pub(super) fn from_shared(
        own: &OwnSide<'_>,
        them: HostId,
        their_box: [u8; 32],
        their_epoch: u64,
        shared: &SharedSecret,
    ) -> Self {
        let out = Direction {
            cluster: own.cluster,
            from: own.host,
            to: them,
            from_box: own.public.to_bytes(),
            to_box: their_box,
        };
        let back = Direction { from: out.to, to: out.from, from_box: out.to_box, to_box: out.from_box, ..out };
        let lower = if own.host < them { out } else { back };
        Self {
            their_box,
            their_epoch,
            send_key: out.seal_key(shared),
            receive_key: back.seal_key(shared),
            send_tag: out.tag(shared),
            receive_tag: back.tag(shared),
            gre_key: lower.gre_key(shared),
            // These may be the keys of an ended channel, whose sequence numbers the other end still remembers.
            sequence: own.ended_at,
            window: ReplayWindow::default(),
        }
    }

    pub(super) fn is_for(&self, their_box: &[u8; 32], their_epoch: u64) -> bool {
        self.their_box == *their_box && self.their_epoch == their_epoch
    }

    /// The state to keep when the member is removed.
    pub(super) fn end(&self, newest_seen: Option<(u64, u64)>) -> Ended {
        Ended { their_box: self.their_box, their_epoch: self.their_epoch, highest: self.window.highest(), newest_seen }
    }

    /// Resumes from an ended channel with the same keys, so that nothing it could have accepted is accepted again.
    pub(super) fn resume(mut self, ended: Option<&Ended>) -> Self {
        if let Some(ended) = ended.filter(|ended| self.is_for(&ended.their_box, ended.their_epoch)) {
            self.window = ReplayWindow::above(ended.highest);
        }
        self
    }

    /// The member's boot epoch, and the highest sequence number accepted from it.
    pub(super) fn accepted(&self) -> (u64, u64) {
        (self.their_epoch, self.window.highest())
    }

    /// Refuses whatever a predecessor has [accepted](Self::accepted) on this channel.
    pub(super) fn refuse_up_to(&mut self, (epoch, highest): (u64, u64)) {
        if epoch == self.their_epoch && highest > self.window.highest() {
            self.window = ReplayWindow::above(highest);
        }
    }

    pub(super) fn receive_tag(&self) -> [u8; 8] {
        self.receive_tag
    }

    pub(super) fn send_tag(&self) -> [u8; 8] {
        self.send_tag
    }

    pub(super) fn gre_key(&self) -> u32 {
        self.gre_key
    }

    /// The number of the datagram sealed last.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Seals an encoded message; `None` when it is too large for a datagram.
    pub(super) fn seal(&mut self, bytes: &[u8], own_epoch: u64, rng: &mut ChaCha20Rng) -> Option<Vec<u8>> {
        if bytes.len() > MAX_MESSAGE_BYTES {
            return None;
        }
        self.sequence += 1;
        let content = Content { boot_epoch: own_epoch, sequence: self.sequence, message: bytes }.encode();
        let mut nonce = [0; 24];
        rng.fill_bytes(&mut nonce);
        Some(seal(&self.send_key, &nonce, sealed_header(&self.send_tag, &nonce), &content))
    }

    /// Opens a datagram and marks its sequence as seen.
    pub(super) fn open(&mut self, sealed: &Sealed<'_>) -> Result<Opened, OpenError> {
        let bytes = sealed.open(&self.receive_key).ok_or(OpenError::Unauthenticated)?;
        let content = Content::decode(&bytes).map_err(|_| OpenError::Unauthenticated)?;
        if content.boot_epoch != self.their_epoch {
            return Err(OpenError::Unauthenticated);
        }
        let is_newest = content.sequence > self.window.highest();
        if !self.window.accept(content.sequence) {
            return Err(OpenError::Replayed);
        }
        Ok(Opened { message: content.message.to_vec(), is_newest })
    }
}
