//! Drops by the address of the pod at either end, on a Kubernetes node. The daemon collects them every few seconds.

use std::collections::HashMap;
use std::net::IpAddr;

use overlay_dataplane::{DropReason, PacketTables};
use overlay_wire::packet::Headers;
use parking_lot::Mutex;

/// The most counters between two collections: sixteen for each address of a usual node.
const MAX_COUNTERS: usize = 8192;

/// The end of a packet that a pod is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PodEnd {
    /// It has sent the packet.
    Source,
    /// The packet was for it.
    Destination,
}

/// The packets that were dropped since the last collection.
#[derive(Debug, Default)]
pub struct PodDrops(Mutex<HashMap<(IpAddr, PodEnd, DropReason), u64>>);

impl PodDrops {
    /// Counts dropped packets for each end that is in this node's prefixes.
    #[cold]
    pub(crate) fn count(&self, tables: &PacketTables, headers: &Headers, reason: DropReason, packets: u32) {
        let is_here = |address: &IpAddr| tables.is_node && tables.local.prefixes.iter().any(|it| it.contains(*address));
        for (address, end) in [(headers.src, PodEnd::Source), (headers.dst, PodEnd::Destination)] {
            if is_here(&address) {
                let (mut all, key) = (self.0.lock(), (address, end, reason));
                if all.contains_key(&key) || all.len() < MAX_COUNTERS {
                    *all.entry(key).or_default() += u64::from(packets);
                }
            }
        }
    }

    /// Returns the counters, and resets them.
    pub fn take(&self) -> HashMap<(IpAddr, PodEnd, DropReason), u64> {
        std::mem::take(&mut self.0.lock())
    }
}
