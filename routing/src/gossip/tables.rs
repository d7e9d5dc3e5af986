//! The tables derived from records and configuration: routes, networks and labels.
//!
//! They are rebuilt together when they are stale. In a burst of changes one rebuild serves many of them.
//!
//! A *gateway* here is a member that announces a network behind it, and a *grant* is its permission to announce that prefix.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{HostBody, RecordKind, RouteAnnouncement, RoutesBody};

use super::labels::LabelTable;
use super::limiter::{Bucket, Rate};
use super::networks::NetworkTable;
use super::outbox::Outbox;
use super::peers::GossipPeers;
use super::sources::TableSources;
use super::view::{DownReason, GossipEvent, MemberState};
use crate::definitions::Definitions;
use crate::gossip::lapsed_grants::LapsedGrants;
use crate::ownership::PrefixOwner;
use crate::rib::{ClaimAuthority, ClaimSource, ForeignPrefixes, LocalClaims, MemberClaims, Rib, RibInput};

/// In clusters smaller than this, every change takes effect at once, up to a rate limit.
const SMALL_CLUSTER: u32 = 64;
/// How many rebuilds such a cluster may make without a pause.
const REBUILD_RATE: Rate = Rate { per_second: 16, burst: 128 };
/// Pause between two rebuilds of the routes, per member: a quarter of a second in the largest cluster.
const REBUILD_GAP_PER_MEMBER: Duration = Duration::from_micros(250);
/// How long a gateway stays in use while it, or this host, restarts. A change of gateway ends the connections through it.
const RESTART_TIME: Duration = Duration::from_secs(5);

/// The derived tables, and when they are rebuilt next.
pub(super) struct DerivedTables {
    foreign: Vec<ForeignPrefixes>,
    lapsed_grants: LapsedGrants,
    rib: Arc<Rib>,
    /// The members that announce networks and do not answer.
    silent_gateways: BTreeSet<HostId>,
    pub(super) networks: NetworkTable,
    pub(super) labels: LabelTable,
    is_stale: bool,
    /// Stale tables wait until this time, unless the driver itself made the change.
    next_rebuild: Instant,
    /// Limits the rebuilds without a pause in a small cluster.
    rebuild_budget: Bucket,
}

impl DerivedTables {
    pub(super) fn new(foreign: Vec<ForeignPrefixes>, now: Instant) -> Self {
        Self {
            foreign,
            lapsed_grants: LapsedGrants::default(),
            rib: Arc::default(),
            silent_gateways: BTreeSet::new(),
            networks: NetworkTable::default(),
            labels: LabelTable::default(),
            is_stale: true,
            next_rebuild: now,
            rebuild_budget: Bucket::full(REBUILD_RATE, now),
        }
    }

    pub(super) fn rib(&self) -> &Arc<Rib> {
        &self.rib
    }

    pub(super) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// When stale tables are due to be rebuilt.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.is_stale.then_some(self.next_rebuild)
    }

    pub(super) fn set_foreign(&mut self, foreign: Vec<ForeignPrefixes>) {
        self.foreign = foreign;
        self.is_stale = true;
    }

    /// Marks the tables as stale if the set of lapsed grants has changed: those whose trial was not confirmed in time.
    pub(super) fn update_lapsed_grants(&mut self, definitions: &Definitions) {
        let lapsed = LapsedGrants::new(definitions);
        self.is_stale |= lapsed != self.lapsed_grants;
        self.lapsed_grants = lapsed;
    }

    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Marks the tables as stale if they depend on records of this kind.
    pub(super) fn record_changed(&mut self, kind: RecordKind) {
        self.is_stale |= affects_tables(kind);
    }

    /// Marks the tables as stale if a gateway of a network has fallen silent or come back.
    pub(super) fn update_silent_gateways(&mut self, peers: &GossipPeers, now: Instant) {
        let networks =
            self.rib.claims().iter().filter(|claim| matches!(claim.source, ClaimSource::RoutesRecord { .. }));
        let gateways = networks
            .filter_map(|claim| if let PrefixOwner::Member(host) = claim.owner { peers.get(&host) } else { None });
        let silent_gateways = gateways.filter(|peer| match peer.state {
            MemberState::Up | MemberState::Suspect => false,
            MemberState::Degraded => true,
            MemberState::Down if peer.down_reason != Some(DownReason::Left) => true,
            MemberState::Down | MemberState::New => now.saturating_duration_since(peer.since) >= RESTART_TIME,
        });
        let silent_gateways = silent_gateways.map(|peer| peer.host).collect();
        self.is_stale |= std::mem::replace(&mut self.silent_gateways, silent_gateways) != self.silent_gateways;
    }

    /// Ends the pause before the next rebuild.
    pub(super) fn skip_pause(&mut self, now: Instant) {
        self.next_rebuild = now;
    }

    /// Whether a rebuild is due. If so, the pause before the next one begins.
    pub(super) fn take_rebuild_slot(&mut self, peer_count: usize, now: Instant) -> bool {
        if !self.is_stale || now < self.next_rebuild {
            return false;
        }
        let members = peer_count as u32;
        let at_once = members < SMALL_CLUSTER && self.rebuild_budget.take(REBUILD_RATE, 1, now);
        let gap = if at_once { Duration::ZERO } else { REBUILD_GAP_PER_MEMBER * members.max(SMALL_CLUSTER) };
        self.next_rebuild = now + gap;
        true
    }

    /// Rebuilds the tables if they are stale. Returns whether they were.
    pub(super) fn rebuild(&mut self, sources: TableSources<'_>, outbox: &mut Outbox) -> bool {
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }
        let mut input = self.rib_input(sources);
        if !self.lapsed_grants.is_empty() {
            self.revert_lapsed_grants(&mut input, sources.host);
        }

        let rib = Rib::build(&input);
        self.networks.rebuild(sources, &rib, outbox);
        let claims_changed = rib.claims() != self.rib.claims();
        self.labels.rebuild(sources, &rib, claims_changed, outbox);
        if claims_changed {
            for refused in rib.refused_since(&self.rib).into_iter().flatten() {
                outbox.emit(GossipEvent::RouteRefused(Box::new(refused)));
            }
            self.rib = Arc::new(rib);
            outbox.emit(GossipEvent::RoutesChanged);
        }
        true
    }

    fn revert_lapsed_grants(&self, input: &mut RibInput, own: HostId) {
        let claims = input.members.iter().flat_map(|member| &member.claims);
        let of_hosts = claims.filter(|(_, source)| matches!(source, ClaimSource::HostRecord { .. }));
        let subnets: Vec<_> = of_hosts.map(|(route, _)| route.prefix).chain(input.local.prefixes.clone()).collect();

        for member in input.members.iter_mut().filter(|member| member.authority != ClaimAuthority::Static) {
            self.lapsed_grants.revert(member.host, &mut member.allow, &subnets);
        }
        if let Some(grants) = &mut input.own_grants {
            self.lapsed_grants.revert(own, grants, &subnets);
        }
    }

    /// The inputs that determine ownership: local configuration, grants, and the newest valid record of every key.
    fn rib_input(&self, sources: TableSources<'_>) -> RibInput {
        let TableSources { own_host, announced, peers, store, trust, .. } = sources;
        let members = peers.values().map(|peer| {
            let mut claims = Vec::new();
            for record in store.of_owner(peer.host).filter(|record| !record.is_withdrawal()) {
                let (version, shard) = (record.version, record.key.shard);
                match record.key.kind {
                    RecordKind::HOST => {
                        let prefixes = HostBody::decode(&record.body).map(|body| body.prefixes).unwrap_or_default();
                        claims.extend(prefixes.into_iter().map(|prefix| {
                            (RouteAnnouncement { prefix, metric: 0 }, ClaimSource::HostRecord { version })
                        }));
                    }
                    // All of a host's routes are in one record. Other shards are ignored, or one member's claims could
                    // outnumber everyone else's.
                    RecordKind::ROUTES if shard == 0 => {
                        let routes = RoutesBody::decode(&record.body).map(|body| body.routes).unwrap_or_default();
                        let source = ClaimSource::RoutesRecord { shard, version };
                        claims.extend(routes.into_iter().map(|route| (route, source)));
                    }
                    _ => {}
                }
            }
            if peer.is_expired_and_cut_off || peer.refused_release.is_some() {
                claims.clear();
            }
            MemberClaims {
                host: peer.host,
                name: peer.member.name.clone(),
                allow: peer.member.allow.clone(),
                authority: peer.claim_authority(),
                claims,
            }
        });
        RibInput {
            local: LocalClaims {
                name: own_host.name.clone(),
                prefixes: own_host.prefixes.clone(),
                announced: announced.to_vec(),
            },
            foreign: self.foreign.clone(),
            members: members.collect(),
            own_grants: trust.certificate().map(|own| own.certificate.grants.clone()),
            silent: self.silent_gateways.clone(),
        }
    }
}

/// Whether a record of this kind can affect routes, networks or labels. IDENTITIES records hold containers' labels, and
/// MORE_LABELS records the labels that do not fit into those.
fn affects_tables(kind: RecordKind) -> bool {
    matches!(
        kind,
        RecordKind::HOST
            | RecordKind::ROUTES
            | RecordKind::CERTIFICATE
            | RecordKind::NETWORKS
            | RecordKind::IDENTITIES
            | RecordKind::MORE_LABELS
    )
}
