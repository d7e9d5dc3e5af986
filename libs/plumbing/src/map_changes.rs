//! Updates a map of names in place, so that only the entries that change are built.

use std::collections::BTreeMap;

/// The keys that differ, each with the source of its new value, or `None` if it goes.
pub(crate) struct MapChanges<S>(Vec<(String, Option<S>)>);

impl<S> MapChanges<S> {
    /// Compares a map with the desired entries, whose keys must ascend. Returns `None` if nothing differs.
    pub(crate) fn find<'a, V>(
        map: &BTreeMap<String, V>,
        desired: impl Iterator<Item = (&'a str, S)>,
        is_current: impl Fn(&V, &S) -> bool,
    ) -> Option<Self> {
        let (mut known, mut changes) = (map.iter().peekable(), Vec::new());
        for (key, source) in desired {
            while let Some((gone, _)) = known.next_if(|(known, _)| known.as_str() < key) {
                changes.push((gone.clone(), None));
            }
            if !known.next_if(|(known, _)| *known == key).is_some_and(|(_, value)| is_current(value, &source)) {
                changes.push((key.to_owned(), Some(source)));
            }
        }
        changes.extend(known.map(|(gone, _)| (gone.clone(), None)));
        (!changes.is_empty()).then_some(Self(changes))
    }

    pub(crate) fn apply<V>(self, map: &mut BTreeMap<String, V>, build: impl Fn(S) -> V) {
        for (key, source) in self.0 {
            match source {
                Some(source) => map.insert(key, build(source)),
                None => map.remove(&key),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_map_becomes_any_other_by_its_differences_alone() {
        // Each of three keys is absent, 1 or 2.
        let digits = |number: u32| [number % 3, number / 3 % 3, number / 9];
        let entries = |number| ["a", "b", "c"].into_iter().zip(digits(number)).filter(|(_, value)| *value != 0);
        let map = |number| entries(number).map(|(key, value)| (key.to_owned(), value)).collect::<BTreeMap<_, _>>();
        for (old, new) in (0..27).flat_map(|old| (0..27).map(move |new| (old, new))) {
            let mut updated = map(old);
            if let Some(changes) = MapChanges::find(&updated, entries(new), u32::eq) {
                assert_ne!(old, new);
                assert_eq!(changes.0.len(), digits(old).into_iter().zip(digits(new)).filter(|(a, b)| a != b).count());
                changes.apply(&mut updated, |value| value);
            }
            assert_eq!(updated, map(new));
        }
    }
}
