//! The state and problems that the proxy's parts publish for the next report.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::thread::Thread;

use overlay_control::ProblemCode;
use overlay_control::api::{Problem, ProxyState};
use parking_lot::Mutex;

/// The most problems of one part.
pub(crate) const MAX_SHOWN: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct SharedStatus {
    contents: Mutex<StatusContents>,
    /// The thread that reports.
    pub(crate) reporter: OnceLock<Thread>,
}

#[derive(Debug, Default)]
struct StatusContents {
    state: ProxyState,
    problems: BTreeMap<&'static str, Vec<Problem>>,
    has_changed: bool,
}

/// Builds a problem.
pub(crate) fn problem(
    code: ProblemCode,
    what: impl Into<String>,
    why: impl ToString,
    next: impl Into<String>,
) -> Problem {
    // The cause may quote an outside server.
    Problem {
        code: code.into(),
        what: what.into(),
        why: why.to_string().chars().take(600).collect(),
        next: next.into(),
    }
}

impl SharedStatus {
    pub(crate) fn change_state(&self, change: impl FnOnce(&mut ProxyState)) {
        let mut contents = self.contents.lock();
        let before = contents.state.clone();
        change(&mut contents.state);
        if contents.state != before {
            self.mark(&mut contents);
        }
    }

    /// Replaces the problems of a part, and logs the new ones.
    pub(crate) fn set_problems(&self, part: &'static str, problems: impl IntoIterator<Item = Problem>) {
        let problems: Vec<Problem> = problems.into_iter().take(MAX_SHOWN).collect();
        let mut contents = self.contents.lock();
        let known = contents.problems.entry(part).or_default();
        if *known != problems {
            // The advice changes with the time, as when the next attempt begins.
            let is_known = |new: &Problem| known.iter().any(|old| old.what == new.what && old.why == new.why);
            for new in problems.iter().filter(|problem| !is_known(problem)) {
                tracing::warn!(why = ?new.why, "{}", new.what);
            }
            *known = problems;
            self.mark(&mut contents);
        }
    }

    fn mark(&self, contents: &mut StatusContents) {
        contents.has_changed = true;
        self.wake();
    }

    /// Has the next report sent now.
    pub(crate) fn wake(&self) {
        self.reporter.get().inspect(|reporter| reporter.unpark());
    }

    /// Has the next report include everything.
    pub(crate) fn repeat(&self) {
        self.contents.lock().has_changed = true;
    }

    /// The state and the problems, if they have changed since they were last taken.
    pub(crate) fn take(&self) -> Option<(ProxyState, Vec<Problem>)> {
        let mut contents = self.contents.lock();
        let has_changed = std::mem::take(&mut contents.has_changed);
        has_changed.then(|| (contents.state.clone(), contents.problems.values().flatten().cloned().collect()))
    }
}
