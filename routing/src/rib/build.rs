//! Building the RIB: grants first, then the order-free conflict rule.
//!
//! Claims are processed in one total order: local claims, then explicit grants, then pool grants, and last any claim
//! based on a certificate outside its validity period. Within each kind of grant, configured members come before
//! certified ones, then claims are ordered by first serial and by host id. A claim is used unless it overlaps another
//! owner's claim that is already in use. Neither the arrival order of records nor prefix length matters. Foreign peers
//! are an exception that the operator configures explicitly: see `is_conflicting_overlap`.
//!
//! Members that announce the very same network under explicit grants are its gateways. The first in that order that answers is used.
//! A gateway uses its own link, so it serves every host that has chosen it.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::gossip::{Grant, GrantKind, RouteAnnouncement};
use overlay_wire::membership::SerialNumber;
use overlay_wire::{HostId, Prefix};

use super::{ClaimRefusal, ClaimSource, ConflictRule, MAX_PREFIXES_PER_OWNER, Rib, RouteClaim};
use crate::ownership::{OwnerTable, PrefixOwner};

/// The prefixes of one foreign peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignPrefixes {
    /// The name in the configuration.
    pub name: String,
    /// The prefixes that the peer owns.
    pub allowed_ips: Vec<Prefix>,
}

/// All the inputs that determine ownership.
#[derive(Debug, Clone, Default)]
pub struct RibInput {
    /// This host.
    pub local: LocalClaims,
    /// Foreign peers, in configuration order.
    pub foreign: Vec<ForeignPrefixes>,
    /// Members with their grants and what their newest valid records claim; the order does not matter.
    pub members: Vec<MemberClaims>,
    /// The grants in this host's certificate; `None` without one.
    pub own_grants: Option<Vec<Grant>>,
    /// The members that announce networks and do not answer.
    pub silent: BTreeSet<HostId>,
}

/// This host's own claims.
#[derive(Debug, Clone, Default)]
pub struct LocalClaims {
    /// The host's name.
    pub name: String,
    /// Its own prefixes.
    pub prefixes: Vec<Prefix>,
    /// The additional prefixes that it announces.
    pub announced: Vec<RouteAnnouncement>,
}

/// One member's grants and claims.
#[derive(Debug, Clone)]
pub struct MemberClaims {
    /// The member.
    pub host: HostId,
    /// Its name in the configuration.
    pub name: String,
    /// The prefixes that it may announce.
    pub allow: Vec<Grant>,
    /// The basis of its membership.
    pub authority: ClaimAuthority,
    /// Its announced prefixes, each with the record that it came from.
    pub claims: Vec<(RouteAnnouncement, ClaimSource)>,
}

/// The basis of a member's claims.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum ClaimAuthority {
    /// This host's configuration.
    #[default]
    Static,
    /// A certificate.
    Certificate {
        /// The serial of the member's first certificate.
        admitted: SerialNumber,
        /// How many prefixes it may claim.
        max_prefixes: usize,
        /// Set while the certificate is outside its validity period: the pool prefixes that the member may keep.
        expired: Option<BTreeSet<Prefix>>,
    },
}

impl ClaimAuthority {
    fn is_expired(&self) -> bool {
        matches!(self, Self::Certificate { expired: Some(_), .. })
    }

    /// The tie-breaker between equally strong grants: configured members first, then by first serial.
    fn seniority(&self) -> Option<SerialNumber> {
        match self {
            Self::Static => None,
            Self::Certificate { admitted, .. } => Some(*admitted),
        }
    }
}

impl Rib {
    /// Builds the RIB; a pure function of its input, whatever the order of members and claims.
    #[must_use]
    pub fn build(input: &RibInput) -> Self {
        let mut claims = collect(input);
        claims.sort_by_key(rank);
        claims.dedup_by(|later, earlier| later.owner == earlier.owner && later.prefix == earlier.prefix);
        let mut in_use = ClaimsInUse::default();
        for claim in &mut claims {
            if claim.refusal.is_none() {
                match conflict(&in_use, claim) {
                    Some(refusal) => claim.refusal = Some(refusal),
                    None => in_use.insert(
                        claim.prefix,
                        ClaimInUse {
                            owner: claim.owner,
                            name: claim.name.clone(),
                            kind: claim.grant.map(|grant| grant.kind()),
                            authority: claim.authority.clone(),
                        },
                    ),
                }
            }
        }
        choose_gateways(&mut claims, input);
        let routes = claims.iter().filter(|claim| claim.refusal.is_none()).map(|claim| (claim.prefix, claim.owner));
        let owners = OwnerTable::new(routes.collect());
        claims.sort_by_key(|claim| (claim.prefix, claim.refusal.is_some(), rank(claim)));
        Self { claims, owners }
    }
}

/// Decides between the gateways of each network. `claims` are in rank order, and the first gateway has won so far.
fn choose_gateways(claims: &mut [RouteClaim], input: &RibInput) {
    let is_explicit = |grant: &Grant| grant.kind() == GrantKind::Explicit;
    let is_gateway = |claim: &RouteClaim| match claim.source {
        ClaimSource::RoutesRecord { .. } => claim.grant.as_ref().is_some_and(is_explicit),
        ClaimSource::OwnAnnouncement => input
            .own_grants
            .as_ref()
            .is_none_or(|own| own.iter().any(|it| is_explicit(it) && it.permits(&claim.prefix))),
        _ => false,
    };
    let mut networks: BTreeMap<Prefix, Vec<&mut RouteClaim>> = BTreeMap::new();
    for claim in claims.iter_mut().filter(|claim| is_gateway(claim)) {
        let first = networks.get(&claim.prefix).and_then(|gateways| gateways.first()).map(|first| first.owner);
        if claim.refusal.is_none() || matches!(claim.refusal, Some(ClaimRefusal::Lost { to, .. }) if Some(to) == first)
        {
            networks.entry(claim.prefix).or_default().push(claim);
        }
    }
    for mut gateways in networks.into_values() {
        gateways.sort_by_key(|claim| match claim.owner {
            PrefixOwner::Member(host) => 1 + u8::from(input.silent.contains(&host)),
            PrefixOwner::Local | PrefixOwner::Foreign(_) => 0,
        });
        let Some((chosen, others)) = gateways.split_first_mut() else { continue };
        chosen.refusal = None;
        others
            .iter_mut()
            .for_each(|other| other.refusal = Some(ClaimRefusal::Standby { for_name: chosen.name.clone() }));
    }
}

struct ClaimInUse {
    owner: PrefixOwner,
    name: String,
    kind: Option<GrantKind>,
    authority: Option<ClaimAuthority>,
}

/// The claims in use by prefix, and which prefix lengths occur. In a large cluster, checking the unused lengths would
/// take most of the time.
#[derive(Default)]
struct ClaimsInUse {
    prefixes: BTreeMap<Prefix, Vec<ClaimInUse>>,
    /// Bit n is set when a prefix of length n, below 128, is in use.
    lengths: u128,
}

impl ClaimsInUse {
    fn insert(&mut self, prefix: Prefix, used: ClaimInUse) {
        self.lengths |= 1u128.checked_shl(prefix.len().into()).unwrap_or(0);
        self.prefixes.entry(prefix).or_default().push(used);
    }
}

/// The total order in which claims are processed.
fn rank(claim: &RouteClaim) -> (u8, Option<GrantKind>, Option<SerialNumber>, PrefixOwner, Prefix, ClaimSource) {
    let kind = claim.grant.map(|grant| grant.kind());
    let class = match (claim.owner, claim.grant.map(|grant| grant.kind())) {
        (PrefixOwner::Local, _) if claim.source == ClaimSource::OwnAnnouncement => 6,
        (PrefixOwner::Member(_), Some(_)) if claim.authority.as_ref().is_some_and(ClaimAuthority::is_expired) => 4,
        (PrefixOwner::Local, _) => 0,
        (PrefixOwner::Foreign(_), _) => 1,
        (PrefixOwner::Member(_), Some(GrantKind::Explicit)) => 2,
        (PrefixOwner::Member(_), Some(GrantKind::Pool)) => 3,
        (PrefixOwner::Member(_), None) => 5,
    };
    let seniority = claim.authority.as_ref().and_then(ClaimAuthority::seniority);
    (class, kind, seniority, claim.owner, claim.prefix, claim.source)
}

fn collect(input: &RibInput) -> Vec<RouteClaim> {
    let mut claims = Vec::new();
    let local = |prefix, source, metric| RouteClaim {
        prefix,
        owner: PrefixOwner::Local,
        name: input.local.name.clone(),
        source,
        metric,
        grant: None,
        authority: None,
        refusal: None,
    };
    claims.extend(input.local.prefixes.iter().map(|prefix| local(*prefix, ClaimSource::OwnPrefix, 0)));
    // A host announces a foreign peer's network on that peer's behalf, so the two do not compete.
    let is_of_peer = |prefix: &Prefix| {
        !prefix.is_default_route() && input.foreign.iter().any(|peer| peer.allowed_ips.contains(prefix))
    };
    let behind = input.local.announced.iter().filter(|route| !is_of_peer(&route.prefix));
    claims.extend(behind.map(|route| local(route.prefix, ClaimSource::OwnAnnouncement, route.metric)));
    for (peer, index) in input.foreign.iter().zip(0u32..) {
        claims.extend(peer.allowed_ips.iter().map(|prefix| RouteClaim {
            prefix: *prefix,
            owner: PrefixOwner::Foreign(index),
            name: peer.name.clone(),
            source: ClaimSource::Configuration,
            metric: 0,
            grant: None,
            authority: None,
            refusal: None,
        }));
    }
    for member in &input.members {
        claims.extend(member_claims(member));
    }
    claims
}

fn member_claims(member: &MemberClaims) -> Vec<RouteClaim> {
    let mut announced = member.claims.clone();
    // HOST prefixes come before ROUTES of the same prefix, so that an overflow never drops a host's own subnet.
    announced.sort_by_key(|(route, source)| (*source, route.prefix));
    let claims = announced.into_iter().zip(0usize..).map(|((route, source), index)| {
        // The smallest permitting grant in (kind, prefix) order: explicit first.
        let grant = member
            .allow
            .iter()
            .filter(|grant| grant.permits(&route.prefix))
            .min_by_key(|grant| (grant.kind(), grant.prefix(), grant.longest()))
            .copied();
        let (most, kept) = match &member.authority {
            ClaimAuthority::Static => (MAX_PREFIXES_PER_OWNER, None),
            ClaimAuthority::Certificate { max_prefixes, expired, .. } => {
                (MAX_PREFIXES_PER_OWNER.min(*max_prefixes), expired.as_ref())
            }
        };
        let is_protected =
            |grant: Grant, kept: &BTreeSet<Prefix>| grant.kind() == GrantKind::Explicit || kept.contains(&route.prefix);
        let refusal = if index >= most {
            Some(ClaimRefusal::TooMany)
        } else if route.prefix.is_reserved() {
            Some(ClaimRefusal::Reserved)
        } else if grant.is_none() {
            let covering = member.allow.iter().filter(|grant| grant.prefix().covers(&route.prefix)).min();
            Some(covering.map_or(ClaimRefusal::OutsideAllow, |grant| ClaimRefusal::TooLong { grant: *grant }))
        } else if grant.zip(kept).is_some_and(|(grant, kept)| !is_protected(grant, kept)) {
            Some(ClaimRefusal::Expired)
        } else {
            None
        };
        RouteClaim {
            prefix: route.prefix,
            owner: PrefixOwner::Member(member.host),
            name: member.name.clone(),
            source,
            metric: route.metric,
            grant,
            authority: Some(member.authority.clone()),
            refusal,
        }
    });
    claims.collect()
}

/// The claim in use that refuses `claim`, if any: the first in rank order of those that overlap it.
fn conflict(in_use: &ClaimsInUse, claim: &RouteClaim) -> Option<ClaimRefusal> {
    let ClaimsInUse { prefixes: in_use, lengths } = in_use;
    let covering = (0..claim.prefix.len()).filter(|len| lengths >> len & 1 == 1).filter_map(|len| {
        let shorter = Prefix::truncating(claim.prefix.addr(), len).ok()?;
        in_use.get_key_value(&shorter)
    });
    let inside = in_use.range(claim.prefix..).take_while(|(prefix, _)| claim.prefix.covers(prefix));
    covering
        .chain(inside)
        .flat_map(|(prefix, owners)| owners.iter().map(move |owner| (prefix, owner)))
        .filter(|(prefix, other)| other.owner != claim.owner && is_conflicting_overlap(prefix, other, claim))
        .min_by_key(|(prefix, other)| (other.owner, **prefix))
        .map(|(prefix, other)| ClaimRefusal::Lost {
            to_prefix: *prefix,
            to: other.owner,
            to_name: other.name.clone(),
            rule: rule(other, claim),
        })
}

/// Whether an overlap with a claim in use is a conflict.
///
/// It always is, with one exception. What this host's configuration says about foreign peers and its own prefixes nests
/// as the operator wrote it: a foreign peer may hold a default route around everything else, and a smaller prefix inside
/// a member's. A member's claim lives inside a foreign prefix only where its *grant* is the more specific of the two, so
/// that no announcement can cut a piece out of a foreign peer's range.
fn is_conflicting_overlap(used_prefix: &Prefix, used: &ClaimInUse, claim: &RouteClaim) -> bool {
    match (used.owner, claim.owner) {
        (PrefixOwner::Local, PrefixOwner::Foreign(_)) => used_prefix.covers(&claim.prefix),
        (PrefixOwner::Foreign(_), PrefixOwner::Foreign(_) | PrefixOwner::Local) => *used_prefix == claim.prefix,
        (PrefixOwner::Foreign(_), PrefixOwner::Member(_)) => {
            let strictly_inside_claim = claim.prefix.covers(used_prefix) && claim.prefix != *used_prefix;
            let grant_strictly_inside = claim
                .grant
                .is_some_and(|grant| used_prefix.covers(&grant.prefix()) && used_prefix.len() < grant.prefix().len());
            !strictly_inside_claim && !grant_strictly_inside
        }
        _ => true,
    }
}

fn rule(winner: &ClaimInUse, loser: &RouteClaim) -> ConflictRule {
    match (winner.owner, loser.owner) {
        (_, PrefixOwner::Local) => ConflictRule::AnnouncementYields,
        (PrefixOwner::Local, _) => ConflictRule::OwnPrefixWins,
        (PrefixOwner::Foreign(_), PrefixOwner::Foreign(_)) => ConflictRule::ConfiguredFirst,
        (PrefixOwner::Foreign(_), _) => ConflictRule::ConfigurationWins,
        _ if is_out_of_time(&loser.authority) && !is_out_of_time(&winner.authority) => ConflictRule::ValidBeatsExpired,
        _ if winner.kind != loser.grant.map(|grant| grant.kind()) => ConflictRule::ExplicitBeatsPool,
        _ => match (seniority(&winner.authority), seniority(&loser.authority)) {
            (None, Some(_)) => ConflictRule::StaticBeatsCertified,
            (Some(winner), Some(loser)) if winner != loser => ConflictRule::LowerSerial,
            _ => ConflictRule::LowerHostId,
        },
    }
}

fn is_out_of_time(authority: &Option<ClaimAuthority>) -> bool {
    authority.as_ref().is_some_and(ClaimAuthority::is_expired)
}

fn seniority(authority: &Option<ClaimAuthority>) -> Option<SerialNumber> {
    authority.as_ref().and_then(ClaimAuthority::seniority)
}
