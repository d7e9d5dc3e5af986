//! Measurements that could not be taken, with their reasons.

use anyhow::Result;
use overlay_lab::machine::in_ci;
use serde::{Serialize, Serializer};
use std::fmt;

use super::contenders::Contender;

/// The gaps in a result. Each reason is printed when it comes up, and again at the end.
#[derive(Debug, Default)]
pub(super) struct Absent {
    reasons: Vec<String>,
    has_ours: bool,
}

impl Absent {
    /// A contender's measurement, or only the reason if it failed.
    pub(super) fn note<T>(&mut self, contender: Contender, what: &str, outcome: Result<T>) -> Option<T> {
        outcome.map_err(|error| self.add(contender, what, &format!("{error:#}"))).ok()
    }

    pub(super) fn add(&mut self, contender: Contender, what: &str, why: &str) {
        let reason = format!("{}, {what}: {why}", contender.name());
        println!("not measured: {reason}");
        self.reasons.push(reason);
        self.has_ours |= contender.is_ours();
    }

    /// Whether the result is acceptable without it. Other contenders may be missing, except in CI, where nothing may be
    /// skipped.
    pub(super) fn is_allowed(&self) -> bool {
        !self.has_ours && (self.reasons.is_empty() || !in_ci())
    }
}

impl Serialize for Absent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.reasons.serialize(serializer)
    }
}

impl fmt::Display for Absent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reasons.iter().try_for_each(|reason| writeln!(f, "not measured: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_failed_is_named_and_none_of_ours_may() {
        let mut absent = Absent::default();
        assert_eq!(absent.note(Contender::Nebula, "set-up", Ok(7)), Some(7));
        assert!(absent.is_allowed());
        let outcome: Result<()> = Err(anyhow::anyhow!("no such package"));
        assert_eq!(absent.note(Contender::Ours("gre"), "set-up", outcome), None);
        assert!(!absent.is_allowed());
        assert_eq!(absent.to_string(), "not measured: gre, set-up: no such package\n");
    }
}
