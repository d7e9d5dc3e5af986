//! The Docker plugin: network driver and IPAM driver `overlayd` (Docker's plugin protocol 1.2, over HTTP on a unix socket).
//!
//! systemd holds the socket. A call waits while the daemon works, and fails within 3 s if the daemon gives no sign of life,
//! unless dockerd is starting. A call that releases something succeeds even when the daemon is down, and is passed on
//! later. Whatever dockerd sends is saved to disk before the call is answered.

mod barrier;
mod blocks;
mod bridge_options;
mod call;
mod cluster;
mod container;
mod dns;
mod dockerd;
mod driver;
mod events;
pub(crate) mod firewall;
mod fuzzing;
mod images;
mod inspection;
mod inventory;
mod inventory_entry;
mod ipam;
mod message;
mod naming;
mod network;
mod policy_routing;
mod port_sockets;
mod ports;
mod primary;
mod reconcile;
mod refusal;
mod requester;
mod sandboxes;
mod server;
mod state;
mod stopped;
mod store;

use std::io;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use listenfd::ListenFd;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use dns::lacks_owned_tables;
pub(crate) use dockerd::Dockerd;
pub(crate) use driver::DockerDriver;
pub use fuzzing::{check_answer, check_call};
pub use state::damaged_file;

/// Where dockerd looks for the plugin.
pub const PLUGIN_SOCKET: &str = "/run/docker/plugins/overlayd.sock";
/// Where dockerd's own API is.
pub const DOCKER_SOCKET: &str = "/run/docker.sock";
/// The plugin's state directory.
pub const STATE_DIR: &str = "/var/lib/overlay-docker";
/// `LimitNOFILE` in the unit.
const MAX_DESCRIPTORS: u64 = 262_144;
/// A sixth of `WatchdogSec` in the unit.
const WATCHDOG_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// The paths that the plugin uses.
#[derive(Debug, Clone)]
pub struct PluginPaths {
    /// The socket to create if systemd passed none.
    pub listen: PathBuf,
    /// The control socket of the daemon.
    pub control: PathBuf,
    /// dockerd's socket.
    pub docker: PathBuf,
    /// The state directory.
    pub state: PathBuf,
}

/// Serves dockerd until the process ends.
///
/// # Errors
/// When the state cannot be loaded or the socket cannot be obtained.
pub fn serve(paths: &PluginPaths) -> io::Result<std::convert::Infallible> {
    // Each container needs seven descriptors, and each published port one. The unit sets the limit itself, and forbids this call.
    let allowed = getrlimit(Resource::Nofile).maximum;
    let raise = |most| setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most });
    let _ = raise(allowed.max(Some(MAX_DESCRIPTORS))).or_else(|_| raise(allowed));
    let mut passed = ListenFd::from_env();
    let listener = listener(&mut passed, &paths.listen).map_err(|error| at(&paths.listen, &error))?;
    let driver = DockerDriver::open(&paths.state, &paths.control, Dockerd::at(&paths.docker));
    let driver = Arc::new(driver.map_err(|error| at(&paths.state, &error))?);

    // A flood of queries must not delay dockerd's calls.
    let relays = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    driver.sandboxes.start(relays.handle().clone(), &driver.state, dns::DnsListeners::stored(&mut passed));
    std::thread::Builder::new().name("dns".into()).spawn(move || relays.block_on(feed_watchdog()))?;

    // Nor must a flood at a published port delay those queries.
    let ports = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    driver.port_sockets.start(ports.handle().clone());
    std::thread::Builder::new().name("ports".into()).spawn(move || ports.block_on(std::future::pending::<()>()))?;

    match driver.barrier.open() {
        Ok(()) => driver.barrier.watch(driver.state.lock().containers_to_watch()),
        Err(error) => eprintln!("containers that start together may get new addresses; fanotify is refused: {error}"),
    }

    let spawn = |name: &str, work: fn(&DockerDriver)| {
        let driver = Arc::clone(&driver);
        std::thread::Builder::new().name(name.into()).spawn(move || work(&driver))
    };
    spawn("reconcile", DockerDriver::run_reconciler)?;
    spawn("names", DockerDriver::run_name_lookups)?;
    spawn("events", DockerDriver::follow_events)?;
    spawn("roster", DockerDriver::run_inventory)?;
    spawn("turnstile", |driver| driver.barrier.run())?;
    spawn("probes", |driver| driver.barrier.run_probes(&driver.dockerd))?;
    spawn("inspection", DockerDriver::run_inspections)?;
    spawn("sandboxes", |driver| driver.sandboxes.run(&driver.state))?;
    std::thread::Builder::new().name("firewall".into()).spawn(firewall::start_rule_checks)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(server::run(listener, driver))
}

/// Tells systemd for ever that the relays run.
async fn feed_watchdog() {
    loop {
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]);
        tokio::time::sleep(WATCHDOG_INTERVAL).await;
    }
}

/// Reads a path of the API of this host's dockerd, if that runs and answers. It never starts dockerd.
#[must_use]
pub fn ask_dockerd(path: &str) -> Option<serde_json::Value> {
    let answer = Dockerd::at(Path::new(DOCKER_SOCKET)).get(path, dockerd::BACKGROUND_TIMEOUT).ok()?;
    dockerd::read(&answer).ok()?
}

fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns the socket passed by systemd, or else creates one, replacing a stale socket file.
fn listener(passed: &mut ListenFd, path: &Path) -> io::Result<UnixListener> {
    if let Some(given) = passed.take_unix_listener(0)? {
        return Ok(given);
    }
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process is listening there"));
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    // Only dockerd, which runs as root, may connect.
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    Ok(listener)
}
