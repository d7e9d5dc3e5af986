//! Labels that are too weak to allow anything, but that `deny` and `reject` rules still match.
//!
//! A label is weak if the container's image may have supplied it, or if it found no room among the real labels. A key can have
//! several weak values, and a real one too.
//!
//! Messages and files have weak labels in a field of their own, which a program that does not know them skips. In the tables of a
//! running daemon they share a [`LabelSet`] with the real ones, each under the key `KEY=VALUE`. No real key has a `=`, so a lookup by
//! key never finds a weak label.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{LabelSet, MAX_LABELS, MAX_LABELS_BYTES, is_label};

/// The entry that stands for every label.
const EVERY: &str = "*=*";

/// The weak labels of one container, each as `KEY=VALUE`.
///
/// They have the same limits as the real labels, but count separately. Beyond those the set holds every label, because an image could
/// otherwise crowd out the one that is meant to confine it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct WeakLabels(BTreeSet<String>);

impl WeakLabels {
    /// Separates a table's set into its real and its weak labels.
    #[must_use]
    pub fn split(all: &LabelSet) -> (LabelSet, Self) {
        let (weak, real): (LabelSet, LabelSet) = all.clone().into_iter().partition(|(key, _)| is_weak_key(key));
        (real, Self(weak.into_keys().collect()))
    }

    /// Returns the set for a table: these labels together with the real ones.
    #[must_use]
    pub fn joined_with(&self, mut real: LabelSet) -> LabelSet {
        real.extend(self.0.iter().map(|entry| (entry.clone(), String::new())));
        real
    }

    /// Adds a label. One that no rule can name is skipped.
    pub fn insert(&mut self, key: &str, value: &str) {
        if !is_label(key) || !is_label(value) || self.holds_every_label() {
            return;
        }

        self.0.insert(format!("{key}={value}"));
        let bytes: usize = self.0.iter().map(|entry| entry.len() + 1).sum();
        if self.0.len() > MAX_LABELS || bytes > MAX_LABELS_BYTES {
            *self = Self::every();
        }
    }

    /// Adds the labels of another set.
    pub fn merge(&mut self, other: &Self) {
        other.entries().for_each(|entry| self.insert_entry(entry));
    }

    /// Keeps the labels for whose key and value `keep` is true. A set of every label stays one.
    pub fn retain(&mut self, keep: impl Fn(&str, &str) -> bool) {
        self.0.retain(|entry| entry == EVERY || entry.split_once('=').is_some_and(|(key, value)| keep(key, value)));
    }

    /// Whether there were too many to list, so that every rule that refuses by label matches.
    #[must_use]
    pub fn holds_every_label(&self) -> bool {
        self.0.contains(EVERY)
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The labels as `KEY=VALUE`, ascending; only `*=*` if the set holds every label.
    pub fn entries(&self) -> impl Iterator<Item = &String> {
        self.0.iter()
    }

    fn every() -> Self {
        Self([EVERY.to_owned()].into())
    }

    /// An entry that cannot be read may stand for any label.
    fn insert_entry(&mut self, entry: &str) {
        match entry.split_once('=') {
            Some((key, value)) if is_label(key) && is_label(value) => self.insert(key, value),
            _ => *self = Self::every(),
        }
    }
}

impl From<Vec<String>> for WeakLabels {
    fn from(entries: Vec<String>) -> Self {
        let mut labels = Self::default();
        entries.iter().for_each(|entry| labels.insert_entry(entry));
        labels
    }
}

impl<'a> Extend<(&'a String, &'a String)> for WeakLabels {
    fn extend<I: IntoIterator<Item = (&'a String, &'a String)>>(&mut self, labels: I) {
        labels.into_iter().for_each(|(key, value)| self.insert(key, value));
    }
}

/// Whether a key of a table's set is that of a weak label.
#[must_use]
pub fn is_weak_key(key: &str) -> bool {
    key.contains('=')
}

/// Lists the real and the weak labels in a table's set; `None` if it holds every label.
#[must_use]
pub fn real_and_weak(all: &LabelSet) -> Option<impl Iterator<Item = (&str, &str)>> {
    let labels = all.iter().map(|(key, value)| key.split_once('=').unwrap_or((key, value)));
    (!all.contains_key(EVERY)).then_some(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weak(entries: &[&str]) -> WeakLabels {
        Vec::from_iter(entries.iter().map(|entry| (*entry).to_owned())).into()
    }

    #[test]
    fn weak_label_is_not_found_by_key_and_displaces_no_real_one() {
        let real = LabelSet::from([("role".to_owned(), "web".to_owned())]);
        let labels = weak(&["role=agent", "tier=1"]);
        let all = labels.joined_with(real.clone());

        assert_eq!((all["role"].as_str(), all.get("tier")), ("web", None));
        assert!(real_and_weak(&all).unwrap().eq([("role", "web"), ("role", "agent"), ("tier", "1")]));
        assert_eq!(WeakLabels::split(&all), (real, labels));
    }

    #[test]
    fn too_many_or_unreadable_labels_stand_for_every_label() {
        let many = |count: usize, value: &str| {
            WeakLabels::from(Vec::from_iter((0..count).map(|n| format!("{n:030}={value}")))).holds_every_label()
        };
        assert_eq!([MAX_LABELS, MAX_LABELS + 1].map(|count| many(count, "v")), [false, true]);
        assert_eq!([32, 33].map(|length| many(MAX_LABELS, &"v".repeat(length))), [false, true]);

        let mut every = weak(&["a=b", "from a later release", "c=d"]);
        every.retain(|_, _| false);
        assert_eq!(every, weak(&[EVERY]));
        assert!(real_and_weak(&every.joined_with(LabelSet::new())).is_none());
    }
}
