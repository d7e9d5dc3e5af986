//! Streams: the underlay's datagrams over WebSockets on TLS, for networks without UDP.
//!
//! Each stream has a UDP socket on the loopback, and passes datagrams between that and the daemon's own port. So workers need no second
//! way to send and receive, the socket's buffer is a short queue that drops, and a successor can use its predecessor's streams until
//! it has its own. The datagrams authenticate themselves; TLS only gets them through firewalls.

mod carry;
mod dial;
mod listen;
mod proxy;
mod socket;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use overlay_config::Config;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::HostId;
use tokio::sync::watch;

pub(crate) use socket::{StreamError, WebSocket, connect};

use crate::process::descriptors::DescriptorStore;
use crate::process::shutdown::ShutdownMode;
use crate::state::streams::StreamTable;
use carry::StreamContext;

/// How long streams outlive the daemon's last datagram, which says that it stops.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(20);

/// Opens the listener, if the configuration asks for one.
///
/// # Errors
/// With the problem to show, when its address cannot be used.
pub(crate) fn open_listener(config: &Config, descriptors: &DescriptorStore) -> Result<Option<TcpListener>, Problem> {
    let Some(address) = config.relay.listen else { return Ok(None) };
    let marked = |listener: TcpListener| {
        socket2::SockRef::from(&listener).set_mark(config.plumbing.mark_socket).map(|()| Some(listener))
    };
    descriptors.listen("streams", address).and_then(marked).map_err(|error| Problem {
        code: ProblemCode::RelayListen.into(),
        what: format!("hosts without UDP cannot connect at {address}"),
        why: error.to_string(),
        next: if error.kind() == io::ErrorKind::PermissionDenied {
            "add AmbientCapabilities=CAP_NET_BIND_SERVICE and CapabilityBoundingSet=CAP_NET_BIND_SERVICE under [Service] with \
             `systemctl edit overlayd`, and restart it"
                .to_owned()
        } else {
            format!(
                "find what has the port with `ss -tlnp sport = :{}`, or change relay.listen; then `overlayctl upgrade`",
                address.port()
            )
        },
    })
}

/// Starts the thread of the streams. After [`ShutdownMode::Graceful`] it makes no new ones, and asks its callers to call again.
///
/// # Errors
/// When no thread can be started.
pub(crate) fn start(
    table: Arc<StreamTable>,
    (host, config): (HostId, &Config),
    listener: Option<TcpListener>,
    mut shutdown: watch::Receiver<ShutdownMode>,
) -> io::Result<JoinHandle<()>> {
    let (port, mark) = (config.overlay.listen_port, config.plumbing.mark_socket);
    let local = Arc::new(StreamContext { host, port, mark, table, shutdown: shutdown.clone() });
    let run = async move {
        tokio::spawn(dial::keep_streams(Arc::clone(&local)));
        listener.map(|listener| tokio::spawn(listen::accept(listener, Arc::clone(&local))));
        // A sender that is gone means the same.
        let _ = shutdown.wait_for(|shutdown| *shutdown == ShutdownMode::Immediate).await;
        if local.table.count() > 0 {
            tokio::time::sleep(SHUTDOWN_GRACE).await;
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("streams".into()).spawn(move || {
        runtime.block_on(run);
        // The lookup of a proxy's name may hang.
        runtime.shutdown_background();
    })
}
