//! Whether members accepted this host's prefixes: asking them, and answering when they ask.
//!
//! A reply also shows whether the member has this host's latest records. If not, they are sent to it directly and it is
//! soon asked again. Others are waiting on this, because a host denies packets from a new block until it knows the
//! block.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::gossip::message::MAX_VERDICTS;
use overlay_wire::gossip::{GossipMessage, Record, RecordKey, RecordKind, RouteVerdict};
use overlay_wire::{HostId, Prefix};
use rand_core::Rng as _;

use super::limiter::{Bucket, Rate};
use super::peer::{Peer, PeerVerdicts};
use super::peers::GossipPeers;
use super::publish::RecordPublisher;
use super::spread;
use super::spread::PUSH_GAP;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::view::{GossipEvent, MemberState};
use crate::rib::Rib;

/// The initial interval between requests to a member that lacks our records (in a large cluster), and the maximum
/// interval (in any).
const VERDICT_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Two intervals, each per member: between scans for members to ask about our prefixes, and between requests to one
/// member when nothing has changed. In the largest cluster they come to 16 s and 17 minutes.
const VERDICT_GAPS_PER_MEMBER: (Duration, Duration) = (Duration::from_millis(16), Duration::from_secs(1));
/// The rate limit on sending members the records that they lack. A push reaches nearly all members within milliseconds.
/// When it does not, as when a whole cluster starts at once, the members that have the record pass it on.
const RESEND_RATE: Rate = Rate { per_second: 8, burst: 32 };

/// Asks members for their verdicts on this host's prefixes.
pub(super) struct VerdictPoller {
    /// The version of our newest record that members are asked about.
    version: u64,
    /// No member is asked before this time.
    next_round: Instant,
    /// When a member that lacks that version is asked again, between two ticks.
    next_lagging_request: Option<Instant>,
    /// Limits how many such members are sent what they lack.
    resend_budget: Bucket,
}

impl VerdictPoller {
    pub(super) fn new(now: Instant) -> Self {
        Self { version: 0, next_round: now, next_lagging_request: None, resend_budget: Bucket::full(RESEND_RATE, now) }
    }

    /// When [`Self::tick`] is due, apart from the protocol period.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next_lagging_request
    }

    #[cfg(test)]
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Makes all members due for a query about a record that was just published with this version.
    pub(super) fn restart(&mut self, peers: &mut GossipPeers, version: u64, now: Instant) {
        self.version = version;
        for peer in peers.values_mut() {
            peer.verdicts.next_request = None;
            peer.verdicts.pause = Duration::ZERO;
        }
        (self.next_round, self.next_lagging_request) = (now, None);
    }

    /// Asks members for their verdicts on our prefixes: all of them occasionally, and those that lack our records with
    /// backoff.
    pub(super) fn tick(&mut self, transport: &mut GossipTransport, publisher: &RecordPublisher, now: Instant) {
        self.next_lagging_request = None;
        if !publisher.has_claims() {
            return;
        }
        if now < self.next_round {
            return;
        }
        let version = self.version;
        let (first_pause, idle_pause) =
            (first_verdict_pause(transport.peers.len()), idle_verdict_pause(transport.peers.len()));
        let up = transport.peers.values().filter(|peer| peer.state == MemberState::Up);
        let due: Vec<HostId> =
            up.filter(|peer| peer.verdicts.next_request.is_none_or(|at| at <= now)).map(|peer| peer.host).collect();
        for host in due {
            let Some(peer) = transport.peers.get_mut(&host) else { continue };
            let pause = if peer.verdicts.version >= version {
                // Add jitter, so that members asked together after a change do not stay in lockstep.
                idle_pause / 4 * 3 + idle_pause / 2048 * (transport.rng.next_u32() % 1024)
            } else {
                peer.verdicts.pause.max(first_pause)
            };
            peer.verdicts.pause = (pause * 2).min(VERDICT_PAUSE.1);
            peer.verdicts.next_request = Some(now + pause);
            peer.verdicts.is_asked = true;
            transport.send(host, &GossipMessage::VerdictRequest { version });
        }
        let unaware = self.unaware_members(&transport.peers);
        let next = unaware.iter().filter_map(|host| transport.peers.get(host)?.verdicts.next_request).min();
        // Each scan visits all members, so members that fall due close together are batched.
        self.next_lagging_request = next.map(|at| at.max(now + first_pause));
        if unaware.is_empty() {
            self.next_round = now + VERDICT_GAPS_PER_MEMBER.0 * transport.peers.len() as u32;
        }
    }

    /// Handles a member's answer, and sends it the records that it lacks.
    pub(super) fn handle_verdicts(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        host: HostId,
        version: u64,
        entries: Vec<(Prefix, RouteVerdict)>,
        now: Instant,
    ) {
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        // A version above ours, from an earlier run or made up, would hide that the member lacks our next records.
        let version = version.min(self.version);
        // Only once per request, so that unsolicited answers cannot make us send records.
        let lacks_records = std::mem::take(&mut peer.verdicts.is_asked) && version < self.version;
        if version >= peer.verdicts.version {
            let changed = peer.verdicts.version != version || peer.verdicts.entries != entries;
            peer.verdicts.version = version;
            peer.verdicts.entries = entries;
            if changed {
                transport.outbox.emit(GossipEvent::VerdictsReceived { from: host });
            }
        }
        if lacks_records && self.resend_budget.take(RESEND_RATE, 1, now) {
            let own = store.of_owner(transport.host()).filter(|record| needs_verdict(record.key.kind));
            let lacking: Vec<RecordKey> =
                own.filter(|record| record.version > version).map(|record| record.key).collect();
            spread::handle_want(transport, store, host, &lacking, now);
        }
    }

    /// Reachable members that have not yet confirmed that they have everything this host published.
    pub(super) fn unaware_members(&self, peers: &GossipPeers) -> Vec<HostId> {
        let behind = |peer: &&Peer| peer.state == MemberState::Up && peer.verdicts.version < self.version;
        peers.values().filter(behind).map(|peer| peer.host).collect()
    }

    /// The verdicts on the newest version of this host's prefixes, from each member that has answered.
    pub(super) fn announced_verdicts(&self, peers: &GossipPeers) -> BTreeMap<HostId, Vec<(Prefix, RouteVerdict)>> {
        let current = peers.values().filter(|peer| peer.verdicts.version >= self.version);
        current.map(|peer| (peer.host, peer.verdicts.entries.clone())).collect()
    }

    /// Treats a member as if it had confirmed the current version at a random time in the past.
    pub(super) fn assume_up_to_date(&self, transport: &mut GossipTransport, host: HostId, now: Instant) {
        let first_query = idle_verdict_pause(transport.peers.len()) / 1024 * (transport.rng.next_u32() % 1024);
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        peer.verdicts =
            PeerVerdicts { version: self.version, next_request: Some(now + first_query), ..PeerVerdicts::default() };
    }
}

/// Tells a member which of its prefixes were accepted.
pub(super) fn answer_request(transport: &mut GossipTransport, store: &RecordStore, rib: &Rib, host: HostId) {
    let counts = |record: &&Record| needs_verdict(record.key.kind);
    let version = store.of_owner(host).filter(counts).map(|record| record.version).max().unwrap_or(0);
    let mut entries = rib.verdicts(host);
    entries.truncate(MAX_VERDICTS);
    transport.send(host, &GossipMessage::Verdicts { version, entries });
}

/// The initial delay before a member that lacks our records is asked again: one push interval, or longer if there may
/// be many to ask.
fn first_verdict_pause(members: usize) -> Duration {
    (VERDICT_GAPS_PER_MEMBER.0 * members as u32).clamp(PUSH_GAP, VERDICT_PAUSE.0)
}

/// The delay before a member that answered is asked again about unchanged prefixes.
fn idle_verdict_pause(members: usize) -> Duration {
    (VERDICT_GAPS_PER_MEMBER.1 * members as u32).max(VERDICT_PAUSE.1)
}

/// Whether members are asked for verdicts on a record of this kind. Other kinds also spread by other means or change
/// with every container, so having them does not imply having these.
pub(super) fn needs_verdict(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::HOST | RecordKind::ROUTES | RecordKind::NETWORKS | RecordKind::CERTIFICATE)
}
