//! Splits the data that a host publishes into records, so that a change affects only a few of them.

use std::collections::BTreeMap;

use super::document::ShardLimits;

/// The capacity limits.
#[derive(Clone, Copy, Debug)]
pub struct ChunkLimits {
    /// Bytes of entries in one chunk.
    pub bytes: usize,
    /// Entries in one chunk.
    pub entries: usize,
    /// The number of chunks.
    pub pieces: ShardLimits,
}

/// Entries distributed over chunks. Gossip publishes only this type, so the overflow count cannot be lost.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct ChunkPlacement<P> {
    /// The chunks, by shard.
    pub pieces: Vec<P>,
    /// The number of entries that are in none of them.
    pub left_out: usize,
}

impl<P> ChunkPlacement<P> {
    /// Borrows every chunk.
    pub fn each_ref(&self) -> ChunkPlacement<&P> {
        ChunkPlacement { pieces: self.pieces.iter().collect(), left_out: self.left_out }
    }

    /// Converts every chunk.
    pub fn map<Q>(self, convert: impl FnMut(P) -> Q) -> ChunkPlacement<Q> {
        ChunkPlacement { pieces: self.pieces.into_iter().map(convert).collect(), left_out: self.left_out }
    }
}

/// Distributes entries over chunks. An entry stays in its chunk as long as there is space, even if it changed: chunks
/// spread independently, so an entry that moves is briefly in neither. Only an entry in a document moves by itself, into a record that
/// has space again. The entries left out are the last by key among those that are new or have grown.
pub fn place<K: Ord + Clone, V: Eq + Clone>(
    previous: impl Iterator<Item = BTreeMap<K, V>>,
    desired: &BTreeMap<K, V>,
    limits: ChunkLimits,
    len: impl Fn(&K, &V) -> usize,
) -> ChunkPlacement<BTreeMap<K, V>> {
    let mut left: BTreeMap<&K, &V> = desired.iter().collect();
    let mut pieces: Vec<(BTreeMap<K, V>, usize)> = Vec::new();
    let fits =
        |chunk: &BTreeMap<K, V>, used: usize, len: usize| used + len <= limits.bytes && chunk.len() < limits.entries;
    for mut chunk in previous.take(limits.pieces.in_all) {
        let mut changed = Vec::new();
        // An entry that appears in two chunks stays in the first.
        chunk.retain(|key, value| {
            let found = left.remove_entry::<K>(key);
            if let Some((key, now)) = found.filter(|(_, now)| *now != value) {
                changed.push((key, now));
                return false;
            }
            found.is_some()
        });
        let (mut used, is_in_document) = (0, pieces.len() >= limits.pieces.in_records);
        chunk.retain(|key, value| {
            let len = len(key, value);
            let records = if is_in_document { &mut pieces[..limits.pieces.in_records] } else { &mut [] };
            let Some((record, taken)) = records.iter_mut().find(|(record, taken)| fits(record, *taken, len)) else {
                used += len;
                return true;
            };
            record.insert(key.clone(), value.clone());
            *taken += len;
            false
        });
        for (key, value) in changed {
            let len = len(key, value);
            if fits(&chunk, used, len) {
                chunk.insert(key.clone(), value.clone());
                used += len;
            } else {
                left.insert(key, value);
            }
        }
        pieces.push((chunk, used));
    }
    let mut left_out = 0;
    for (key, value) in left {
        let len = len(key, value);
        let at = match pieces.iter().position(|(chunk, used)| fits(chunk, *used, len)) {
            Some(at) => at,
            None if pieces.len() < limits.pieces.in_all && len <= limits.bytes => {
                pieces.push((BTreeMap::new(), 0));
                pieces.len() - 1
            }
            None => {
                left_out += 1;
                continue;
            }
        };
        pieces[at].0.insert(key.clone(), value.clone());
        pieces[at].1 += len;
    }
    ChunkPlacement { pieces, left_out }.map(|(chunk, _)| chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ChunkLimits =
        ChunkLimits { bytes: 100, entries: 8, pieces: ShardLimits { in_records: 3, in_all: 4 } };

    fn entries(count: u32) -> BTreeMap<u32, u32> {
        (0..count).map(|n| (n, 0)).collect()
    }

    #[test]
    fn one_change_touches_one_piece() {
        let ChunkPlacement { pieces: before, left_out } = place(std::iter::empty(), &entries(20), LIMITS, |_, _| 10);
        assert_eq!((before.len(), left_out), (3, 0));
        let mut desired = entries(20);
        desired.insert(9, 1);
        let ChunkPlacement { pieces: after, .. } = place(before.iter().cloned(), &desired, LIMITS, |_, _| 10);
        assert_eq!(before.iter().zip(&after).filter(|(old, new)| old != new).count(), 1);
        assert_eq!(after.into_iter().flatten().collect::<BTreeMap<_, _>>(), desired);
    }

    #[test]
    fn changed_entry_moves_only_when_it_has_outgrown_its_piece() {
        let ChunkPlacement { pieces: before, .. } = place(std::iter::empty(), &entries(20), LIMITS, |_, _| 10);
        // There is space in the first chunk now.
        let mut desired = entries(20);
        desired.remove(&1);
        desired.insert(9, 1);
        let place_of_9 = |growth: usize| {
            let len = |_: &u32, value: &u32| 10 + *value as usize * growth;
            let ChunkPlacement { pieces: after, .. } = place(before.iter().cloned(), &desired, LIMITS, len);
            after.iter().position(|chunk| chunk.contains_key(&9))
        };
        assert_eq!((place_of_9(0), place_of_9(25)), (Some(1), Some(2)));
    }

    #[test]
    fn what_has_no_room_is_counted() {
        let ChunkPlacement { pieces, left_out } = place(std::iter::empty(), &entries(40), LIMITS, |_, _| 10);
        assert_eq!((pieces.len(), left_out), (4, 8));
        let ChunkPlacement { pieces, left_out } = place(std::iter::empty(), &entries(1), LIMITS, |_, _| 101);
        assert_eq!((pieces.len(), left_out), (0, 1));
    }

    #[test]
    fn entry_in_two_pieces_stays_in_one() {
        let ChunkPlacement { pieces, .. } = place([entries(2), entries(3)].into_iter(), &entries(3), LIMITS, |_, _| 10);
        assert_eq!(pieces.iter().map(BTreeMap::len).collect::<Vec<_>>(), [2, 1]);
    }
}
