//! Decides which short-lived members an issuer may remove.
//!
//! Silence alone proves nothing, because the issuer itself may be cut off. So a silent member counts as *gone* only once one of these
//! has been heard since its silence began:
//!
//! - most of the lasting members;
//! - most of all members;
//! - half of the lasting members, and a host that has joined since.
//!
//! Members that are gone do not count towards later majorities, and neither do short-lived ones whose time was over by then. So hosts
//! may end one after the other for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use overlay_wire::HostId;

use super::view::{CertificateStatus, DownReason, MemberView};

/// An issuer's record of which silent members are gone.
#[derive(Debug, Default)]
pub struct AbsenceTracker {
    /// The members that are gone, each with the start of its silence. That is `None` if it began before a restart.
    gone: BTreeMap<HostId, Option<Instant>>,
    /// For each member, the last observation that did not have it.
    unknown_at: BTreeMap<HostId, Option<Instant>>,
    observed_at: Option<Instant>,
}

/// The short-lived members that have been silent for their time.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OverdueMembers {
    /// Those that are gone.
    pub gone: Vec<HostId>,
    /// Those that may be running on the larger side of a partition.
    pub doubtful: Vec<HostId>,
}

impl AbsenceTracker {
    /// Starts with the members that an earlier run knew to be gone. They stay so until they answer.
    #[must_use]
    pub fn restore(gone: BTreeSet<HostId>) -> Self {
        Self { gone: gone.into_iter().map(|host| (host, None)).collect(), ..Self::default() }
    }

    /// Returns the short-lived ones among the members that are gone, which are to be saved.
    #[must_use]
    pub fn gone(&self, members: &[MemberView]) -> BTreeSet<HostId> {
        let short_lived = members.iter().filter(|member| member.ephemeral_timeout().is_some());
        short_lived.map(|member| member.host).filter(|host| self.gone.contains_key(host)).collect()
    }

    /// Takes note of the members' states. Call it every few seconds, so that it sees the majorities as they were.
    pub fn observe(&mut self, members: &[MemberView], now: Instant) -> OverdueMembers {
        let unknown_at = |member: &MemberView| self.unknown_at.get(&member.host).copied().unwrap_or(self.observed_at);
        self.unknown_at = members.iter().map(|member| (member.host, unknown_at(member))).collect();
        self.observed_at = Some(now);

        let (gone, voters): (Vec<&MemberView>, Vec<&MemberView>) = members.iter().partition(|it| self.stays_gone(it));
        let silent = voters.iter().filter(|member| !member.state.is_reachable());
        let newly_gone = silent.filter(|member| self.was_issuer_connected(&voters, member.since));
        self.gone = gone.iter().chain(newly_gone).map(|member| (member.host, Some(member.since))).collect();

        let mut overdue = OverdueMembers::default();
        for member in members.iter().filter(|member| is_overdue(member, now)) {
            let list = if self.gone.contains_key(&member.host) { &mut overdue.gone } else { &mut overdue.doubtful };
            list.push(member.host);
        }
        overdue
    }

    fn stays_gone(&self, member: &MemberView) -> bool {
        let is_same_silence = |since: &Option<Instant>| match since {
            Some(since) => *since == member.since,
            None => member.last_heard.is_none(),
        };
        let has_ended = member.down_reason == Some(DownReason::Left) || member.standing == CertificateStatus::Expired;
        !member.state.is_reachable() && (has_ended || self.gone.get(&member.host).is_some_and(is_same_silence))
    }

    /// Whether the members that were heard after a time show that the issuer was not cut off.
    fn was_issuer_connected(&self, voters: &[&MemberView], since: Instant) -> bool {
        // The issuer counts too.
        let mut all = VoteCount { voters: 1, heard: 1 };
        let mut lasting = all;
        let mut has_newcomer = false;

        for member in voters.iter().filter(|member| !is_overdue(member, since)) {
            let is_heard = member.state.is_reachable() && member.last_heard.is_some_and(|at| at > since);
            all.add(is_heard);
            if member.ephemeral_timeout().is_none() {
                lasting.add(is_heard);
            }
            has_newcomer |= is_heard && self.unknown_at[&member.host].is_some_and(|at| at >= since);
        }

        // One host on its own is not a majority either.
        let is_pair = all.voters == 2;
        let has_lasting_majority = lasting.voters > 1 && lasting.has_majority();
        all.has_majority() || is_pair || has_lasting_majority || has_newcomer && 2 * lasting.heard >= lasting.voters
    }
}

#[derive(Clone, Copy)]
struct VoteCount {
    voters: usize,
    heard: usize,
}

impl VoteCount {
    fn add(&mut self, is_heard: bool) {
        self.voters += 1;
        self.heard += usize::from(is_heard);
    }

    fn has_majority(self) -> bool {
        2 * self.heard > self.voters
    }
}

/// Whether a member is short-lived, and has been silent for its time by then.
fn is_overdue(member: &MemberView, at: Instant) -> bool {
    let silence = at.checked_duration_since(member.since).filter(|_| !member.state.is_reachable());
    member.ephemeral_timeout().zip(silence).is_some_and(|(timeout, silence)| silence > timeout)
}
