//! Decides from which members to pull, verifies what arrives, and merges it.
//!
//! A *pull* fetches the versions of definitions that this host lacks. A member's *offer* of its digest starts one. So does a
//! *consultation*, by which this host catches up before it makes a change of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::definition::message::{IdSubtree, OfferReply, SyncRequest, SyncResponse, VersionDigest};
use rand_core::Rng as _;

use super::lag::LagTracker;
use super::pull::{DefinitionPull, PullStep};
use super::staging::StagedVersions;
use super::{DatagramBudget, send};
use crate::definitions::{DefinitionEntry, DefinitionReplica, MAX_STORED_BYTES};
use crate::gossip::local::LocalHost;
use crate::gossip::transport::GossipTransport;
use crate::gossip::trust::TrustState;

/// Concurrent pulls from members with the permission, and as many from the others. So those cannot keep a change from arriving.
const MAX_PULLS: usize = 3;
/// The time for which a digest that has been pulled is not pulled again.
const REPULL_GAP: Duration = Duration::from_secs(20);
/// The datagrams that a pull may receive at full speed until its next genuine version. The largest takes 1,100.
const UNMETERED_DATAGRAMS: usize = 2048;
/// The longest round trip that timeouts allow for.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);

/// An offer that has been dealt with, and whose sender wants an ack.
#[derive(Debug, Clone, Copy)]
pub(super) struct MergedOffer {
    pub(super) host: HostId,
    pub(super) number: u64,
    pub(super) has_refused: bool,
}

/// The reasons to pull from a member.
#[derive(Debug, Clone, Copy, Default)]
struct PullReasons {
    /// The digest that it has offered; `None` if its present one is unknown.
    digest: Option<VersionDigest>,
    /// The number of the ack that it wants.
    ack: Option<u64>,
    is_consultation: bool,
}

struct PullSession {
    pull: DefinitionPull,
    reasons: PullReasons,
    trust_epoch: u64,
    has_refused: bool,
    /// The datagrams that may still arrive without counting against the member's budget.
    unmetered_datagrams: usize,
}

/// The last pull from a member that left nothing to fetch.
struct CompletedPull {
    digest: VersionDigest,
    trust_epoch: u64,
    at: Instant,
    has_refused: bool,
}

pub(in crate::gossip) struct PullScheduler {
    local: Arc<LocalHost>,
    reasons_by_host: BTreeMap<HostId, PullReasons>,
    /// The keys of `reasons_by_host` in the order of their arrival.
    waiting: VecDeque<HostId>,
    sessions: BTreeMap<HostId, PullSession>,
    pulled: BTreeMap<HostId, CompletedPull>,
    staging: StagedVersions,
    merged: BTreeMap<HostId, MergedOffer>,
    /// The members that a change on this host waits for.
    consulted: BTreeSet<HostId>,
    lags: LagTracker,
}

impl PullScheduler {
    pub(super) fn new(local: Arc<LocalHost>) -> Self {
        Self {
            local,
            reasons_by_host: BTreeMap::new(),
            waiting: VecDeque::new(),
            sessions: BTreeMap::new(),
            pulled: BTreeMap::new(),
            staging: StagedVersions::default(),
            merged: BTreeMap::new(),
            consulted: BTreeSet::new(),
            lags: LagTracker::default(),
        }
    }

    /// Whether genuine versions have arrived that are not active yet.
    pub(in crate::gossip) fn is_receiving(&self) -> bool {
        !self.staging.is_empty()
    }

    pub(in crate::gossip) fn is_consulting(&self) -> bool {
        !self.consulted.is_empty()
    }

    pub(in crate::gossip) fn behind_since(&self) -> Option<Instant> {
        self.lags.since()
    }

    pub(super) fn handle_offer(
        &mut self,
        replica: &DefinitionReplica,
        host: HostId,
        digest: VersionDigest,
        reply: OfferReply,
    ) {
        if digest == replica.index().digest(IdSubtree::ROOT) {
            self.lags.note_success(host, replica.signers());
        }

        let reasons = self.reasons(host);
        match reply {
            OfferReply::Receipt(number) => {
                reasons.digest = Some(digest);
                reasons.ack = Some(number);
            }
            // This offer may be older than the one that asked for the ack, so only a pull can tell.
            _ if reasons.ack.is_some() && reasons.digest != Some(digest) => reasons.digest = None,
            _ => reasons.digest = Some(digest),
        }
    }

    /// Pulls again from a member whose last pull has failed, if one is due.
    pub(in crate::gossip) fn retry_failed(&mut self, transport: &GossipTransport, now: Instant) {
        if let Some(host) = self.lags.poll_retry(transport, now) {
            self.reasons(host);
        }
    }

    /// Pulls from these members, whatever they have offered.
    pub(super) fn consult(&mut self, members: Vec<HostId>) {
        for session in self.sessions.values_mut() {
            session.reasons.is_consultation = false;
        }
        for host in &members {
            self.reasons(*host).is_consultation = true;
        }
        self.consulted = members.into_iter().collect();
    }

    pub(super) fn handle_responses(
        &mut self,
        replica: &DefinitionReplica,
        trust: &TrustState,
        host: HostId,
        nonce: u32,
        responses: Vec<(SyncRequest, SyncResponse)>,
        now: Instant,
    ) -> DatagramBudget {
        let Some(session) = self.sessions.get_mut(&host).filter(|session| session.pull.nonce == nonce) else {
            return DatagramBudget::Gossip;
        };
        let now_ms = trust.unix_now(now).unwrap_or(0).saturating_mul(1000);

        for (request, response) in responses {
            if !session.pull.awaits(&request) {
                continue;
            }
            let Some(entry) = session.pull.handle_response(replica.index(), request, response) else { continue };

            // Any member can replay old versions. They must not cost a verification, or make a change on this host wait.
            if replica.is_obsolete(&entry) {
                if !session.has_refused {
                    session.unmetered_datagrams = UNMETERED_DATAGRAMS;
                }
                continue;
            }

            let staged_bytes = self.staging.bytes();
            let has_space = staged_bytes < MAX_STORED_BYTES && replica.is_within_limits(&entry, staged_bytes, now_ms);
            match authenticate(entry, host, replica, trust, &self.local.cluster) {
                Some(entry) if has_space => {
                    session.pull.note_progress(now);
                    session.unmetered_datagrams = UNMETERED_DATAGRAMS;
                    self.staging.insert(host, entry);
                }
                _ => {
                    session.has_refused = true;
                    session.unmetered_datagrams = 0;
                }
            }
        }

        if session.unmetered_datagrams == 0 {
            return DatagramBudget::Gossip;
        }
        session.unmetered_datagrams -= 1;
        DatagramBudget::Transfer
    }

    pub(super) fn advance(&mut self, transport: &mut GossipTransport, replica: &mut DefinitionReplica, now: Instant) {
        self.run_sessions(transport, replica, now);
        if !self.waiting.is_empty() {
            self.start_sessions(transport, replica, now);
            self.run_sessions(transport, replica, now);
        }
    }

    /// Notes that a member has told a trial's time left. Returns whether staged versions were waiting for that.
    pub(super) fn note_trial_time_known(&mut self, trial_id: u64) -> bool {
        self.staging.untimed.remove(&trial_id).is_some()
    }

    /// Returns an offer that may be acknowledged. A finished pull is not enough: if another member has supplied the sender's trial
    /// too, it stays staged until that member has told the time left.
    pub(super) fn poll_merged(&mut self) -> Option<MergedOffer> {
        let host = self.merged.keys().copied().find(|host| !self.staging.has_version_by(*host))?;
        self.merged.remove(&host)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.sessions.values().map(|session| session.pull.poll_timeout()).min()
    }

    /// Forgets a former member. A pull from it ends by its silence.
    pub(super) fn forget(&mut self, host: HostId) {
        self.pulled.remove(&host);
    }

    fn reasons(&mut self, host: HostId) -> &mut PullReasons {
        self.reasons_by_host.entry(host).or_insert_with(|| {
            self.waiting.push_back(host);
            PullReasons::default()
        })
    }

    fn start_sessions(&mut self, transport: &mut GossipTransport, replica: &DefinitionReplica, now: Instant) {
        let own_digest = replica.index().digest(IdSubtree::ROOT);

        for host in std::mem::take(&mut self.waiting) {
            let Some(reasons) = self.reasons_by_host.remove(&host) else { continue };
            let is_same = reasons.digest == Some(own_digest);
            let pulled = self.pulled.get(&host).filter(|pulled| {
                reasons.digest == Some(pulled.digest)
                    && pulled.trust_epoch == replica.trust_epoch()
                    && now < pulled.at + REPULL_GAP
            });

            if !reasons.is_consultation && (is_same || pulled.is_some()) {
                let has_refused = !is_same && pulled.is_some_and(|pulled| pulled.has_refused);
                self.merged.extend(reasons.ack.map(|number| (host, MergedOffer { host, number, has_refused })));
            } else if self.may_start(replica, host) {
                let session = PullSession {
                    pull: DefinitionPull::new(transport.rng.next_u32(), now),
                    reasons,
                    trust_epoch: replica.trust_epoch(),
                    has_refused: false,
                    unmetered_datagrams: if replica.signers().contains(host) { UNMETERED_DATAGRAMS } else { 0 },
                };
                self.sessions.insert(host, session);
            } else {
                *self.reasons(host) = reasons;
            }
        }
    }

    fn may_start(&self, replica: &DefinitionReplica, host: HostId) -> bool {
        let has_right = |host: HostId| replica.signers().contains(host);
        let competing = self.sessions.keys().filter(|other| has_right(**other) == has_right(host));
        !self.sessions.contains_key(&host) && competing.count() < MAX_PULLS
    }

    fn run_sessions(&mut self, transport: &mut GossipTransport, replica: &mut DefinitionReplica, now: Instant) {
        for (host, mut session) in std::mem::take(&mut self.sessions) {
            session.pull.ask_about(self.staging.untimed.keys().copied());

            let round_trip = transport.peers.get(&host).and_then(|peer| peer.rtt).unwrap_or_default();
            let has = |id| replica.index().get(id).is_some() || self.staging.note_listed(host, id);

            match session.pull.poll_step(has, round_trip.min(MAX_ROUND_TRIP), now) {
                PullStep::Wait => {}
                PullStep::Send(requests) => send(transport, host, requests),
                PullStep::Finished if !session.pull.is_outdated => {
                    self.finish(replica, host, &session, now);
                    continue;
                }
                // The member offers again, and the staged versions are not fetched twice.
                PullStep::Finished | PullStep::Failed => {
                    self.staging.handle_pull_failed(host);
                    self.lags.note_failure(host, now);
                    self.end_consultation(host, &session);
                    continue;
                }
            }
            self.sessions.insert(host, session);
        }

        // No member is left that could supply the rest.
        if self.sessions.is_empty() && self.waiting.is_empty() {
            self.staging.merge_into(replica);
        }
    }

    fn finish(&mut self, replica: &mut DefinitionReplica, host: HostId, session: &PullSession, now: Instant) {
        let PullSession { reasons, trust_epoch, has_refused, .. } = *session;
        self.staging.handle_pull_finished(replica, host);
        self.end_consultation(host, session);

        if has_refused {
            self.lags.note_failure(host, now);
        } else {
            self.lags.note_success(host, replica.signers());
        }

        self.merged.extend(reasons.ack.map(|number| (host, MergedOffer { host, number, has_refused })));
        if let Some(digest) = reasons.digest {
            self.pulled.insert(host, CompletedPull { digest, trust_epoch, at: now, has_refused });
        }
    }

    fn end_consultation(&mut self, host: HostId, session: &PullSession) {
        if session.reasons.is_consultation {
            self.consulted.remove(&host);
        }
    }
}

/// Returns the entry to store for one that a member has sent, if it counts.
///
/// Configured members need not all know each other. So a sender with the right also vouches for an unknown signer, and the entry is
/// then stored without the signature that could not be verified.
fn authenticate(
    entry: DefinitionEntry,
    sender: HostId,
    replica: &DefinitionReplica,
    trust: &TrustState,
    cluster: &[u8; 32],
) -> Option<DefinitionEntry> {
    let signers = replica.signers();
    if signers.verify(&entry, cluster) {
        return Some(entry);
    }

    let signer = entry.signature()?.signer;
    let is_unknown = !signers.contains(signer) && !trust.revoked().contains(&signer);
    (is_unknown && signers.may_sign(sender, entry.key().kind))
        .then(|| DefinitionEntry::new(entry.version().clone(), None))
}
