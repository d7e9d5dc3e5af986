//! The definitions of edge addresses that this host knows.

use overlay_wire::edge::{EdgeDefinition, MAX_ADDRESSES, Purpose};
use overlay_wire::gossip::edge::{EdgeDefinitions, Table as _, TimedEdgeDefinition};

use crate::book::Definable;

/// A definition's purpose and name.
pub type DefinitionKey = (Purpose, String);
/// Definitions and removals.
pub type Book = crate::book::Book<DefinitionKey, EdgeDefinition>;

impl Definable<DefinitionKey> for EdgeDefinition {
    const MAX_ENTRIES: usize = 4 * MAX_ADDRESSES;

    fn is_valid(key: &DefinitionKey, timed: &TimedEdgeDefinition) -> bool {
        EdgeDefinitions::is_valid(key, timed)
    }
}

impl Book {
    /// The definition in force under a name.
    #[must_use]
    pub fn get(&self, purpose: Purpose, name: &str) -> Option<&EdgeDefinition> {
        self.definition(&(purpose, name.to_owned()))
    }

    /// The definitions in force with their names, the oldest first.
    #[must_use]
    pub fn in_force(&self) -> Vec<(String, EdgeDefinition)> {
        let mut entries: Vec<_> = self.definitions().collect();
        entries.sort_by_key(|(.., at_ms)| *at_ms);
        entries.into_iter().map(|((_, name), definition, _)| (name.clone(), definition.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::edge::Public;
    use overlay_wire::gossip::services::REMOVAL_LASTS_MS;

    use super::*;

    fn public(last: u8) -> Option<EdgeDefinition> {
        Some(EdgeDefinition::Public(Public { addresses: vec![[192, 0, 2, last].into()], ..Public::default() }))
    }

    fn written(definition: Option<EdgeDefinition>, now_ms: u64) -> Book {
        let mut book = Book::default();
        assert!(book.write((Purpose::Public, "web".to_owned()), definition, now_ms));
        book
    }

    #[test]
    fn hosts_agree_on_the_newest_in_any_order_and_also_on_a_tie() {
        let books = [written(public(1), 5), written(public(2), 9), written(public(3), 9)];
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let mut book = Book::default();
            order.iter().for_each(|at| _ = book.merge(&books[*at].own(), 10));
            assert_eq!(book.get(Purpose::Public, "web"), public(3).as_ref());
            assert!(book.own().is_empty() && !book.merge(&books[0].all(), 10));
        }
    }

    #[test]
    fn removal_wins_over_a_host_that_comes_back_and_is_forgotten_in_the_end() {
        let (mut stale, mut current) = (written(public(1), 5), written(None, 9));
        assert!(!current.merge(&stale.all(), 10) && stale.merge(&current.all(), 10));
        assert!(stale.in_force().is_empty());
        stale.expire(10 + REMOVAL_LASTS_MS);
        assert!(stale.is_empty() && !stale.merge(&current.all(), 10 + REMOVAL_LASTS_MS));
    }

    #[test]
    fn definition_from_a_clock_far_ahead_waits_for_its_time() {
        let (mut book, ahead) = (Book::default(), written(public(1), 1_000_000).all());
        assert!(!book.merge(&ahead, 0) && book.merge(&ahead, 999_000));
    }

    #[test]
    fn saved_book_is_loaded_as_it_was() {
        let book = written(public(1), 5);
        let text = serde_json::to_string(&book.saved()).unwrap();
        assert_eq!(Book::load(serde_json::from_str(&text).unwrap()), book);
    }
}
