//! The state and messages shared by workers and the control side. Every queue is bounded; overflow is dropped and
//! counted.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Instant;

use arc_swap::{ArcSwap, ArcSwapOption};
use crossbeam_channel::Sender;
use overlay_dataplane::RuleEvent;
use overlay_dataplane::learned::LearnedTable;
use overlay_dataplane::service::{NatTranslator, ServiceTable};
use overlay_routing::relay::RelayShares;
use overlay_wire::PeerIndex;
use overlay_wire::relay::HEADER_BYTES;
use parking_lot::Mutex;

use crate::counters::PathCounters;
use crate::device::OffloadFaults;
use crate::peers::LockWaits;
use crate::sibling::SiblingConnection;
use crate::snapshot::Snapshot;

/// A datagram handed from a worker to the control side.
#[derive(Debug)]
pub struct ReceivedDatagram {
    /// The sender.
    pub from: SocketAddr,
    /// Our address it came to.
    pub local: Option<IpAddr>,
    /// The header of an answer, if it came through a relay.
    pub answer_header: Option<[u8; HEADER_BYTES]>,
    /// Its bytes.
    pub bytes: Box<[u8]>,
}

/// A request to the handshake thread.
#[derive(Debug)]
pub enum HandshakeMessage {
    /// A WireGuard message of kind 1 to 3.
    Received(ReceivedDatagram),
    /// A packet waits for a session with this peer, or a message about AES keys or lanes waits to be sent.
    Wanted(PeerIndex),
    /// Make a new session with this peer, even if it has one.
    Renew(PeerIndex),
    /// The same for every peer that has a session.
    RenewAll,
    /// Move every peer to the session that was made before a take-over.
    Confirm,
    /// End the thread.
    Stop,
}

/// A worker's notification to the supervisor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WorkerEvent {
    /// The TUN device vanished.
    DeviceLost,
    /// The TUN device is open again: addresses and routes must be put back.
    DeviceBack,
    /// The kernel refused segmentation on an underlay socket, once.
    SegmentationLost,
    /// Our own underlay datagrams came back to us through the TUN: the rule that keeps them out is missing.
    Loop,
    /// Rules with `log` or `audit` decided; the second number counts decisions that did not fit.
    Rules(Vec<RuleEvent>, u64),
    /// Packets wait for the labels of these addresses.
    LabelsWanted(Vec<IpAddr>),
    /// Containers of this host began flows to peers, and the policy speaks of labels.
    FlowsBegan(Vec<(IpAddr, PeerIndex)>),
    /// Packets that depend on the path MTU have come after a pause.
    TrafficResumed,
    /// A load has ended, and the worker has freed its spare buffers.
    BuffersFreed,
}

/// A worker's counters since its start.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WorkerReport {
    /// Decisions.
    pub engine: overlay_dataplane::EngineCounters,
    /// The loop.
    pub turns: LoopCounters,
}

/// Counters of a worker's loop, which only that worker updates, once per iteration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LoopCounters {
    /// Iterations.
    pub turns: u64,
    /// Iterations that ended in waiting.
    pub sleeps: u64,
    /// Messages received from the underlay.
    pub received: u64,
    /// Packets and super-packets read from the device.
    pub read: u64,
}

impl WorkerReport {
    /// Adds another worker's counters.
    pub fn merge(&mut self, other: &Self) {
        self.engine.merge(&other.engine);
        let (own, theirs) = (&mut self.turns, &other.turns);
        own.turns += theirs.turns;
        own.sleeps += theirs.sleeps;
        own.received += theirs.received;
        own.read += theirs.read;
    }
}

/// The traffic that this host relays for others.
#[derive(Debug, Default)]
pub struct RelayedTraffic {
    pub(crate) shares: Mutex<RelayShares>,
    /// The datagrams that it has sent on.
    pub datagrams: AtomicU64,
    /// Their bytes.
    pub bytes: AtomicU64,
}

/// A command from the control side to a worker.
#[derive(Debug)]
pub enum WorkerCommand {
    /// Treat this packet as if read from the TUN.
    Inject(Vec<u8>),
    /// Write these packets to the TUN as they are.
    Deliver(Vec<Vec<u8>>),
    /// Send padded probes to a peer, each inner list as one run.
    Probe(PeerIndex, Vec<Vec<Vec<u8>>>),
    /// The tables changed: decide the pending packets again.
    TablesChanged,
    /// Report the counters.
    Counters(tokio::sync::oneshot::Sender<WorkerReport>),
    /// Deliver a packet that the predecessor has opened.
    Opened {
        /// Its sender.
        peer: PeerIndex,
        /// DSCP and ECN of its outer header.
        tos: u8,
        /// The inner packet.
        packet: Vec<u8>,
    },
    /// Decide a packet that waited for labels in the predecessor.
    Pending {
        /// Its sender; `None` if it came from the TUN.
        peer: Option<PeerIndex>,
        /// The packet, and how it is cut.
        description: Vec<u8>,
    },
    /// End the worker for a successor, and report when its last packet is decided.
    HandOver(Sender<()>),
    /// End the worker; remove the device's persistence when asked to.
    Stop {
        /// Whether the device goes with the daemon.
        remove_device: bool,
    },
}

/// Shared by all threads.
#[derive(Debug)]
pub struct ForwarderState {
    /// The current routes, peers and policy.
    pub snapshot: ArcSwap<Snapshot>,
    /// Virtual addresses and their backends.
    pub services: ArcSwap<ServiceTable>,
    /// Flows through virtual addresses.
    pub translator: NatTranslator,
    /// The addresses that the cluster's DNS gave this node's pods.
    pub learned: Arc<LearnedTable>,
    /// Drops outside the filter.
    pub counters: PathCounters,
    /// The kernel's faults with joined packets.
    pub offload_faults: OffloadFaults,
    /// The daemon's start, the zero of millisecond stamps.
    pub start: Instant,
    /// Until then a daemon that has restarted may not have heard its members' prefixes again.
    pub relearns_until: Instant,
    /// The identifier of our data-path probes.
    pub probe_id: u16,
    /// One bit for each worker that has packets waiting for labels.
    pub waits_for_labels: AtomicU32,
    /// Lock contention between workers.
    pub lock_waits: LockWaits,
    /// The traffic of other pairs.
    pub relayed: RelayedTraffic,
    /// New flows and dropped packets.
    pub sightings: crate::flow_events::FlowEventQueue,
    /// The drops of a Kubernetes node's pods.
    pub pod_drops: crate::pod_drops::PodDrops,
    /// Flows for the kernel's fast path.
    pub offers: crate::offers::OfferQueue,
    /// Pings under way.
    pub pings: crate::ping::PingTable,
    /// Captures of packets.
    pub captures: Arc<crate::capture::CaptureSet>,
    /// The other process of a take-over that is under way.
    pub sibling: ArcSwapOption<SiblingConnection>,
    /// To the handshake thread.
    pub handshakes: Sender<HandshakeMessage>,
    /// To the gossip task.
    pub gossip: tokio::sync::mpsc::Sender<ReceivedDatagram>,
    /// To the supervisor.
    pub events: tokio::sync::mpsc::Sender<WorkerEvent>,
}

/// Shared state behind a counted pointer.
pub type SharedRef = Arc<ForwarderState>;

impl ForwarderState {
    /// Milliseconds since the start.
    #[must_use]
    pub fn millis(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.start).as_millis() as u64
    }
}

#[cfg(test)]
impl ForwarderState {
    /// For the test of one thread: nobody hears what it sends.
    pub(crate) fn alone(now: Instant) -> SharedRef {
        let (handshakes, _) = crossbeam_channel::bounded(1);
        let (gossip, _) = tokio::sync::mpsc::channel(1);
        let (events, _) = tokio::sync::mpsc::channel(1);
        Arc::new(Self {
            snapshot: ArcSwap::default(),
            services: ArcSwap::default(),
            translator: NatTranslator::new(1000, [1; 16], now),
            learned: Arc::new(LearnedTable::new(now, std::time::Duration::ZERO)),
            counters: PathCounters::default(),
            offload_faults: OffloadFaults::default(),
            start: now,
            relearns_until: now,
            probe_id: 0,
            waits_for_labels: AtomicU32::new(0),
            lock_waits: LockWaits::default(),
            relayed: RelayedTraffic::default(),
            sightings: Default::default(),
            pod_drops: Default::default(),
            offers: Default::default(),
            pings: crate::ping::PingTable::default(),
            captures: Arc::new(crate::capture::CaptureSet::new(std::time::Duration::ZERO)),
            sibling: ArcSwapOption::empty(),
            handshakes,
            gossip,
            events,
        })
    }
}
