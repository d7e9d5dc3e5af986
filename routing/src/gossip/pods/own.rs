//! This node's PODS records. Each is signed once, when its address changes, and then sent to whoever subscribes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::GossipMessage;
use overlay_wire::gossip::pod_message::{PodMessage, PodRecordChunk, SendReason};
use overlay_wire::gossip::pods::{PodRecordHead, SIGNATURE_BYTES, encode_workload};
use overlay_wire::kubernetes::policy::Workload;

use crate::gossip::local::LocalHost;
use crate::gossip::sharing::is_node;
use crate::gossip::subscriptions::{SubscriptionTopic, may_send};
use crate::gossip::transport::GossipTransport;

/// How many signed withdrawals are kept. Others are signed when they are sent.
const MAX_WITHDRAWALS: usize = 1024;
/// The overhead charged per chunk, so that a member's budget also covers the headers.
const CHUNK_CHARGE: usize = 32;
/// The most labels and named ports of a pod that is published. Receivers pay for each, however short, out of this node's share.
const MAX_LABELS_AND_PORTS: usize = 200;

pub(super) struct OwnPodRecords {
    local: Arc<LocalHost>,
    /// Counts the publications of this run.
    pub(super) version: u64,
    /// The workloads as the driver supplied them.
    workloads: BTreeMap<IpAddr, Workload>,
    /// The records of the workloads that fit one.
    records: BTreeMap<IpAddr, Vec<PodRecordChunk>>,
    withdrawals: BTreeMap<IpAddr, Vec<PodRecordChunk>>,
}

impl OwnPodRecords {
    pub(super) fn new(local: Arc<LocalHost>) -> Self {
        Self { local, version: 0, workloads: BTreeMap::new(), records: BTreeMap::new(), withdrawals: BTreeMap::new() }
    }

    /// Whether the driver has published in this run. Until then, an address without a record may well have a pod.
    pub(super) fn is_published(&self) -> bool {
        self.version > 0
    }

    /// Replaces the workloads, and returns the addresses that have changed.
    pub(super) fn replace(&mut self, workloads: &BTreeMap<IpAddr, Workload>) -> Vec<IpAddr> {
        self.version += 1;
        let before = std::mem::replace(&mut self.workloads, workloads.clone());
        let gone = before.keys().filter(|address| !workloads.contains_key(address));
        let different = workloads.iter().filter(|(address, workload)| before.get(address) != Some(workload));
        let changed: Vec<IpAddr> = gone.chain(different.map(|(address, _)| address)).copied().collect();
        for address in &changed {
            if let Some(body) = workloads.get(address).and_then(body_of) {
                self.records.insert(*address, self.sign(*address, body));
                self.withdrawals.remove(address);
            } else if self.records.remove(address).is_some() {
                if self.withdrawals.len() >= MAX_WITHDRAWALS {
                    self.withdrawals.pop_first();
                }
                self.withdrawals.insert(*address, self.sign(*address, Vec::new()));
            }
        }
        changed
    }

    /// The addresses whose workloads do not fit a record.
    pub(super) fn left_out(&self) -> Vec<IpAddr> {
        self.workloads.keys().filter(|address| !self.records.contains_key(address)).copied().collect()
    }

    /// Sends a node as many records as its budget allows. A record is sent whole or not at all, or the last chunks of a large one
    /// might never be sent.
    pub(super) fn send(
        &self,
        transport: &mut GossipTransport,
        member: HostId,
        occasion: SendReason,
        version: u64,
        addresses: &[IpAddr],
        now: Instant,
    ) {
        if !transport.peers.get(&member).is_some_and(|peer| is_node(peer.authority.certificate())) {
            return;
        }
        let mut chunks = Vec::new();
        for address in addresses {
            let signed = self.records.get(address).or_else(|| self.withdrawals.get(address));
            let charge =
                |chunks: &Vec<PodRecordChunk>| chunks.iter().map(|chunk| CHUNK_CHARGE + chunk.bytes.len()).sum();
            if !may_send(transport, member, signed.map_or(CHUNK_CHARGE + SIGNATURE_BYTES, charge), now) {
                break;
            }
            chunks.extend(signed.cloned().unwrap_or_else(|| self.sign(*address, Vec::new())));
        }
        for message in PodMessage::records(occasion, version, chunks) {
            transport.send(member, &GossipMessage::Pods(message));
        }
    }

    fn sign(&self, address: IpAddr, mut body: Vec<u8>) -> Vec<PodRecordChunk> {
        let LocalHost { identity, host, cluster, boot_epoch, .. } = &*self.local;
        let head = PodRecordHead { owner: *host, address, boot_epoch: *boot_epoch, version: self.version };
        body.extend(identity.sign(&head.signed_bytes(cluster, &body)));
        PodRecordChunk::cut(address, self.version, &body)
    }
}

/// The body of a workload's record, unless it is too large.
fn body_of(workload: &Workload) -> Option<Vec<u8>> {
    match workload {
        Workload::Pod(pod) if pod.labels.len() + pod.ports.len() > MAX_LABELS_AND_PORTS => None,
        _ => encode_workload(workload).ok(),
    }
}

impl SubscriptionTopic for OwnPodRecords {
    fn has(&self, address: &IpAddr) -> bool {
        self.records.contains_key(address)
    }

    fn request(&self, addresses: BTreeSet<IpAddr>) -> GossipMessage {
        GossipMessage::Pods(PodMessage::Request(addresses))
    }

    fn send_updates(
        &self,
        transport: &mut GossipTransport,
        member: HostId,
        version: u64,
        list: &[IpAddr],
        now: Instant,
    ) {
        self.send(transport, member, SendReason::Update, version, list, now);
    }
}
