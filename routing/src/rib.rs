//! Route information base: every claim to a prefix, which one is in use, and why the others are not.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::gossip::{Grant, RouteVerdict};
use overlay_wire::{HostId, Prefix};

use crate::ownership::{OwnerTable, PrefixOwner};

mod build;
mod explain;
#[cfg(test)]
mod tests;

pub use build::{ClaimAuthority, ForeignPrefixes, LocalClaims, MemberClaims, RibInput};
pub use explain::RouteExplanation;

/// The most prefixes counted per member, HOST and ROUTES together.
pub(crate) const MAX_PREFIXES_PER_OWNER: usize = 64;

/// Where a claim comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimSource {
    /// This host's own prefixes in its configuration.
    OwnPrefix,
    /// A prefix this host announces.
    OwnAnnouncement,
    /// `allowed_ips` of a foreign peer in this host's configuration.
    Configuration,
    /// The prefixes in a member's HOST record of this version.
    HostRecord {
        /// The record's version.
        version: u64,
    },
    /// A member's ROUTES record of this version.
    RoutesRecord {
        /// The record's shard.
        shard: u16,
        /// The record's version.
        version: u64,
    },
}

/// One claim to one prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteClaim {
    /// The prefix.
    pub prefix: Prefix,
    /// The claimant.
    pub owner: PrefixOwner,
    /// The claimant's name in the configuration.
    pub name: String,
    /// Where the claim comes from.
    pub source: ClaimSource,
    /// The claimant's own preference, for display only.
    pub metric: u32,
    /// The grant that permits it; `None` for local claims and for claims outside every grant.
    pub grant: Option<Grant>,
    /// The basis of the claimant's membership; `None` for local claims and foreign peers.
    pub authority: Option<ClaimAuthority>,
    /// `None` when the claim is in use.
    pub refusal: Option<ClaimRefusal>,
}

/// Why a claim is not in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimRefusal {
    /// No grant for the claimant covers the prefix.
    OutsideAllow,
    /// A pool grant covers it but permits no prefix that long.
    TooLong {
        /// The grant.
        grant: Grant,
    },
    /// An overlapping claim wins.
    Lost {
        /// The winning prefix.
        to_prefix: Prefix,
        /// The winner.
        to: PrefixOwner,
        /// The winner's name.
        to_name: String,
        /// The rule that decided.
        rule: ConflictRule,
    },
    /// Another gateway of the same network is in use. This one takes over when that does not answer.
    Standby {
        /// The name of the gateway in use.
        for_name: String,
    },
    /// Loopback, link-local, multicast or another range that is never routed.
    Reserved,
    /// The claimant has exceeded its prefix limit.
    TooMany,
    /// The claim is new, and the claimant's certificate is outside its validity period.
    Expired,
}

/// The rule that decides between two owners. Prefix length and arrival time never do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConflictRule {
    /// This host's own prefixes win on this host.
    OwnPrefixWins,
    /// This host's announcements yield to prefixes that others own.
    AnnouncementYields,
    /// A foreign peer's configured prefix wins over what a member takes from the same range.
    ConfigurationWins,
    /// An explicit grant beats a pool grant.
    ExplicitBeatsPool,
    /// A claim loses if its certificate is outside its validity period.
    ValidBeatsExpired,
    /// A configured member wins over a certified one.
    StaticBeatsCertified,
    /// The member that was admitted first wins: the lower serial of its first certificate.
    LowerSerial,
    /// The lower host id wins.
    LowerHostId,
    /// The peer that is configured first wins.
    ConfiguredFirst,
}

/// A refused claim of a member, with the line that would permit it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedClaim {
    /// The claimant.
    pub owner: HostId,
    /// The claim.
    pub claim: RouteClaim,
    /// The missing configuration line, if adding one would help.
    pub missing_line: Option<String>,
}

/// All claims, and the owner table derived from them.
#[derive(Debug, Clone, Default)]
pub struct Rib {
    claims: Vec<RouteClaim>,
    owners: OwnerTable,
}

impl Rib {
    /// Every claim in prefix order, the one in use first.
    #[must_use]
    pub fn claims(&self) -> &[RouteClaim] {
        &self.claims
    }

    /// The owner table.
    #[must_use]
    pub fn owners(&self) -> &OwnerTable {
        &self.owners
    }

    /// The owner of an address.
    #[inline]
    #[must_use]
    pub fn owner(&self, ip: IpAddr) -> Option<PrefixOwner> {
        self.owners.owner(ip)
    }

    /// Whether an address lies in a host's subnet. A network announced behind a host does not count: members may be on it themselves.
    #[must_use]
    pub fn is_in_subnet(&self, ip: IpAddr) -> bool {
        let is_subnet =
            |claim: &RouteClaim| matches!(claim.source, ClaimSource::OwnPrefix | ClaimSource::HostRecord { .. });
        matches!(self.owner(ip), Some(PrefixOwner::Local | PrefixOwner::Member(_)))
            && self.best().any(|claim| is_subnet(claim) && claim.prefix.contains(ip))
    }

    /// The claims in use: the best path of each prefix.
    pub fn best(&self) -> impl Iterator<Item = &RouteClaim> {
        self.claims.iter().filter(|claim| claim.refusal.is_none())
    }

    /// The refused claims of members.
    pub fn refused(&self) -> impl Iterator<Item = RefusedClaim> {
        self.claims.iter().filter_map(RefusedClaim::new)
    }

    /// Members' claims that are newly refused or now refused for a different reason, grouped by member.
    #[must_use]
    pub(crate) fn refused_since(&self, before: &Self) -> Vec<Vec<RefusedClaim>> {
        let of = |claim: &RouteClaim| (claim.owner, claim.prefix);
        let known: BTreeMap<(PrefixOwner, Prefix), &RouteClaim> =
            before.claims.iter().filter(|claim| claim.refusal.is_some()).map(|claim| (of(claim), claim)).collect();
        let mut new: BTreeMap<HostId, Vec<RefusedClaim>> = BTreeMap::new();
        let is_new = |claim: &&RouteClaim| known.get(&of(claim)).is_none_or(|old| old.refusal != claim.refusal);
        for refused in self.claims.iter().filter(is_new).filter_map(RefusedClaim::new) {
            new.entry(refused.owner).or_default().push(refused);
        }
        new.into_values().collect()
    }

    /// This host's verdict on each prefix that a member announces, in prefix order.
    #[must_use]
    pub fn verdicts(&self, owner: HostId) -> Vec<(Prefix, RouteVerdict)> {
        let mut verdicts: Vec<(Prefix, RouteVerdict)> = Vec::new();
        for claim in self.claims.iter().filter(|claim| claim.owner == PrefixOwner::Member(owner)) {
            if verdicts.last().is_none_or(|(prefix, _)| *prefix != claim.prefix) {
                verdicts.push((claim.prefix, claim.verdict()));
            }
        }
        verdicts
    }
}

impl RefusedClaim {
    fn new(claim: &RouteClaim) -> Option<Self> {
        match (&claim.refusal, claim.owner) {
            (Some(ClaimRefusal::Standby { .. }), _) => None,
            (Some(_), PrefixOwner::Member(owner)) => {
                Some(Self { owner, claim: claim.clone(), missing_line: explain::missing_line(claim) })
            }
            _ => None,
        }
    }
}

impl RouteClaim {
    /// The claim's status in one word.
    #[must_use]
    pub fn verdict(&self) -> RouteVerdict {
        match &self.refusal {
            None | Some(ClaimRefusal::Standby { .. }) => RouteVerdict::Accepted,
            Some(ClaimRefusal::OutsideAllow) => RouteVerdict::OutsideAllow,
            Some(ClaimRefusal::TooLong { .. }) => RouteVerdict::TooLong,
            Some(ClaimRefusal::Lost {
                rule: ConflictRule::OwnPrefixWins | ConflictRule::AnnouncementYields | ConflictRule::ConfigurationWins,
                ..
            }) => RouteVerdict::LocalConfiguration,
            Some(ClaimRefusal::Lost { .. }) => RouteVerdict::Lost,
            Some(ClaimRefusal::Reserved) => RouteVerdict::Reserved,
            Some(ClaimRefusal::TooMany) => RouteVerdict::TooMany,
            Some(ClaimRefusal::Expired) => RouteVerdict::Expired,
        }
    }
}
