//! The task that drives gossip and the [`Director`]: it feeds them, and applies what they decide.
//!
//! Whatever wakes the task is followed by one iteration: the latest inputs go in, the director recomputes, and its outputs are applied.
//! Datagrams and replies leave only after that, so whatever they say about this host is already active.

mod apply;
mod changes;
mod configured;
mod definitions;
mod echoes;
mod endpoints;
mod feeds;
mod gossip_log;
mod host;
mod instances;
mod membership;
mod path_mtus;
mod path_probes;
mod queries;
mod relays;
pub(crate) mod shortfalls;
mod sources;
mod take_over_state;
pub(crate) mod time_floor;
mod traces;

use std::time::{Duration, Instant};

use overlay_director::{
    ClockReading, Director, DirectorHost as _, DirectorInput, PolicyState, SavedDirector, StartState, TimedTask,
};
use overlay_forwarder::shared::{ReceivedDatagram, WorkerEvent};
use overlay_routing::gossip::Gossip;
use overlay_services::IndexedCatalogue;
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) use self::configured::{announcements, expired_members, foreign_prefixes, own_host, static_members};
pub(crate) use self::endpoints::{DEFAULT_ROUTE_TARGETS, own_endpoints, publish_names};
pub(crate) use self::host::DriverParts;
pub(crate) use self::membership::{MembershipLink, enter, publish};
pub(crate) use self::queries::QueryTracker;
pub(crate) use self::take_over_state::terms;
pub(crate) use self::traces::TraceTracker;
use crate::changes::director_handle::DirectorRequest;
use crate::changes::member_probes::AnswerListeners;
use crate::edge::ElectionThreads;
use crate::net::gossip_sockets::GossipSockets;
use crate::process::clock::{towards_tick, unix_ms, unix_now};

/// How many waiting datagrams join the one that woke the task.
const DATAGRAMS_PER_BATCH: usize = 64;
/// The interval at which paths are checked while they are in use or in doubt. A stream stalls until a smaller MTU is found, so this
/// comes well before TCP backs off for long.
const WATCH_EVERY: Duration = Duration::from_millis(250);
/// The period of gossip and of the echoes. Both share the daemon's tick, so that an idle host wakes once for all of them.
const TICK: Duration = Duration::from_secs(1);

/// The driver's connections to the workers and the other tasks.
pub(crate) struct DriverChannels {
    pub(crate) sockets: GossipSockets,
    pub(crate) datagrams: mpsc::Receiver<ReceivedDatagram>,
    pub(crate) worker_events: mpsc::Receiver<WorkerEvent>,
    pub(crate) changes: mpsc::Receiver<DirectorRequest>,
    pub(crate) membership: MembershipLink,
    pub(crate) queries: QueryTracker,
    pub(crate) traces: TraceTracker,
}

pub(crate) struct Driver {
    director: Director,
    gossip: Gossip,
    parts: DriverParts,
    channels: DriverChannels,
    feeds: feeds::DirectorFeeds,
    io: IoState,
}

/// The state of the driver's own input and output.
#[derive(Default)]
struct IoState {
    underlay: endpoints::UnderlayScan,
    source_sender: sources::SourceSender,
    mtus: path_mtus::PathMtus,
    path_probes: path_probes::PathProbes,
    idle_detector: echoes::IdleDetector,
    has_ipsec: bool,
    plumbing: apply::PlumbingQueue,
    election_threads: Option<ElectionThreads>,
    log: gossip_log::GossipLog,
    listeners: AnswerListeners,
    store: definitions::StoreLink,
    /// The requests that wait until the pod policies are active.
    pod_policy_requests: Vec<oneshot::Sender<Option<u64>>>,
    loop_reported_at: Option<Instant>,
    take_over_state: take_over_state::TakeOverState,
    time_floor: time_floor::SavedTimeFloor,
}

fn now() -> ClockReading {
    ClockReading { instant: Instant::now(), unix_ms: unix_ms() }
}

impl Driver {
    /// `saved` is the director of a predecessor.
    pub(crate) fn new(
        parts: DriverParts,
        gossip: Gossip,
        channels: DriverChannels,
        saved: Option<SavedDirector>,
    ) -> Self {
        let start = StartState {
            at: parts.packet_path.shared.start,
            config: parts.settings.config.load_full(),
            mtu: parts.host_info.mtu,
            has_kernel_tunnels: !parts.host_info.kernel_tunnels.is_empty(),
            policy: PolicyState::clone(&parts.policy_state.state.load()),
            catalogue: IndexedCatalogue::clone(&parts.service_state.catalogue.load()),
            learned_names: Some(parts.packet_path.shared.learned.clone()),
        };
        let mut director = match saved {
            Some(saved) => Director::load(start, saved, &parts),
            None => Director::new(start),
        };
        director.handle_input(DirectorInput::Remembered(parts.policy_state.names.loaded.clone()), Instant::now());
        Self { director, gossip, feeds: feeds::DirectorFeeds::new(&parts), parts, channels, io: IoState::default() }
    }

    /// Gives the packet path its first tables. A worker that runs before that drops everything.
    pub(crate) fn begin(&mut self) {
        self.gossip.handle_timeout(Instant::now());
        self.feed_config();
        self.run_iteration();
    }

    /// Runs until `stop` is set or a successor has the last state. Call [`Self::begin`] or [`Self::load`] first, and [`Self::leave`] or
    /// [`Self::step_aside`] afterwards.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) -> Self {
        self.unmute();
        let underlay_changed = self.io.underlay.open(&self.parts);
        loop {
            let due = self.gossip.poll_timeout().into_iter().chain(self.director.poll_timeout()).min();
            tokio::select! {
                _ = stop.changed() => break,
                Some(first) = self.channels.datagrams.recv() => {
                    let waiting = std::iter::from_fn(|| self.channels.datagrams.try_recv().ok());
                    for ReceivedDatagram { from, local, bytes, .. } in [first].into_iter().chain(waiting.take(DATAGRAMS_PER_BATCH)) {
                        self.gossip.handle_datagram_to(local, from, &bytes, Instant::now());
                    }
                    // Gossip's answers come at the same time as the echoes, which do not wake this task.
                    if self.io.idle_detector.has_nothing_to_check(&self.parts) {
                        self.director.skip_path_check();
                    }
                }
                Some(change) = self.channels.changes.recv() => self.handle_change(change),
                Some(event) = self.channels.worker_events.recv() => self.handle_worker_event(event).await,
                () = self.feeds.changed() => {}
                () = underlay_changed.notified() => {
                    self.director.schedule(TimedTask::ScanUnderlay, self.io.underlay.next_scan(Instant::now()));
                }
                () = tokio::time::sleep_until(due.expect("chores repeat for ever").into()) => self.handle_timeout().await,
            }
            if self.io.take_over_state.is_retired {
                break;
            }
            self.run_iteration();
        }
        self
    }

    /// Tells the members that this host stops, and releases its edge addresses.
    pub(crate) fn leave(mut self) {
        self.gossip.leave(Instant::now());
        self.transmit();
        time_floor::save(self.parts.member_state.store.directory(), self.gossip.time_floor());
    }

    fn run_iteration(&mut self) {
        let now = now();
        self.feeds.deliver(&self.parts, |input| self.director.handle_input(input, now.instant));
        let outputs = self.director.recompute(&mut self.gossip, &self.parts, now);
        self.publish_definitions(now.instant);
        self.apply(outputs, now.instant);
        self.director.end_iteration(now.instant, now.instant.elapsed());
        self.transmit();
    }

    fn transmit(&mut self) {
        while !self.io.take_over_state.is_muted
            && let Some(transmit) = self.gossip.poll_transmit()
        {
            self.io.source_sender.send(&self.channels.sockets, &transmit);
        }
    }

    fn feed(&mut self, input: DirectorInput) {
        self.director.handle_input(input, Instant::now());
    }

    fn feed_config(&mut self) {
        let (config, streams) = (self.parts.settings.config.load_full(), &self.parts.gossip_view.streams);
        relays::configure(&mut self.gossip, streams, &config, self.channels.membership.saved().as_ref());
        self.feed(DirectorInput::Config(config));
        self.feed(DirectorInput::Endpoints(self.parts.gossip_view.own_endpoints.load().to_vec()));
    }

    async fn handle_timeout(&mut self) {
        let now = Instant::now();
        if self.gossip.poll_timeout().is_some_and(|due| due <= now) {
            let begins_period = self.gossip.next_period() <= now;
            self.gossip.handle_timeout(now);
            if begins_period {
                self.gossip.advance_next_period(towards_tick(TICK, now));
            }
            relays::request_streams(&self.gossip, &self.parts.gossip_view.streams);
        }
        while let Some(task) = self.director.poll_timed_task(now) {
            match task {
                TimedTask::Probe => {
                    // First, so that the new echoes do not count as under way.
                    self.check_mtus_and_sizes();
                    echoes::probe(&self.parts, &mut self.gossip, &mut self.director, |_| true);
                    self.director.schedule(TimedTask::Probe, towards_tick(TICK, now));
                    shortfalls::report(&self.parts, &self.gossip);
                    self.report_definitions();
                }
                TimedTask::CheckPaths => {
                    echoes::probe_late(&self.parts, &mut self.gossip, &mut self.director);
                    self.check_mtus_and_sizes();
                }
                TimedTask::ScanUnderlay => {
                    // The scan waits for the kernel, and gossip's probes must not wait with it.
                    self.run_iteration();
                    self.gossip.set_unix_time(unix_now(), Instant::now());
                    self.io.time_floor.update(&self.gossip, &self.parts.member_state);
                    self.io.underlay.scan(&self.parts, &mut self.gossip).await;
                    self.feed_config();
                }
                // The iteration that follows finds it due.
                TimedTask::Save => {}
            }
        }
    }

    fn check_mtus_and_sizes(&mut self) {
        let sends_plain = self.parts.packet_path.shared.snapshot.load().peers.iter().any(|path| path.plain.is_some());
        let has_ipsec = sends_plain && self.parts.has_ipsec_policies();
        if std::mem::replace(&mut self.io.has_ipsec, has_ipsec) != has_ipsec {
            self.feed(DirectorInput::Host);
        }
        if self.io.mtus.refresh(&self.parts) | self.io.path_probes.advance(&self.parts, Instant::now()) {
            self.feed(DirectorInput::Paths);
        }

        self.io.idle_detector.is_idle = !sends_plain;
        if self.io.idle_detector.needs_watching(&self.parts) || !self.director.lost_members().is_empty() {
            self.watch_paths();
        }
    }

    /// Checks the paths soon, because they are in use or in doubt.
    fn watch_paths(&mut self) {
        self.io.idle_detector.is_idle = false;
        self.director.schedule(TimedTask::CheckPaths, Instant::now() + WATCH_EVERY);
    }
}
