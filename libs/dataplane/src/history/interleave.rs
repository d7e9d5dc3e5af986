//! Interleaves items by owner, so that truncating the list takes most from the owners with the most items.

use std::collections::BTreeMap;

/// Reorders `items`, which come with the most important first. `share` tells an item's owner and weight.
pub(super) fn interleave_by_owner<T, Owner: Ord>(items: Vec<T>, share: impl Fn(&T) -> (Owner, usize)) -> Vec<T> {
    let mut totals = BTreeMap::new();
    let rank = |item: T| {
        let (owner, weight) = share(&item);
        let total = totals.entry(owner).or_insert(0);
        *total += weight;
        (*total, item)
    };
    let mut ranked: Vec<_> = items.into_iter().map(rank).collect();
    ranked.sort_by_key(|(total, _)| *total);
    ranked.into_iter().map(|(_, item)| item).collect()
}
