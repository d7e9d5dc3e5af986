//! First contact: the handshake (INTRODUCE and its answer) that sets up the encrypted channel to a member, also after a restart.
//!
//! An INTRODUCE is encrypted to the recipient's identity key. The handshake exchanges the hosts' *box keys*, the X25519 keys from which
//! the channel's keys derive. Checking an INTRODUCE is costly, so each is first charged to a rate limit. A *marked* one has a cheap MAC
//! in its nonce, which shows that the sender knows the recipient's public identity. It has a limit of its own, which junk cannot use up.
//!
//! The same envelope carries two other things: a query whether an identity runs on another machine (see `presence`), and a statement
//! of the *recovery key*, the offline key that replaces a stolen cluster authority.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::{IntroduceAckContent, IntroduceContent, introduce_ack_header, introduce_header};
use overlay_wire::gossip::presence::PresenceQuery;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::relay::StreamId;
use rand_chacha::ChaCha20Rng;
use rand_core::Rng as _;
use x25519_dalek::{PublicKey, StaticSecret};

use super::limiter::{ContactLimiter, SourceKind};
use super::local::LocalHost;
use super::peer::{MAX_PENDING_CONTACTS, Peer, PendingContact};
use super::peers::GossipPeers;
use super::presence::{OpenedQuery, PresenceResponder};
use super::reconnect;
use super::reconnect::Reconnector;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::view::GossipEvent;
use crate::crypto::{
    AckTranscript, IntroduceKeys, SealedPayload, diffie_hellman, introduce_signed_bytes, random_key, seal,
};
use crate::identity::IdentityPublic;
use crate::mark::{ContactMark, mark_nonce};

/// With this many members down, sealed probes replace three of every four first contacts.
const MANY_UNREACHABLE: u32 = 16;
/// Rounds of first contact, 300 ms in all, during which the other address family waits.
const EARLY_ROUNDS: u32 = 2;
/// A path that has delivered a datagram this recently is not left for an INTRODUCE over the other family.
const JUST_HEARD: Duration = Duration::from_millis(500);

/// The minimum interval between two alarms about one member's identity.
const ALARM_GAP: Duration = Duration::from_secs(60);

/// Makes and answers first contacts.
pub(super) struct ContactHandler {
    local: Arc<LocalHost>,
    /// Counts the INTRODUCEs sent in this run.
    pub(super) introduce_counter: u64,
    limiter: ContactLimiter,
    /// Tags of first contacts that await their answer.
    pending_tags: BTreeMap<[u8; 8], HostId>,
    /// The number of members awaiting first contact, counted once a second.
    unreachable_count: u32,
    reconnector: Reconnector,
    pub(super) presence: PresenceResponder,
}

/// The content of a datagram that is sealed to this host's identity.
pub(super) enum FirstContact {
    Introduce(Box<(VerifiedIntroduce, IntroduceContent)>),
    PresenceQuery(Box<OpenedQuery>),
    /// An INTRODUCE that has an unverified statement of the recovery key in place of a certificate.
    RecoveryNotice(Box<Record>),
}

/// An INTRODUCE whose signature was verified.
pub(super) struct VerifiedIntroduce {
    pub(super) host: HostId,
    from: SocketAddr,
    ephemeral: [u8; 32],
    nonce: u64,
    keys: IntroduceKeys,
    /// Its boot epoch and counter.
    epoch_and_counter: (u64, u64),
}

impl ContactHandler {
    pub(super) fn new(local: Arc<LocalHost>, now: Instant) -> Self {
        let reconnector = Reconnector::new(local.host);
        Self {
            local,
            introduce_counter: 0,
            limiter: ContactLimiter::new(now),
            pending_tags: BTreeMap::new(),
            unreachable_count: 0,
            reconnector,
            presence: PresenceResponder::default(),
        }
    }

    /// Counts the members that do not answer; the more there are, the longer the pauses.
    pub(super) fn count_unreachable(&mut self, peers: &GossipPeers) {
        self.unreachable_count = peers.values().filter(|peer| peer.contact.next.is_some()).count() as u32;
    }

    /// The number of members that do not answer.
    pub(super) fn unreachable_count(&self) -> u32 {
        self.unreachable_count
    }

    /// Tries a few other members that are down, now that one is back.
    pub(super) fn retry_others(&mut self, transport: &mut GossipTransport, now: Instant) {
        self.reconnector.retry_others(transport, now);
    }

    /// Whether the rate limit for strangers lets a datagram pass.
    pub(super) fn allow_stranger(&mut self, from: SocketAddr, now: Instant) -> bool {
        self.limiter.allow(source_of(from), SourceKind::Stranger, now)
    }

    /// Whether the rate limit lets the first message of a stream pass: a WebSocket that carries datagrams where UDP is blocked.
    pub(super) fn allow_hello(&mut self, from: SocketAddr, now: Instant) -> bool {
        self.limiter.allow(source_of(from), SourceKind::Hello, now)
    }

    /// Whether a header has a valid [`ContactMark`] for `recipient`, and the rate limit for marked datagrams lets it pass.
    pub(super) fn allow_marked(
        &mut self,
        from: SocketAddr,
        recipient: &IdentityPublic,
        header: &[u8],
        now: Instant,
    ) -> bool {
        ContactMark::verify(recipient, header).is_some_and(|mark| self.limiter.allow_marked(source_of(from), mark, now))
    }

    /// Whether the rate limit lets an INTRODUCE pass.
    pub(super) fn allow_introduce(
        &mut self,
        transport: &GossipTransport,
        from: SocketAddr,
        header: &[u8],
        now: Instant,
    ) -> bool {
        if self.allow_marked(from, &self.local.identity.public(), header, now) {
            true
        } else if transport.is_member_address(from) {
            self.limiter.allow(from.ip(), SourceKind::Member, now)
        } else {
            self.allow_stranger(from, now)
        }
    }

    /// Sends an INTRODUCE to every address of a member and schedules the next.
    pub(super) fn send_introduce(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        host: HostId,
        now: Instant,
    ) {
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        let was_retried_early =
            peer.contact.retried_early_at.is_some_and(|at| now.saturating_duration_since(at) < reconnect::GAP);
        let pause = peer.next_contact_pause(&mut transport.rng);
        let (pause, unreachable_count) =
            if was_retried_early { (pause.min(reconnect::MAX_PAUSE), 0) } else { (pause, self.unreachable_count) };
        // The retry interval grows when many members are down, to keep retries cheap. If a channel exists, a sealed
        // probe is far cheaper than a first contact and is enough to find a member that was only cut off.
        let attempt = peer.contact.attempt;
        peer.contact.attempt = attempt.wrapping_add(1);
        if self.unreachable_count < MANY_UNREACHABLE || attempt % 4 == 0 {
            peer.schedule_indirect_search(now);
        }
        if peer.channel.is_none() || self.unreachable_count < MANY_UNREACHABLE {
            peer.contact.next = Some(now + pause * (1 + unreachable_count / 64));
        } else {
            peer.contact.next = Some(now + pause * (1 + unreachable_count / 512));
            if attempt % 4 != 0 {
                transport.start_probe(host, now);
                return;
            }
        }
        let mut addresses = peer.candidates();
        // The first address's family gets the first round to itself, as in RFC 8305. If the other one won the race, a pair would move
        // there and back after a restart, and lose unencrypted packets each time. With many members down, the next round would be too late.
        if let Some(first) =
            addresses.first().copied().filter(|_| attempt == 0 && self.unreachable_count < MANY_UNREACHABLE)
        {
            addresses.retain(|address| address.is_ipv4() == first.is_ipv4());
        }
        self.introduce_at(transport, store, host, &addresses, now);
    }

    /// Sends one INTRODUCE to these addresses of a member.
    pub(super) fn introduce_at(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        host: HostId,
        addresses: &[SocketAddr],
        now: Instant,
    ) {
        let Some(peer) = transport.peers.get_mut(&host).filter(|_| !addresses.is_empty()) else { return };
        let identity = peer.member.identity;
        let certificate = store.get(&certificate_key(self.local.host)).filter(|held| !held.is_withdrawal());
        let Some((datagram, pending)) = self.seal_introduce(&mut transport.rng, store, &identity, certificate, now)
        else {
            return;
        };
        let tag = pending.tag;
        peer.remember_contact(pending);
        self.pending_tags.insert(tag, host);
        if self.pending_tags.len() > MAX_PENDING_CONTACTS * transport.peers.len() {
            let peers = &transport.peers;
            self.pending_tags
                .retain(|tag, host| peers.get(host).is_some_and(|peer| peer.pending_contact_index(tag).is_some()));
        }
        addresses.iter().for_each(|to| transport.send_raw(host, *to, datagram.clone()));
    }

    /// Sends an INTRODUCE that awaits no answer, so its recipient need not be a member. `record` takes the certificate's place.
    pub(super) fn send_unacknowledged(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        recipient: &IdentityPublic,
        addresses: &[SocketAddr],
        record: Option<&Record>,
        now: Instant,
    ) {
        if let Some((datagram, _)) = self.seal_introduce(&mut transport.rng, store, recipient, record, now) {
            addresses.iter().for_each(|to| transport.send_raw(recipient.host_id(), *to, datagram.clone()));
        }
    }

    fn seal_introduce(
        &mut self,
        rng: &mut ChaCha20Rng,
        store: &RecordStore,
        recipient: &IdentityPublic,
        certificate: Option<&Record>,
        now: Instant,
    ) -> Option<(Vec<u8>, PendingContact)> {
        let host = recipient.host_id();
        let secret: StaticSecret = random_key(rng);
        let ephemeral = PublicKey::from(&secret).to_bytes();
        let keys = IntroduceKeys::new(&secret, &recipient.to_x25519())?;
        let record = store.get(&host_record_key(self.local.host))?.clone();
        self.introduce_counter += 1;
        let mut content = IntroduceContent {
            identity: *self.local.identity.public().as_bytes(),
            boot_epoch: self.local.boot_epoch,
            counter: self.introduce_counter,
            nonce: rng.next_u64(),
            record,
            certificate: certificate.cloned(),
            signature: [0; 64],
        };
        let signed = introduce_signed_bytes(&self.local.cluster, host, &ephemeral, &content.unsigned_bytes());
        content.signature = self.local.identity.sign(&signed);

        let mut nonce = [0; 24];
        rng.fill_bytes(&mut nonce);
        mark_nonce(recipient, &mut nonce, |nonce| introduce_header(&ephemeral, nonce));
        let key = keys.introduce_key(&self.local.cluster, host, &ephemeral);
        let datagram = seal(&key, &nonce, introduce_header(&ephemeral, &nonce), &content.encode());
        let tag = keys.tag(&ephemeral);
        Some((datagram, PendingContact { tag, nonce: content.nonce, secret, ephemeral, keys, sent: now }))
    }

    /// Opens an INTRODUCE and verifies its signature. The sender must be a member or present a certificate.
    pub(super) fn open_introduce(
        &self,
        peers: &GossipPeers,
        revoked: &BTreeSet<HostId>,
        from: SocketAddr,
        ephemeral: &[u8; 32],
        sealed: &SealedPayload<'_>,
    ) -> Option<FirstContact> {
        let keys = IntroduceKeys::new(&self.local.identity.to_x25519(), &PublicKey::from(*ephemeral))?;
        let key = keys.introduce_key(&self.local.cluster, self.local.host, ephemeral);
        let bytes = sealed.open(&key)?;
        if let Ok(query) = PresenceQuery::decode(&bytes) {
            return Some(FirstContact::PresenceQuery(Box::new(OpenedQuery {
                query,
                from,
                ephemeral: *ephemeral,
                key,
            })));
        }
        let mut content = IntroduceContent::decode(&bytes).ok()?;
        // The statement has its own signature, so the sender is not checked. Whoever stole the authority's key may have revoked the sender.
        if let Some(statement) = content.certificate.take_if(|record| record.key.kind == RecordKind::AUTHORITY) {
            return Some(FirstContact::RecoveryNotice(Box::new(statement)));
        }
        let identity = IdentityPublic::from_bytes(&content.identity).ok()?;
        let host = identity.host_id();
        let is_member = peers.get(&host).is_some_and(|peer| peer.member.identity == identity);
        if !is_member && (content.certificate.is_none() || revoked.contains(&host)) {
            return None;
        }
        let signed = introduce_signed_bytes(&self.local.cluster, self.local.host, ephemeral, &content.unsigned_bytes());
        identity.verify(&signed, &content.signature).ok()?;
        let has_own_records = content.record.key == host_record_key(host)
            && content.certificate.as_ref().is_none_or(|record| record.key == certificate_key(host));
        let epoch_and_counter = (content.boot_epoch, content.counter);
        let introducer =
            VerifiedIntroduce { host, from, ephemeral: *ephemeral, nonce: content.nonce, keys, epoch_and_counter };
        has_own_records.then(|| FirstContact::Introduce(Box::new((introducer, content))))
    }

    /// Whether to ignore an INTRODUCE, because it came over the other address family than the one that probably works.
    ///
    /// A member calls a host that is down at all its addresses, and either copy may be read first when the host returns. Following
    /// the other family would move the pair there and back. The host's own first rounds soon show whether that is needed.
    ///
    /// A replay is never deferred: it must not leave a hint, and [`VerifiedIntroduce::accept`] refuses and counts it.
    pub(super) fn defers_other_family(
        &self,
        transport: &mut GossipTransport,
        introducer: &VerifiedIntroduce,
        now: Instant,
    ) -> bool {
        let VerifiedIntroduce { host, from, epoch_and_counter, .. } = *introducer;
        let seen_before_removal = transport.newest_before_removal(host);
        let Some(peer) = transport.peers.get_mut(&host) else { return false };
        if peer.contact.newest_seen.max(seen_before_removal).is_some_and(|newest| epoch_and_counter <= newest) {
            return false;
        }

        let is_other_family = peer.address().is_some_and(|usual| usual.is_ipv4() != from.is_ipv4());
        if !is_other_family || StreamId::at(from).is_some() {
            return false;
        }

        if peer.contact.next.is_some()
            && peer.contact.attempt <= EARLY_ROUNDS
            && self.unreachable_count < MANY_UNREACHABLE
        {
            // A host that has just started may not know this address, and its next round needs it.
            peer.add_fallback_hints(vec![from]);
            return true;
        }

        // This catches the INTRODUCEs that were under way while the pair found each other.
        peer.is_up_directly() && peer.last_heard.is_some_and(|heard| now.saturating_duration_since(heard) < JUST_HEARD)
    }

    /// Sends the answer to an INTRODUCE.
    pub(super) fn answer_introduce(
        &self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        introducer: &VerifiedIntroduce,
    ) {
        if let Some(record) = store.get(&host_record_key(self.local.host)) {
            self.answer_with(transport, introducer, record.clone());
        }
    }

    /// The same with another record: that of the authority which has removed the sender.
    pub(super) fn answer_with(&self, transport: &mut GossipTransport, introducer: &VerifiedIntroduce, record: Record) {
        let &VerifiedIntroduce { host, from: to, ref ephemeral, nonce, ref keys, .. } = introducer;
        let own = &transport.box_keys.current;
        let Some(box_shared) = diffie_hellman(&own.secret, &PublicKey::from(*ephemeral)) else { return };
        let box_key = own.public;
        let transcript = AckTranscript {
            cluster: &self.local.cluster,
            initiator: host,
            responder: self.local.host,
            ephemeral,
            responder_box: &box_key,
            nonce,
        };
        let key = keys.ack_key(&transcript, &box_shared);
        let observed = StreamId::at(to).is_none().then_some(to);
        let content = IntroduceAckContent { nonce, boot_epoch: self.local.boot_epoch, observed, record };
        let mut aead_nonce = [0; 24];
        transport.rng.fill_bytes(&mut aead_nonce);
        let header = introduce_ack_header(&keys.tag(ephemeral), &box_key, &aead_nonce);
        let datagram = seal(&key, &aead_nonce, header, &content.encode());
        transport.answer_raw(to, datagram);
    }

    /// Opens the answer to one of our INTRODUCEs. Returns its sender, its content and when the INTRODUCE was sent.
    pub(super) fn open_ack(
        &self,
        transport: &mut GossipTransport,
        tag: [u8; 8],
        box_key: &[u8; 32],
        sealed: &SealedPayload<'_>,
    ) -> Option<(HostId, IntroduceAckContent, Instant)> {
        let host = self.pending_tags.get(&tag).copied();
        let found = host.and_then(|host| Some((host, transport.peers.get(&host)?.pending_contact_index(&tag)?)));
        let Some((host, at)) = found else {
            transport.outbox.counters.unknown_sender += 1;
            return None;
        };
        let Some((content, sent)) = self.decrypt_ack(transport.peers.get(&host)?, at, box_key, sealed) else {
            transport.outbox.counters.unauthenticated += 1;
            return None;
        };
        transport.outbox.counters.received += 1;
        Some((host, content, sent))
    }

    fn decrypt_ack(
        &self,
        peer: &Peer,
        at: usize,
        box_key: &[u8; 32],
        sealed: &SealedPayload<'_>,
    ) -> Option<(IntroduceAckContent, Instant)> {
        let host = peer.host;
        let pending = peer.contact.pending.get(at)?;
        let box_shared = diffie_hellman(&pending.secret, &PublicKey::from(*box_key))?;
        let transcript = AckTranscript {
            cluster: &self.local.cluster,
            initiator: self.local.host,
            responder: host,
            ephemeral: &pending.ephemeral,
            responder_box: box_key,
            nonce: pending.nonce,
        };
        let bytes = sealed.open(&pending.keys.ack_key(&transcript, &box_shared))?;
        let content = IntroduceAckContent::decode(&bytes).ok()?;
        let is_expected =
            content.record.key == host_record_key(host) || content.record.key.kind == RecordKind::AUTHORITY;
        let is_theirs = is_expected && content.nonce == pending.nonce;
        is_theirs.then_some((content, pending.sent))
    }
}

impl VerifiedIntroduce {
    /// Accepts the INTRODUCE if it comes from a member and is not a replay. It is counted either way.
    pub(super) fn accept(&self, transport: &mut GossipTransport, now: Instant) -> bool {
        let Self { host, from, epoch_and_counter, .. } = *self;
        let seen_before_removal = transport.newest_before_removal(host);
        let Some(peer) = transport.peers.get_mut(&host) else {
            transport.outbox.counters.unauthenticated += 1;
            return false;
        };
        let newest_seen = peer.contact.newest_seen.max(seen_before_removal);
        if newest_seen.is_some_and(|newest| epoch_and_counter <= newest) {
            transport.outbox.counters.replayed += 1;
            let older_run = newest_seen.is_some_and(|(epoch, _)| epoch_and_counter.0 < epoch);
            let recent = peer.last_older_run.is_some_and(|at| now.saturating_duration_since(at) < ALARM_GAP);
            if older_run && !recent {
                peer.last_older_run = Some(now);
                transport.outbox.emit(GossipEvent::IdentityInUseTwice { host, from });
            }
            return false;
        }
        peer.contact.newest_seen = Some(epoch_and_counter);
        transport.outbox.counters.received += 1;
        true
    }
}

/// The address that a datagram is charged to. Each stream counts as a source of its own.
fn source_of(from: SocketAddr) -> IpAddr {
    StreamId::at(from).map_or(from.ip(), |stream| Ipv4Addr::from(u32::from(stream.0)).into())
}

fn certificate_key(host: HostId) -> RecordKey {
    RecordKey { owner: host, kind: RecordKind::CERTIFICATE, shard: 0 }
}

fn host_record_key(host: HostId) -> RecordKey {
    RecordKey { owner: host, kind: RecordKind::HOST, shard: 0 }
}
