//! Keeps the paths that an Ingress's `configuration-snippet` closes from taking the requests of other namespaces.
//!
//! nginx tries such a location only inside the Ingress's own. One expression cannot say that, so the rules behind it decide.

use crate::entry::RuleEntry;

/// The owner of each rule. It is empty for a site without nested rules.
#[derive(Debug, Default)]
pub(super) struct RuleNesting(Vec<RuleOwner>);

#[derive(Debug, Default)]
struct RuleOwner {
    namespace: String,
    is_nested: bool,
}

impl RuleNesting {
    pub(super) fn of(entries: &[RuleEntry]) -> Self {
        if !entries.iter().flat_map(|entry| &entry.nginx).any(|extras| extras.is_nested) {
            return Self::default();
        }

        let owner = |entry: &RuleEntry| match &entry.nginx {
            Some(extras) => RuleOwner { namespace: extras.origin.namespace.clone(), is_nested: extras.is_nested },
            None => RuleOwner::default(),
        };
        Self(entries.iter().map(owner).collect())
    }

    /// The winner among the rules that match a request, which come in their order of precedence.
    pub(super) fn winner(&self, matching: impl Iterator<Item = usize>) -> Option<usize> {
        let mut nested = Vec::new();
        for at in matching {
            if !self.is_nested(at) {
                return nested.into_iter().find(|inner| self.may_take(*inner, at)).or(Some(at));
            }
            nested.push(at);
        }
        None
    }

    /// Whether a rule may take requests from another.
    pub(super) fn may_take(&self, at: usize, from: usize) -> bool {
        !self.is_nested(at) || self.0[at].namespace == self.0[from].namespace
    }

    fn is_nested(&self, at: usize) -> bool {
        self.0.get(at).is_some_and(|owner| owner.is_nested)
    }
}
