//! The driver's interface to the pods of Kubernetes nodes, which nodes ask each other for by address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use overlay_wire::kubernetes::policy::Workload;
use overlay_wire::{HostId, Prefix};

use crate::gossip::Gossip;

impl Gossip {
    /// Replaces the workloads at this node's addresses, and tells their subscribers. No request is answered before the first call,
    /// so that call must be complete. Returns the addresses whose pods do not fit a record, or have more than 200 labels and
    /// named ports; they stay unknown to other nodes.
    pub fn publish_pods(&mut self, own: &BTreeMap<IpAddr, Workload>, now: Instant) -> Vec<IpAddr> {
        self.pods.publish(&mut self.transport, own, now)
    }

    /// Asks other nodes for the workloads at these addresses. Addresses that are known, or belong to no other node, are ignored.
    pub fn ask_pods(&mut self, addresses: &[IpAddr], now: Instant) {
        self.pods.ask(&mut self.transport, &self.store, addresses, now);
    }

    /// Sends a node the record of a local pod, unless it already subscribes. Call it when a flow from that pod to the node begins.
    pub fn introduce_pod(&mut self, member: HostId, address: IpAddr, now: Instant) {
        self.pods.introduce(&mut self.transport, &self.store, member, address, now);
    }

    /// The known workloads at other nodes' addresses. A pod keeps its allocation while it does not change.
    pub fn pods(&self) -> impl Iterator<Item = (IpAddr, &Workload)> {
        self.pods.known()
    }

    /// The workload at another node's address, if it is known.
    #[must_use]
    pub fn pod(&self, address: IpAddr) -> Option<&Workload> {
        self.pods.workload(address)
    }

    /// The container prefixes that other nodes own, in ascending order.
    #[must_use]
    pub fn node_prefixes(&self) -> Vec<Prefix> {
        self.pods.node_prefixes()
    }
}
