//! The window that accepts each sequence number once (RFC 6479).

/// The sequence numbers that were seen: the highest, and a bitmap of the `64 * WORDS` that end with it.
#[derive(Debug, Clone)]
pub struct ReplayWindow<const WORDS: usize> {
    highest: u64,
    seen: [u64; WORDS],
}

impl<const WORDS: usize> Default for ReplayWindow<WORDS> {
    fn default() -> Self {
        Self { highest: 0, seen: [0; WORDS] }
    }
}

impl<const WORDS: usize> ReplayWindow<WORDS> {
    const LEN: u64 = WORDS as u64 * 64;

    /// A window that accepts only numbers above `highest`.
    #[must_use]
    pub fn above(highest: u64) -> Self {
        Self { highest, seen: [u64::MAX; WORDS] }
    }

    /// The highest number so far; 0 before the first.
    #[inline]
    #[must_use]
    pub fn highest(&self) -> u64 {
        self.highest
    }

    /// Marks a sequence number; false when it was seen before, is older than the window, or 0.
    #[inline]
    pub fn accept(&mut self, sequence: u64) -> bool {
        if sequence == 0 || self.highest.saturating_sub(sequence) >= Self::LEN {
            return false;
        }
        if sequence > self.highest {
            for back in 0..(sequence - self.highest).min(Self::LEN) {
                let (word, bit) = Self::word_and_bit(sequence - back);
                self.seen[word] &= !bit;
            }
            self.highest = sequence;
        }
        let (word, bit) = Self::word_and_bit(sequence);
        let fresh = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        fresh
    }

    #[inline]
    fn word_and_bit(sequence: u64) -> (usize, u64) {
        let slot = sequence % Self::LEN;
        ((slot / 64) as usize, 1 << (slot % 64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    type Window = ReplayWindow<16>;

    #[test]
    fn window_takes_each_number_once_up_to_the_top() {
        let mut window = Window::default();
        assert!(!window.accept(0));
        assert!(window.accept(1));
        assert!(!window.accept(1));
        assert!(window.accept(u64::MAX));
        assert!(!window.accept(u64::MAX));
        assert!(!window.accept(2));
        assert!(window.accept(u64::MAX - Window::LEN + 1));
        assert!(!window.accept(u64::MAX - Window::LEN));
        let mut resumed = Window::above(5000);
        assert!(!resumed.accept(5000) && !resumed.accept(4990) && !resumed.accept(1));
        assert!(resumed.accept(5002) && resumed.accept(5001) && !resumed.accept(5002));
    }

    proptest! {
        #[test]
        fn window_equals_a_set(steps in proptest::collection::vec(1u64..3000, 1..300)) {
            let mut window = Window::default();
            let mut seen = BTreeSet::new();
            for sequence in steps {
                let highest = seen.last().copied().unwrap_or(0);
                let expected = sequence + Window::LEN > highest && seen.insert(sequence);
                prop_assert_eq!(window.accept(sequence), expected);
            }
        }
    }
}
