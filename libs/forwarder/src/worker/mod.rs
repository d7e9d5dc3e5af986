//! A worker: one thread that owns a TUN queue, its receive buffers and its part of the flow table, in both directions.
//!
//! In one turn the worker receives at most a batch from every socket, reads at most a batch of super-packets, and flushes. It sleeps
//! after the first turn that finds nothing or leaves nothing to read. While packets
//! follow each other closely, a sleep begins with `polling`.
//!
//! `outbound` and `inbound` turn bytes into packets, and `verdict` decides each packet and carries out the result. A packet may
//! wait in one of three queues:
//!
//! - `backlog`: read from the device but not yet decided, while more arrives than can be sent or an underlay socket is full;
//! - `pending`: waiting for the labels of an address;
//! - `deferred`: accepted, but delayed by a rate limit.

#![allow(unsafe_code)]

mod backlog;
mod buffers;
mod decisions;
mod deferred;
mod deliver;
mod handle;
mod inbound;
mod learning;
mod load;
mod outbound;
mod packet;
mod pending;
mod polling;
mod progress;
mod relay;
mod spokes;
mod succession;
#[cfg(test)]
mod testing;
mod translate;
mod transmit;
mod turn;
mod verdict;
mod watch;

use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use overlay_dataplane::pending::PendingQueue;
use overlay_dataplane::service::{ServiceTable, UncheckedSweep};
use overlay_dataplane::{Engine, Reply};
use overlay_wire::offload::VnetHeader;
use overlay_wire::offload::coalesce::Joining;

use crate::device::{DeviceConfig, Queue, QueueIndex, clear_persistence};
use crate::shared::{SharedRef, TurnCounters, WorkerCommand, WorkerEvent, WorkerReport};
use crate::snapshot::Snapshot;
use crate::underlay::{Family, RawProtocol};
use backlog::Backlog;
use buffers::Buffers;
use decisions::Decisions;
use deferred::DeferredQueue;
pub use handle::{WorkerHandle, Workers};
use inbound::{Inbound, Ready};
use load::{LoadChange, LoadMeter};
use pending::PendingPacket;
pub use progress::Progress;
use spokes::SpokeBuffers;
use transmit::Transmitter;
pub(crate) use transmit::needs_fragments;
pub use transmit::{Outgoing, SendSockets};
use watch::Watch;

/// A turn stops reading after this many packets or bytes, because nothing is flushed until the turn ends.
const READS: usize = 64;
const ENOUGH_BYTES: usize = 128 * 1024;
/// Largest packet or super-packet.
const MAX_PACKET: usize = 65_535;
/// A busy worker does not poll, so after this many turns it also reads the descriptors that were empty last time.
const READ_ALL_EVERY: u32 = 2;
/// Longest sleep: timers of the flow table run at least this often.
const SLEEP: Duration = Duration::from_secs(5);
/// The shortest interval between sweeps for expired flows. A sweep visits thousands of flows, under locks that all workers take.
const EXPIRE_EVERY: Duration = Duration::from_millis(100);
/// Longest sleep while packets wait for labels.
const PENDING_SLEEP: Duration = Duration::from_millis(100);
/// Longest sleep while containers are throttled: their packets may go to another worker, and they still need new credit.
const THROTTLED_SLEEP: Duration = Duration::from_millis(10);
/// How often connections through virtual addresses are checked when the services have not changed; some end by a timeout.
const ORPHAN_CHECK_EVERY: Duration = Duration::from_secs(1);
/// After a check, changed services wait this many times as long as it took. A large cluster changes them all the time, and each
/// check is a pass over all connections.
const ORPHAN_CHECK_PAUSE_FACTOR: u32 = 9;
/// How often a lost device is tried again.
const REOPEN_EVERY: Duration = Duration::from_millis(100);

/// A socket for one of the plain protocols.
#[derive(Clone, Debug)]
pub struct RawSocket {
    /// The socket.
    pub fd: Arc<OwnedFd>,
    /// The underlay's IP version.
    pub family: Family,
    /// The protocol.
    pub protocol: RawProtocol,
    /// The socket that tells which of its packets were joined, where the kernel allows one.
    pub notes: Option<Arc<OwnedFd>>,
}

/// The sockets a worker receives from; sending uses the same descriptors.
#[derive(Debug, Default)]
pub struct ReceiveSockets {
    /// UDP sockets.
    pub udp: Vec<Arc<OwnedFd>>,
    /// Raw sockets.
    pub raw: Vec<RawSocket>,
}

/// The state of one packet thread.
pub struct Worker {
    /// Its index among the workers. The first worker does the jobs that are needed only once.
    index: QueueIndex,
    shared: SharedRef,
    device: DeviceConfig,
    queue: Option<Queue>,
    reopen_at: Instant,
    engine: Engine,
    commands: Receiver<WorkerCommand>,
    wake: OwnedFd,
    watch: Watch,
    transmitter: Transmitter,
    inbound: Inbound,
    progress: Progress,
    deferred: DeferredQueue,
    backlog: Backlog,
    buffers: Buffers,
    load: LoadMeter,
    read_buffer: Box<[u8]>,
    fragment_buffer: Box<[u8]>,
    /// The kinds of packet that may be written to the device joined, in this turn.
    joining: Joining,
    /// A super-packet that is being cut for the device, and one of its segments.
    gathered: Vec<u8>,
    segment_buffer: Vec<u8>,
    spoke_buffers: SpokeBuffers,
    reply: Reply,
    /// An underlay socket is full. All peers share it, so nothing is sent to any of them (docs/internals/performance.md has what fills it).
    blocked: bool,
    /// Whether the device was empty when it was read last.
    has_read_all: bool,
    expired_at: Instant,
    decisions: Decisions,
    listen_port: u16,
    turns: TurnCounters,
    pending: PendingQueue<PendingPacket>,
    /// The revision of the tables with which the pending packets were last decided.
    pending_revision: u64,
    /// The services as they were when this turn began.
    services: Arc<ServiceTable>,
    /// The shard of the translator to check next, while a check is under way.
    orphan_check_shard: Option<usize>,
    /// When the last check began.
    orphans_checked_at: Instant,
    /// Whether the services have changed since then, and the earliest time at which that starts the next check.
    services_changed: bool,
    next_orphan_check: Instant,
    unchecked_sweep: UncheckedSweep,
    /// SYNs that an instance refused, to be sent to another one, first fragments that the translator has released, and errors in
    /// the name of spokes.
    connects: Vec<Box<[u8]>>,
}

/// The arguments of [`Worker::new`].
#[derive(Debug)]
pub struct WorkerParts {
    /// The device, to open it again when it vanishes.
    pub device: DeviceConfig,
    /// The opened queue.
    pub queue: Queue,
    /// Filter and flow table.
    pub engine: Engine,
    /// From the control side.
    pub commands: Receiver<WorkerCommand>,
    /// Readable when a command waits (an eventfd).
    pub wake: OwnedFd,
    /// To receive with.
    pub receive: ReceiveSockets,
    /// To send with.
    pub send: SendSockets,
    /// Our UDP port.
    pub listen_port: u16,
}

impl Worker {
    /// Assembles a worker.
    ///
    /// # Errors
    /// When no descriptor is left.
    pub fn new(shared: SharedRef, parts: WorkerParts) -> std::io::Result<Self> {
        let now = Instant::now();
        let inbound = Inbound::new(shared.clone(), parts.receive, usize::from(parts.device.mtu.get()));
        Ok(Self {
            transmitter: Transmitter::new(shared.clone(), parts.queue.index(), &parts.send),
            watch: Watch::new(parts.wake.as_raw_fd(), inbound.descriptors())?,
            inbound,
            progress: Progress::alone(),
            index: parts.queue.index(),
            deferred: DeferredQueue::default(),
            backlog: Backlog::default(),
            buffers: Buffers::default(),
            load: LoadMeter::default(),
            shared,
            device: parts.device,
            queue: Some(parts.queue),
            reopen_at: now,
            engine: parts.engine,
            commands: parts.commands,
            wake: parts.wake,
            read_buffer: vec![0; MAX_PACKET + 1].into_boxed_slice(),
            fragment_buffer: vec![0; MAX_PACKET + 1].into_boxed_slice(),
            joining: Joining::Off,
            gathered: Vec::with_capacity(MAX_PACKET),
            segment_buffer: Vec::with_capacity(MAX_PACKET),
            spoke_buffers: SpokeBuffers::default(),
            reply: Reply::new(),
            blocked: false,
            has_read_all: false,
            expired_at: now,
            decisions: Decisions::default(),
            listen_port: parts.listen_port,
            turns: TurnCounters::default(),
            pending: PendingQueue::default(),
            pending_revision: 0,
            services: Arc::default(),
            orphan_check_shard: None,
            orphans_checked_at: now,
            services_changed: false,
            next_orphan_check: now,
            unchecked_sweep: UncheckedSweep::default(),
            connects: Vec::new(),
        })
    }

    /// Lets it keep pace with the other workers of the same UDP port.
    #[must_use]
    pub fn with_progress(self, progress: Progress) -> Self {
        Self { progress, ..self }
    }

    /// Runs until it is stopped.
    pub fn run(mut self) {
        let mut busy = 0u32;
        loop {
            let now = Instant::now();
            let work = self.turn(now);
            // After a turn that drained its descriptors, one call to epoll costs less than reading each again.
            let is_done = work == 0 || self.has_read_everything(now);
            if is_done && self.orphan_check_shard.is_none() && self.backlog.is_empty() || self.blocked {
                self.turns.sleeps += 1;
                self.sleep(now);
                busy = 0;
            } else {
                busy = busy.wrapping_add(1);
                if busy.is_multiple_of(READ_ALL_EVERY) {
                    (self.inbound.ready, self.has_read_all) = (Ready::ALL, false);
                }
            }
            while let Ok(command) = self.commands.try_recv() {
                if !self.handle_command(command) {
                    return;
                }
            }
            if self.queue.is_none() {
                self.reopen();
            }
        }
    }

    /// Runs one turn and returns how much work it found. The snapshot is released at the end, so that a replaced one is freed by
    /// the thread that replaces it and not by the worker just before its next packet.
    fn turn(&mut self, now: Instant) -> usize {
        let snapshot = self.shared.snapshot.load();
        self.watch.polling.limit = snapshot.poll;
        self.refresh_services(now);
        self.choose_joining(now);
        // Deferred packets go before those that arrive now.
        let deferred = self.send_deferred(&snapshot, now);
        let received = self.receive(&snapshot, now);
        let carried = self.turn_device(&snapshot, now);
        let work = deferred + received + carried;
        if !self.pending.is_empty() {
            self.retry_pending(&snapshot, now);
        }
        if !self.connects.is_empty() {
            self.retry_connects(&snapshot, now);
        }
        if let Some(part) = self.orphan_check_shard {
            self.end_orphaned_flows(&snapshot, part, now);
        }
        if self.is_first() {
            self.close_unchecked_connections(&snapshot, now);
        }
        self.report_introductions();
        self.turns.turns += 1;
        self.turns.received += received as u64;
        self.blocked = self.transmitter.flush();
        if !self.blocked {
            self.deferred.resume();
        }
        self.follow_load(now);
        self.expire(now);
        self.report_rules(now);
        if let Some(batch) = self.engine.take_sightings(now) {
            self.shared.sightings.push(batch);
        }
        if self.engine.has_offers() {
            self.shared.offers.push(self.engine.take_offers());
        }
        work
    }

    /// Tells the daemon when traffic begins, and returns the buffers to the kernel when a load has ended.
    fn follow_load(&mut self, now: Instant) {
        // A full socket leaves datagrams in the send batches.
        if self.blocked || !self.backlog.is_empty() {
            self.load.handle_backlog();
        }

        let event = match self.load.end_turn(now) {
            None => return,
            Some(LoadChange::Resumed) => WorkerEvent::TrafficResumed,
            Some(LoadChange::Ended) => {
                self.buffers = Buffers::default();
                self.inbound.release_buffers();
                self.transmitter.release_buffers();
                WorkerEvent::BuffersFreed
            }
        };
        // Both events only hasten something. If the queue is full, the paths are checked at the driver's next beat, and the heap is
        // trimmed after the next load.
        let _ = self.shared.events.try_send(event);
    }

    /// Removes expired flows, unless that was done a moment ago.
    fn expire(&mut self, now: Instant) {
        if now.saturating_duration_since(self.expired_at) < EXPIRE_EVERY {
            return;
        }
        self.expired_at = now;
        self.engine.expire(now);
        if !self.shared.translator.is_empty() {
            self.shared.translator.expire(now);
        }
    }

    /// Whether the device and the sockets were empty when they were read last, and no deferred packet is due.
    fn has_read_everything(&self, now: Instant) -> bool {
        self.has_read_all && self.inbound.ready == Ready::NONE && !self.deferred.is_due(now)
    }

    /// Sleeps until a descriptor is ready, and records which. `now` is when the last turn began.
    fn sleep(&mut self, now: Instant) {
        let longest = match (&self.queue, self.pending.is_empty()) {
            (None, _) => REOPEN_EVERY,
            (Some(_), false) => PENDING_SLEEP,
            (Some(_), true) if self.backlog.has_heavy_sources() || self.services_changed => THROTTLED_SLEEP,
            (Some(_), true) if self.is_first() && !self.shared.translator.is_empty() => ORPHAN_CHECK_EVERY,
            (Some(_), true) => SLEEP,
        };
        let longest = self.decisions.timeout(now).map_or(longest, |timeout| timeout.min(longest));
        // Sleeps end with a whole millisecond, and not before the time.
        let until = |due: Instant| due.saturating_duration_since(now) + Duration::from_millis(1);
        let longest = self.engine.sightings_due_at().map_or(longest, |due| until(due).min(longest));
        let longest = self.unchecked_sweep.poll_timeout().map_or(longest, |due| until(due).min(longest));
        let next = self.deferred.next();
        let next = next.map(|next| next.saturating_duration_since(Instant::now()));
        let device = self.queue.as_ref().map(Queue::raw_fd);
        let longest = next.map_or(longest, |next| next.min(longest));
        let woken = self.watch.sleep(device, self.transmitter.blocked_sockets(), longest, next.is_some());
        if woken.by_command {
            drain(self.wake.as_raw_fd());
        }
        self.has_read_all = !woken.by_device;
        self.inbound.ready = woken.sockets;
    }

    /// Handles one command. Returns false if the worker is to stop.
    fn handle_command(&mut self, command: WorkerCommand) -> bool {
        match command {
            WorkerCommand::Inject(mut packet) => {
                let shared = self.shared.clone();
                let snapshot = shared.snapshot.load();
                self.inject(&snapshot, &mut packet, Instant::now());
                self.blocked = self.transmitter.flush();
            }
            WorkerCommand::Deliver(packets) => {
                for packet in &packets {
                    self.write_device(&VnetHeader::default(), &[IoSlice::new(packet)]);
                }
            }
            WorkerCommand::Probe(peer, runs) => {
                let snapshot = self.shared.snapshot.load();
                self.blocked = self.transmitter.probe(&snapshot, peer, &runs);
            }
            // Waking up is enough: the next turn sees the new tables.
            WorkerCommand::TablesChanged => {}
            WorkerCommand::Counters(answer) => {
                let _ = answer.send(WorkerReport { engine: self.engine.counters().clone(), turns: self.turns });
            }
            WorkerCommand::Opened { peer, tos, packet } => self.receive_opened(peer, tos, &packet),
            WorkerCommand::Pending { peer, description } => self.take_pending_over(peer, description),
            WorkerCommand::HandOver(done) => {
                self.hand_over(&done);
                return false;
            }
            WorkerCommand::Stop { remove_device } => {
                if let (true, Some(queue)) = (remove_device, &self.queue)
                    && let Err(error) = clear_persistence(queue)
                {
                    tracing::warn!(cause = %error, "the TUN device stays");
                }
                return false;
            }
        }
        true
    }

    fn report_rules(&mut self, now: Instant) {
        let due = self.decisions.due(now, |events| self.engine.take_rule_events(events));
        let Some((events, suppressed)) = due else { return };
        let decisions = events.len() as u64 + suppressed;
        if self.shared.events.try_send(WorkerEvent::Rules(events, suppressed)).is_err() {
            self.decisions.note_lost(decisions);
        }
    }

    fn device_lost(&mut self) {
        if self.queue.take().is_some() {
            self.watch.forget_device();
            self.reopen_at = Instant::now();
            self.report_device_event(WorkerEvent::DeviceLost);
        }
    }

    /// Only the first worker reports, on behalf of all queues.
    fn report_device_event(&self, event: WorkerEvent) {
        if self.is_first() {
            let _ = self.shared.events.try_send(event);
        }
    }

    fn is_first(&self) -> bool {
        self.index == QueueIndex(0)
    }

    fn reopen(&mut self) {
        let now = Instant::now();
        if now < self.reopen_at {
            return;
        }
        self.reopen_at = now + REOPEN_EVERY;
        if let Ok(queue) = Queue::open(&self.device, self.index) {
            self.queue = Some(queue);
            self.report_device_event(WorkerEvent::DeviceBack);
        }
    }
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker").field("queue", &self.queue).finish_non_exhaustive()
    }
}

fn drain(fd: RawFd) {
    let mut count = [0u8; 8];
    // SAFETY: an eventfd read writes eight bytes.
    unsafe { libc::read(fd, count.as_mut_ptr().cast(), count.len()) };
}

/// The inner MTU of a peer; zero if the snapshot has no such peer.
#[must_use]
pub fn inner_mtu(snapshot: &Snapshot, index: overlay_wire::PeerIndex) -> usize {
    snapshot.tables.peer(index).map_or(0, |peer| usize::from(peer.inner_mtu.get()))
}

#[cfg(test)]
mod tests;
