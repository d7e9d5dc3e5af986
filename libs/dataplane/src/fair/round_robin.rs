//! Deficit round robin at one level: sources, or the flows of a source.

use std::collections::VecDeque;

/// A member's quantum per round, in bytes: at least the cost of the largest packet, so that one more round is enough for
/// all but super-packets of very small segments.
const QUANTUM: i32 = 68 << 10;

#[derive(Clone, Copy, Debug, Default)]
struct MemberDeficit {
    /// In one of the lists.
    is_listed: bool,
    /// The rest of its quantum; negative after a larger packet.
    deficit: i32,
}

/// The members that have, or had a moment ago, something to send.
#[derive(Debug, Default)]
pub(super) struct DeficitRoundRobin {
    members: Vec<MemberDeficit>,
    /// Members whose queue was empty; they go first, once.
    fresh: VecDeque<u8>,
    others: VecDeque<u8>,
}

impl DeficitRoundRobin {
    /// For at most 256 members.
    pub(super) fn new(members: usize) -> Self {
        let list = || VecDeque::with_capacity(members);
        Self { members: vec![MemberDeficit::default(); members], fresh: list(), others: list() }
    }

    /// Lists a member that has something to send.
    pub(super) fn join(&mut self, member: u8) {
        let state = &mut self.members[usize::from(member)];
        if !state.is_listed {
            *state = MemberDeficit { is_listed: true, deficit: QUANTUM };
            self.fresh.push_back(member);
        }
    }

    /// The next member in turn that has packets queued.
    pub(super) fn next(&mut self, has_packets: impl Fn(u8) -> bool) -> Option<u8> {
        loop {
            let is_fresh = !self.fresh.is_empty();
            let list = if is_fresh { &mut self.fresh } else { &mut self.others };
            let member = list.pop_front()?;
            let state = &mut self.members[usize::from(member)];
            if !has_packets(member) {
                // While others wait, a fresh member stays listed for a round, so that it cannot always go first by
                // sending a little at a time.
                state.is_listed = is_fresh && !self.others.is_empty();
                if state.is_listed {
                    self.others.push_back(member);
                }
            } else if state.deficit > 0 {
                list.push_front(member);
                return Some(member);
            } else {
                state.deficit += QUANTUM;
                self.others.push_back(member);
            }
        }
    }

    /// Deducts a packet's cost from a member's quantum.
    pub(super) fn charge(&mut self, member: u8, cost: u32) {
        self.members[usize::from(member)].deficit -= cost as i32;
    }
}
