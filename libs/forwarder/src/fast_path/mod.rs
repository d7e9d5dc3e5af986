//! The fast path: the kernel carries the packets of flows that the daemon has allowed.
//!
//! A worker offers a flow once it is established. The thread `offload` gives it a slot (shared state) and two entries in the programs'
//! table, and reviews it four times a second. Code that changes the inputs of verdicts calls [`FastPath::revise`]
//! before it replies. `docs/adr/0022-allowed-flows-run-in-the-kernel.md` gives the reasons.

mod admission;
mod hooks;
#[rustfmt::skip]
mod instructions;
mod action;
mod next_hops;
mod programs;
mod stall;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use overlay_dataplane::{Conntrack, EngineCounters, FlowTuple};
use overlay_wire::Mtu;
use parking_lot::Mutex;

use crate::shared::SharedRef;
use hooks::ProgramHooks;
pub use hooks::remove_programs;
use next_hops::NextHops;
pub use programs::FastPathPrograms;
use table::{OffloadTable, OffloadTiming};

/// How often flows are reviewed, unless that would take more than a twentieth of a processor.
const REVIEW_EVERY: Duration = Duration::from_millis(250);
const PAUSE_FACTOR: u32 = 19;
/// Reviews that changes ask for take at most one part in this many of a processor.
const COOLDOWN_FACTOR: u32 = 4;
/// The longest pause between two reviews.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// How often the filters are looked for while flows need them.
const REPAIR_EVERY: Duration = Duration::from_secs(2);
/// Up to this many flows are reviewed by whoever changes the tables, in about a millisecond. Those that stay allowed then never
/// leave the kernel.
const MAX_INLINE_REVIEW: usize = 512;
/// How long the programs of the last run stay after a restart. Peers have agreed on their encapsulation again by then.
const OVERLAP: Duration = Duration::from_secs(2);
/// The longest sleep while there is nothing to do.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

/// The overlay's device, as the fast path needs to know it.
#[derive(Clone, Debug)]
pub struct FastPathDevice {
    /// The name of the TUN.
    pub interface: String,
    /// Its MTU.
    pub mtu: Mtu,
    /// The mark of outer packets.
    pub mark: u32,
}

/// The fast path's current state and counters.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FastPathStats {
    /// Flows in the kernel.
    pub flows: u64,
    /// Flows in the kernel at most.
    pub limit: u64,
    /// The traffic that the kernel has carried since the start.
    pub counters: EngineCounters,
    /// Why the kernel carries nothing.
    pub failure: Option<String>,
    /// Why it does not carry flows to some peers.
    pub underlay_failure: Option<String>,
}

/// The run of the daemon whose programs are attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AttachPhase {
    /// Nobody has looked yet.
    Starting,
    /// Those of the last run, until then.
    Overlapping(Instant),
    /// Ours, as of then.
    Attached(Instant),
}

#[derive(Debug)]
struct FastPathState {
    table: OffloadTable,
    phase: AttachPhase,
    review_at: Instant,
    /// The earliest time for a review that a new generation asks for.
    cooldown_until: Instant,
    /// Whether offers are turned down.
    is_held: bool,
}

/// The fast path of one daemon.
#[derive(Debug)]
pub struct FastPath {
    programs: Arc<FastPathPrograms>,
    shared: SharedRef,
    state: Mutex<FastPathState>,
    is_stopped: AtomicBool,
    /// Whether the programs of the last run may still be attached.
    may_overlap: AtomicBool,
}

impl FastPath {
    /// Puts the parts together; nothing is attached yet. `conntrack` must have the slots of `programs`.
    #[must_use]
    pub fn new(
        programs: FastPathPrograms,
        device: FastPathDevice,
        shared: SharedRef,
        conntrack: Arc<Conntrack>,
    ) -> Self {
        programs.settings().mark.store(device.mark, SeqCst);
        let programs = Arc::new(programs);
        let hooks = ProgramHooks::new(Arc::clone(&programs), &device.interface);
        let table = OffloadTable::new(hooks, NextHops::new(device.mark), shared.clone(), conntrack, device.mtu);
        let state = Mutex::new(FastPathState {
            table,
            phase: AttachPhase::Starting,
            review_at: shared.start,
            cooldown_until: shared.start,
            is_held: false,
        });
        Self { programs, shared, state, is_stopped: AtomicBool::new(false), may_overlap: AtomicBool::new(false) }
    }

    /// The body of the thread `offload`. It ends after [`Self::stop`], and the kernel then carries on for 10 s.
    pub fn run(&self) {
        let mut offers = Vec::new();
        while !self.is_stopped.load(SeqCst) {
            let sleep = self.run_once(&offers, Instant::now());
            let should_delay = !offers.is_empty() && self.state.lock().table.admission.should_delay();
            offers.clear();

            if should_delay {
                self.delay_offers();
            } else {
                self.shared.offers.take(sleep, &mut offers);
            }
        }
        self.refresh();
    }

    /// Lets the next offers wait, without waking for each.
    fn delay_offers(&self) {
        let offers = self.shared.offers.wait_and_drain(admission::DELAY);
        let state = &mut *self.state.lock();
        let now = Instant::now();
        Self::insert_delayed(state, now);
        state.table.admission.delay(offers, now);
    }

    fn insert_delayed(state: &mut FastPathState, now: Instant) {
        let due = state.table.admission.take_due(now);
        if !due.is_empty() && !state.is_held {
            state.table.insert(&due, OffloadTiming::Delayed, now);
        }
    }

    /// Does what is due, and returns how long until something is due again.
    fn run_once(&self, offers: &[FlowTuple], now: Instant) -> Duration {
        let state = &mut *self.state.lock();
        match state.phase {
            AttachPhase::Starting => return IDLE_SLEEP,
            AttachPhase::Overlapping(until) if now < until => return until - now,
            AttachPhase::Overlapping(_) => self.attach(state, now),
            AttachPhase::Attached(at) if now >= at + REPAIR_EVERY && (state.table.len() > 0 || !offers.is_empty()) => {
                state.table.hooks.repair();
                state.phase = AttachPhase::Attached(now);
            }
            AttachPhase::Attached(_) => {}
        }
        if now >= state.review_at || state.table.is_outdated() && now >= state.cooldown_until {
            let began = Instant::now();
            state.table.next_hops.clear();
            state.table.review(now);
            let took = began.elapsed();
            state.cooldown_until = now + took * COOLDOWN_FACTOR;
            state.review_at = now + (took * PAUSE_FACTOR).clamp(REVIEW_EVERY, MAX_PAUSE);
        }
        if !offers.is_empty() && !state.is_held {
            state.table.insert(offers, OffloadTiming::Immediate, now);
        }
        Self::insert_delayed(state, now);

        let due = if state.table.is_outdated() { state.cooldown_until.min(state.review_at) } else { state.review_at };
        let due = (state.table.len() > 0).then_some(due).into_iter().chain(state.table.admission.poll_timeout()).min();
        due.map_or(IDLE_SLEEP, |due| due.saturating_duration_since(now))
    }

    /// Ends the thread.
    pub fn stop(&self) {
        self.is_stopped.store(true, SeqCst);
        self.shared.offers.wake();
    }

    /// Decides about the programs of the last run. They carry their flows for two more seconds if that run had the same fingerprint,
    /// and are removed at once otherwise. Nothing is attached before this call.
    pub fn begin(&self) {
        let (state, now) = (&mut *self.state.lock(), Instant::now());
        if state.table.hooks.has_same_fingerprint() {
            state.phase = AttachPhase::Overlapping(now + OVERLAP);
            self.may_overlap.store(true, SeqCst);
        } else {
            self.attach(state, now);
        }
        self.shared.offers.wake();
    }

    /// Stops giving the kernel new flows. A successor would not learn that their TCP windows move there.
    pub fn hold(&self) {
        self.state.lock().is_held = true;
    }

    /// Undoes [`Self::hold`].
    pub fn resume(&self) {
        self.state.lock().is_held = false;
    }

    /// Says which configuration and policy are active.
    pub fn set_fingerprint(&self, fingerprint: u64) {
        if self.programs.fingerprint.swap(fingerprint, SeqCst) == fingerprint {
            return;
        }
        let (state, now) = (&mut *self.state.lock(), Instant::now());
        match state.phase {
            AttachPhase::Starting => {}
            AttachPhase::Overlapping(_) => self.attach(state, now),
            AttachPhase::Attached(_) => state.table.hooks.repair(),
        }
        self.shared.offers.wake();
    }

    /// Removes the programs of the last run, if they are still there. Nothing can stop their flows one by one.
    pub fn take_over(&self) {
        if self.may_overlap.swap(false, SeqCst) {
            let state = &mut *self.state.lock();
            if let AttachPhase::Overlapping(_) = state.phase {
                self.attach(state, Instant::now());
            }
        }
    }

    fn attach(&self, state: &mut FastPathState, now: Instant) {
        if let Err(error) = state.table.hooks.replace_predecessor() {
            tracing::warn!(cause = %error, "the previous run's fast path is still attached; it stops within 10 s");
        }
        state.table.hooks.repair();
        state.phase = AttachPhase::Attached(now);
    }

    /// Makes sure that the kernel carries only what the current snapshot, services and captures allow.
    pub fn revise(&self) {
        match self.state.try_lock().filter(|state| state.table.len() <= MAX_INLINE_REVIEW) {
            Some(mut state) => state.table.review(Instant::now()),
            None => {
                self.programs.next_generation();
                self.shared.offers.wake();
            }
        }
    }

    /// Leaves packets from peers to the host's firewall, until one of each peer has passed it again.
    pub fn handle_firewall_change(&self) {
        self.programs.firewall_changed_ms.store(self.shared.millis(Instant::now()).max(1), SeqCst);
        self.take_over();
        self.revise();
    }

    /// Brings the counters of flows, peers and services up to date, and says what the fast path does. With many flows the counters
    /// of services are those of the last review.
    pub fn refresh(&self) -> FastPathStats {
        let table = &mut self.state.lock().table;
        if table.len() <= MAX_INLINE_REVIEW {
            table.review(Instant::now());
        } else {
            table.count_all(Instant::now());
        }
        FastPathStats {
            flows: table.running() as u64,
            limit: self.programs.capacity.into(),
            counters: table.counters.clone(),
            failure: table.hooks.failure().cloned(),
            underlay_failure: table.hooks.underlay_failure().cloned(),
        }
    }
}
