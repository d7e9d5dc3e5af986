//! Decides which short-lived members an issuer may remove.
//!
//! Silence alone proves nothing, because the issuer itself may be cut off. A silent member counts as *gone* only once a majority has been
//! heard since its silence began. Members that are gone do not count towards later majorities, so hosts may end one after the other for ever.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;

use super::view::{DownReason, MemberView, Standing};

/// The members that are known to be gone, each with the start of its silence.
#[derive(Debug, Default)]
pub struct Absences(BTreeMap<HostId, Instant>);

/// The short-lived members that have been silent for their time.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Overdue {
    /// Those that are gone.
    pub gone: Vec<HostId>,
    /// Those that may be running on the larger side of a partition.
    pub doubtful: Vec<HostId>,
}

impl Absences {
    /// Takes note of the members' states. Call it every few seconds, so that it sees the majorities as they were.
    pub fn observe(&mut self, members: &[MemberView], now: Instant) -> Overdue {
        let silent: Vec<&MemberView> = members.iter().filter(|member| !member.state.is_reachable()).collect();
        let stays_gone = |member: &&MemberView| {
            self.0.get(&member.host) == Some(&member.since)
                || member.down_reason == Some(DownReason::Left)
                || member.standing == Standing::Expired
        };
        let (gone, undecided): (Vec<&MemberView>, Vec<&MemberView>) = silent.iter().copied().partition(stays_gone);
        self.0 = gone.iter().map(|member| (member.host, member.since)).collect();

        // The issuer votes too.
        let voters = 1 + members.len() - gone.len();
        let answering = members.iter().filter(|member| member.state.is_reachable());
        let mut heard: Vec<Instant> = answering.filter_map(|member| member.last_heard).collect();
        heard.sort_unstable();
        for member in undecided {
            let witnesses = 1 + heard.len() - heard.partition_point(|at| *at <= member.since);
            // One host on its own is no majority either.
            if 2 * witnesses > voters || voters == 2 {
                self.0.insert(member.host, member.since);
            }
        }

        let mut overdue = Overdue::default();
        for member in silent {
            if member.ephemeral_timeout().is_some_and(|timeout| now.saturating_duration_since(member.since) >= timeout)
            {
                let list = if self.0.contains_key(&member.host) { &mut overdue.gone } else { &mut overdue.doubtful };
                list.push(member.host);
            }
        }
        overdue
    }
}
