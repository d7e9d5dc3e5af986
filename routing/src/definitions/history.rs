//! The history of a version: a version vector that also records trials.
//!
//! The vector's entries are called *branches*: each has an id and a length, which counts the changes made on it.
//!
//! A change on trial must be able to vanish. So it takes no step on its author's branch, but has a *trial branch* of its own. That
//! branch's id is the trial's, and its length says how far the trial has come. A version that does not count at its own rank also has
//! a *rank mark*, a branch of length zero, just before its own branch. A trial of the policy lacks its base's exact text, which decides
//! between equal ranks. So it has a *text mark* before the rank mark, with the first bytes of that text.
//!

use overlay_wire::definition::{MAX_BRANCHES, TrialId, VersionBranch};

/// A full history gives up the branches of trials first, down to this number.
const KEPT_TRIALS: usize = 16;

/// How far a trial has come. Of two versions that disagree, the one with the later stage is right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrialStage {
    /// It is running, or was when the version was written.
    Running,
    /// It has lapsed, or was rolled back.
    TakenBack,
    /// It was confirmed, or a permanent change has replaced it while it ran.
    Kept,
}

impl TrialStage {
    /// Returns the stage that a trial branch states.
    pub(crate) fn of(branch: VersionBranch) -> Option<Self> {
        [Self::Running, Self::TakenBack, Self::Kept].into_iter().find(|stage| stage.length() == branch.length)
    }

    pub(super) fn branch(self, id: TrialId) -> VersionBranch {
        VersionBranch { id: id.0.into(), length: self.length() }
    }

    /// No ordinary branch gets this long.
    pub(super) fn length(self) -> u32 {
        u32::MAX - 2 + self as u32
    }
}

/// Whether a branch counts lasting changes.
pub(super) fn is_lasting(branch: VersionBranch) -> bool {
    branch.length > 0 && TrialStage::of(branch).is_none()
}

/// Whether a history has come as far on a branch.
pub(super) fn includes(history: &[VersionBranch], branch: VersionBranch) -> bool {
    history.iter().any(|known| known.id == branch.id && known.length >= branch.length)
}

/// Returns the rank that a history's mark states.
pub(super) fn marked_rank(history: &[VersionBranch]) -> Option<u64> {
    match history {
        [.., VersionBranch { id, length: 0 }, _] => Some(*id),
        _ => None,
    }
}

/// Returns the bytes that a history's text mark states.
pub(super) fn marked_text(history: &[VersionBranch]) -> Option<u64> {
    match history {
        [.., VersionBranch { id, length: 0 }, VersionBranch { length: 0, .. }, _] => Some(*id),
        _ => None,
    }
}

/// Moves branches to the end of a history, each with the greater of its two lengths. Marks are not inherited.
pub(super) fn inherit(history: &mut Vec<VersionBranch>, branches: impl IntoIterator<Item = VersionBranch>) {
    for mut branch in branches.into_iter().filter(|branch| branch.length > 0) {
        if let Some(index) = history.iter().position(|known| known.id == branch.id) {
            branch.length = branch.length.max(history.remove(index).length);
        }
        history.push(branch);
    }
}

/// Completes a history with its version's own branch, and forgets the branches that do not fit.
pub(super) fn finish(history: &mut Vec<VersionBranch>, marked_rank: Option<u64>, own: VersionBranch) {
    history.retain(|known| known.id != own.id);
    history.extend(marked_rank.map(|id| VersionBranch { id, length: 0 }));
    history.push(own);

    // A forgotten trial that returns has lapsed, and is void. A version from another forgotten branch is reported as lost, which errs
    // on the safe side.
    while history.len() > MAX_BRANCHES {
        let trials: Vec<usize> = (0..history.len()).filter(|index| TrialStage::of(history[*index]).is_some()).collect();
        history.remove(if trials.len() > KEPT_TRIALS { trials[0] } else { 0 });
    }
}
