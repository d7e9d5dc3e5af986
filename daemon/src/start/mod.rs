//! Starts the daemon and switches it between two states. It is in standby until this host joins a cluster, then runs as
//! a member until the host leaves or the daemon is stopped. The locks, state, control socket and signals last through
//! both.

mod first_policy;
mod locks;
mod member;
mod parts;
mod removal;
pub(crate) mod signals;
mod sockets;
pub(crate) mod standby;
mod tasks;
mod threads;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use overlay_config::{Config, MembershipLayer, Role};
use overlay_control::client::last_failure;
use overlay_control::{ApiError, Code};

use crate::control_socket::{Access, Server};
use crate::health::events::EventLog;
use crate::membership::Store;
use crate::process::errors::{config_error, internal};
use crate::state::settings::{check_identities, load_text};
use crate::storage::StateDir;
use signals::Signals;

pub use removal::remove_plumbing;

/// The state that lasts as long as the process.
pub(crate) struct Process {
    /// The configuration file.
    pub(crate) config_path: PathBuf,
    /// The text of the file in force.
    pub(crate) text: String,
    /// The saved membership.
    pub(crate) store: Store,
    /// The control socket.
    pub(crate) server: Arc<Server>,
    pub(crate) signals: Signals,
    /// The events of standby and membership alike.
    pub(crate) events: EventLog,
    _locks: locks::Locks,
}

impl Process {
    /// The layer of this host's membership, where it has one.
    pub(crate) fn layer(&self) -> Option<MembershipLayer> {
        self.store.layer()
    }

    /// Builds the current configuration from the file, the membership and the CLI layer.
    pub(crate) fn config(&self) -> Result<Config, ApiError> {
        load_text(&self.text, &self.config_path, self.layer().as_ref())
    }
}

/// The daemon's next state.
#[derive(Debug)]
pub(crate) enum Next {
    /// Exit normally.
    Stop,
    /// Enter standby, with the error if this host is a member but cannot run as one.
    Standby(Option<ApiError>),
    /// Run as a member.
    Member,
    /// Exit because a part ended unexpectedly.
    Failed(ApiError),
}

/// Loads configuration and state, starts everything, and runs until told to stop.
///
/// # Errors
/// When an essential resource is missing; the error is then left beside the control socket for `overlayctl`.
pub fn run(config_path: &Path) -> Result<(), ApiError> {
    load_and_serve(config_path).inspect_err(|error| {
        let socket = Config::socket_of(&Config::text_or_empty(config_path).unwrap_or_default());
        // The failure of a second daemon says nothing about the one that listens there.
        if UnixStream::connect(&socket).is_err() {
            // The journal has the error in any case.
            let _ = last_failure::store(&socket, &crate::process::errors::on_one_line(error));
        }
    })
}

fn load_and_serve(config_path: &Path) -> Result<(), ApiError> {
    let text = Config::text_or_empty(config_path).map_err(|problems| config_error(config_path, &problems))?;
    let state_dir = Config::state_dir_of(&text, config_path);
    // Check first, so that a broken configuration leaves no directory behind.
    let layer = if state_dir.exists() { peek_layer(&state_dir)? } else { None };
    let config = load_text(&text, config_path, layer.as_ref())?;
    crate::process::logging::start(config.log.level);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| internal("the task runtime cannot start", error))?;
    runtime.block_on(serve(config_path, text, config))
}

fn peek_layer(state_dir: &Path) -> Result<Option<MembershipLayer>, ApiError> {
    let directory = StateDir::open(state_dir).map_err(|error| error.to_api())?;
    Store::peek_layer(&Arc::new(directory)).map_err(|error| error.to_api())
}

fn open_store(state_dir: &Path) -> Result<Store, ApiError> {
    let directory = StateDir::open(state_dir).map_err(|error| error.to_api())?;
    Store::open(&Arc::new(directory)).map_err(|error| error.to_api())
}

/// Whether a start failed on the identity of a host with a saved membership. A mismatch between the two is fixed by
/// `overlayctl leave`, which needs a running daemon.
fn needs_leave(store: &Store, error: &ApiError) -> bool {
    error.code == Code::Identity.name() && store.saved_membership().is_some()
}

async fn serve(config_path: &Path, text: String, config: Config) -> Result<(), ApiError> {
    locks::directory(&config.paths.runtime_dir)?;
    locks::directory(&config.paths.state_dir)?;
    let name = format!("{}.lock", config.overlay.interface);
    let locks =
        locks::lock([config.paths.runtime_dir.join(name), config.paths.state_dir.join("overlayd.lock")]).await?;
    let server = Server::bind(&config.paths.socket, Access::new(overlay_forwarder::device::own_uid()))
        .map_err(|error| error.to_api())?;
    last_failure::clear(&config.paths.socket);
    let mut process = Process {
        config_path: config_path.to_owned(),
        text,
        // Reopened now that the lock excludes other writers.
        store: open_store(&config.paths.state_dir)?,
        server: Arc::new(server),
        signals: Signals::take()?,
        events: EventLog::default(),
        _locks: locks,
    };
    let mut next = if config.role == Role::Standby { Next::Standby(None) } else { Next::Member };
    let mut was_in_standby = false;
    loop {
        next = match next {
            Next::Stop => return Ok(()),
            Next::Failed(error) => return Err(error),
            Next::Standby(failure) => {
                was_in_standby = true;
                standby::serve(&mut process, failure).await?
            }
            Next::Member => {
                let started = match process.config() {
                    Ok(config) => member::serve(&mut process, config).await,
                    Err(error) => Err(error),
                };
                match started {
                    Ok(next) => next,
                    // After standby, a client is waiting to read the error. Otherwise the service manager gets it.
                    Err(error) if was_in_standby || needs_leave(&process.store, &error) => {
                        tracing::error!(code = error.code, why = %error.why, next = %error.next, "{}", error.what);
                        Next::Standby(Some(error))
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
    use crate::membership::found;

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
        let (saved, _issuer) = found(&request, &identity, "h1", 51821).expect("a cluster");
        store.save(saved).expect("room");
        assert!(needs_leave(&store, &error(Code::Identity)));
        assert!(!needs_leave(&store, &error(Code::PortInUse)), "the service manager tries again");
    }
}
