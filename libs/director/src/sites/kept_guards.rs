//! Keeps the guards (settings that keep clients out) that labels have put on a name, after their container has stopped or lost it.
//!
//! A guard belongs to a service on one host. It ends when that service claims the name there without it, or with `site forget`.
//! Every host keeps its own record, and also takes those of the proxies' and the administrators' hosts, which may have seen more.

use std::collections::BTreeMap;

use overlay_control::first_names;
use overlay_routing::definitions::{DefinitionEdit, Definitions as Store};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind};
use overlay_wire::service::claim::ClaimOptions;
use serde::{Deserialize, Serialize};

use super::effective::{covering_patterns, covers};
use crate::definitions::ProposalReview;

/// The most guards that a host keeps.
const MAX_GUARDS: usize = 16_384;
/// The most bytes of those that it publishes.
const MAX_PUBLISHED_BYTES: usize = 200_000;

/// The guards of each name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptGuards(pub(super) BTreeMap<String, Vec<KeptGuard>>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct KeptGuard {
    pub(super) service: String,
    pub(super) host: String,
    pub(super) path: String,
    /// Without any, it only keeps the name under its guarded delegation, and from a wider site.
    pub(super) options: ClaimOptions,
    /// Whether an instance without it has run beside one with it. If only the former is left, that is not a change of a label.
    pub(super) is_partial: bool,
    /// Whether every host can see it in a running instance that serves the name.
    pub(super) is_in_use: bool,
    /// Whether a label with a path guards only that path. A record of 0.6.0 says no, and goes on hiding the whole name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_path_only: bool,
    /// Whether the label strips its path, so that the service has the guarded pages at other paths.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) strips: bool,
    /// The rank of the name's last `site forget` before it was seen. A later one ends it.
    pub(super) since_rank: u64,
}

impl KeptGuards {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the guards that another host publishes.
    pub(super) fn merge(&mut self, other: &Self, store: &Store) {
        let mut free_capacity = self.free_capacity();
        for (name, guards) in &other.0 {
            let rank = last_forget_rank(store, name);
            for theirs in guards.iter().filter(|guard| guard.since_rank >= rank) {
                let own = self.0.entry(name.clone()).or_default();
                own.retain(|guard| guard.since_rank >= rank);
                if let Some(guard) = own.iter_mut().find(|guard| guard.owner() == theirs.owner()) {
                    guard.options.add_guards(&theirs.options);
                    guard.is_path_only &= theirs.is_path_only;
                } else if free_capacity > 0 {
                    free_capacity -= 1;
                    own.push(theirs.clone());
                }
            }
        }
    }

    /// The guards that other hosts cannot see in the running instances.
    pub(super) fn to_publish(&self) -> Self {
        let mut published = Self::default();
        let mut bytes = 0;
        for (name, guard) in self.all().filter(|(_, guard)| !guard.is_in_use) {
            bytes += name.len() + serde_json::to_vec(guard).map_or(0, |json| json.len());
            if bytes > MAX_PUBLISHED_BYTES {
                break;
            }
            published.0.entry(name.clone()).or_default().push(guard.clone());
        }
        published
    }

    /// The number of guards that [`Self::to_publish`] has no room for.
    pub(super) fn unpublished(&self) -> usize {
        self.all().filter(|(_, guard)| !guard.is_in_use).count() - self.to_publish().all().count()
    }

    /// Returns the edit that ends the guards of a name, or of all names below a wildcard, with what that opens.
    pub(super) fn forget(&self, pattern: &str, store: &Store) -> ProposalReview {
        let mut lost: BTreeMap<&String, Vec<&KeptGuard>> = BTreeMap::new();
        for (name, guard) in self.all().filter(|(name, guard)| covers(pattern, name) && !guard.is_in_use) {
            lost.entry(name).or_default().push(guard);
        }
        if lost.is_empty() {
            return ProposalReview::default();
        }

        let note = |(name, guards): (&String, Vec<&KeptGuard>)| {
            format!(
                "warning: this removes protection from {name}: {}",
                first_names(guards.into_iter().map(KeptGuard::describe))
            )
        };
        let key = DefinitionId::new(DefinitionKind::KEPT_GUARDS, pattern);
        let base = store.current(&key).map(|entry| entry.id());
        let edit = DefinitionEdit::Write { key, base, content: Content { text: None, trial: None } };
        ProposalReview { edits: vec![edit], notes: lost.into_iter().map(note).collect(), faults: Vec::new() }
    }

    /// Whether any guard is on a name, or on a name below a wildcard.
    pub(super) fn has_name(&self, pattern: &str) -> bool {
        self.0.keys().any(|name| covers(pattern, name))
    }

    fn all(&self) -> impl Iterator<Item = (&String, &KeptGuard)> {
        self.0.iter().flat_map(|(name, guards)| guards.iter().map(move |guard| (name, guard)))
    }

    pub(super) fn free_capacity(&self) -> usize {
        MAX_GUARDS.saturating_sub(self.all().count())
    }
}

impl KeptGuard {
    pub(super) fn owner(&self) -> [&str; 3] {
        [&self.service, &self.host, &self.path]
    }

    pub(super) fn describe(&self) -> String {
        let ClaimOptions { settings, is_private, visitors, .. } = &self.options;
        let mut descriptions: Vec<String> = settings.iter().map(|set| format!("the set {set}")).collect();
        descriptions.extend(is_private.then(|| "`private`".to_owned()));
        descriptions.extend(visitors.as_ref().map(|_| "`visitors`".to_owned()));

        let guards =
            if descriptions.is_empty() { "the delegation's guards".to_owned() } else { descriptions.join(" and ") };
        let scope = if self.is_path_only || self.path.is_empty() { "" } else { " for the whole name" };
        format!("{guards} of {}{} on {}{scope}", self.service, self.path, self.host)
    }
}

/// The rank of the last `site forget` that covers a name.
pub(super) fn last_forget_rank(store: &Store, name: &str) -> u64 {
    if store.of_kind(DefinitionKind::KEPT_GUARDS).next().is_none() {
        return 0;
    }
    let rank = |pattern| Some(store.current(&DefinitionId::new(DefinitionKind::KEPT_GUARDS, pattern))?.version().rank);
    covering_patterns(name).filter_map(rank).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guards_beyond_the_document_are_counted() {
        let guards =
            |count| KeptGuards((0..count).map(|it| (format!("site{it}.test"), vec![KeptGuard::default()])).collect());
        assert_eq!(guards(100).unpublished(), 0);
        let many = guards(MAX_GUARDS);
        assert!(many.unpublished() > 0 && many.unpublished() + many.to_publish().all().count() == MAX_GUARDS);
    }
}
