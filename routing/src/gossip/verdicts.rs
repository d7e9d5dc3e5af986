//! What members made of this host's prefixes: asking them, and answering when they ask.
//!
//! An answer also says whether a member has what this host published last. One that has not is sent it directly and asked again
//! soon, because others wait for that: the first packets from a new block of addresses are denied where nobody knows it.

use std::time::{Duration, Instant};

use overlay_wire::gossip::message::MAX_VERDICTS;
use overlay_wire::gossip::{Message, Record, RecordKey, RecordKind, RouteVerdict};
use overlay_wire::{HostId, Prefix};
use rand_core::RngCore as _;

use super::Gossip;
use super::limiter::Rate;
use super::spread::PUSH_GAP;
use super::view::{GossipEvent, MemberState};

/// The first pause between two questions to a member that lacks what we published, in a large cluster, and the longest in any.
const VERDICT_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Pause between two looks at who is to be asked about our prefixes, and between two questions to one member when nothing
/// changed, per member: 16 s and 17 minutes in the largest cluster.
const VERDICT_GAPS_PER_MEMBER: (Duration, Duration) = (Duration::from_millis(16), Duration::from_secs(1));
/// Members that are sent what they lack. A push reaches nearly all within milliseconds; where it did not, as in a cluster that
/// starts as a whole, those that have it tell the others.
pub(super) const HANDOVER_RATE: Rate = Rate { per_second: 8, burst: 32 };

impl Gossip {
    /// Has all members asked soon what they made of a record that was just published with this version.
    pub(super) fn ask_anew(&mut self, version: u64, now: Instant) {
        self.own_version = version;
        for peer in self.peers.values_mut() {
            peer.verdicts.next_request = None;
            peer.verdicts.pause = Duration::ZERO;
        }
        (self.next_verdicts, self.next_unaware) = (now, None);
        self.next_tick = self.next_tick.min(now + Duration::from_millis(100));
    }

    /// Asks members what they made of our prefixes: all now and then, those that lack what we published at ever longer pauses.
    pub(super) fn verdict_tick(&mut self, now: Instant) {
        self.next_unaware = None;
        if self.own.prefixes.is_empty() && self.announced.is_empty() {
            return;
        }
        if now < self.next_verdicts {
            return;
        }
        let version = self.own_version;
        let (first_pause, idle_pause) = (first_verdict_pause(self.peers.len()), idle_verdict_pause(self.peers.len()));
        let up = self.peers.values().filter(|peer| peer.state == MemberState::Up);
        let due: Vec<HostId> =
            up.filter(|peer| peer.verdicts.next_request.is_none_or(|at| at <= now)).map(|peer| peer.host).collect();
        for host in due {
            let Some(peer) = self.peers.get_mut(&host) else { continue };
            let pause = if peer.verdicts.version >= version {
                // Spread, so that the members asked together after a change are not asked together for ever.
                idle_pause / 4 * 3 + idle_pause / 2048 * (self.rng.next_u32() % 1024)
            } else {
                peer.verdicts.pause.max(first_pause)
            };
            peer.verdicts.pause = (pause * 2).min(VERDICT_PAUSE.1);
            peer.verdicts.next_request = Some(now + pause);
            peer.verdicts.is_asked = true;
            self.send(host, &Message::VerdictRequest { version });
        }
        let unaware = self.unaware_members();
        let next = unaware.iter().filter_map(|host| self.peers.get(host)?.verdicts.next_request).min();
        // Each look goes through all members: those that are due one after the other wait for each other.
        self.next_unaware = next.map(|at| at.max(now + first_pause));
        if unaware.is_empty() {
            self.next_verdicts = now + VERDICT_GAPS_PER_MEMBER.0 * self.peers.len() as u32;
        }
    }

    /// Tells a member what became of its prefixes.
    pub(super) fn handle_verdict_request(&mut self, host: HostId, now: Instant) {
        self.settle_in_time(now);
        if self.routes_stale {
            // The routes are behind the records, and it asks again.
            return;
        }
        let counts = |record: &&Record| is_judged(record.key.kind);
        let version = self.store.of_owner(host).filter(counts).map(|record| record.version).max().unwrap_or(0);
        let mut entries = self.rib.verdicts(host);
        entries.truncate(MAX_VERDICTS);
        self.send(host, &Message::Verdicts { version, entries });
    }

    pub(super) fn handle_verdicts(
        &mut self,
        host: HostId,
        version: u64,
        entries: Vec<(Prefix, RouteVerdict)>,
        now: Instant,
    ) {
        let Some(peer) = self.peers.get_mut(&host) else { return };
        // A version above ours, from an earlier run or made up, would hide that the member lacks our next records.
        let version = version.min(self.own_version);
        // Once for each question: nobody can have records sent by answers alone.
        let lacks_records = std::mem::take(&mut peer.verdicts.is_asked) && version < self.own_version;
        if version >= peer.verdicts.version {
            let changed = peer.verdicts.version != version || peer.verdicts.entries != entries;
            peer.verdicts.version = version;
            peer.verdicts.entries = entries;
            if changed {
                self.emit(GossipEvent::VerdictsReceived { from: host });
            }
        }
        if lacks_records && self.handovers.take(HANDOVER_RATE, 1, now) {
            let own = self.store.of_owner(self.host).filter(|record| is_judged(record.key.kind));
            let lacking: Vec<RecordKey> =
                own.filter(|record| record.version > version).map(|record| record.key).collect();
            self.handle_want(host, &lacking, now);
        }
    }
}

/// How long a member that lacks what we published is not asked again at first: as long as between two pushes, and longer where
/// many may have to be asked.
fn first_verdict_pause(members: usize) -> Duration {
    (VERDICT_GAPS_PER_MEMBER.0 * members as u32).clamp(PUSH_GAP, VERDICT_PAUSE.0)
}

/// How long a member that answered is not asked again about prefixes that did not change.
pub(super) fn idle_verdict_pause(members: usize) -> Duration {
    (VERDICT_GAPS_PER_MEMBER.1 * members as u32).max(VERDICT_PAUSE.1)
}

/// Whether members are asked what they made of a record of this kind. The others travel elsewhere too, or change with every
/// container: having them says nothing about having these.
pub(super) fn is_judged(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::HOST | RecordKind::ROUTES | RecordKind::NETWORKS | RecordKind::CERTIFICATE)
}
