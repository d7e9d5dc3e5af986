//! The command line, and the role that it gives the process.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Parser;
use overlay_control::api::{MESH_NAME, PROXY_NAME};

/// Serves the sites of the overlay network, or carries the requests between its services. systemd starts it where it is needed.
///
/// SIGHUP starts the installed program as a successor, without losing a request. SIGTERM finishes the requests under way.
#[derive(Debug, Parser)]
#[command(name = "overlay-proxy", max_term_width = 100)]
pub(super) struct ProxyOptions {
    /// The control socket of the daemon.
    #[arg(long, value_name = "PATH", env = "OVERLAY_SOCKET", default_value = overlay_config::defaults::SOCKET)]
    pub(super) socket: PathBuf,
    /// Carry the requests between services, instead of serving sites. The default namespace and user are then overlay-mesh.
    #[arg(long, conflicts_with = "controller")]
    mesh: bool,
    /// In a pod of the mesh's DaemonSet: stay in its namespace, and wait while the node needs no proxy.
    #[arg(long, requires = "mesh", hide = true)]
    in_pod: bool,
    /// The directory for keys and tables.
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/overlay-proxy")]
    pub(super) state: PathBuf,
    /// The directory with certificates from files.
    #[arg(long, value_name = "DIRECTORY", default_value = "/etc/overlay-proxy")]
    pub(super) certificates: PathBuf,
    /// The number of worker threads; default: one per CPU, up to 8.
    #[arg(long, value_name = "COUNT")]
    pub(super) threads: Option<NonZeroUsize>,
    /// The minimum log level.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub(super) log_level: tracing::Level,
    /// Without systemd: the host's address for HTTP.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:80")]
    pub(super) http: SocketAddr,
    /// Without systemd: the host's address for HTTPS.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:443")]
    pub(super) https: SocketAddr,
    /// Without systemd: the network namespace that `overlayctl proxy attach` has prepared.
    #[arg(long, value_name = "NAME", default_value = PROXY_NAME, default_value_if("mesh", "true", MESH_NAME))]
    pub(super) netns: String,
    /// Without systemd: the user to run as.
    #[arg(long, value_name = "NAME", default_value = PROXY_NAME, default_value_if("mesh", "true", MESH_NAME))]
    pub(super) user: String,
    /// In a pod of a Kubernetes Gateway: the controller that has its routes.
    #[arg(long, value_name = "ADDRESS:PORT", requires = "controller_certificate", hide = true)]
    pub(super) controller: Option<SocketAddr>,
    /// The controller's certificate, in PEM.
    #[arg(long, env = "OVERLAY_CONTROLLER_CERTIFICATE", hide = true)]
    pub(super) controller_certificate: Option<String>,
    /// How long the pod still accepts connections after SIGTERM.
    #[arg(long, env = "OVERLAY_SHUTDOWN_DELAY_SECONDS", default_value_t = 2, hide = true)]
    pub(super) shutdown_delay_seconds: u64,
    /// The file with the pod's token for the controller.
    #[arg(long, default_value = "/var/run/secrets/overlay/token", hide = true)]
    pub(super) token: PathBuf,
    /// Take the sockets of a running proxy from standard input.
    #[arg(long, hide = true)]
    pub(super) take_over: bool,
}

/// The job of a process that follows the daemon. The proxy of a Gateway follows its controller instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessRole {
    Sites,
    Mesh,
    /// The mesh's proxy in a pod, which Kubernetes starts and replaces.
    MeshPod,
}

impl ProxyOptions {
    pub(super) fn role(&self) -> ProcessRole {
        if self.in_pod {
            ProcessRole::MeshPod
        } else if self.mesh {
            ProcessRole::Mesh
        } else {
            ProcessRole::Sites
        }
    }
}
