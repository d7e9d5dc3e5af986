//! The definitions of edge addresses that are active, in the format of the state file `edge`.

use overlay_wire::edge::{EdgeDefinition, EdgePurpose, MAX_ADDRESSES};
use overlay_wire::gossip::edge::{EdgeDefinitions, PublishedTable as _, TimedEdgeDefinition};

use crate::legacy_store::LegacyDefinition;

/// A definition's purpose and name.
pub type DefinitionKey = (EdgePurpose, String);
/// Definitions and removals.
pub type LegacyEdgeStore = crate::legacy_store::LegacyStore<DefinitionKey, EdgeDefinition>;

impl LegacyDefinition<DefinitionKey> for EdgeDefinition {
    const MAX_ENTRIES: usize = 4 * MAX_ADDRESSES;

    fn is_valid(key: &DefinitionKey, timed: &TimedEdgeDefinition) -> bool {
        EdgeDefinitions::is_valid(key, timed)
    }
}

impl LegacyEdgeStore {
    /// The definition in effect under a name.
    #[must_use]
    pub fn get(&self, purpose: EdgePurpose, name: &str) -> Option<&EdgeDefinition> {
        self.definition(&(purpose, name.to_owned()))
    }

    /// The active definitions with their names, the oldest first.
    #[must_use]
    pub fn active(&self) -> Vec<(String, EdgeDefinition)> {
        let mut entries: Vec<_> = self.definitions().collect();
        entries.sort_by_key(|(.., at_ms)| *at_ms);
        entries.into_iter().map(|((_, name), definition, _)| (name.clone(), definition.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::edge::PublicAddresses;

    use super::*;

    #[test]
    fn book_with_too_many_removals_saves_every_definition() {
        let public = EdgeDefinition::Public(PublicAddresses {
            addresses: vec![[192, 0, 2, 1].into()],
            ..PublicAddresses::default()
        });
        let version = |name: &str, at_ms, definition| {
            ((EdgePurpose::Public, name.to_owned()), TimedEdgeDefinition { at_ms, definition })
        };
        let removals = (10..2000).map(|at_ms| version(&format!("job-{at_ms}"), at_ms, None));
        let legacy_store =
            LegacyEdgeStore::from_versions(removals.chain([version("web", 5, Some(public.clone()))]).collect(), |_| {
                true
            });
        assert_eq!(legacy_store.get(EdgePurpose::Public, "web"), Some(&public));

        let text = serde_json::to_string(&legacy_store.saved()).unwrap();
        assert_eq!(LegacyEdgeStore::load(serde_json::from_str(&text).unwrap()), legacy_store);
    }
}
