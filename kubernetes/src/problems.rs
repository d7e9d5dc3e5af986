//! The problems that this program has at present. Each task sets its own, and the agent reports them all to overlayd.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_control::api::Problem;
use parking_lot::Mutex;

/// The longest text in a problem, in bytes. Parts of it come from objects and from the API server.
const TEXT_BYTES: usize = 600;

/// The current problems by their source. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProblemRegistry(Arc<Mutex<BTreeMap<&'static str, Vec<Problem>>>>);

impl ProblemRegistry {
    /// Replaces the problems of one source, and logs those that begin or end.
    pub(crate) fn set(&self, source: &'static str, problems: Vec<Problem>) {
        let problems: Vec<_> = problems.into_iter().map(shortened).collect();
        let mut sources = self.0.lock();
        if sources.get(source).map_or(&[][..], Vec::as_slice) == problems {
            return;
        }
        let before = distinct(&sources);
        sources.insert(source, problems);
        let after = distinct(&sources);
        let lacks = |list: &[Problem], problem: &Problem| list.iter().all(|other| other.what != problem.what);
        for Problem { code, what, why, next } in after.iter().filter(|problem| lacks(&before, problem)) {
            tracing::warn!(%code, ?why, ?next, "{what}");
        }
        for Problem { code, what, .. } in before.iter().filter(|problem| lacks(&after, problem)) {
            tracing::info!(%code, "no longer the case: {what}");
        }
    }

    /// Every current problem. One that several sources have is listed once.
    pub(crate) fn all(&self) -> Vec<Problem> {
        distinct(&self.0.lock())
    }

    /// Every current problem, except those that only this source has.
    pub(crate) fn all_except(&self, source: &str) -> Vec<Problem> {
        let mut sources = self.0.lock().clone();
        sources.remove(source);
        distinct(&sources)
    }
}

fn distinct(sources: &BTreeMap<&'static str, Vec<Problem>>) -> Vec<Problem> {
    let mut seen = BTreeSet::new();
    sources.values().flatten().filter(|problem| seen.insert((&problem.code, &problem.what))).cloned().collect()
}

/// Makes the texts of a problem short and printable.
pub(crate) fn shortened(Problem { code, what, why, next }: Problem) -> Problem {
    let [what, why, next] = [what, why, next].map(|text| printable(&text, TEXT_BYTES));
    Problem { code, what, why, next }
}

/// Cuts a text to at most `most_bytes` and an ellipsis, and replaces its control characters by spaces.
pub(crate) fn printable(text: &str, most_bytes: usize) -> String {
    let mut result = String::new();
    for character in text.chars() {
        if result.len() + character.len_utf8() > most_bytes {
            result.push('…');
            break;
        }
        result.push(if character.is_control() { ' ' } else { character });
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(what: &str, why: &str) -> Problem {
        Problem { code: "CODE".to_owned(), what: what.to_owned(), why: why.to_owned(), next: String::new() }
    }

    #[test]
    fn problem_of_two_sources_is_listed_once_until_both_have_ended() {
        let problems = ProblemRegistry::default();
        problems.set("a", vec![problem("away", "refused")]);
        problems.clone().set("b", vec![problem("away", "timed out")]);
        assert_eq!(problems.all(), [problem("away", "refused")]);
        problems.set("a", Vec::new());
        assert_eq!(problems.all(), [problem("away", "timed out")]);
        problems.set("b", Vec::new());
        assert_eq!(problems.all(), []);
    }

    #[test]
    fn hostile_text_is_cut_and_cleaned() {
        assert_eq!(printable("a\x1b\nééé", 6), "a  é…");
    }
}
