//! The running daemon's side of a take-over: it hands the host over to its successor, watches the successor's probation,
//! and takes the host back if it fails.
//!
//! - The *link* carries the messages and descriptors of the hand-over.
//! - The *sibling connection* is a second connection between the same two daemons, for packets. WireGuard sessions cannot
//!   be exported, so the successor passes datagrams of the old sessions to this daemon, which decrypts ("opens") them.
//! - A *run* lasts from a start to a stop, as the other members see it. A take-over side by side continues the run in a
//!   new process, with the same [`RunConstants`]. Taking the host back begins a new run.
//! - The *boot epoch* is a saved number that tells a host's runs apart in gossip.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::{ApiError, Code};
use overlay_forwarder::shared::HandshakeMessage;
use overlay_forwarder::sibling::SiblingConnection;
use overlay_forwarder::succession::open_for_successor;
use overlay_wire::HostId;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sd_notify::NotifyState;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};

use super::flows::{FlowCopy, MAX_NAMES_AT_SWITCH};
use super::link::{HandOverError, HandOverLink, STEP_WITHIN};
use super::listener::HandOverClient;
use super::message::{HandOverHello, HandOverMessage, HandOverMode, HandOverOffer, RunConstants, common_version};
use super::probation::{PROBATION, PROVEN_WITHIN_AFTER_RESTART};
use super::shared_settings::SharedHostSettings;
use super::successor::{CONNECTION, SIBLING};
use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::changes::saved_driver::{SaveReason, SavedDriver};
use crate::control_socket::ControlServer;
use crate::edge::AnnouncedAddresses;
use crate::health::events::EventLog;
use crate::process::descriptors::DescriptorStore;
use crate::process::signals::{Signals, notify};
use crate::process::upgrades::{Upgrades, failure};
use crate::state::packet_path::PacketPath;

/// How long a process that has connected may take to say who it is.
const HELLO_WITHIN: Duration = Duration::from_secs(3);
/// How long a successor may prepare in all.
const PREPARED_WITHIN: Duration = Duration::from_secs(45);
/// How long it may take for a whole start, while no daemon carries packets.
const STARTED_WITHIN: Duration = Duration::from_secs(15);
/// The longest that a whole take-over lasts, with the requests that are finished first.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(150);
/// How long a successor on probation may be silent. It reports twice a second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// A predecessor that is told to stop still decrypts its sessions' datagrams for at least this long after the switch.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// How long a successor that has failed may take to let go of the host.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// No limit on the learned DNS names that are sent with a copy of the flows.
const ALL_NAMES: usize = usize::MAX;

/// A daemon that wants to take over.
#[derive(Debug)]
pub(crate) struct Successor {
    link: Arc<HandOverLink>,
    hello: HandOverHello,
    /// Its process, unless that is in another container.
    process: Option<OwnedFd>,
    /// Its process id, if this daemon has started it. The service manager must then learn of it.
    child: Option<i32>,
    upgrades: Arc<Upgrades>,
    events: EventLog,
    /// When its probation began.
    running_since: Option<Instant>,
    is_proven: bool,
    /// Whether this daemon has been told to stop.
    pub(crate) must_stop: bool,
    /// The task that feeds the service manager's watchdog meanwhile.
    _watchdog_task: JoinSet<()>,
}

/// How the host can be handed over.
#[derive(Debug)]
pub(crate) enum HandOverPlan {
    /// While packets pass, in this version.
    SideBySide(u16),
    /// By stopping first, for this reason.
    StopFirst(String),
}

/// The end of a successor's probation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbationOutcome {
    Committed,
    /// It has failed, and the host is this daemon's again.
    TakenBack,
}

/// The state of the run that has ended, for a daemon that takes the host back.
#[derive(Debug, Default)]
pub(crate) struct TakeBackState {
    /// The next boot epoch must be above the versions of the successor's records.
    pub(crate) least_epoch: u64,
    /// The edge addresses that this host was announcing at the switch.
    pub(crate) announced: AnnouncedAddresses,
}

/// The parts that the predecessor answers from.
pub(crate) struct HandOverSource {
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) director: Arc<DirectorHandle>,
}

impl Successor {
    /// Reads and checks a caller's hello. Returns `None` if it is not a successor, has failed to start, or cannot replace this daemon.
    pub(crate) async fn greet(caller: HandOverClient, upgrades: &Arc<Upgrades>, events: &EventLog) -> Option<Self> {
        let link = Arc::new(HandOverLink::new(caller.stream).ok()?);
        let process = caller.pid.and_then(Pid::from_raw).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let reader = Arc::clone(&link);
        let hello = match spawn_blocking(move || reader.receive_message(HELLO_WITHIN)).await.ok()? {
            // Another daemon's start only looks whether anybody listens.
            Err(HandOverError::Closed) => return None,
            Ok(HandOverMessage::Hello(hello)) => Ok(hello),
            Ok(_) => Err(HandOverError::unexpected_message()),
            Err(error) => Err(error),
        };
        let is_child = upgrades.begin_hand_over(caller.pid);
        let hello = hello.map_err(|error| error.to_api("a successor's request was refused"));
        let hello = hello.and_then(|hello| match upgrades.unit_not_containing(&hello.cgroups) {
            Some(unit) => Err(ApiError::new(
                Code::TakeOver,
                "a successor was refused",
                format!("it is not part of {unit}, which would stop with the running daemon"),
                "use `overlayctl upgrade`",
            )),
            None => Ok(hello),
        });
        let hello = hello.and_then(|hello| upgrades.check_pod(hello.pod.as_deref()).map(|()| hello));
        let hello = hello.inspect_err(|error| report(&link, error, upgrades, events)).ok()?;
        events.info("take-over", None, format!("overlayd {} asks to take over", hello.software));
        let (upgrades, events, child) = (Arc::clone(upgrades), events.clone(), caller.pid.filter(|_| is_child));
        let mut _watchdog_task = JoinSet::new();
        _watchdog_task.spawn(async {
            for _ in 0..TAKE_OVER_TIMEOUT.as_secs() {
                notify(&[NotifyState::Watchdog]);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        Some(Self {
            _watchdog_task,
            link,
            hello,
            process,
            child,
            upgrades,
            events,
            running_since: None,
            is_proven: false,
            must_stop: false,
        })
    }

    /// Decides how a member with these settings hands over.
    ///
    /// # Errors
    /// When the successor would be no member, and so take the overlay off the host.
    pub(crate) fn plan(&self, own: &SharedHostSettings) -> Result<HandOverPlan, ApiError> {
        let Some(shared_settings) = &self.hello.shared_settings else {
            let why = "its configuration does not make this host a member";
            let next = "correct the configuration; `overlayctl leave` takes a host out of its cluster";
            return Err(ApiError::new(Code::TakeOver, "a successor was refused", why, next));
        };
        Ok(match (common_version(self.hello.versions), shared_settings.incompatibility(own)) {
            (Some(version), None) => HandOverPlan::SideBySide(version),
            (None, _) => {
                HandOverPlan::StopFirst("the two releases have no version of the hand-over in common".to_owned())
            }
            (_, Some(obstacle)) => HandOverPlan::StopFirst(obstacle),
        })
    }

    /// Passes the locks and the control socket on, after everything else has stopped, and watches the probation.
    ///
    /// `reachable_members` are the members that this daemon's data probes reached. The successor must reach them too.
    pub(crate) async fn replace_stopped(
        &mut self,
        why: String,
        reachable_members: Vec<HostId>,
        (descriptors, server): (&DescriptorStore, &ControlServer),
        signals: &mut Signals,
    ) -> ProbationOutcome {
        overlay_config::durable::forbid_writes();
        // The successor will serve the socket files, so this daemon must not remove them.
        descriptors.share_files();
        let offered = self.offer(HandOverMode::Stopped(why), reachable_members, (descriptors, server), None).await;
        // The offer included copies of the idle control connections, which are the successor's to serve.
        server.idle.lock().clear();
        match offered {
            Ok(()) => self.watch(signals, || {}).await,
            Err(error) => self.take_back(&error).await,
        }
    }

    /// Gives the successor all that it asks for, up to the switch. The caller has stopped everything that writes.
    ///
    /// The first result is `Some` if the workers may have stopped, so that a failure requires taking the host back.
    /// With `None`, this daemon still carries the packets. The second result says whether the hand-over has succeeded.
    pub(crate) async fn serve(
        &mut self,
        (version, run, reachable_members): (u16, RunConstants, Vec<HostId>),
        source: HandOverSource,
        sockets: (&DescriptorStore, &ControlServer),
        signals: &mut Signals,
    ) -> (Option<TakeBackState>, Result<(), ApiError>) {
        let offered = async {
            let (sibling, successor_end) =
                SiblingConnection::pair().map_err(|error| failure("no hand-over could begin", error))?;
            let sibling = Arc::new(sibling);
            source.packet_path.shared.sibling.store(Some(Arc::clone(&sibling)));
            self.offer(HandOverMode::Running(version, Box::new(run)), reachable_members, sockets, Some(successor_end))
                .await
                .map(|()| sibling)
        };
        let sibling = match offered.await {
            Ok(sibling) => sibling,
            Err(error) => return (None, Err(error)),
        };

        // The link blocks, so another thread answers. A signal to stop is only noted, and does not interrupt the hand-over.
        let link = Arc::clone(&self.link);
        let mut answering = spawn_blocking(move || {
            let mut take_back_state = None;
            let outcome = source.answer(&link, sibling, &mut take_back_state);
            (take_back_state, outcome.map_err(|error| error.to_api("the successor failed while it prepared")))
        });
        loop {
            tokio::select! {
                answered = &mut answering => {
                    return answered.unwrap_or_else(|error| (Some(TakeBackState::default()), Err(failure("the hand-over failed", error))));
                }
                () = signals.stop() => self.must_stop = true,
            }
        }
    }

    /// Sends the stored descriptors, the successor's end of the sibling connection and the idle control connections,
    /// and then the offer itself.
    async fn offer(
        &self,
        mode: HandOverMode,
        reachable_members: Vec<HostId>,
        (descriptors, server): (&DescriptorStore, &ControlServer),
        sibling: Option<OwnedFd>,
    ) -> Result<(), ApiError> {
        const ERROR_SUMMARY: &str = "the successor could not be given the descriptors";
        let mut all = descriptors.copies().map_err(|error| failure(ERROR_SUMMARY, error))?;
        all.extend(sibling.map(|end| (SIBLING.to_owned(), end)));
        for connection in server.idle.lock().iter() {
            all.push((CONNECTION.to_owned(), connection.try_clone().map_err(|error| failure(ERROR_SUMMARY, error))?));
        }
        let (software, state_formats) = (crate::process::release::software(), crate::storage::STATE_FORMATS);
        let (link, offer) = (
            Arc::clone(&self.link),
            HandOverMessage::Offer(HandOverOffer {
                software,
                state_formats,
                reached: reachable_members,
                handing: mode,
            }),
        );
        let sent = spawn_blocking(move || link.send_descriptors(&all).and_then(|()| link.send(&offer))).await;
        sent.map_err(|error| failure(ERROR_SUMMARY, error))?.map_err(|error| error.to_api(ERROR_SUMMARY))
    }

    /// Watches the probation to its end, and calls `on_proof` once the successor serves everything. A signal to stop ends the probation early.
    pub(crate) async fn watch(&mut self, signals: &mut Signals, on_proof: impl FnOnce()) -> ProbationOutcome {
        let mut on_proof = Some(on_proof);
        let error = 'probation: loop {
            let (link, timeout) =
                (Arc::clone(&self.link), self.running_since.map_or(STARTED_WITHIN, |_| SILENCE_TIMEOUT));
            let mut next = spawn_blocking(move || link.receive_message(timeout));
            let received = loop {
                tokio::select! {
                    received = &mut next => break received.unwrap_or(Err(HandOverError::Closed)),
                    () = signals.stop() => self.must_stop = true,
                }
            };
            match received {
                Ok(HandOverMessage::Alive) => {}
                Ok(HandOverMessage::Proven) => {
                    self.is_proven = true;
                    on_proof.take().into_iter().for_each(|call| call());
                }
                Ok(_) => {
                    break 'probation HandOverError::unexpected_message().to_api("the successor failed its probation");
                }
                Err(error) => break 'probation error.to_api("the successor failed its probation"),
            }
            let lasted = self.running_since.get_or_insert_with(Instant::now).elapsed();
            if self.is_proven && lasted >= PROBATION || self.must_stop && lasted >= DRAIN_TIME {
                return self.commit();
            }
            if lasted > PROVEN_WITHIN_AFTER_RESTART + SILENCE_TIMEOUT {
                break failure("the successor failed its probation", "it did not say that it reaches the members");
            }
        };
        self.take_back(&error).await
    }

    /// Ends a successor that has failed after this daemon's workers had stopped.
    pub(crate) async fn take_back(&self, error: &ApiError) -> ProbationOutcome {
        self.hello.pod.iter().for_each(|pod| self.upgrades.bar_pod(pod, error));
        self.terminate(error).await;
        ProbationOutcome::TakenBack
    }

    fn commit(&self) -> ProbationOutcome {
        if let Some(pid) = self.child {
            notify(&[NotifyState::MainPid(pid.cast_unsigned())]);
        }
        self.link.send_last(&HandOverMessage::Commit);
        self.upgrades.commit();
        self.events.info("handed-over", None, format!("overlayd {} has taken over", self.hello.software));
        ProbationOutcome::Committed
    }

    /// Ends a successor that has failed, and records why.
    pub(crate) async fn terminate(&self, error: &ApiError) {
        report(&self.link, error, &self.upgrades, &self.events);
        // It ends by itself unless it hangs. One in another container cannot be killed, and ends as soon as it wakes.
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while !self.link.is_closed() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if let Some(process) = self.process.as_ref().filter(|_| !self.link.is_closed()) {
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
        self.link.close();
    }
}

/// Tells the successor, `status` and the log that the take-over was aborted.
fn report(link: &HandOverLink, error: &ApiError, upgrades: &Upgrades, events: &EventLog) {
    upgrades.fail(error);
    link.send_last(&HandOverMessage::Failed(error.clone()));
    events.warn("take-over-failed", None, format!("{}: {}", error.what, error.why));
}

impl HandOverSource {
    /// Answers the successor up to the switch. Sets `take_back_state` just before the workers are told to stop,
    /// so that the caller has it even if a later step fails.
    fn answer(
        &self,
        link: &HandOverLink,
        sibling: Arc<SiblingConnection>,
        take_back_state: &mut Option<TakeBackState>,
    ) -> Result<(), HandOverError> {
        let (path, deadline) = (&*self.packet_path, Instant::now() + PREPARED_WITHIN);
        let mut flow_copy = FlowCopy::begin(path);
        let mut reason = SaveReason::First;
        let mut least_epoch = 0;

        // This thread decrypts for the successor. It is started now, because the first datagrams for it come within microseconds of the switch.
        let shared = Arc::clone(&path.shared);
        let decrypt_thread = std::thread::Builder::new().name("take-over".into());
        decrypt_thread.spawn(move || open_for_successor(&shared, &sibling)).map_err(HandOverError::Io)?;

        // The successor prepares: it asks for the state and the flows, perhaps repeatedly, while packets still pass here.
        loop {
            match link.receive_message(STEP_WITHIN)? {
                _ if Instant::now() > deadline => return Err(HandOverError::Silent(PREPARED_WITHIN)),
                HandOverMessage::AskState => {
                    let state = self.save(std::mem::replace(&mut reason, SaveReason::Update))?;
                    least_epoch = least_epoch_after(&state);
                    link.send(&HandOverMessage::State(state))?;
                }
                HandOverMessage::AskFlows => flow_copy.send(link, ALL_NAMES)?,
                HandOverMessage::Switch => break,
                _ => return Err(HandOverError::unexpected_message()),
            }
        }

        // The switch: the workers stop, and no packet passes until the successor carries on.
        let take_back_state =
            take_back_state.insert(TakeBackState { least_epoch, announced: AnnouncedAddresses::new() });
        if !path.workers.hand_over(STEP_WITHIN) {
            return Err(HandOverError::Io(std::io::Error::other("a worker of the running daemon did not stop")));
        }
        // Only a limited number of learned DNS names is sent now, to keep the pause short. An error is returned further
        // down, once `take_back_state` is complete.
        let sent = flow_copy.send(link, MAX_NAMES_AT_SWITCH);
        // Both daemons have the same static key. Another handshake from here would move the peer from the successor's
        // session back to one of this daemon's.
        let _ = path.shared.handshakes.send_timeout(HandshakeMessage::Stop, STEP_WITHIN);
        let state = self.save(SaveReason::Last)?;
        take_back_state.announced = crate::driver::terms(&state.elections, Instant::now());
        sent?;
        link.send(&HandOverMessage::State(state))?;

        // The learned names that were over the limit follow after the switch.
        flow_copy.send(link, ALL_NAMES)
    }

    /// Asks the director for a snapshot of the driver's state, and waits for it.
    fn save(&self, reason: SaveReason) -> Result<Box<SavedDriver>, HandOverError> {
        let (done, saved) = oneshot::channel();
        let saved = self
            .director
            .changes
            .blocking_send(DirectorRequest::Save(reason, done))
            .ok()
            .and_then(|()| saved.blocking_recv().ok());
        saved.ok_or_else(|| HandOverError::Io(std::io::Error::other("the director of the running daemon has ended")))
    }
}

/// A boot epoch above the versions that a successor reaches during its probation.
///
/// It leaves room for one new version of this host's gossip records per millisecond of probation.
fn least_epoch_after(state: &SavedDriver) -> u64 {
    state.gossip.first_version().saturating_add(PROBATION.as_millis() as u64)
}
