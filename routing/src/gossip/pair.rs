//! The sealed channel to one member: keys derived from both box keys, the send sequence and the replay window.
//!
//! A *box key* is a host's X25519 key for gossip, and to *seal* is to encrypt and authenticate.
//! One set of keys seals. While either host replaces its box key, other sets are accepted too.

use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::{MAX_MESSAGE_BYTES, SealedContent, sealed_header};
use rand_chacha::ChaCha20Rng;
use rand_core::Rng as _;
use x25519_dalek::{PublicKey, SharedSecret};

use super::box_keys::{BoxKey, BoxKeys};
use super::local::LocalHost;
use crate::crypto::{ChannelDirection, SealedPayload, SymmetricKey, diffie_hellman, seal};

/// It remembers 1,024 sequence numbers.
type ReplayWindow = overlay_wire::replay::ReplayWindow<16>;

/// The most former keys that are accepted. Two hosts that replace their box keys at once leave three.
const MAX_FORMER_KEYS: usize = 3;

/// The channel to one member for as long as both hosts' runs last.
pub(super) struct PairChannel {
    their_epoch: u64,
    sequence: u64,
    /// The keys that seal. They always belong to the member's newest box key.
    keys: Box<PairKeys>,
    /// The keys for this host's new box key, until they seal.
    next: Option<Box<PairKeys>>,
    /// The time at which the member first used this host's new box key, while `next` exists.
    confirmed: Option<Instant>,
    /// Keys that are accepted until their deadline, the oldest first.
    former: Vec<(Box<PairKeys>, Instant)>,
}

/// The values that derive from one box key of each host. They stay in a box, so that moving them leaves no copies to wipe.
pub(super) struct PairKeys {
    own_box_key: [u8; 32],
    their_box_key: [u8; 32],
    send_key: SymmetricKey,
    receive_key: SymmetricKey,
    send_tag: [u8; 8],
    receive_tag: [u8; 8],
    gre_key: u32,
    window: ReplayWindow,
}

/// Why a sealed datagram was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnsealError {
    Unauthenticated,
    Replayed,
}

/// The state kept for a channel that ended because its member was removed.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndedChannel {
    their_box_key: [u8; 32],
    their_epoch: u64,
    /// The highest sequence number accepted.
    highest: u64,
    /// The newest (boot epoch, counter) of a first contact.
    pub(super) newest_seen: Option<(u64, u64)>,
}

pub(super) struct OpenedDatagram {
    pub(super) message: Vec<u8>,
    /// Whether its sequence is the highest so far.
    pub(super) is_newest: bool,
}

impl PairKeys {
    /// Derives the keys; `None` when the member's box key is a small-order point.
    pub(super) fn new(local: &LocalHost, own: &BoxKey, them: HostId, their_box_key: [u8; 32]) -> Option<Box<Self>> {
        let shared = diffie_hellman(&own.secret, &PublicKey::from(their_box_key))?;
        Some(Self::from_shared(local, own.public, them, their_box_key, &shared))
    }

    /// Derives the keys from the secret that both box keys share.
    pub(super) fn from_shared(
        local: &LocalHost,
        own_box_key: [u8; 32],
        them: HostId,
        their_box_key: [u8; 32],
        shared: &SharedSecret,
    ) -> Box<Self> {
        let out = ChannelDirection {
            cluster: &local.cluster,
            from: local.host,
            to: them,
            from_box: own_box_key,
            to_box: their_box_key,
        };
        let back = ChannelDirection { from: out.to, to: out.from, from_box: out.to_box, to_box: out.from_box, ..out };
        let lower = if local.host < them { out } else { back };
        Box::new(Self {
            own_box_key,
            their_box_key,
            send_key: out.seal_key(shared),
            receive_key: back.seal_key(shared),
            send_tag: out.tag(shared),
            receive_tag: back.tag(shared),
            gre_key: lower.gre_key(shared),
            window: ReplayWindow::default(),
        })
    }
}

impl PairChannel {
    /// Opens a channel that counts from above `ended_at`. Its keys may be those of an ended channel, whose sequence numbers the
    /// other end still remembers.
    pub(super) fn new(keys: Box<PairKeys>, their_epoch: u64, ended_at: u64) -> Self {
        Self { their_epoch, sequence: ended_at, keys, next: None, confirmed: None, former: Vec::new() }
    }

    pub(super) fn is_for(&self, their_box_key: &[u8; 32], their_epoch: u64) -> bool {
        self.keys.their_box_key == *their_box_key && self.their_epoch == their_epoch
    }

    pub(super) fn their_epoch(&self) -> u64 {
        self.their_epoch
    }

    /// The state to keep when the member is removed.
    pub(super) fn end(&self, newest_seen: Option<(u64, u64)>) -> EndedChannel {
        EndedChannel {
            their_box_key: self.keys.their_box_key,
            their_epoch: self.their_epoch,
            highest: self.highest(),
            newest_seen,
        }
    }

    /// Resumes from an ended channel with the same keys, so that nothing it could have accepted is accepted again.
    pub(super) fn resume(mut self, ended: Option<&EndedChannel>) -> Self {
        if let Some(ended) = ended.filter(|ended| self.is_for(&ended.their_box_key, ended.their_epoch)) {
            self.keys.window = ReplayWindow::above(ended.highest);
        }
        self
    }

    /// The member's boot epoch, and the highest sequence number accepted from it.
    pub(super) fn accepted(&self) -> (u64, u64) {
        (self.their_epoch, self.highest())
    }

    /// Refuses whatever a predecessor has [accepted](Self::accepted) on this channel.
    pub(super) fn refuse_up_to(&mut self, (epoch, highest): (u64, u64)) {
        if epoch != self.their_epoch {
            return;
        }
        for keys in self.all_keys_mut().filter(|keys| highest > keys.window.highest()) {
            keys.window = ReplayWindow::above(highest);
        }
    }

    /// The tags of all keys that are accepted.
    pub(super) fn receive_tags(&self) -> impl Iterator<Item = [u8; 8]> {
        self.all_keys().map(|keys| keys.receive_tag)
    }

    pub(super) fn send_tag(&self) -> [u8; 8] {
        self.keys.send_tag
    }

    pub(super) fn gre_key(&self) -> u32 {
        self.keys.gre_key
    }

    /// The other GRE key that the member may use during a replacement.
    pub(super) fn other_gre_key(&self) -> Option<u32> {
        self.former.last().map(|(keys, _)| keys).or(self.next.as_ref()).map(|keys| keys.gre_key)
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
        let content = SealedContent { boot_epoch: own_epoch, sequence: self.sequence, message: bytes }.encode();
        let mut nonce = [0; 24];
        rng.fill_bytes(&mut nonce);
        Some(seal(&self.keys.send_key, &nonce, sealed_header(&self.keys.send_tag, &nonce), &content))
    }

    /// Opens a datagram and marks its sequence as seen.
    pub(super) fn open(
        &mut self,
        tag: [u8; 8],
        sealed: &SealedPayload<'_>,
        now: Instant,
    ) -> Result<OpenedDatagram, UnsealError> {
        let their_epoch = self.their_epoch;
        let highest = self.highest();
        let keys = self.all_keys_mut().find(|keys| keys.receive_tag == tag).ok_or(UnsealError::Unauthenticated)?;
        let bytes = sealed.open(&keys.receive_key).ok_or(UnsealError::Unauthenticated)?;
        let content = SealedContent::decode(&bytes).map_err(|_| UnsealError::Unauthenticated)?;
        if content.boot_epoch != their_epoch {
            return Err(UnsealError::Unauthenticated);
        }
        if !keys.window.accept(content.sequence) {
            return Err(UnsealError::Replayed);
        }

        let own_box_key = keys.own_box_key;
        if self.next.as_ref().is_some_and(|next| next.own_box_key == own_box_key) {
            self.confirmed.get_or_insert(now);
        }
        Ok(OpenedDatagram { message: content.message.to_vec(), is_newest: content.sequence > highest })
    }

    /// Accepts datagrams for this host's next box key, or with `None` no longer does.
    pub(super) fn set_next(&mut self, local: &LocalHost, next: Option<&BoxKey>, them: HostId) {
        self.next = next.and_then(|next| PairKeys::new(local, next, them, self.keys.their_box_key));
        self.confirmed = None;
    }

    /// Whether it still seals with this host's former box key.
    pub(super) fn has_next(&self) -> bool {
        self.next.is_some()
    }

    /// The time at which the member first used the keys that do not seal yet.
    pub(super) fn confirmed(&self) -> Option<Instant> {
        self.confirmed
    }

    /// Seals with this host's new box key from now on, and accepts the former keys until `until`.
    pub(super) fn switch_to_next(&mut self, until: Instant) {
        let Some(next) = self.next.take() else { return };
        let former = std::mem::replace(&mut self.keys, next);
        self.keep_former(former, until);
        self.confirmed = None;
    }

    /// Changes to the member's new box key, and accepts its former one until `until`. Returns `None` if the key is not usable.
    pub(super) fn switch_to_their_new_key(
        &mut self,
        local: &LocalHost,
        own: &BoxKeys,
        them: HostId,
        their_box_key: [u8; 32],
        until: Instant,
    ) -> Option<()> {
        let derive = |old: &PairKeys| PairKeys::new(local, own.find(&old.own_box_key)?, them, their_box_key);
        let keys = derive(&self.keys)?;
        if let Some(next) = self.next.take() {
            self.next = derive(&next);
            self.keep_former(next, until);
        }
        let former = std::mem::replace(&mut self.keys, keys);
        self.keep_former(former, until);
        Some(())
    }

    /// The box key that the member has just replaced, while it is accepted.
    pub(super) fn their_former_box_key(&self) -> Option<[u8; 32]> {
        self.former.iter().rev().map(|(keys, _)| keys.their_box_key).find(|key| *key != self.keys.their_box_key)
    }

    /// Accepts these keys until `until`, unless it has them already.
    pub(super) fn keep_former(&mut self, keys: Box<PairKeys>, until: Instant) {
        if self.receive_tags().any(|tag| tag == keys.receive_tag) {
            return;
        }
        if self.former.len() >= MAX_FORMER_KEYS {
            self.former.remove(0);
        }
        self.former.push((keys, until));
    }

    pub(super) fn has_expired_keys(&self, now: Instant) -> bool {
        self.former.iter().any(|(_, until)| *until <= now)
    }

    pub(super) fn remove_expired_keys(&mut self, now: Instant) {
        self.former.retain(|(_, until)| now < *until);
    }

    /// The highest sequence number accepted. The member counts on from one box key to the next.
    fn highest(&self) -> u64 {
        self.all_keys().map(|keys| keys.window.highest()).max().unwrap_or(0)
    }

    fn all_keys(&self) -> impl Iterator<Item = &PairKeys> {
        let former = self.former.iter().map(|(keys, _)| keys);
        std::iter::once(&self.keys).chain(&self.next).chain(former).map(Box::as_ref)
    }

    fn all_keys_mut(&mut self) -> impl Iterator<Item = &mut PairKeys> {
        let former = self.former.iter_mut().map(|(keys, _)| keys);
        std::iter::once(&mut self.keys).chain(&mut self.next).chain(former).map(Box::as_mut)
    }
}
