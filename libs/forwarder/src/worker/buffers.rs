//! A pool of buffers for queued packets, so that a steady stream allocates nothing.

use super::MAX_PACKET;

/// Buffers for single packets and for super-packets, in bytes.
const SIZES: [usize; 2] = [2048, MAX_PACKET + 1];
/// Most spare buffers of each size: 5 MiB in all.
const MAX_SPARE: [usize; 2] = [512, 64];

/// A packet in a buffer from the pool.
#[derive(Debug)]
pub(super) struct PooledPacket {
    buffer: Box<[u8]>,
    len: usize,
}

impl PooledPacket {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[..self.len]
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buffer[..self.len]
    }

    /// Bytes of memory it takes.
    pub(super) fn capacity(&self) -> usize {
        self.buffer.len()
    }
}

/// The buffers of a worker that are not in use.
#[derive(Debug, Default)]
pub(super) struct BufferPool([Vec<Box<[u8]>>; 2]);

impl BufferPool {
    /// Bytes of memory that a packet of this length would take; `None` if it is longer than the largest buffer.
    pub(super) fn capacity_for(len: usize) -> Option<usize> {
        SIZES.into_iter().find(|size| len <= *size)
    }

    fn take(&mut self, capacity: usize) -> Box<[u8]> {
        let spare = self.0[usize::from(capacity > SIZES[0])].pop();
        spare.unwrap_or_else(|| vec![0; capacity].into_boxed_slice())
    }

    /// Copies a packet, given in parts; `None` if it is longer than the largest buffer.
    pub(super) fn copy<'a>(&mut self, parts: impl Iterator<Item = &'a [u8]> + Clone) -> Option<PooledPacket> {
        let len = parts.clone().map(<[u8]>::len).sum();
        let mut buffer = self.take(Self::capacity_for(len)?);
        let mut at = 0;
        for part in parts {
            buffer[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Some(PooledPacket { buffer, len })
    }

    /// Takes the packet at the front of a buffer of [`MAX_PACKET`] + 1 bytes. A small one is copied; for a large one the buffer is swapped.
    pub(super) fn take_from(&mut self, buffer: &mut Box<[u8]>, len: usize) -> PooledPacket {
        if len <= SIZES[0] {
            let mut small = self.take(SIZES[0]);
            small[..len].copy_from_slice(&buffer[..len]);
            return PooledPacket { buffer: small, len };
        }
        let other = self.take(SIZES[1]);
        PooledPacket { buffer: std::mem::replace(buffer, other), len }
    }

    /// Returns a packet's buffer to the pool.
    pub(super) fn recycle(&mut self, packet: PooledPacket) {
        let class = usize::from(packet.capacity() > SIZES[0]);
        if self.0[class].len() < MAX_SPARE[class] {
            self.0[class].push(packet.buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_kept_whole_and_buffers_used_again() {
        let mut buffers = BufferPool::default();
        let mut read = vec![1; MAX_PACKET + 1].into_boxed_slice();
        for len in [0, 1, 2048, 2049, MAX_PACKET] {
            read.fill(7);
            let packet = buffers.take_from(&mut read, len);
            assert_eq!(packet.bytes(), vec![7; len]);
            assert_eq!((read.len(), Some(packet.capacity())), (MAX_PACKET + 1, BufferPool::capacity_for(len)));
            buffers.recycle(packet);
            let copied = buffers.copy([&[3][..], &vec![4; len]].into_iter()).unwrap();
            assert_eq!((copied.bytes().len(), copied.bytes()[0]), (len + 1, 3));
            buffers.recycle(copied);
        }
        assert_eq!(buffers.0.each_ref().map(Vec::len), [1, 1]);
        assert!(buffers.copy(std::iter::once(&vec![0; MAX_PACKET + 2][..])).is_none(), "longer than any");
    }
}
