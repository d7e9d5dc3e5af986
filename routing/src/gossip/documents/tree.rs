//! The tree of hashes that leads from a document's head to its chunks.

use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest};
use overlay_wire::gossip::document::{ChunkHash, DocumentHead, FAN_OUT, MAX_TOP, levels};

/// Chunks and index chunks, by hash.
pub(super) type ChunkMap = BTreeMap<ChunkHash, Vec<u8>>;

/// The result of walking a document's tree with the chunks received so far.
#[derive(Debug, Default)]
pub(super) struct FetchProgress {
    /// The hashes that the head leads to so far.
    pub(super) needed: BTreeSet<ChunkHash>,
    /// The needed hashes whose chunks are missing.
    pub(super) missing: Vec<ChunkHash>,
    /// Whether all index chunks are there.
    pub(super) has_index: bool,
    /// The document, once nothing is missing. It is empty if the owner has signed a malformed index.
    pub(super) bodies: Vec<Vec<u8>>,
}

pub(super) fn hash(chunk: &[u8]) -> ChunkHash {
    Blake2s256::new().chain_update(b"overlay piece v1\0").chain_update(chunk).finalize().into()
}

/// The head and all chunks of a document whose first shard is `first`.
pub(super) fn build(first: usize, bodies: &[Vec<u8>]) -> (DocumentHead, ChunkMap) {
    let mut chunks = ChunkMap::new();
    let mut insert = |chunk: &[u8]| {
        let hash = hash(chunk);
        chunks.insert(hash, chunk.to_vec());
        hash
    };
    let mut top: Vec<ChunkHash> = bodies.iter().map(|body| insert(body)).collect();
    while top.len() > MAX_TOP {
        top = top.chunks(FAN_OUT).map(|hashes| insert(hashes.as_flattened())).collect();
    }
    (DocumentHead { first: first as u16, count: bodies.len() as u16, top }, chunks)
}

/// Follows the hashes from the head downwards, until a level has gaps.
pub(super) fn walk(head: &DocumentHead, chunks: &ChunkMap) -> FetchProgress {
    let mut progress = FetchProgress::default();
    let mut below = levels(head.count.into());
    below.pop();
    let mut level = head.top.clone();
    loop {
        progress.has_index = below.is_empty();
        let new = level.iter().filter(|hash| progress.needed.insert(**hash));
        progress.missing = new.filter(|hash| !chunks.contains_key(*hash)).copied().collect();
        if !progress.missing.is_empty() {
            return progress;
        }
        let found = level.iter().filter_map(|hash| chunks.get(hash));
        let Some(count) = below.pop() else {
            progress.bodies = found.cloned().collect();
            return progress;
        };
        level = found.flat_map(|chunk| chunk.as_chunks().0).copied().collect();
        if level.len() != count {
            return progress;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_of_any_depth_is_fetched_level_by_level() {
        for count in [1u32, 31, 32, 992, 993, 2500] {
            // Some chunks are equal, and some are empty.
            let bodies: Vec<Vec<u8>> = (0..count).map(|n| (n % 900).to_be_bytes().repeat(n as usize % 5)).collect();
            let (head, all) = build(3, &bodies);
            let (mut here, mut rounds) = (ChunkMap::new(), 0);
            while let Some(missing) = Some(walk(&head, &here).missing).filter(|missing| !missing.is_empty()) {
                here.extend(missing.iter().map(|hash| (*hash, all[hash].clone())));
                rounds += 1;
            }
            assert_eq!((walk(&head, &here).bodies, rounds), (bodies, levels(count as usize).len()));
            assert_eq!(here, all);
        }
    }

    #[test]
    fn index_that_lists_too_few_pieces_gives_an_empty_document() {
        let (head, chunks) = build(0, &vec![vec![1]; 40]);
        let progress = walk(&DocumentHead { count: 41, ..head }, &chunks);
        assert!(progress.missing.is_empty() && progress.bodies.is_empty());
    }
}
