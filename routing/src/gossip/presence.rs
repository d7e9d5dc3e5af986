//! Finds out whether this host's identity runs on another machine, without disturbing that machine.
//!
//! The requester sends a query to its own identity: directly, and enclosed in queries to members, which pass it on. Only a host with the
//! identity key can answer it, so no member can keep a host from starting.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::gossip::envelope::{Envelope, introduce_header};
use overlay_wire::gossip::presence::{PresenceAnswer, PresenceQuery};
use overlay_wire::gossip::{HostBody, Record, RecordKey, RecordKind};
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng as _};
use x25519_dalek::{PublicKey, StaticSecret};

use super::local::LocalHost;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::view::GossipEvent;
use crate::crypto::{IntroduceKeys, SealedPayload, SymmetricKey, introduce_signed_bytes, random_key, seal};
use crate::identity::{IdentityKey, IdentityPublic};
use crate::mark::mark_nonce;

/// The most queries whose answers a member waits for.
const MAX_FORWARDED_QUERIES: usize = 64;
/// The minimum interval between two reports of a copy.
const REPORT_GAP: Duration = Duration::from_secs(20);

/// A host to ask. With the requester's own identity, it is the machine that ran it last.
#[derive(Debug, Clone)]
pub struct PresenceTarget {
    /// Its identity.
    pub identity: IdentityPublic,
    /// The addresses to try.
    pub endpoints: Vec<SocketAddr>,
}

/// The answers to a [`PresenceCheck`] so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PresenceReport {
    /// The address of another machine that has proved to run the identity.
    pub running_at: Option<IpAddr>,
    /// Whether any member has answered.
    pub is_answered: bool,
    /// Whether any member takes the identity to be up.
    pub is_believed_up: bool,
    /// The newest boot epoch that members know of the identity.
    pub newest_epoch: u64,
}

/// The requester's side. Its datagrams may be sent any number of times.
pub struct PresenceCheck {
    identity: IdentityPublic,
    cluster: [u8; 32],
    datagrams: Vec<(SocketAddr, Vec<u8>)>,
    /// The key of each query and its recipient, by its ephemeral key.
    keys: BTreeMap<[u8; 32], (SymmetricKey, IdentityPublic)>,
    presence: PresenceReport,
}

impl std::fmt::Debug for PresenceCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PresenceCheck").field("presence", &self.presence).finish_non_exhaustive()
    }
}

impl PresenceCheck {
    /// Writes the queries. `boot_epoch` is that of the asking run, or 0 before a start.
    #[must_use]
    pub fn new(
        identity: &IdentityKey,
        cluster: [u8; 32],
        boot_epoch: u64,
        targets: &[PresenceTarget],
        seed: [u8; 32],
    ) -> Self {
        let mut rng = ChaCha20Rng::from_seed(seed);
        let mut keys = BTreeMap::new();
        let own = identity.public();
        let mut ask = |recipient: IdentityPublic, enclosed: Vec<u8>| {
            let secret: StaticSecret = random_key(&mut rng);
            let ephemeral = PublicKey::from(&secret).to_bytes();
            let host = recipient.host_id();
            let key = IntroduceKeys::new(&secret, &recipient.to_x25519())?.introduce_key(&cluster, host, &ephemeral);
            let mut query = PresenceQuery { identity: *own.as_bytes(), boot_epoch, enclosed, signature: [0; 64] };
            query.signature =
                identity.sign(&introduce_signed_bytes(&cluster, host, &ephemeral, &query.unsigned_bytes()));
            let datagram = seal_with(&key, &recipient, &ephemeral, &query.encode(), &mut rng);
            keys.insert(ephemeral, (key, recipient));
            Some(datagram)
        };

        let direct = ask(own, Vec::new()).unwrap_or_default();
        let mut datagrams = Vec::new();
        for target in targets {
            let datagram =
                if target.identity == own { Some(direct.clone()) } else { ask(target.identity, direct.clone()) };
            datagrams.extend(target.endpoints.iter().filter_map(|to| Some((*to, datagram.clone()?))));
        }
        Self { identity: own, cluster, datagrams, keys, presence: PresenceReport::default() }
    }

    /// Returns the datagrams to send, each with its destination.
    #[must_use]
    pub fn datagrams(&self) -> &[(SocketAddr, Vec<u8>)] {
        &self.datagrams
    }

    /// Returns what the answers have shown.
    #[must_use]
    pub fn presence(&self) -> PresenceReport {
        self.presence
    }

    /// Takes an answer. Anything else is ignored.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8]) {
        let Ok(Envelope::Introduce { header, ephemeral, nonce, ciphertext }) = Envelope::parse(bytes) else { return };
        let Some((key, sender)) = self.keys.get(&ephemeral) else { return };
        let Some(content) = (SealedPayload { header, nonce, ciphertext }).open(key) else { return };
        match PresenceAnswer::decode(&content) {
            Ok(PresenceAnswer::Running(address)) if *sender == self.identity => {
                self.presence.running_at = Some(address.unwrap_or(from).ip());
            }
            Ok(PresenceAnswer::Known { is_up, record }) => {
                let epoch = record.and_then(|record| self.boot_epoch_in(&record)).unwrap_or(0);
                self.presence.is_answered = true;
                self.presence.is_believed_up |= is_up;
                self.presence.newest_epoch = self.presence.newest_epoch.max(epoch);
            }
            Ok(PresenceAnswer::Running(_)) | Err(_) => {}
        }
    }

    /// The boot epoch in a HOST record that this identity has signed.
    fn boot_epoch_in(&self, record: &Record) -> Option<u64> {
        self.identity.verify(&record.signed_bytes(&self.cluster), &record.signature).ok()?;
        let body = HostBody::decode(&record.body).ok().filter(|_| record.key.kind == RecordKind::HOST)?;
        Some(body.boot_epoch)
    }
}

/// A query that has been decrypted, and not verified yet.
pub(super) struct OpenedQuery {
    pub(super) query: PresenceQuery,
    pub(super) from: SocketAddr,
    pub(super) ephemeral: [u8; 32],
    pub(super) key: SymmetricKey,
}

/// The side of members and of the running host.
#[derive(Debug, Default)]
pub(super) struct PresenceResponder {
    /// The requester of each query that was passed on, by its ephemeral key and the address that it went to.
    requesters: BTreeMap<([u8; 32], SocketAddr), SocketAddr>,
    reported_at: Option<Instant>,
}

impl PresenceResponder {
    /// Passes a running host's answer back to the requester. Returns whether the datagram is one.
    pub(super) fn forward_answer(
        &mut self,
        transport: &mut GossipTransport,
        from: SocketAddr,
        ephemeral: [u8; 32],
        datagram: &[u8],
    ) -> bool {
        let Some(requester) = self.requesters.remove(&(ephemeral, from)) else { return false };
        transport.outbox.transmit(None, requester, datagram.to_vec());
        true
    }

    /// Answers a query of a member, or of a copy of this host. Returns `None` if it is neither.
    pub(super) fn answer(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        local: &LocalHost,
        opened: OpenedQuery,
        now: Instant,
    ) -> Option<()> {
        let OpenedQuery { query, from, ephemeral, key } = opened;
        let identity = IdentityPublic::from_bytes(&query.identity).ok()?;
        let host = identity.host_id();
        let peer = transport.peers.get(&host);
        if peer.is_none() && host != local.host {
            return None;
        }
        let signed = introduce_signed_bytes(&local.cluster, local.host, &ephemeral, &query.unsigned_bytes());
        identity.verify(&signed, &query.signature).ok()?;

        let answer = match peer {
            Some(peer) => {
                let is_up = peer.state.is_reachable();
                if let Some(endpoint) = peer.endpoint.filter(|_| is_up)
                    && let Ok(Envelope::Introduce { ephemeral, .. }) = Envelope::parse(&query.enclosed)
                {
                    if self.requesters.len() >= MAX_FORWARDED_QUERIES {
                        self.requesters.clear();
                    }
                    self.requesters.insert((ephemeral, endpoint), from);
                    transport.send_raw(host, endpoint, query.enclosed);
                }
                let record = store.get(&RecordKey { owner: host, kind: RecordKind::HOST, shard: 0 }).cloned();
                PresenceAnswer::Known { is_up, record }
            }
            // This run's own query has come back.
            None if query.boot_epoch == local.boot_epoch => return Some(()),
            None => {
                if self.reported_at.is_none_or(|at| now.saturating_duration_since(at) >= REPORT_GAP) {
                    self.reported_at = Some(now);
                    transport.outbox.emit(GossipEvent::OwnIdentityElsewhere { boot_epoch: query.boot_epoch });
                }
                PresenceAnswer::Running(store.host_body(host).and_then(|body| body.endpoints.first().copied()))
            }
        };
        let datagram = seal_with(&key, &identity, &ephemeral, &answer.encode(), &mut transport.rng);
        transport.answer_raw(from, datagram);
        Some(())
    }
}

fn seal_with(
    key: &SymmetricKey,
    recipient: &IdentityPublic,
    ephemeral: &[u8; 32],
    content: &[u8],
    rng: &mut ChaCha20Rng,
) -> Vec<u8> {
    let mut nonce = [0; 24];
    rng.fill_bytes(&mut nonce);
    mark_nonce(recipient, &mut nonce, |nonce| introduce_header(ephemeral, nonce));
    seal(key, &nonce, introduce_header(ephemeral, &nonce), content)
}
