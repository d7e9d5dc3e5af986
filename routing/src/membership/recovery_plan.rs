//! The choice of the members that a recovery keeps.

use std::collections::BTreeSet;

use overlay_wire::membership::MemberRights;
use overlay_wire::{HostId, Prefix};

use super::{COOLDOWN_SECS, DEFAULT_VALIDITY_SECS, PoolSlice};
use crate::past_member::PastMember;

/// The time for which `node rm` holds a host's subnets back.
const HOLD_SECS: u64 = DEFAULT_VALIDITY_SECS + COOLDOWN_SECS;

/// The hosts that a recovery certifies anew, and those that it revokes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The recovering host.
    pub own: Option<PastMember>,
    /// The other hosts that stay or come back.
    pub kept: Vec<PastMember>,
    /// The hosts that are revoked.
    pub left_out: Vec<PastMember>,
    /// The subnets that were held back before the theft, each with the Unix time from which it is free again.
    pub held_back: Vec<(u64, Prefix)>,
}

/// Why the members of a recovery cannot be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// No host has this name or id.
    #[error("no host called {0} has been a member since that time")]
    Unknown(String),
    /// A name to keep belongs to several hosts, or two kept hosts have one name.
    #[error("{name} is the name of several hosts: {}", .hosts.iter().map(HostId::to_string).collect::<Vec<_>>().join(", "))]
    Ambiguous {
        /// The name.
        name: String,
        /// Their ids.
        hosts: Vec<HostId>,
    },
    /// The recovering host is to be left out.
    #[error("this host cannot be left out, because it becomes the issuer")]
    OwnHost,
}

impl RecoveryPlan {
    /// Keeps the hosts that were members before the theft, except for the other issuers, one of which has lost the key.
    ///
    /// `keep` and `without` have names or ids, and overrule that. `without` wins, and means every host of a name.
    ///
    /// # Errors
    /// When a name is unknown or ambiguous, or `without` has this host.
    pub fn new(
        own: HostId,
        members: Vec<PastMember>,
        keep: &[String],
        without: &[String],
    ) -> Result<Self, RecoveryError> {
        let find = |name_or_id: &String| {
            let is_meant = |member: &&PastMember| member.name() == name_or_id || member.host.to_string() == *name_or_id;
            let hosts: Vec<HostId> = members.iter().filter(is_meant).map(|member| member.host).collect();
            if hosts.is_empty() { Err(RecoveryError::Unknown(name_or_id.clone())) } else { Ok(hosts) }
        };
        let mut unwanted = BTreeSet::new();
        for name_or_id in without {
            unwanted.extend(find(name_or_id)?);
        }
        let mut requested = BTreeSet::new();
        for name_or_id in keep {
            requested.extend(find(name_or_id)?);
        }
        if unwanted.contains(&own) {
            return Err(RecoveryError::OwnHost);
        }

        let mut plan = Self::default();
        for member in members {
            let is_issuer = member.certificate.certificate.rights.contains(MemberRights::ISSUER);
            let is_kept = requested.contains(&member.host) || member.admitted_at.is_none() && !is_issuer;
            if member.host == own {
                plan.own = Some(member);
            } else if is_kept && !unwanted.contains(&member.host) {
                plan.kept.push(member);
            } else {
                plan.left_out.push(member);
            }
        }

        // A thief may have admitted a host under a member's name.
        for name in plan.members().filter(|member| requested.contains(&member.host)).map(PastMember::name) {
            let hosts: Vec<HostId> =
                plan.members().filter(|other| other.name() == name).map(|other| other.host).collect();
            if hosts.len() > 1 {
                return Err(RecoveryError::Ambiguous { name: name.to_owned(), hosts });
            }
        }
        Ok(plan)
    }

    /// Holds back the subnets of the hosts that were removed before the plan's time. `history` has all that this host remembers.
    pub fn hold_back_removed(&mut self, history: &[PastMember]) {
        let planned: BTreeSet<HostId> = self.members().chain(&self.left_out).map(|member| member.host).collect();
        for member in history.iter().filter(|member| !planned.contains(&member.host)) {
            let Some(cut_off_at) = member.cut_off_at else { continue };
            self.held_back.extend(member.subnets().map(|subnet| (cut_off_at.saturating_add(HOLD_SECS), subnet)));
        }
    }

    /// Holds back all that the old issuers do not list as `free`, for as long as a host that was removed before the history `began` may
    /// have had it.
    pub fn hold_back_unknown(&mut self, pool: &[Prefix], free: &[Prefix], began: u64) {
        // A thief may have emptied the lists, to leave the owner no subnet.
        if free.is_empty() {
            return;
        }

        let mut unknown = PoolSlice::new(pool);
        let planned = self.members().chain(&self.left_out).flat_map(PastMember::subnets);
        for known in planned.chain(free.iter().copied()) {
            unknown.exclude(&known);
        }
        self.held_back.extend(unknown.free().map(|block| (began.saturating_add(HOLD_SECS), block)));
    }

    /// The hosts that get a new certificate, the recovering one first.
    pub fn members(&self) -> impl Iterator<Item = &PastMember> {
        self.own.iter().chain(&self.kept)
    }
}
