//! Gossip's input to an issuer: the members' state, and whether they have had time to report it.
//!
//! An issuer's *ledger* is its stored list of tokens, subnets and certificates.
//! A ledger restored from a backup looks like any other. Only the members can reveal that it is stale, so an issuer
//! waits for them after every start.

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{RecordKey, RecordKind};
use overlay_wire::membership::{IssuerBody, MemberRights, RegrantRequest, SignedCertificate};

use super::limiter::MemberBudgets;
use super::outbox::Outbox;
use super::peers::GossipPeers;
use super::sources::TableSources;
use super::store::RecordStore;
use super::trust::TrustState;
use super::view::{CertificateStatus, GossipEvent};
use crate::membership::ClusterState;

/// The initial and maximum interval between a member's requests for a certificate.
pub(super) const REQUEST_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// Members notice a restart within some 5 s and retry every 5 s, so by then all that can reach this host have tried.
const ASSUME_ALONE_AFTER: Duration = Duration::from_secs(10);
/// How long records take to arrive once a member answers: a base time, plus extra time per member.
const EXCHANGE_TIME: (Duration, Duration) = (Duration::from_secs(3), Duration::from_millis(5));

/// How far this host has caught up with the members since its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum CatchUp {
    /// No member has answered since this time.
    Waiting(Instant),
    /// Records have been exchanged since this time.
    Exchanging(Instant),
    /// This host holds what the members hold, or has waited long enough.
    #[default]
    Done,
}

/// Whether this host issues certificates, and the rate limits on members' requests.
pub(super) struct IssuerRole {
    is_issuer: bool,
    catch_up: CatchUp,
    /// How often each member may ask for a renewal: every request costs a write to disk.
    renewals: MemberBudgets,
    /// How often each member may ask for a change of grants.
    regrants: MemberBudgets,
}

impl IssuerRole {
    pub(super) fn new() -> Self {
        Self {
            is_issuer: false,
            catch_up: CatchUp::Done,
            // Enough for a few manual renewals, and for a member that keeps retrying at its longest interval.
            renewals: MemberBudgets::new(10, REQUEST_PAUSE.1),
            regrants: MemberBudgets::new(32, Duration::from_secs(1)),
        }
    }

    pub(super) fn is_issuer(&self) -> bool {
        self.is_issuer
    }

    pub(super) fn set_issuer(&mut self, is_issuer: bool) {
        self.is_issuer = is_issuer;
    }

    pub(super) fn has_caught_up(&self) -> bool {
        self.catch_up == CatchUp::Done
    }

    /// Starts waiting for the members' records.
    pub(super) fn start_catch_up(&mut self, now: Instant) {
        self.catch_up = CatchUp::Waiting(now);
    }

    /// Notes that a member has the same records as this host.
    pub(super) fn digest_matched(&mut self, peers: &GossipPeers) {
        // One member is not enough if there are others: it may know as little as we do, or just echo our digest.
        if peers.len() == 1 {
            self.catch_up = CatchUp::Done;
        }
    }

    /// Ends the wait once the members have had enough time.
    pub(super) fn catch_up_tick(&mut self, peers: &GossipPeers, now: Instant) {
        let exchange_time = EXCHANGE_TIME.0 + EXCHANGE_TIME.1 * peers.len() as u32;
        self.catch_up = match self.catch_up {
            CatchUp::Waiting(_) if peers.values().any(|peer| peer.state.is_reachable()) => CatchUp::Exchanging(now),
            CatchUp::Waiting(since) if now >= since + ASSUME_ALONE_AFTER => CatchUp::Done,
            CatchUp::Exchanging(since) if now >= since + exchange_time => CatchUp::Done,
            state => state,
        };
    }

    /// Whether most certificates contradict this host's clock, and neither the members' clocks nor a fresh issuer certificate
    /// confirm it. An operator who knows the time then renews an issuer manually, and the other hosts follow.
    pub(super) fn is_clock_doubted(&self, trust: &TrustState, peers: &GossipPeers, now: Instant) -> bool {
        let Some(unix) = trust.unix_now(now).filter(|_| trust.is_clock_suspect()) else { return false };
        if trust.clock.is_confirmed(now) {
            return false;
        }

        let of_peers = peers.values().filter_map(|peer| peer.authority.certificate());
        // An issuer relies only on its own certificate, because another issuer's clock may be wrong.
        let own = trust.certificate();
        // It must be fresh: to a clock fast enough to expire most certificates, every honest one looks older than this.
        let speaks = |held: &SignedCertificate| {
            held.certificate.rights.contains(MemberRights::ISSUER) && held.certificate.is_new_at(unix)
        };
        !own.is_some_and(speaks) && (self.is_issuer || !of_peers.into_iter().any(speaks))
    }

    /// A member asks this issuer for a certificate.
    pub(super) fn handle_certificate_request(
        &mut self,
        sources: TableSources<'_>,
        outbox: &mut Outbox,
        host: HostId,
        nonce: u64,
        now: Instant,
    ) {
        let TableSources { peers, trust, .. } = sources;
        if !self.is_issuer || self.is_clock_doubted(trust, peers, now) {
            return;
        }
        let Some(held) = peers.get(&host).and_then(|peer| peer.authority.certificate()) else { return };
        if !self.renewals.take(host, now) {
            outbox.counters.rate_limited += 1;
            return;
        }
        let held = Box::new(held.clone());
        outbox.emit(GossipEvent::CertificateRequested { host, nonce, held });
    }

    /// Hands a member's request to the issuer, if that member may write the policy.
    pub(super) fn handle_regrant(
        &mut self,
        peers: &GossipPeers,
        outbox: &mut Outbox,
        host: HostId,
        request: RegrantRequest,
        now: Instant,
    ) {
        let peer = peers.get(&host).filter(|peer| peer.cert_status == CertificateStatus::Full);
        if !self.is_issuer || !peer.is_some_and(|peer| peer.authority.has(MemberRights::POLICY)) {
            return;
        }
        if self.regrants.take(host, now) {
            outbox.emit(GossipEvent::RegrantRequested { host, request });
        } else {
            outbox.counters.rate_limited += 1;
        }
    }
}

/// Collects the cluster state for an issuer on this host.
pub(super) fn cluster_state(sources: TableSources<'_>) -> ClusterState {
    let TableSources { host, peers, store, trust, .. } = sources;
    let of_peers = peers.values().filter_map(|peer| Some((peer.host, peer.authority.certificate()?)));
    let own = trust.certificate().map(|held| (host, held));
    ClusterState {
        host: Some(host),
        certificates: of_peers.chain(own).map(|(host, held)| (host, held.clone())).collect(),
        outdated: trust.outdated_certificates(store).collect(),
        authority: trust.authority_records(store),
        own: issuer_record(store, host),
        issuers: other_issuers(peers, store).collect(),
    }
}

/// The ledger reports of members that have the `issuer` right. Reports from other members are ignored.
pub(super) fn other_issuers(peers: &GossipPeers, store: &RecordStore) -> impl Iterator<Item = (HostId, IssuerBody)> {
    let issuers = peers.values().filter(|peer| peer.authority.has(MemberRights::ISSUER));
    issuers.filter_map(|peer| Some((peer.host, issuer_record(store, peer.host)?.1)))
}

fn issuer_record(store: &RecordStore, owner: HostId) -> Option<(u64, IssuerBody)> {
    let record = store.get(&RecordKey { owner, kind: RecordKind::ISSUER, shard: 0 })?;
    Some((record.version, IssuerBody::decode(&record.body).ok()?))
}
