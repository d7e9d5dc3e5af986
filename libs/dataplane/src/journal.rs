//! Notes which slots of a flow table change while the table is copied to another process.

/// One bit for each slot, while a copy is under way.
#[derive(Debug, Default)]
pub(crate) struct DirtySlots(Vec<u64>);

impl DirtySlots {
    /// Begins with all slots noted, so that the first pass is the whole table.
    pub(crate) fn begun(slots: usize) -> Self {
        Self(vec![u64::MAX; slots.div_ceil(64)])
    }

    pub(crate) fn is_kept(&self) -> bool {
        !self.0.is_empty()
    }

    #[inline]
    pub(crate) fn note(&mut self, slot: u32) {
        if let Some(word) = self.0.get_mut(slot as usize / 64) {
            *word |= 1 << (slot % 64);
        }
    }

    /// Takes the next few noted slots from `word` on, and advances it. Returns `None` at the end.
    pub(crate) fn take(&mut self, word: &mut usize) -> Option<impl Iterator<Item = usize> + use<>> {
        let at = *word + self.0.get(*word..)?.iter().position(|bits| *bits != 0)?;
        let bits = std::mem::take(&mut self.0[at]);
        *word = at + 1;
        Some((0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| at * 64 + bit))
    }
}
