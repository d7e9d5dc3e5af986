//! Sparse sets of rule numbers: a two-level bitmap that stores only words with a bit set.

use std::ops::Range;

/// A set of rule numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RuleBits {
    /// One entry per 64 words: which of them are stored, and where the first stored one lies in `words`.
    summary: Vec<WordSummary>,
    words: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct WordSummary {
    present: u64,
    first: u32,
}

impl RuleBits {
    pub(super) const EMPTY: Self = Self { summary: Vec::new(), words: Vec::new() };

    /// Builds a set from rule numbers in ascending order.
    pub(super) fn from_sorted(rules: &[u32]) -> Self {
        let mut bits = Self::default();
        let mut last = None;
        for &rule in rules {
            let word = rule / 64;
            let group = (word / 64) as usize;
            while bits.summary.len() <= group {
                let first = u32::try_from(bits.words.len()).expect("rule numbers are u32, so words are fewer");
                bits.summary.push(WordSummary { present: 0, first });
            }
            if last != Some(word) {
                bits.summary[group].present |= 1 << (word % 64);
                bits.words.push(0);
                last = Some(word);
            }
            if let Some(stored) = bits.words.last_mut() {
                *stored |= 1 << (rule % 64);
            }
        }
        bits
    }

    /// Builds a set from rule numbers in any order.
    pub(super) fn from_unsorted(mut rules: Vec<u32>) -> Self {
        rules.sort_unstable();
        Self::from_sorted(&rules)
    }

    /// The rule numbers, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        let numbers =
            (0u32..).zip(&self.summary).flat_map(|(group, it)| ones(it.present).map(move |at| group * 64 + at));
        numbers.zip(&self.words).flat_map(|(number, word)| ones(*word).map(move |at| number * 64 + at))
    }

    #[inline]
    fn present(&self, group: usize) -> u64 {
        self.summary.get(group).map_or(0, |summary| summary.present)
    }

    #[inline]
    fn word(&self, group: usize, slot: u32) -> u64 {
        let Some(summary) = self.summary.get(group) else { return 0 };
        if summary.present & 1 << slot == 0 {
            return 0;
        }
        let below = (summary.present & ((1 << slot) - 1)).count_ones();
        self.words.get((summary.first + below) as usize).copied().unwrap_or(0)
    }

    pub(super) fn contains(&self, rule: u32) -> bool {
        self.word((rule / 4096) as usize, (rule / 64) % 64) & 1 << (rule % 64) != 0
    }

    /// The number of 64-word groups.
    pub(super) fn groups(&self) -> usize {
        self.summary.len()
    }
}

/// A union of sets: the rules that match everything, those of one class of prefixes, and those of one class of labels.
#[derive(Clone, Copy)]
pub(super) struct RuleUnion<'a>(pub(super) &'a RuleBits, pub(super) &'a RuleBits, pub(super) &'a RuleBits);

impl RuleUnion<'_> {
    #[inline]
    fn present(&self, group: usize) -> u64 {
        self.0.present(group) | self.1.present(group) | self.2.present(group)
    }

    #[inline]
    fn word(&self, group: usize, slot: u32) -> u64 {
        self.0.word(group, slot) | self.1.word(group, slot) | self.2.word(group, slot)
    }

    #[inline]
    fn groups(&self) -> usize {
        self.0.groups().max(self.1.groups()).max(self.2.groups())
    }
}

/// The lowest rule in all three sets that is not below `from`.
#[inline]
pub(super) fn lowest_common(sets: &[RuleUnion<'_>; 3], from: u32) -> Option<u32> {
    let groups = sets.iter().map(RuleUnion::groups).min().unwrap_or(0);
    let first = ((from / 4096) as usize, (from / 64) % 64);
    for group in first.0..groups {
        let mut candidates = sets.iter().fold(u64::MAX, |all, set| all & set.present(group));
        if group == first.0 {
            candidates &= u64::MAX << first.1;
        }
        while candidates != 0 {
            let slot = candidates.trailing_zeros();
            candidates &= candidates - 1;
            let mut common = sets.iter().fold(u64::MAX, |all, set| all & set.word(group, slot));
            if (group, slot) == first {
                common &= u64::MAX << (from % 64);
            }
            if common != 0 {
                return Some(group as u32 * 4096 + slot * 64 + common.trailing_zeros());
            }
        }
    }
    None
}

/// The lowest rule `within` a range that is in both `required` sets, is in one of the `options`, and that `accept` takes.
#[inline]
pub(super) fn lowest_accepted(
    required: [&RuleBits; 2],
    options: [&RuleBits; 4],
    within: Range<u32>,
    accept: impl Fn(u32) -> bool,
) -> Option<u32> {
    let [one, other] = required;
    for group in (within.start / 4096) as usize..one.groups().min(other.groups()) {
        let mut slots = one.present(group) & other.present(group);
        if slots != 0 {
            slots &= options.iter().fold(0, |any, set| any | set.present(group));
        }
        for slot in ones(slots) {
            let first = group as u32 * 4096 + slot * 64;
            if first >= within.end {
                return None;
            }
            let optional = options.iter().fold(0, |any, set| any | set.word(group, slot));
            let mut rules = ones(one.word(group, slot) & other.word(group, slot) & optional).map(|bit| first + bit);
            if let Some(rule) = rules.find(|rule| within.contains(rule) && accept(*rule)) {
                return Some(rule);
            }
        }
    }
    None
}

/// The positions of the bits that are set, ascending.
#[inline]
fn ones(mut word: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let bit = (word != 0).then(|| word.trailing_zeros());
        word &= word.wrapping_sub(1);
        bit
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn lowest_common_equals_set_intersection(
            sets in proptest::collection::vec(proptest::collection::btree_set(0u32..10_000, 0..400), 9),
            from in 0u32..10_000,
        ) {
            let bits: Vec<_> =
                sets.iter().map(|s| RuleBits::from_sorted(&s.iter().copied().collect::<Vec<_>>())).collect();
            let unions: Vec<BTreeSet<u32>> = sets.chunks(3).map(|three| &(&three[0] | &three[1]) | &three[2]).collect();
            let sets = [
                RuleUnion(&bits[0], &bits[1], &bits[2]),
                RuleUnion(&bits[3], &bits[4], &bits[5]),
                RuleUnion(&bits[6], &bits[7], &bits[8]),
            ];
            for from in [0, from] {
                let expected = unions[0].range(from..).copied().find(|r| unions[1].contains(r) && unions[2].contains(r));
                prop_assert_eq!(lowest_common(&sets, from), expected);
            }
            for rule in [from, 0, 9999] {
                prop_assert_eq!(bits[0].contains(rule), unions[0].contains(&rule) && bits[0].word((rule / 4096) as usize, (rule / 64) % 64) >> (rule % 64) & 1 == 1);
            }
        }
    }
}
