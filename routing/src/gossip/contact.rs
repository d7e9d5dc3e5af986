//! First contact: INTRODUCE and its answer, also after a restart of either end.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::{IntroduceAckContent, IntroduceContent, introduce_ack_header, introduce_header};
use overlay_wire::gossip::presence::PresenceQuestion;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::relay::StreamId;
use rand_chacha::ChaCha20Rng;
use rand_core::RngCore as _;
use x25519_dalek::{PublicKey, StaticSecret};

use super::limiter::{ContactLimiter, SourceKind};
use super::local::LocalHost;
use super::peer::{MAX_PENDING_CONTACTS, Peer, PendingContact};
use super::peers::Peers;
use super::presence::{OpenedQuestion, PresenceResponder};
use super::reunion;
use super::reunion::Reunion;
use super::store::Store;
use super::transport::Transport;
use super::view::GossipEvent;
use crate::crypto::{AckTranscript, IntroduceKeys, Sealed, diffie_hellman, introduce_signed_bytes, seal};
use crate::identity::IdentityPublic;
use crate::mark::{Mark, mark_nonce};

/// With this many members down, sealed probes replace three of every four first contacts.
const PROBE_CROWD: u32 = 16;
/// Rounds of first contact, 300 ms in all, during which the other address family waits.
const EARLY_ROUNDS: u32 = 2;
/// A path that has delivered a datagram this recently is not left for an INTRODUCE over the other family.
const JUST_HEARD: Duration = Duration::from_millis(500);

/// The minimum interval between two alarms about one member's identity.
const ALARM_GAP: Duration = Duration::from_secs(60);

/// Makes and answers first contacts.
pub(super) struct Contacts {
    local: Arc<LocalHost>,
    /// Counts the INTRODUCEs sent in this run.
    pub(super) introduce_counter: u64,
    limiter: ContactLimiter,
    /// Tags of first contacts that await their answer.
    tags: BTreeMap<[u8; 8], HostId>,
    /// The number of members awaiting first contact, counted once a second.
    crowd: u32,
    reunion: Reunion,
    pub(super) presence: PresenceResponder,
}

/// The content of a datagram that is sealed to this host's identity.
pub(super) enum FirstContact {
    Introduce(Box<(Introducer, IntroduceContent)>),
    Question(Box<OpenedQuestion>),
    /// An INTRODUCE that has an unverified statement of the recovery key in place of a certificate.
    Notice(Box<Record>),
}

/// An INTRODUCE whose signature was verified.
pub(super) struct Introducer {
    pub(super) host: HostId,
    from: SocketAddr,
    ephemeral: [u8; 32],
    nonce: u64,
    keys: IntroduceKeys,
    /// Its boot epoch and counter.
    stamp: (u64, u64),
}

impl Contacts {
    pub(super) fn new(local: Arc<LocalHost>, now: Instant) -> Self {
        let reunion = Reunion::new(local.host);
        Self {
            local,
            introduce_counter: 0,
            limiter: ContactLimiter::new(now),
            tags: BTreeMap::new(),
            crowd: 0,
            reunion,
            presence: PresenceResponder::default(),
        }
    }

    /// Counts the members that do not answer; the more there are, the longer the pauses.
    pub(super) fn count_awaited(&mut self, peers: &Peers) {
        self.crowd = peers.values().filter(|peer| peer.contact.next.is_some()).count() as u32;
    }

    /// The number of members that do not answer.
    pub(super) fn crowd(&self) -> u32 {
        self.crowd
    }

    /// Tries a few other members that are down, now that one is back.
    pub(super) fn seek_others(&mut self, transport: &mut Transport, now: Instant) {
        self.reunion.seek_others(transport, now);
    }

    /// Whether the rate limit for strangers lets a datagram pass.
    pub(super) fn allow_stranger(&mut self, from: SocketAddr, now: Instant) -> bool {
        self.limiter.allow(source_of(from), SourceKind::Stranger, now)
    }

    /// Whether the rate limit lets a stream's first message pass.
    pub(super) fn allow_hello(&mut self, from: SocketAddr, now: Instant) -> bool {
        self.limiter.allow(source_of(from), SourceKind::Hello, now)
    }

    /// Whether a header is marked for `recipient`, and the rate limit for marked datagrams lets it pass.
    pub(super) fn allow_marked(
        &mut self,
        from: SocketAddr,
        recipient: &IdentityPublic,
        header: &[u8],
        now: Instant,
    ) -> bool {
        Mark::verify(recipient, header).is_some_and(|mark| self.limiter.allow_marked(source_of(from), mark, now))
    }

    /// Whether the rate limit lets an INTRODUCE pass.
    pub(super) fn allow_introduce(
        &mut self,
        transport: &Transport,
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
    pub(super) fn send_introduce(&mut self, transport: &mut Transport, store: &Store, host: HostId, now: Instant) {
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        let hurried = peer.contact.sought.is_some_and(|at| now.saturating_duration_since(at) < reunion::GAP);
        let pause = peer.next_contact_pause(&mut transport.rng);
        let (pause, crowd) = if hurried { (pause.min(reunion::MAX_PAUSE), 0) } else { (pause, self.crowd) };
        // The retry interval grows when many members are down, to keep retries cheap. If a channel exists, a sealed
        // probe is far cheaper than a first contact and is enough to find a member that was only cut off.
        let turn = peer.contact.turn;
        peer.contact.turn = turn.wrapping_add(1);
        if self.crowd < PROBE_CROWD || turn % 4 == 0 {
            peer.seek_bypass(now);
        }
        if peer.pair.is_none() || self.crowd < PROBE_CROWD {
            peer.contact.next = Some(now + pause * (1 + crowd / 64));
        } else {
            peer.contact.next = Some(now + pause * (1 + crowd / 512));
            if turn % 4 != 0 {
                transport.start_probe(host, now);
                return;
            }
        }
        let mut addresses = peer.candidates();
        // The first address's family gets the first round to itself, as in RFC 8305. If the other one won the race, a pair would move
        // there and back after a restart, and lose unencrypted packets each time. In a crowd, the next round would be too late.
        if let Some(first) = addresses.first().copied().filter(|_| turn == 0 && self.crowd < PROBE_CROWD) {
            addresses.retain(|address| address.is_ipv4() == first.is_ipv4());
        }
        self.introduce_at(transport, store, host, &addresses, now);
    }

    /// Sends one INTRODUCE to these addresses of a member.
    pub(super) fn introduce_at(
        &mut self,
        transport: &mut Transport,
        store: &Store,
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
        self.tags.insert(tag, host);
        if self.tags.len() > MAX_PENDING_CONTACTS * transport.peers.len() {
            let peers = &transport.peers;
            self.tags.retain(|tag, host| peers.get(host).is_some_and(|peer| peer.awaits_contact(tag).is_some()));
        }
        addresses.iter().for_each(|to| transport.send_raw(host, *to, datagram.clone()));
    }

    /// Sends an INTRODUCE that awaits no answer, so its recipient need not be a member. `record` takes the certificate's place.
    pub(super) fn send_one_way(
        &mut self,
        transport: &mut Transport,
        store: &Store,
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
        store: &Store,
        recipient: &IdentityPublic,
        certificate: Option<&Record>,
        now: Instant,
    ) -> Option<(Vec<u8>, PendingContact)> {
        let host = recipient.host_id();
        let secret = StaticSecret::random_from_rng(&mut *rng);
        let ephemeral = PublicKey::from(&secret).to_bytes();
        let keys = IntroduceKeys::new(&secret, &recipient.to_x25519())?;
        let record = store.get(&record_key(self.local.host))?.clone();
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
        peers: &Peers,
        revoked: &BTreeSet<HostId>,
        from: SocketAddr,
        ephemeral: &[u8; 32],
        sealed: &Sealed<'_>,
    ) -> Option<FirstContact> {
        let keys = IntroduceKeys::new(&self.local.identity.to_x25519(), &PublicKey::from(*ephemeral))?;
        let key = keys.introduce_key(&self.local.cluster, self.local.host, ephemeral);
        let bytes = sealed.open(&key)?;
        if let Ok(question) = PresenceQuestion::decode(&bytes) {
            return Some(FirstContact::Question(Box::new(OpenedQuestion {
                question,
                from,
                ephemeral: *ephemeral,
                key,
            })));
        }
        let mut content = IntroduceContent::decode(&bytes).ok()?;
        // The sender does not matter, and a thief may have revoked it.
        if let Some(statement) = content.certificate.take_if(|record| record.key.kind == RecordKind::AUTHORITY) {
            return Some(FirstContact::Notice(Box::new(statement)));
        }
        let identity = IdentityPublic::from_bytes(&content.identity).ok()?;
        let host = identity.host_id();
        let is_member = peers.get(&host).is_some_and(|peer| peer.member.identity == identity);
        if !is_member && (content.certificate.is_none() || revoked.contains(&host)) {
            return None;
        }
        let signed = introduce_signed_bytes(&self.local.cluster, self.local.host, ephemeral, &content.unsigned_bytes());
        identity.verify(&signed, &content.signature).ok()?;
        let has_own_records = content.record.key == record_key(host)
            && content.certificate.as_ref().is_none_or(|record| record.key == certificate_key(host));
        let stamp = (content.boot_epoch, content.counter);
        let introducer = Introducer { host, from, ephemeral: *ephemeral, nonce: content.nonce, keys, stamp };
        has_own_records.then(|| FirstContact::Introduce(Box::new((introducer, content))))
    }

    /// Whether to ignore an INTRODUCE, because it came over the other address family than the one that probably works.
    ///
    /// A member calls a host that is down at all its addresses, and either copy may be read first when the host returns. Following
    /// the other family would move the pair there and back. The host's own first rounds soon show whether that is needed.
    ///
    /// A replay is never deferred: it must not leave a hint, and [`Introducer::accept`] refuses and counts it.
    pub(super) fn defers_other_family(&self, transport: &mut Transport, introducer: &Introducer, now: Instant) -> bool {
        let Introducer { host, from, stamp, .. } = *introducer;
        let before = transport.newest_before_removal(host);
        let Some(peer) = transport.peers.get_mut(&host) else { return false };
        if peer.contact.newest_seen.max(before).is_some_and(|newest| stamp <= newest) {
            return false;
        }

        let is_other_family = peer.address().is_some_and(|usual| usual.is_ipv4() != from.is_ipv4());
        if !is_other_family || StreamId::at(from).is_some() {
            return false;
        }

        if peer.contact.next.is_some() && peer.contact.turn <= EARLY_ROUNDS && self.crowd < PROBE_CROWD {
            // A host that has just started may not know this address, and its next round needs it.
            peer.add_older_hints(vec![from]);
            return true;
        }

        // This catches the INTRODUCEs that were under way while the pair found each other.
        peer.is_up_directly() && peer.last_heard.is_some_and(|heard| now.saturating_duration_since(heard) < JUST_HEARD)
    }

    /// Sends the answer to an INTRODUCE.
    pub(super) fn answer_introduce(&self, transport: &mut Transport, store: &Store, introducer: &Introducer) {
        if let Some(record) = store.get(&record_key(self.local.host)) {
            self.answer_with(transport, introducer, record.clone());
        }
    }

    /// The same with another record: that of the authority which has removed the sender.
    pub(super) fn answer_with(&self, transport: &mut Transport, introducer: &Introducer, record: Record) {
        let &Introducer { host, from: to, ref ephemeral, nonce, ref keys, .. } = introducer;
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
        transport: &mut Transport,
        tag: [u8; 8],
        box_key: &[u8; 32],
        sealed: &Sealed<'_>,
    ) -> Option<(HostId, IntroduceAckContent, Instant)> {
        let host = self.tags.get(&tag).copied();
        let found = host.and_then(|host| Some((host, transport.peers.get(&host)?.awaits_contact(&tag)?)));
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
        sealed: &Sealed<'_>,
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
        let is_expected = content.record.key == record_key(host) || content.record.key.kind == RecordKind::AUTHORITY;
        let is_theirs = is_expected && content.nonce == pending.nonce;
        is_theirs.then_some((content, pending.sent))
    }
}

impl Introducer {
    /// Accepts the INTRODUCE if it comes from a member and is not a replay. It is counted either way.
    pub(super) fn accept(&self, transport: &mut Transport, now: Instant) -> bool {
        let Self { host, from, stamp, .. } = *self;
        let before = transport.newest_before_removal(host);
        let Some(peer) = transport.peers.get_mut(&host) else {
            transport.outbox.counters.unauthenticated += 1;
            return false;
        };
        let newest_seen = peer.contact.newest_seen.max(before);
        if newest_seen.is_some_and(|newest| stamp <= newest) {
            transport.outbox.counters.replayed += 1;
            let older_run = newest_seen.is_some_and(|(epoch, _)| stamp.0 < epoch);
            let recent = peer.last_older_run.is_some_and(|at| now.saturating_duration_since(at) < ALARM_GAP);
            if older_run && !recent {
                peer.last_older_run = Some(now);
                transport.outbox.emit(GossipEvent::IdentityInUseTwice { host, from });
            }
            return false;
        }
        peer.contact.newest_seen = Some(stamp);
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

fn record_key(host: HostId) -> RecordKey {
    RecordKey { owner: host, kind: RecordKind::HOST, shard: 0 }
}
