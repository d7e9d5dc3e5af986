//! Splits changes into chunks that each fit into a request to overlayd.

use std::io;

use overlay_control::frame::MAX_REQUEST_BYTES;
use overlay_wire::kubernetes::TableChanges;
use serde::Serialize;

/// The size up to which a chunk is filled, in bytes of JSON. A larger entry gets a chunk of its own.
pub(crate) const CHUNK_BYTES: usize = MAX_REQUEST_BYTES / 4;
/// The size of the largest entry, in bytes of JSON.
pub(crate) const MAX_ENTRY_BYTES: usize = MAX_REQUEST_BYTES / 4 * 3;

/// Splits changes into at least one chunk.
///
/// The chunks of a difference take effect one by one, so their order matters: a Service gets its range, its endpoints and its
/// routes before it appears, and gives up its address before another one takes it.
pub(crate) fn split(TableChanges { cluster, services, slices, mesh, .. }: TableChanges) -> Vec<TableChanges> {
    let mut chunks = ChunkBuilder::default();
    chunks.chunk_for(json_bytes(&cluster)).cluster = cluster.clone();
    let (removed, present): (Vec<_>, Vec<_>) = services.into_iter().partition(|(_, service)| service.is_none());
    for entry in removed {
        chunks.chunk_for(json_bytes(&entry)).services.extend([entry]);
    }
    let (removed_slices, present_slices): (Vec<_>, Vec<_>) = slices.into_iter().partition(|(_, slice)| slice.is_none());
    for entry in present_slices.into_iter().chain(removed_slices) {
        chunks.chunk_for(json_bytes(&entry)).slices.extend([entry]);
    }
    for entry in mesh {
        chunks.chunk_for(json_bytes(&entry)).mesh.extend([entry]);
    }
    for entry in present {
        chunks.chunk_for(json_bytes(&entry)).services.extend([entry]);
    }
    chunks.full.push(chunks.current);
    chunks.full
}

#[derive(Default)]
struct ChunkBuilder {
    full: Vec<TableChanges>,
    current: TableChanges,
    current_bytes: usize,
}

impl ChunkBuilder {
    /// The chunk that an entry of this size goes into.
    fn chunk_for(&mut self, bytes: usize) -> &mut TableChanges {
        if self.current_bytes + bytes > CHUNK_BYTES && self.current != TableChanges::default() {
            self.full.push(std::mem::take(&mut self.current));
            self.current_bytes = 0;
        }
        self.current_bytes += bytes;
        &mut self.current
    }
}

/// The length of a value as JSON, in bytes.
pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    let mut counter = ByteCounter(0);
    // The tables always serialize, and counting cannot fail.
    let _ = serde_json::to_writer(&mut counter, value);
    counter.0
}

struct ByteCounter(usize);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
