//! Starts the daemon and switches it between two states. It is in standby until this host joins a cluster, then runs as
//! a member until the host leaves, a successor takes over or the daemon is stopped. The locks, state, control socket and
//! signals last through both.

mod assembly;
mod duplicates;
mod first_policy;
mod hand_over;
mod locks;
mod member;
mod parts;
mod ports;
mod removal;
mod sockets;
pub(crate) mod standby;
mod tasks;
mod threads;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::{Config, MembershipLayer, MembershipMode, durable};
use overlay_control::client::last_failure;
use overlay_control::{ApiError, Code};

use crate::control_socket::{AccessControl, ControlServer};
use crate::health::events::EventLog;
use crate::membership::MembershipStore;
use crate::process::descriptors::DescriptorStore;
use crate::process::errors::{config_error, internal};
use crate::process::last_good;
use crate::process::signals::{Signals, notify};
use crate::process::upgrades::Upgrades;
use crate::state::settings::{check_identities, load_text};
use crate::storage::StateDir;
use crate::take_over::{
    HandOverClient, HandOverListener, InheritedRun, Predecessor, Probation, TakeBackState, report_failure,
};

pub use crate::process::upgrades::AfterHandOver;
pub use removal::remove_plumbing;

/// How long a daemon that cannot start waits before it exits. Its unit restarts it after 100 ms, which is meant for crashes.
const FAILURE_PAUSE: Duration = Duration::from_millis(900);

/// How long a daemon that takes the host back waits for its successor to let go of the port and the device, and how often it tries.
const TAKEN_BACK_WITHIN: Duration = Duration::from_secs(15);
const TAKE_BACK_PAUSE: Duration = Duration::from_millis(100);

/// A starting daemon's response to another one that already runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaunchMode {
    /// It fails.
    Alone,
    /// It takes over.
    TakeOver,
}

/// The state that lasts as long as this daemon has the host.
pub(crate) struct ProcessState {
    /// The configuration file.
    pub(crate) config_path: PathBuf,
    /// The text of the file in effect.
    pub(crate) text: String,
    /// The saved membership.
    pub(crate) store: MembershipStore,
    /// The control socket.
    pub(crate) server: Arc<ControlServer>,
    pub(crate) signals: Signals,
    /// The events of standby and membership alike.
    pub(crate) events: EventLog,
    pub(crate) upgrades: Arc<Upgrades>,
    /// The locks, and the sockets that a successor gets.
    descriptors: Arc<DescriptorStore>,
    hand_over_listener: HandOverListener,
    /// The run of a predecessor, until the start as a member takes it.
    inherited_run: Option<InheritedRun>,
    /// `None` for a daemon that never had a predecessor.
    probation: Option<Arc<Probation>>,
    /// Whether that probation has begun.
    has_probation_begun: bool,
    /// Set when the host has been taken back from a successor.
    take_back_state: TakeBackState,
    duplicates: duplicates::DuplicateGuard,
}

impl ProcessState {
    /// The layer of this host's membership, where it has one.
    pub(crate) fn layer(&self) -> Option<MembershipLayer> {
        self.store.layer()
    }

    /// Builds the current configuration from the file, the membership and the CLI layer.
    pub(crate) fn config(&self) -> Result<Config, ApiError> {
        load_text(&self.text, &self.config_path, self.layer().as_ref())
    }

    /// The probation, while a predecessor can still take the host back.
    fn on_probation(&self) -> Option<&Arc<Probation>> {
        self.probation.as_ref().filter(|probation| !probation.is_committed())
    }

    /// Begins the probation, if there is to be one. Returns it the first time.
    fn begin_probation(
        &mut self,
        took_over: overlay_control::api::TakeOver,
    ) -> Result<Option<Arc<Probation>>, ApiError> {
        let probation = self.probation.clone().filter(|_| !std::mem::replace(&mut self.has_probation_begun, true));
        probation
            .map(|probation| probation.begin(took_over, &self.upgrades, &self.descriptors).map(|()| probation))
            .transpose()
    }

    /// The state to begin with.
    fn first_state(&self) -> Result<NextState, ApiError> {
        Ok(if self.config()?.role == MembershipMode::Standby { NextState::Standby(None) } else { NextState::Member })
    }
}

/// Waits for a process that wants to take over. None is heard during this daemon's own probation.
async fn next_caller(hand_over_listener: &HandOverListener, probation: Option<&Probation>) -> HandOverClient {
    if let Some(probation) = probation {
        probation.committed().await;
    }
    hand_over_listener.next().await
}

/// The daemon's next state.
#[derive(Debug)]
pub(crate) enum NextState {
    /// Exit normally.
    Stop,
    /// Enter standby, with the error if this host is a member but cannot run as one.
    Standby(Option<ApiError>),
    /// Run as a member.
    Member,
    /// Exit because a part ended unexpectedly.
    Failed(ApiError),
    /// A successor has the host for good.
    HandedOver,
    /// Start again from the state files, because a successor has failed or a copy of this host has displaced it.
    TakeBack,
}

/// Loads configuration and state, starts everything, and runs until told to stop.
///
/// # Errors
/// When an essential resource is missing; the error is then left beside the control socket for `overlayctl`.
pub fn run(config_path: &Path, mode: LaunchMode, after_hand_over: AfterHandOver) -> Result<(), ApiError> {
    let mut predecessor = None;
    let text = Config::text_or_empty(config_path).map_err(|problems| config_error(config_path, &problems));
    let socket = Config::socket_of(text.as_deref().unwrap_or_default());
    let served = text.and_then(|text| load_and_serve((config_path, text), (mode, after_hand_over), &mut predecessor));
    let Err(error) = served else { return Ok(()) };
    let unasked = || Predecessor::find(&socket).ok().flatten().filter(|_| mode == LaunchMode::TakeOver);
    if let Some(predecessor) = predecessor.or_else(unasked) {
        // It carries on, and a rollout stops here.
        report_failure(&predecessor, &error);
    } else if let Some(text) = last_good::fallback_text(config_path, &error) {
        eprintln!("warning: starting with the last good settings, because of this\n{error}");
        return load_and_serve((config_path, text), (mode, after_hand_over), &mut None);
    }
    // The failure of a second daemon says nothing about the one that listens there.
    if UnixStream::connect(&socket).is_err() {
        // The journal has the error in any case.
        let _ = last_failure::store(&socket, &crate::process::errors::on_one_line(&error));
        if std::env::var_os("INVOCATION_ID").and(std::env::var_os("NOTIFY_SOCKET")).is_some() {
            std::thread::sleep(FAILURE_PAUSE);
        }
    }
    Err(error)
}

fn load_and_serve(
    (config_path, mut text): (&Path, String),
    (mut mode, after_hand_over): (LaunchMode, AfterHandOver),
    predecessor: &mut Option<Predecessor>,
) -> Result<(), ApiError> {
    let state_dir = Config::state_dir_of(&text, config_path);
    // Check first, so that a broken configuration leaves no directory behind.
    let layer = if state_dir.exists() { peek_layer(&state_dir)? } else { None };
    let config = load_text(&text, config_path, layer.as_ref())?;
    crate::process::logging::start(config.log.level);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| internal("the task runtime cannot start", error))?;
    let upgrades = Arc::new(Upgrades::new(config_path, after_hand_over));
    runtime.block_on(async {
        let (mut signals, events) = (Signals::take()?, EventLog::default());
        loop {
            let descriptors = Arc::new(DescriptorStore::default());
            let offered = tokio::select! {
                offered = hand_over::acquire_locks(&config, (mode, after_hand_over), &descriptors, predecessor) => offered?,
                () = signals.stop() => return Ok(()),
            };
            let server = ControlServer::bind(
                &config.paths.socket,
                AccessControl::new(overlay_forwarder::device::own_uid()),
                &descriptors,
            )
            .map_err(|error| error.to_api())?;
            last_failure::clear(&config.paths.socket);
            let (inherited_run, probation) = offered.map_or((None, None), |mut offered| {
                server.idle.lock().append(&mut offered.connections);
                (offered.inherited_run.take(), Some(Probation::new(offered)))
            });
            let mut process = ProcessState {
                config_path: config_path.to_owned(),
                text,
                // Reopened now that no other daemon writes.
                store: open_store(&config.paths.state_dir)?,
                server: Arc::new(server),
                signals,
                events: events.clone(),
                upgrades: Arc::clone(&upgrades),
                hand_over_listener: HandOverListener::open(&config.paths.socket, &descriptors)?,
                descriptors,
                inherited_run,
                probation,
                has_probation_begun: false,
                take_back_state: TakeBackState::default(),
                duplicates: duplicates::DuplicateGuard::default(),
            };
            let outcome = serve(&mut process).await;
            predecessor.take_if(|_| process.on_probation().is_none());
            process.descriptors.close_all();
            if !matches!(outcome?, NextState::HandedOver) || after_hand_over == AfterHandOver::Exit {
                return Ok(());
            }
            tracing::info!("this daemon waits to be stopped, and takes the host back if no other is left");
            (text, signals, mode) = (process.text, process.signals, LaunchMode::Alone);
        }
    })
}

fn peek_layer(state_dir: &Path) -> Result<Option<MembershipLayer>, ApiError> {
    let directory = StateDir::open(state_dir).map_err(|error| error.to_api())?;
    MembershipStore::peek_layer(&Arc::new(directory)).map_err(|error| error.to_api())
}

fn open_store(state_dir: &Path) -> Result<MembershipStore, ApiError> {
    let directory = StateDir::open(state_dir).map_err(|error| error.to_api())?;
    MembershipStore::open(&Arc::new(directory)).map_err(|error| error.to_api())
}

/// Whether a start failed on the identity of a host with a saved membership. A mismatch between the two is fixed by
/// `overlayctl leave`, which needs a running daemon.
fn needs_leave(store: &MembershipStore, error: &ApiError) -> bool {
    error.code == Code::Identity.name() && store.saved_membership().is_some()
}

/// Switches between standby and membership, until the daemon stops or has handed over.
async fn serve(process: &mut ProcessState) -> Result<NextState, ApiError> {
    let (mut next, mut was_in_standby) = (process.first_state()?, false);
    let mut taken_back_at: Option<Instant> = None;
    loop {
        next = match next {
            NextState::Stop | NextState::HandedOver => return Ok(next),
            NextState::Failed(error) => return Err(error),
            NextState::TakeBack => {
                (taken_back_at, was_in_standby) = (Some(Instant::now()), false);
                durable::allow_writes();
                process.descriptors.own_files();
                process.store = open_store(process.store.directory().path())?;
                process.first_state()?
            }
            NextState::Standby(failure) => {
                was_in_standby = true;
                process.descriptors.close_members();
                standby::serve(process, failure).await?
            }
            NextState::Member => {
                let started = match process.config() {
                    Ok(config) => member::serve(process, config).await,
                    Err(error) => Err(error),
                };
                match started {
                    Ok(next) => next,
                    Err(error)
                        if taken_back_at.is_some_and(|at| at.elapsed() < TAKEN_BACK_WITHIN) && !was_in_standby =>
                    {
                        tracing::debug!(why = %error.why, "{}", error.what);
                        notify(&[sd_notify::NotifyState::Watchdog]);
                        tokio::time::sleep(TAKE_BACK_PAUSE).await;
                        NextState::Member
                    }
                    // After standby, a client is waiting to read the error. Otherwise the predecessor or the service manager gets it.
                    Err(error)
                        if was_in_standby
                            || needs_leave(&process.store, &error) && process.on_probation().is_none() =>
                    {
                        tracing::error!(code = error.code, why = %error.why, next = %error.next, "{}", error.what);
                        NextState::Standby(Some(error))
                    }
                    Err(error) => return Err(error),
                }
            }
        };
    }
}

/// Reads and checks the configuration file as it is for a host without a membership.
///
/// # Errors
/// With every problem found.
pub fn load(path: &Path) -> Result<Config, ApiError> {
    let config = Config::load(path).map_err(|problems| config_error(path, &problems))?;
    check_identities(&config)?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use overlay_control::api::InitRequest;
    use overlay_routing::identity::IdentityKey;
    use overlay_wire::Encapsulation;
    use overlay_wire::policy::DefaultPolicy;

    use super::*;
    use crate::membership::create;

    #[test]
    fn membership_of_another_identity_is_left_in_standby() {
        let place = tempfile::tempdir().expect("a directory");
        let store = open_store(place.path()).expect("own directory");
        let error = |code| ApiError::new(code, "", "", "");
        assert!(!needs_leave(&store, &error(Code::Identity)), "a member by its file has nothing to leave");
        let request = InitRequest {
            cluster: "prod".to_owned(),
            name: None,
            pool: vec!["10.42.0.0/16".parse().expect("a prefix")],
            trusted_underlay: Vec::new(),
            encapsulation: Encapsulation::Wireguard,
            policy: DefaultPolicy::Members,
            force: false,
        };
        let identity = IdentityKey::from_bytes(&[7; 32]);
        let (saved, _issuer) = create(&request, &identity, "h1", 51821).expect("a cluster");
        store.save(saved).expect("room");
        assert!(needs_leave(&store, &error(Code::Identity)));
        assert!(!needs_leave(&store, &error(Code::PortInUse)), "the service manager tries again");
    }
}
