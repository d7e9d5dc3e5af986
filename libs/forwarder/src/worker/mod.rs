//! A worker: one thread that owns a TUN queue and its sockets' buffers, and carries packets in both directions.
//!
//! [`Worker::run`] repeats one iteration: it receives at most a batch from every socket, reads at most a batch from the device, and
//! flushes. The worker sleeps once an iteration finds nothing or leaves nothing to read. While packets follow each other closely,
//! a sleep begins with `polling`.
//!
//! `outbound` and `inbound` turn bytes into packets, `verdict` decides each packet and carries out the result, and `transmit` and
//! `deliver` send it to a peer or to the device. A packet may wait in one of three queues:
//!
//! - `backlog`: read from the device but not yet decided, while more arrives than can be sent or an underlay socket is full;
//! - `pending`: waiting for the labels of an address;
//! - `deferred`: accepted, but delayed by a rate limit.
//!
//! # Invariants
//!
//! - One iteration decides all its packets by one snapshot and one `now`. Commands are handled between iterations.
//! - At most one peer is locked at a time, and it stays locked from one packet to the next (see `context`). A shard of the flow
//!   tables may therefore be locked under a peer's lock, but never the other way round.
//! - No peer is locked while the worker locks a lane's session, waits for another worker's batch, or sleeps.

#![allow(unsafe_code)]

mod backlog;
mod buffers;
mod context;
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
mod verdict;
mod watch;

use std::io::IoSlice;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use overlay_dataplane::pending::PendingQueue;
use overlay_dataplane::service::{ServiceTable, UncheckedSweep};
use overlay_dataplane::{Engine, ReplyBuffer};
use overlay_wire::offload::VnetHeader;
use overlay_wire::offload::coalesce::CoalesceMode;

use crate::device::{DeviceConfig, QueueIndex, TunQueue, clear_persistence};
use crate::shared::{LoopCounters, SharedRef, WorkerCommand, WorkerEvent, WorkerReport};
use crate::snapshot::Snapshot;
use crate::underlay::{RawProtocol, UnderlayFamily};
use backlog::Backlog;
use buffers::BufferPool;
use decisions::DecisionPacer;
use deferred::DeferredQueue;
pub use handle::{WorkerHandle, WorkerPool};
use inbound::{InboundReceiver, ReadySockets};
use load::{LoadChange, LoadMeter};
use pending::PendingPacket;
pub use progress::ReceiveProgress;
use spokes::SpokeBuffers;
pub use transmit::SendSockets;
use transmit::Transmitter;
pub(crate) use transmit::needs_fragments;
use watch::EpollWatch;

/// A batch from the device ends after this many packets or bytes, because its packets wait for the flush that ends the iteration.
const BATCH_PACKETS: usize = 64;
const BATCH_BYTES: usize = 128 * 1024;
/// Largest packet or super-packet.
const MAX_PACKET: usize = 65_535;
/// A busy worker does not poll, so after this many iterations it also reads the descriptors that were empty last time.
const READ_ALL_EVERY: u32 = 2;
/// Longest sleep: timers of the flow table run at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(5);
/// The shortest interval between sweeps for expired flows. A sweep visits thousands of flows, under locks that all workers take.
const EXPIRE_EVERY: Duration = Duration::from_millis(100);
/// Longest sleep while packets wait for labels.
const PENDING_SLEEP: Duration = Duration::from_millis(100);
/// Longest sleep while containers are throttled: their packets may go to another worker, and they still need new credit. It also
/// applies while changed services wait for their check.
const THROTTLED_SLEEP: Duration = Duration::from_millis(10);
/// The interval between checks for orphans, the connections whose instance is gone. Some end by a timeout, so the check also runs
/// when the services have not changed.
const ORPHAN_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Changed services start a new check only after a pause of this many times the last one's duration. A large cluster changes them
/// all the time, and each check is a pass over all connections.
const ORPHAN_CHECK_PAUSE_FACTOR: u32 = 9;
/// The interval between attempts to reopen a lost device.
const REOPEN_EVERY: Duration = Duration::from_millis(100);

/// A socket that receives GRE or IPIP.
#[derive(Clone, Debug)]
pub struct RawSocket {
    /// The socket.
    pub fd: Arc<OwnedFd>,
    /// The underlay's IP version.
    pub family: UnderlayFamily,
    /// The protocol.
    pub protocol: RawProtocol,
    /// A second socket that reports which packets the kernel has joined, if the kernel supports that.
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
    /// `None` while the device is lost. It is tried again at `reopen_at`.
    queue: Option<TunQueue>,
    reopen_at: Instant,
    engine: Engine,
    commands: Receiver<WorkerCommand>,
    /// An eventfd that is readable when a command waits.
    wake: OwnedFd,
    watch: EpollWatch,
    transmitter: Transmitter,
    inbound: InboundReceiver,
    progress: ReceiveProgress,
    deferred: DeferredQueue,
    backlog: Backlog,
    buffers: BufferPool,
    load: LoadMeter,

    read_buffer: Box<[u8]>,
    fragment_buffer: Box<[u8]>,
    /// The kinds of super-packet that may be written to the device whole, in this iteration.
    joining: CoalesceMode,
    /// A contiguous copy of a super-packet, and one of its segments while it is cut for the device.
    gathered: Vec<u8>,
    segment_buffer: Vec<u8>,
    spoke_buffers: SpokeBuffers,
    /// The engine's reply to the packet that was decided last.
    reply: ReplyBuffer,

    /// An underlay socket is full. All peers share it, so packets from the device wait in the backlog meanwhile
    /// (docs/internals/performance.md has what fills it).
    blocked: bool,
    /// Whether the device is known to be empty. It is not read while this is set.
    is_device_drained: bool,
    /// The time of the last sweep for expired flows.
    expired_at: Instant,
    decisions: DecisionPacer,
    listen_port: u16,
    loop_counters: LoopCounters,

    pending: PendingQueue<PendingPacket>,
    /// The revision of the tables with which the pending packets were last decided.
    pending_revision: u64,

    /// The services as they were when this iteration began.
    services: Arc<ServiceTable>,
    /// The shard of the translator to check next, while a check for orphans is under way.
    orphan_check_shard: Option<usize>,
    /// The start of the last check.
    orphans_checked_at: Instant,
    /// Whether the services have changed since then. Only the first worker sets this.
    services_changed: bool,
    /// The earliest time at which changed services start the next check.
    next_orphan_check: Instant,
    unchecked_sweep: UncheckedSweep,
    /// Packets that came up while another was handled, and are injected after the batch: SYNs to retry at another instance,
    /// resets, first fragments that the translator has released, and errors in the name of spokes.
    to_inject: Vec<Box<[u8]>>,
}

/// The arguments of [`Worker::new`].
#[derive(Debug)]
pub struct WorkerParts {
    /// The device, to open it again when it vanishes.
    pub device: DeviceConfig,
    /// The opened queue.
    pub queue: TunQueue,
    /// Filter and flow table.
    pub engine: Engine,
    /// The commands from the daemon.
    pub commands: Receiver<WorkerCommand>,
    /// Readable when a command waits (an eventfd).
    pub wake: OwnedFd,
    /// The sockets to receive from.
    pub receive: ReceiveSockets,
    /// The sockets to send with.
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
        let inbound = InboundReceiver::new(shared.clone(), parts.receive, usize::from(parts.device.mtu.get()));

        Ok(Self {
            transmitter: Transmitter::new(shared.clone(), parts.queue.index(), &parts.send),
            watch: EpollWatch::new(parts.wake.as_raw_fd(), inbound.descriptors())?,
            inbound,
            progress: ReceiveProgress::alone(),
            index: parts.queue.index(),
            deferred: DeferredQueue::default(),
            backlog: Backlog::default(),
            buffers: BufferPool::default(),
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
            joining: CoalesceMode::Off,
            gathered: Vec::with_capacity(MAX_PACKET),
            segment_buffer: Vec::with_capacity(MAX_PACKET),
            spoke_buffers: SpokeBuffers::default(),
            reply: ReplyBuffer::new(),
            blocked: false,
            is_device_drained: false,
            expired_at: now,
            decisions: DecisionPacer::default(),
            listen_port: parts.listen_port,
            loop_counters: LoopCounters::default(),
            pending: PendingQueue::default(),
            pending_revision: 0,
            services: Arc::default(),
            orphan_check_shard: None,
            orphans_checked_at: now,
            services_changed: false,
            next_orphan_check: now,
            unchecked_sweep: UncheckedSweep::default(),
            to_inject: Vec::new(),
        })
    }

    /// Lets the worker keep pace with the other workers of the same UDP port.
    #[must_use]
    pub fn with_progress(self, progress: ReceiveProgress) -> Self {
        Self { progress, ..self }
    }

    /// Carries packets until a command stops the worker.
    pub fn run(mut self) {
        let mut busy_iterations = 0u32;
        loop {
            let now = Instant::now();
            let work = self.run_once(now);

            // After an iteration that drained its descriptors, one call to epoll costs less than reading each again.
            let is_drained = work == 0 || self.has_read_everything(now);
            let is_idle = is_drained && self.orphan_check_shard.is_none() && self.backlog.is_empty();
            // A blocked worker has work left, but must wait until the full socket is writable.
            if is_idle || self.blocked {
                self.loop_counters.sleeps += 1;
                self.sleep(now);
                busy_iterations = 0;
            } else {
                busy_iterations = busy_iterations.wrapping_add(1);
                if busy_iterations.is_multiple_of(READ_ALL_EVERY) {
                    self.inbound.ready = ReadySockets::ALL;
                    self.is_device_drained = false;
                }
            }

            while let Ok(command) = self.commands.try_recv() {
                if self.handle_command(command).is_break() {
                    return;
                }
            }

            if self.queue.is_none() {
                self.reopen();
            }
        }
    }

    /// Runs one iteration and returns how much work it found. The snapshot is released at the end, so that a replaced one is freed by
    /// the thread that replaces it and not by the worker just before its next packet.
    fn run_once(&mut self, now: Instant) -> usize {
        let snapshot = self.shared.snapshot.load();
        self.watch.polling.limit = snapshot.poll;
        self.refresh_services(now);
        self.choose_coalesce_mode(now);

        // Deferred packets go before those that arrive now.
        let deferred = self.send_deferred(&snapshot, now);
        let received = self.receive(&snapshot, now);
        let carried = self.serve_device(&snapshot, now);
        let work = deferred + received + carried;

        if !self.pending.is_empty() {
            self.retry_pending(&snapshot, now);
        }
        if !self.to_inject.is_empty() {
            self.inject_queued(&snapshot, now);
        }
        if let Some(shard) = self.orphan_check_shard {
            self.end_orphaned_flows(&snapshot, shard, now);
        }
        if self.is_first() {
            self.close_unchecked_connections(&snapshot, now);
        }

        self.report_new_flows();
        self.loop_counters.turns += 1;
        self.loop_counters.received += received as u64;

        self.blocked = self.transmitter.flush();
        if !self.blocked {
            self.deferred.resume();
        }

        self.follow_load(now);
        self.expire(now);
        self.report_rules(now);
        if let Some(batch) = self.engine.take_flow_events(now) {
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

        let event = match self.load.end_iteration(now) {
            None => return,
            Some(LoadChange::Resumed) => WorkerEvent::TrafficResumed,
            Some(LoadChange::Ended) => {
                self.buffers = BufferPool::default();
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
        self.is_device_drained && self.inbound.ready == ReadySockets::NONE && !self.deferred.is_due(now)
    }

    /// Sleeps until a descriptor is ready or a timer is due, and records which descriptors to read. `now` is when the last
    /// iteration began.
    fn sleep(&mut self, now: Instant) {
        let mut timeout = self.upkeep_timeout(now);
        // Only deferred packets need a wake-up that is finer than a millisecond, and so a fresh reading of the clock.
        let next_deferred = self.deferred.next_due();
        if let Some(due) = next_deferred {
            timeout = timeout.min(due.saturating_duration_since(Instant::now()));
        }

        let device = self.queue.as_ref().map(TunQueue::raw_fd);
        let woken = self.watch.sleep(device, self.transmitter.blocked_sockets(), timeout, next_deferred.is_some());

        if woken.by_command {
            reset_eventfd(self.wake.as_raw_fd());
        }
        self.is_device_drained = !woken.by_device;
        self.inbound.ready = woken.sockets;
    }

    /// The longest sleep that the timers allow, apart from that of the deferred packets.
    #[inline]
    fn upkeep_timeout(&self, now: Instant) -> Duration {
        let mut timeout = if self.queue.is_none() {
            REOPEN_EVERY
        } else if !self.pending.is_empty() {
            PENDING_SLEEP
        } else if self.backlog.has_heavy_sources() || self.services_changed {
            THROTTLED_SLEEP
        } else if self.is_first() && !self.shared.translator.is_empty() {
            ORPHAN_CHECK_EVERY
        } else {
            MAX_SLEEP
        };

        if let Some(until_report) = self.decisions.timeout(now) {
            timeout = timeout.min(until_report);
        }
        if let Some(due) = self.engine.flow_events_due_at() {
            timeout = timeout.min(timeout_until(due, now));
        }
        if let Some(due) = self.unchecked_sweep.poll_timeout() {
            timeout = timeout.min(timeout_until(due, now));
        }
        timeout
    }

    /// Handles one command, and breaks if the worker is to stop.
    fn handle_command(&mut self, command: WorkerCommand) -> ControlFlow<()> {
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
            // Waking up is enough: the next iteration sees the new tables.
            WorkerCommand::TablesChanged => {}
            WorkerCommand::Counters(reply_to) => {
                let _ =
                    reply_to.send(WorkerReport { engine: self.engine.counters().clone(), turns: self.loop_counters });
            }
            WorkerCommand::Opened { peer, tos, packet } => self.receive_opened(peer, tos, &packet),
            WorkerCommand::Pending { peer, description } => self.take_pending_over(peer, description),
            WorkerCommand::HandOver(done) => {
                self.hand_over(&done);
                return ControlFlow::Break(());
            }
            WorkerCommand::Stop { remove_device } => {
                if remove_device
                    && let Some(queue) = &self.queue
                    && let Err(error) = clear_persistence(queue)
                {
                    tracing::warn!(cause = %error, "the TUN device stays");
                }
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Reports the decisions of rules with `log` or `audit`, if a report is due.
    fn report_rules(&mut self, now: Instant) {
        let due = self.decisions.take_due_report(now, |events| self.engine.take_rule_events(events));
        let Some((events, suppressed)) = due else { return };

        let decisions = events.len() as u64 + suppressed;
        if self.shared.events.try_send(WorkerEvent::Rules(events, suppressed)).is_err() {
            self.decisions.note_lost(decisions);
        }
    }

    /// Closes the queue of a device that has vanished. The loop then tries to reopen it.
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
        if let Ok(queue) = TunQueue::open(&self.device, self.index) {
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

/// The timeout for a sleep that must not end before `due`. Timeouts are rounded down to whole milliseconds, so it adds one.
#[inline]
fn timeout_until(due: Instant, now: Instant) -> Duration {
    due.saturating_duration_since(now) + Duration::from_millis(1)
}

fn reset_eventfd(fd: RawFd) {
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
