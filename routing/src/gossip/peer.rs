//! This host's state for one member, apart from its records: channel, addresses, probes and verdicts.
//!
//! A *round* is one liveness probe with its repetition and the probes through other members. *Plain* means unencrypted GRE or IPIP.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::gossip::body::MAX_ENDPOINTS;
use overlay_wire::gossip::reach::ReachBody;
use overlay_wire::gossip::{PlainStatus, RecordKey, RouteVerdict};
use overlay_wire::{HostId, Prefix};
use rand_chacha::ChaCha20Rng;
use rand_core::Rng as _;
use x25519_dalek::StaticSecret;

use super::config::StaticMember;
use super::indirect_state::{DatagramPath, IndirectPathState};
use super::limiter::{Bucket, Rate};
use super::offers::OfferBackoff;
use super::pair::PairChannel;
use super::path_state::PathSelection;
use super::view::{CertificateStatus, DownReason, MemberAuthority, MemberState};
use crate::crypto::IntroduceKeys;
use crate::past_member::LastContact;

/// Datagram bytes accepted from one member.
pub(super) const MEMBER_RATE: Rate = Rate { per_second: 64 * 1024, burst: 256 * 1024 };
/// The rate limit on datagrams with one member's tag that are opened and then rejected as duplicate, forged or over
/// budget. Each costs about two microseconds.
pub(super) const REJECTED_RATE: Rate = Rate { per_second: 8192, burst: 8192 };
/// Bytes of records sent to one member on request: three quarters of what it accepts from this host.
pub(super) const ANSWER_RATE: Rate = Rate { per_second: 48 * 1024, burst: 192 * 1024 };
/// One member's share of the digests that are answered.
pub(super) const DIGEST_RATE: Rate = Rate { per_second: 2, burst: 8 };
/// Indirect probes made for one member. A host that has lost half of a large cluster asks each remaining member for
/// about six a second.
pub(super) const INDIRECT_PROBE_RATE: Rate = Rate { per_second: 32, burst: 128 };
/// Bytes of gossip that are relayed for one member. It may need a relay for all of a large cluster.
pub(super) const RELAYED_RATE: Rate = Rate { per_second: 256 * 1024, burst: 1024 * 1024 };
/// The first retry of a first contact.
const FIRST_CONTACT_RETRY: Duration = Duration::from_millis(100);
/// How long after a change of keys probes keep to the usual address: one round.
const KEY_CHANGE_GRACE: Duration = Duration::from_millis(500);
/// The longest pause between first contacts.
const MAX_CONTACT_INTERVAL: Duration = Duration::from_secs(5);
/// First contacts whose answers are still awaited, per member.
pub(super) const MAX_PENDING_CONTACTS: usize = 4;
/// Outcomes remembered.
const LOSS_WINDOW: u32 = 64;
/// How many outcomes are needed to estimate one member's loss. In a large cluster a member is probed only every few
/// minutes.
const MIN_LOSS_SAMPLES: u32 = 24;
/// How long the previous GRE key stays valid.
pub(super) const GRE_KEY_OVERLAP: Duration = Duration::from_secs(5);
/// Addresses tried for one member.
pub(super) const MAX_CANDIDATES: usize = 12;

pub(super) struct Peer {
    pub(super) member: StaticMember,
    pub(super) authority: MemberAuthority,
    pub(super) cert_status: CertificateStatus,
    /// The pool prefixes that it may keep announcing while its certificate is outside its validity period.
    pub(super) frozen_prefixes: BTreeSet<Prefix>,
    /// Whether its certificate has expired, and this host cuts such members off.
    pub(super) is_expired_and_cut_off: bool,
    /// Its release, if that is too old. It then has no channel and no routes.
    pub(super) refused_release: Option<String>,
    pub(super) host: HostId,
    pub(super) state: MemberState,
    pub(super) since: Instant,
    pub(super) down_reason: Option<DownReason>,
    pub(super) channel: Option<PairChannel>,
    pub(super) previous_gre_key: Option<(u32, Instant)>,
    /// The source of the newest authenticated datagram.
    pub(super) endpoint: Option<SocketAddr>,
    /// The local address on which that datagram arrived, used as the source for the endpoint. If `None`, the kernel
    /// chooses.
    pub(super) source: Option<IpAddr>,
    /// Endpoints of its HOST record.
    pub(super) published: Vec<SocketAddr>,
    /// Its addresses from when this host joined or last ran, newest first. They are used for first contact and tried
    /// last.
    hints: Vec<SocketAddr>,
    /// The addresses of its DNS names, while it has no direct path.
    pub(super) resolved: Vec<SocketAddr>,
    pub(super) validated_source: Option<SocketAddr>,
    pub(super) observed: Option<SocketAddr>,
    pub(super) last_heard: Option<Instant>,
    /// When its channel last got other keys, as it does at each of its starts.
    pub(super) keys_changed_at: Option<Instant>,
    pub(super) rtt: Option<Duration>,
    /// Single probes, for display.
    pub(super) outcomes: LossHistory,
    /// Rounds: lost when neither the probe nor its repetition was answered.
    pub(super) rounds: LossHistory,
    pub(super) contact: ContactState,
    pub(super) probe: Option<LivenessProbe>,
    /// When the last round began.
    pub(super) round_began: Instant,
    pub(super) verification: FailureVerification,
    pub(super) paths: PathSelection,
    pub(super) indirect: IndirectPathState,
    /// The feature bits of its HOST record, and its REACH record.
    pub(super) features: u64,
    pub(super) reach: ReachBody,
    pub(super) own_plain_status: PlainStatus,
    /// The last plain status that it heard from us: the one in the newest probe that it answered.
    pub(super) acked_plain_status: PlainStatus,
    pub(super) their_plain_status: PlainStatus,
    pub(super) receive_budget: Bucket,
    /// Limits the work on datagrams that are then rejected.
    pub(super) rejected_budget: Bucket,
    /// Its remaining budgets: bytes of records, answers to digests, probes on its behalf, and relayed gossip.
    pub(super) answer_budget: Bucket,
    pub(super) digest_budget: Bucket,
    pub(super) indirect_probe_budget: Bucket,
    pub(super) relay_budget: Bucket,
    /// When it was last probed ahead of schedule, because something unexpected came from it.
    pub(super) last_prompt_probe: Option<Instant>,
    /// When a rumour last made us probe it.
    pub(super) last_rumour: Option<Instant>,
    /// When an older run with its identity was last reported.
    pub(super) last_older_run: Option<Instant>,
    pub(super) offers: OfferBackoff,
    /// Records that it requested before its address was validated.
    pub(super) requested: Vec<RecordKey>,
    pub(super) verdicts: PeerVerdicts,
    pub(super) labels: LabelExchange,
    /// Its entry in the timer index.
    pub(super) timer: Option<Instant>,
}

/// The member's verdicts on this host's prefixes.
#[derive(Debug, Clone, Default)]
pub(super) struct PeerVerdicts {
    pub(super) version: u64,
    pub(super) entries: Vec<(Prefix, RouteVerdict)>,
    pub(super) next_request: Option<Instant>,
    pub(super) pause: Duration,
    /// Whether the last query has no answer yet.
    pub(super) is_asked: bool,
}

/// Which labels were sent to one member, and when it was asked for its own.
#[derive(Debug, Clone, Default)]
pub(super) struct LabelExchange {
    /// The versions of this host's IDENTITIES records sent to the member, by shard.
    pub(super) sent: BTreeMap<u16, u64>,
    /// When the member was last asked for its own.
    pub(super) asked: Option<Instant>,
    /// The version of its newest update in this run.
    version: u64,
}

impl LabelExchange {
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Notes the version of an update, and returns whether no newer one came before it.
    pub(super) fn advance_to(&mut self, version: u64) -> bool {
        self.version = self.version.max(version);
        self.version == version
    }
}

/// First contact with a member.
pub(super) struct ContactState {
    /// When to send the next; `None` while the member answers.
    pub(super) next: Option<Instant>,
    pub(super) pause: Duration,
    /// Counts the attempts.
    pub(super) attempt: u32,
    pub(super) pending: VecDeque<PendingContact>,
    /// When it was last tried early because another member came back.
    pub(super) retried_early_at: Option<Instant>,
    /// The newest (boot epoch, counter) accepted from it.
    pub(super) newest_seen: Option<(u64, u64)>,
}

/// An INTRODUCE whose answer is awaited.
pub(super) struct PendingContact {
    pub(super) tag: [u8; 8],
    pub(super) nonce: u64,
    pub(super) secret: StaticSecret,
    pub(super) ephemeral: [u8; 32],
    pub(super) keys: IntroduceKeys,
    pub(super) sent: Instant,
}

/// A probe round in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct LivenessProbe {
    pub(super) nonce: u64,
    pub(super) to: DatagramPath,
    pub(super) sent: Instant,
    pub(super) deadline: Instant,
    pub(super) stage: ProbeStage,
    /// The nonce of its repetition, and when that was sent.
    pub(super) repeated: Option<(u64, Instant)>,
    pub(super) others_reach_it: bool,
    /// The plain status it carries.
    pub(super) plain: PlainStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeStage {
    /// The probe was sent once and is repeated at the deadline.
    First,
    /// The probe was sent, and repeated if worthwhile. Other members are asked at the deadline.
    Direct,
    /// Other members were asked. The round fails at the deadline.
    Indirect,
}

impl LivenessProbe {
    /// When the probe that this nonce belongs to was sent.
    pub(super) fn sent_at(&self, nonce: u64) -> Option<Instant> {
        let repeated = self.repeated.filter(|(again, _)| *again == nonce).map(|(_, sent)| sent);
        if nonce == self.nonce { Some(self.sent) } else { repeated }
    }
}

/// The verification rounds that this host runs before a verdict.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FailureVerification {
    pub(super) failed: u32,
    /// Failed rounds in which another member reached it.
    pub(super) reached_by_others: u32,
    pub(super) started: Option<Instant>,
    pub(super) next: Option<Instant>,
    /// The percentage of rounds lost before this verification began.
    pub(super) loss_before: u8,
}

/// The last 64 probes or rounds: a set bit is a lost one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LossHistory {
    lost: u64,
    count: u32,
}

impl Peer {
    pub(super) fn new(member: StaticMember, authority: MemberAuthority, now: Instant, first_contact: Instant) -> Self {
        Self {
            authority,
            cert_status: CertificateStatus::Full,
            frozen_prefixes: BTreeSet::new(),
            is_expired_and_cut_off: false,
            refused_release: None,
            host: member.host_id(),
            member,
            state: MemberState::New,
            since: now,
            down_reason: None,
            channel: None,
            previous_gre_key: None,
            endpoint: None,
            source: None,
            published: Vec::new(),
            hints: Vec::new(),
            resolved: Vec::new(),
            validated_source: None,
            observed: None,
            last_heard: None,
            keys_changed_at: None,
            rtt: None,
            outcomes: LossHistory::default(),
            rounds: LossHistory::default(),
            contact: ContactState {
                next: Some(first_contact),
                pause: FIRST_CONTACT_RETRY,
                attempt: 0,
                pending: VecDeque::new(),
                retried_early_at: None,
                newest_seen: None,
            },
            probe: None,
            round_began: now,
            verification: FailureVerification::default(),
            paths: PathSelection::default(),
            indirect: IndirectPathState::default(),
            features: 0,
            reach: ReachBody::default(),
            own_plain_status: PlainStatus::default(),
            acked_plain_status: PlainStatus::default(),
            their_plain_status: PlainStatus::default(),
            receive_budget: Bucket::full(MEMBER_RATE, now),
            rejected_budget: Bucket::full(REJECTED_RATE, now),
            answer_budget: Bucket::full(ANSWER_RATE, now),
            digest_budget: Bucket::full(DIGEST_RATE, now),
            indirect_probe_budget: Bucket::full(INDIRECT_PROBE_RATE, now),
            relay_budget: Bucket::full(RELAYED_RATE, now),
            last_prompt_probe: None,
            last_rumour: None,
            last_older_run: None,
            offers: OfferBackoff::default(),
            requested: Vec::new(),
            verdicts: PeerVerdicts::default(),
            labels: LabelExchange::default(),
            timer: None,
        }
    }

    /// When it next has something due: first contact, the deadline of a probe, the next round, a probe of another path.
    pub(super) fn due(&self) -> Option<Instant> {
        let round = if self.probe.is_some() { None } else { self.verification.next };
        [self.contact.next, self.probe.map(|probe| probe.deadline), round, self.indirect.due()]
            .into_iter()
            .flatten()
            .min()
    }

    /// The addresses to try, the learned one first.
    pub(super) fn candidates(&self) -> Vec<SocketAddr> {
        let mut all: Vec<SocketAddr> = Vec::new();
        for address in self.endpoints() {
            if !all.contains(&address) && all.len() < MAX_CANDIDATES {
                all.push(address);
            }
        }
        all
    }

    pub(super) fn last_contact(&self) -> LastContact {
        // A datagram can come from port 0, which cannot be called or saved.
        let endpoints = self.candidates().into_iter().filter(|address| address.port() != 0).collect();
        LastContact { endpoints }
    }

    /// Adds addresses at which it may be found, dropping the oldest if there are too many.
    pub(super) fn add_hints(&mut self, newer: Vec<SocketAddr>) {
        let older = std::mem::take(&mut self.hints);
        for address in newer.into_iter().chain(older) {
            if !self.hints.contains(&address) && self.hints.len() < MAX_ENDPOINTS {
                self.hints.push(address);
            }
        }
    }

    /// Adds addresses that are older than all existing hints.
    pub(super) fn add_fallback_hints(&mut self, older: Vec<SocketAddr>) {
        let newer = std::mem::replace(&mut self.hints, older);
        self.add_hints(newer);
    }

    /// Whether it answered a probe on the path that datagrams take.
    pub(super) fn is_path_validated(&self) -> bool {
        self.indirect.in_use.is_some() || self.validated_source.is_some() && self.validated_source == self.endpoint
    }

    /// The path that datagrams take.
    pub(super) fn path(&self) -> Option<DatagramPath> {
        self.indirect.current().map(DatagramPath::IndirectPath).or_else(|| self.address().map(DatagramPath::Direct))
    }

    /// Whether it is up, and reached without a relay or a stream.
    pub(super) fn is_up_directly(&self) -> bool {
        self.state == MemberState::Up && self.indirect.in_use.is_none()
    }

    /// Its address for a direct path.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.endpoint.or_else(|| self.candidates().first().copied())
    }

    /// Where the next probe goes. Normally this is the usual address, but the others are tried in turn after a few
    /// failed verification rounds or while the member is unreachable.
    ///
    /// Not so right after its restart. Those rounds have failed because it was down, and it would follow a probe to another address.
    pub(super) fn probe_path(&self, now: Instant) -> Option<DatagramPath> {
        if let Some(indirect) = self.indirect.current() {
            return Some(DatagramPath::IndirectPath(indirect));
        }
        if self.keys_changed_at.is_some_and(|at| now.saturating_duration_since(at) < KEY_CHANGE_GRACE) {
            return self.address().map(DatagramPath::Direct);
        }

        let candidates = self.candidates();
        let reachable = self.state.is_reachable();
        let attempt =
            if reachable { self.verification.failed.saturating_sub(2) } else { self.contact.attempt } as usize;
        if candidates.is_empty() { None } else { Some(DatagramPath::Direct(candidates[attempt % candidates.len()])) }
    }

    /// All of its known addresses.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let known = self.endpoint.iter().chain(&self.member.endpoints).chain(&self.published);
        known.chain(&self.resolved).chain(&self.hints).copied()
    }

    /// The index of the pending first contact with this tag.
    pub(super) fn pending_contact_index(&self, tag: &[u8; 8]) -> Option<usize> {
        self.contact.pending.iter().position(|pending| pending.tag == *tag)
    }

    /// How long to wait for a probe's answer: three round trips, 100 ms to 1 s.
    pub(super) fn probe_timeout(&self) -> Duration {
        self.rtt.map_or(Duration::from_millis(500), |rtt| {
            (rtt * 3).clamp(Duration::from_millis(100), Duration::from_secs(1))
        })
    }

    /// When an unanswered probe is repeated: after half its timeout, but no sooner than one and a half round trips. It
    /// is not repeated if that would reach the timeout.
    pub(super) fn probe_repeat_delay(&self) -> Option<Duration> {
        let timeout = self.probe_timeout();
        let pause = (timeout / 2).max(self.rtt.unwrap_or_default() * 3 / 2);
        (pause < timeout).then_some(pause)
    }

    /// Folds a measured round trip into the smoothed value (RFC 6298: one eighth).
    pub(super) fn record_rtt(&mut self, rtt: Duration) {
        self.rtt = Some(self.rtt.map_or(rtt, |smoothed| (smoothed * 7 + rtt) / 8));
    }

    /// Starts trying first contact from the beginning.
    pub(super) fn restart_contact(&mut self, at: Instant) {
        self.contact.pause = FIRST_CONTACT_RETRY;
        self.contact.attempt = 0;
        self.contact.next = Some(at);
    }

    /// The pause before the next first contact: doubled each time, with up to a quarter of jitter.
    pub(super) fn next_contact_pause(&mut self, rng: &mut ChaCha20Rng) -> Duration {
        let pause = self.contact.pause;
        self.contact.pause = (pause * 2).min(MAX_CONTACT_INTERVAL);
        let jitter = pause / 4 * (rng.next_u32() % 1000) / 1000;
        pause + jitter
    }

    pub(super) fn remember_contact(&mut self, pending: PendingContact) {
        if self.contact.pending.len() >= MAX_PENDING_CONTACTS {
            self.contact.pending.pop_front();
        }
        self.contact.pending.push_back(pending);
    }

    pub(super) fn gre_keys(&self, now: Instant) -> Option<(u32, Option<u32>)> {
        let previous = self.previous_gre_key.filter(|(_, until)| now < *until).map(|(key, _)| key);
        self.channel.as_ref().map(|channel| (channel.gre_key(), channel.other_gre_key().or(previous)))
    }
}

impl FailureVerification {
    /// How many consecutive rounds must fail before a verdict.
    ///
    /// The number depends on the share of rounds lost so far. It keeps false verdicts rarer than one in 10^9 rounds
    /// with helpers, and one in 10^7 without (see "Failure detection" in docs/internals/gossip.md).
    pub(super) fn rounds_needed(&self, has_helpers: bool) -> u32 {
        match (self.loss_before, has_helpers) {
            (0..=10, true) => 6,
            (11..=30, true) => 10,
            (31..=45, true) => 14,
            (_, true) => 20,
            (0..=2, false) => 6,
            (3..=10, false) => 9,
            (11..=20, false) => 13,
            (21..=35, false) => 20,
            (_, false) => 30,
        }
    }
}

impl LossHistory {
    pub(super) fn save(self) -> (u64, u32) {
        (self.lost, self.count)
    }

    pub(super) fn load((lost, count): (u64, u32)) -> Self {
        Self { lost, count: count.min(LOSS_WINDOW) }
    }

    pub(super) fn push(&mut self, lost: bool) {
        self.lost = self.lost << 1 | u64::from(lost);
        self.count = (self.count + 1).min(LOSS_WINDOW);
    }

    /// Whether there are enough outcomes to estimate loss.
    pub(super) fn has_enough(&self) -> bool {
        self.count >= MIN_LOSS_SAMPLES
    }

    /// The percentage of remembered outcomes that were losses.
    pub(super) fn loss_percent(&self) -> u8 {
        let known = if self.count == 0 { 0 } else { u64::MAX >> (LOSS_WINDOW - self.count) };
        let lost = (self.lost & known).count_ones();
        (lost * 100).checked_div(self.count).unwrap_or(0) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_counts_the_last_64_probes() {
        let mut outcomes = LossHistory::default();
        assert_eq!(outcomes.loss_percent(), 0);
        outcomes.push(true);
        assert_eq!(outcomes.loss_percent(), 100);
        (0..3).for_each(|_| outcomes.push(false));
        assert_eq!(outcomes.loss_percent(), 25);
        (0..64).for_each(|_| outcomes.push(false));
        assert_eq!(outcomes.loss_percent(), 0);
    }

    #[test]
    fn more_loss_needs_more_rounds() {
        let rounds =
            |loss_before, helpers| FailureVerification { loss_before, ..Default::default() }.rounds_needed(helpers);
        assert_eq!([rounds(0, true), rounds(19, true), rounds(36, true), rounds(51, true)], [6, 10, 14, 20]);
        assert_eq!([rounds(0, false), rounds(19, false), rounds(51, false)], [6, 13, 30]);
    }
}
