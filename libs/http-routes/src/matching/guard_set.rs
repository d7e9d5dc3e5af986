//! The guards of a rule, in a form that is quick to compare with those of another.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use crate::Rule;

/// The guards of one rule, each as a hash of its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Guards(BTreeSet<u64>);

impl Guards {
    pub(super) fn of(rule: &Rule) -> Self {
        let mut guards = Self::default();
        guards.insert("sources", &rule.sources);
        guards.insert("deny_sources", &rule.deny_sources);
        guards.insert("basic_auth", &rule.basic_auth);
        guards.insert("jwt", rule.jwt.as_slice());
        guards.insert("forward_auth", rule.forward_auth.as_slice());
        guards.insert("rate_limit", &rule.rate_limit);
        if refuses_all(rule) {
            guards.insert("refusal", &[()]);
        }
        guards
    }

    fn insert(&mut self, key: &str, settings: &[impl Debug]) {
        if !settings.is_empty() {
            let mut hasher = DefaultHasher::new();
            format!("{key} {settings:?}").hash(&mut hasher);
            self.0.insert(hasher.finish());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the other rule lacks one of these guards, or has it with other settings.
    pub(super) fn exceed(&self, other: &Self) -> bool {
        !self.0.is_subset(&other.0)
    }
}

/// Whether a rule closes its paths. In Kubernetes, one without a backend stands for a refused route.
fn refuses_all(rule: &Rule) -> bool {
    let fault = rule.fault.as_ref().filter(|fault| fault.percent.is_none_or(|percent| percent >= 100.0));
    fault.is_some_and(|fault| fault.status.is_some()) || rule.responds_with_error() || rule.destinations() == 0
}
