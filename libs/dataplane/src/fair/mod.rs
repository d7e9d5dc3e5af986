//! Chooses the next packet when more are waiting than can be sent.
//!
//! Every source gets the same share, however much it sends and over however many flows, and so does every flow of a
//! source. One that had nothing queued goes first. This is deficit round robin (Shreedhar and Varghese, SIGCOMM 1995)
//! with the lists of FQ-CoDel (RFC 8290, section 4.1), applied first to sources and then to the flows of each.

mod mean_usage;
mod round_robin;

use std::net::IpAddr;

use overlay_wire::packet::{Headers, Transport};

use crate::conntrack::FlowKey;
pub use mean_usage::EvenShares;
use round_robin::DeficitRoundRobin;

/// The number of source queues. Containers of one host, which share an IPv4 /24 or IPv6 /64, collide only if there are
/// more than this.
const SOURCES: usize = 256;
/// The number of flow queues per source.
const FLOWS: usize = 32;
/// The fixed cost of a packet, in bytes: sending a small one takes about as long as encrypting this many.
const PER_PACKET: u32 = 2048;
/// No packet.
const NONE: u32 = u32::MAX;

/// The source queue and flow queue of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueKey {
    source: u8,
    flow: u8,
}

impl QueueKey {
    /// The key of a packet. All fragments of a datagram get the same key.
    #[inline]
    #[must_use]
    pub fn of(headers: &Headers) -> Self {
        // The same container number on another host is another source.
        let (host, container) = match headers.src {
            IpAddr::V4(v4) => (v4.octets()[2], v4.octets()[3]),
            IpAddr::V6(v6) => (v6.octets()[7], v6.octets()[15]),
        };
        let source = container ^ host.wrapping_mul(37);
        let ports = match (&headers.fragment, &headers.transport) {
            (None, Transport::Tcp(tcp)) => (tcp.src_port, tcp.dst_port),
            (None, Transport::Udp(udp)) => (udp.src_port, udp.dst_port),
            (None, Transport::Sctp(sctp)) => (sctp.src_port, sctp.dst_port),
            _ => (0, 0),
        };
        let key = FlowKey::new(headers.src, headers.dst, headers.protocol, ports.0, ports.1);
        Self { source, flow: key.cache_slot(FLOWS) as u8 }
    }

    /// The number of its source: the last byte of the address, exclusive-or 37 times the byte that tells hosts apart (the third
    /// of an IPv4 address, the eighth of an IPv6 address).
    #[must_use]
    pub fn source(self) -> u8 {
        self.source
    }
}

/// A queued packet, linked to the next one.
#[derive(Debug)]
struct QueueNode<P> {
    packet: Option<P>,
    cost: u32,
    next: u32,
}

/// The packets of one flow, first to last.
#[derive(Clone, Copy, Debug)]
struct FlowQueue {
    first: u32,
    last: u32,
    cost: u64,
}

#[derive(Debug, Default)]
struct SourceQueue {
    /// The flow queues, allocated at the source's first packet.
    flows: Vec<FlowQueue>,
    scheduler: DeficitRoundRobin,
    cost: u64,
}

/// The queued packets. The caller limits their number: see [`Self::drop_longest`].
#[derive(Debug)]
pub struct FairQueue<P> {
    nodes: Vec<QueueNode<P>>,
    /// The head of the free list.
    free: u32,
    sources: Vec<SourceQueue>,
    scheduler: DeficitRoundRobin,
}

impl<P> Default for FairQueue<P> {
    fn default() -> Self {
        let sources = (0..SOURCES).map(|_| SourceQueue::default()).collect();
        Self { nodes: Vec::new(), free: NONE, sources, scheduler: DeficitRoundRobin::new(SOURCES) }
    }
}

impl<P> FairQueue<P> {
    /// Queues a packet of this size behind the others of its flow.
    pub fn push(&mut self, key: QueueKey, bytes: usize, packet: P) {
        let cost = PER_PACKET + bytes as u32;
        let node = QueueNode { packet: Some(packet), cost, next: NONE };
        let at = self.free;
        let at = if let Some(free) = self.nodes.get_mut(at as usize) {
            self.free = free.next;
            *free = node;
            at
        } else {
            self.nodes.push(node);
            self.nodes.len() as u32 - 1
        };
        let source = &mut self.sources[usize::from(key.source)];
        if source.flows.is_empty() {
            source.flows = vec![FlowQueue { first: NONE, last: NONE, cost: 0 }; FLOWS];
            source.scheduler = DeficitRoundRobin::new(FLOWS);
        }
        let flow = &mut source.flows[usize::from(key.flow)];
        match self.nodes.get_mut(flow.last as usize) {
            Some(last) => last.next = at,
            None => flow.first = at,
        }
        flow.last = at;
        flow.cost += u64::from(cost);
        source.cost += u64::from(cost);
        source.scheduler.join(key.flow);
        self.scheduler.join(key.source);
    }

    /// The packet that is scheduled next.
    pub fn pop(&mut self) -> Option<P> {
        let sources = &self.sources;
        let from = self.scheduler.next(|source| sources[usize::from(source)].cost > 0)?;
        let source = &mut self.sources[usize::from(from)];
        let flows = &source.flows;
        let flow = source.scheduler.next(|flow| flows[usize::from(flow)].cost > 0)?;
        let (packet, cost) = self.take(QueueKey { source: from, flow })?;
        self.sources[usize::from(from)].scheduler.charge(flow, cost);
        self.scheduler.charge(from, cost);
        Some(packet)
    }

    /// Removes the oldest packet of the longest flow of the source with the largest backlog, so that only the source
    /// that fills the queue loses packets.
    pub fn drop_longest(&mut self) -> Option<P> {
        let (source, from) = self.sources.iter().enumerate().max_by_key(|(_, source)| source.cost)?;
        let (flow, _) = from.flows.iter().enumerate().max_by_key(|(_, flow)| flow.cost)?;
        self.take(QueueKey { source: source as u8, flow: flow as u8 }).map(|(packet, _)| packet)
    }

    /// The cost of a source's queued packets, in bytes.
    #[must_use]
    pub fn waiting(&self, source: u8) -> u64 {
        self.sources[usize::from(source)].cost
    }

    fn take(&mut self, key: QueueKey) -> Option<(P, u32)> {
        let source = &mut self.sources[usize::from(key.source)];
        let flow = &mut source.flows[usize::from(key.flow)];
        let at = flow.first;
        let node = self.nodes.get_mut(at as usize)?;
        let (packet, cost) = (node.packet.take()?, node.cost);
        flow.first = std::mem::replace(&mut node.next, self.free);
        self.free = at;
        if flow.first == NONE {
            flow.last = NONE;
        }
        flow.cost -= u64::from(cost);
        source.cost -= u64::from(cost);
        Some((packet, cost))
    }
}

#[cfg(test)]
mod tests;
