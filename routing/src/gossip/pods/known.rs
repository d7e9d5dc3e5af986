//! The known pods of other nodes, and the chunks of incomplete records.
//!
//! Every node has a share of memory that nobody else can use up. A record that is refused, for whatever reason, leaves its address
//! unknown: the workload that was known before is not there any more.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::HostId;
use overlay_wire::gossip::pod_message::PodRecordChunk;
use overlay_wire::gossip::pods::{PodRecordHead, SIGNATURE_BYTES, decode_workload, encode_workload};
use overlay_wire::kubernetes::policy::Workload;

use crate::gossip::labels::MAX_RECEIVED;
use crate::gossip::saved::{Base64Blob, SavedNode};
use crate::gossip::view::GossipCounters;
use crate::identity::IdentityPublic;

/// The memory that each node's pods may always take: about 350 addresses of ordinary pods.
const OWN_SHARE_BYTES: usize = 512 << 10;
/// The most that one node's pods may take.
const MAX_NODE_BYTES: usize = 8 << 20;
/// The memory pool for nodes that exceed their own shares.
const COMMON_BYTES: usize = 64 << 20;
/// The memory of an address, and of a label or port, besides the bytes in the record. Both are estimates on the high side.
const OVERHEAD_BYTES: (usize, usize) = (768, 128);
/// The most incomplete records of one node. Those with the lowest addresses stay, because they are repeated first.
const MAX_INCOMPLETE: usize = 8;

/// The workloads at other nodes' addresses.
#[derive(Default)]
pub(super) struct KnownPods {
    nodes: BTreeMap<HostId, NodePods>,
    /// How much of [`COMMON_BYTES`] is in use.
    common_bytes: usize,
    is_changed: bool,
}

/// The sender of a record, with the values needed to verify its signature.
pub(super) struct RecordSigner<'a> {
    pub(super) host: HostId,
    pub(super) identity: IdentityPublic,
    pub(super) cluster: &'a [u8; 32],
    /// The run that the channel belongs to.
    pub(super) boot_epoch: u64,
    /// Whether an address is in its container prefixes.
    pub(super) owns: &'a dyn Fn(IpAddr) -> bool,
}

#[derive(Default)]
struct NodePods {
    /// The version of its newest message in this run.
    newest: u64,
    entries: BTreeMap<IpAddr, PodEntry>,
    bytes: usize,
    incomplete: BTreeMap<IpAddr, PartialRecord>,
}

/// A record's version, and its chunks so far.
type PartialRecord = (u64, Vec<Option<Vec<u8>>>);

struct PodEntry {
    workload: Workload,
    /// `None` for a record of an earlier run, which any record of this run replaces.
    version: Option<u64>,
    bytes: usize,
}

impl KnownPods {
    pub(super) fn save(&self) -> Vec<SavedNode> {
        let pod = |(address, it): (&IpAddr, &PodEntry)| {
            Some((*address, it.version, Base64Blob(encode_workload(&it.workload).ok()?)))
        };
        let node = |(host, it): (&HostId, &NodePods)| SavedNode {
            host: *host,
            newest: it.newest,
            pods: it.entries.iter().filter_map(pod).collect(),
        };
        self.nodes.iter().map(node).collect()
    }

    pub(super) fn load(saved: Vec<SavedNode>) -> Self {
        let mut known = Self::default();
        for SavedNode { host, newest, pods } in saved {
            known.advance_to(host, newest);
            for (address, version, Base64Blob(body)) in pods {
                // An address that stays unknown is asked for again.
                let Ok(workload) = decode_workload(&body) else { continue };
                let bytes = memory_of(&workload, body.len() + SIGNATURE_BYTES);
                known.insert(host, address, PodEntry { workload, version, bytes });
            }
        }
        known
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (IpAddr, &Workload)> {
        self.nodes.values().flat_map(|node| &node.entries).map(|(address, entry)| (*address, &entry.workload))
    }

    pub(super) fn get(&self, host: HostId, address: IpAddr) -> Option<&Workload> {
        Some(&self.nodes.get(&host)?.entries.get(&address)?.workload)
    }

    pub(super) fn addresses_of(&self, host: HostId) -> Vec<IpAddr> {
        self.nodes.get(&host).map(|node| node.entries.keys().copied().collect()).unwrap_or_default()
    }

    /// The nodes that have sent something.
    pub(super) fn hosts(&self) -> Vec<HostId> {
        self.nodes.keys().copied().collect()
    }

    /// Whether a workload has changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Notes the version of a message, and returns whether no newer one came before it. One that was overtaken could bring back
    /// a pod that has ended.
    pub(super) fn advance_to(&mut self, host: HostId, version: u64) -> bool {
        let node = self.nodes.entry(host).or_default();
        node.newest = node.newest.max(version);
        node.newest == version
    }

    /// Takes a chunk, and returns whether its record needs no repetition.
    pub(super) fn handle_chunk(
        &mut self,
        signer: &RecordSigner<'_>,
        chunk: PodRecordChunk,
        counters: &mut GossipCounters,
    ) -> bool {
        let (node, address, version) = (self.nodes.entry(signer.host).or_default(), chunk.address, chunk.version);
        if node.entries.get(&address).is_some_and(|entry| entry.version >= Some(version)) {
            return true;
        }
        let Some(record) = node.assemble(chunk) else { return false };
        let before = self.remove(signer.host, address);
        match signer.open(address, version, &record) {
            None => counters.records_refused += 1,
            Some(None) => {}
            Some(Some(workload)) => {
                let entry = PodEntry {
                    version: Some(version),
                    bytes: memory_of(&workload, record.len()),
                    workload: before.clone().filter(|before| *before == workload).unwrap_or(workload),
                };
                if !(signer.owns)(address) || !self.insert(signer.host, address, entry) {
                    counters.identities_refused += 1;
                }
            }
        }
        self.is_changed |= before.as_ref() != self.get(signer.host, address);
        true
    }

    /// Resets the versions of a node that has restarted. Its pods stay.
    pub(super) fn begin_run(&mut self, host: HostId) {
        let Some(node) = self.nodes.get_mut(&host) else { return };
        node.newest = 0;
        node.incomplete.clear();
        node.entries.values_mut().for_each(|entry| entry.version = None);
    }

    /// Forgets a node's addresses for which `keep` is false.
    pub(super) fn retain(&mut self, host: HostId, keep: impl Fn(IpAddr) -> bool) {
        for address in self.addresses_of(host).into_iter().filter(|address| !keep(*address)) {
            self.is_changed |= self.remove(host, address).is_some();
        }
    }

    /// Forgets a host that is no longer a node.
    pub(super) fn forget(&mut self, host: HostId) {
        self.retain(host, |_| false);
        self.nodes.remove(&host);
    }

    /// Returns whether there was space.
    fn insert(&mut self, host: HostId, address: IpAddr, entry: PodEntry) -> bool {
        let node = self.nodes.entry(host).or_default();
        let bytes = node.bytes + entry.bytes;
        let common_bytes = self.common_bytes - beyond_share(node.bytes) + beyond_share(bytes);
        let has_space = node.entries.len() < MAX_RECEIVED && bytes <= MAX_NODE_BYTES && common_bytes <= COMMON_BYTES;
        if has_space {
            (node.bytes, self.common_bytes) = (bytes, common_bytes);
            node.entries.insert(address, entry);
        }
        has_space
    }

    fn remove(&mut self, host: HostId, address: IpAddr) -> Option<Workload> {
        let node = self.nodes.get_mut(&host)?;
        let entry = node.entries.remove(&address)?;
        self.common_bytes -= beyond_share(node.bytes) - beyond_share(node.bytes - entry.bytes);
        node.bytes -= entry.bytes;
        Some(entry.workload)
    }
}

impl RecordSigner<'_> {
    /// Verifies and decodes a record; `None` if it is forged or malformed. A withdrawal has no workload.
    fn open(&self, address: IpAddr, version: u64, record: &[u8]) -> Option<Option<Workload>> {
        let (body, signature) = record.split_last_chunk::<SIGNATURE_BYTES>()?;
        let head = PodRecordHead { owner: self.host, address, boot_epoch: self.boot_epoch, version };
        self.identity.verify(&head.signed_bytes(self.cluster, body), signature).ok()?;
        if body.is_empty() { Some(None) } else { decode_workload(body).ok().map(Some) }
    }
}

impl NodePods {
    /// Adds a chunk to its record, and returns the record once it is complete.
    fn assemble(&mut self, chunk: PodRecordChunk) -> Option<Vec<u8>> {
        let count = usize::from(chunk.count);
        let begun = self.incomplete.remove(&chunk.address);
        let begun = begun.filter(|(version, parts)| *version == chunk.version && parts.len() == count);
        let mut parts = begun.map_or_else(|| vec![None; count], |(_, parts)| parts);
        *parts.get_mut(usize::from(chunk.index))? = Some(chunk.bytes);
        if parts.iter().all(Option::is_some) {
            return Some(parts.into_iter().flatten().flatten().collect());
        }
        self.incomplete.insert(chunk.address, (chunk.version, parts));
        if self.incomplete.len() > MAX_INCOMPLETE {
            self.incomplete.pop_last();
        }
        None
    }
}

fn beyond_share(bytes: usize) -> usize {
    bytes.saturating_sub(OWN_SHARE_BYTES)
}

fn memory_of(workload: &Workload, record_bytes: usize) -> usize {
    let items = match workload {
        Workload::Pod(pod) => pod.labels.len() + pod.ports.len(),
        Workload::Other => 0,
    };
    record_bytes + OVERHEAD_BYTES.0 + items * OVERHEAD_BYTES.1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: usize) -> IpAddr {
        IpAddr::from((number as u32).to_be_bytes())
    }

    /// Inserts entries of one size until one is refused, and returns how many there are.
    fn fill(known: &mut KnownPods, host: u8, bytes: usize) -> usize {
        let entry = || PodEntry { workload: Workload::Other, version: Some(1), bytes };
        (0..100_000).take_while(|at| known.insert(HostId([host; 16]), address(*at), entry())).count()
    }

    #[test]
    fn greedy_nodes_are_bounded_and_leave_others_their_share() {
        let mut known = KnownPods::default();
        assert_eq!(fill(&mut known, 0, 1), MAX_RECEIVED);
        let taken: Vec<usize> = (1..=20).map(|host| fill(&mut known, host, 1 << 16) << 16).collect();
        assert_eq!((taken[0], taken[19]), (MAX_NODE_BYTES, OWN_SHARE_BYTES));
        assert_eq!(taken.iter().sum::<usize>(), COMMON_BYTES + 20 * OWN_SHARE_BYTES);
        known.hosts().into_iter().for_each(|host| known.forget(host));
        assert_eq!((known.common_bytes, known.iter().count()), (0, 0));
    }

    #[test]
    fn records_that_never_end_are_bounded_and_versions_do_not_mix() {
        let mut node = NodePods::default();
        let chunk =
            |at, version, index| PodRecordChunk { address: address(at), version, index, count: 2, bytes: vec![index] };
        assert!((0..1000).rev().all(|at| node.assemble(chunk(at, 1, 1)).is_none()));
        assert_eq!(node.incomplete.len(), MAX_INCOMPLETE);
        assert_eq!(node.assemble(chunk(0, 1, 0)), Some(vec![0, 1]));
        assert_eq!(node.assemble(chunk(1, 2, 0)), None);
    }
}
