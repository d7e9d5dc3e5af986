//! The socket at which a successor asks for the hand-over. It lies beside the control socket.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_control::ApiError;
use tokio::net::UnixListener;

use crate::control_socket::socket_file::bind_private;
use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};
use crate::process::errors::internal;
use crate::process::upgrades::may_take_over;

/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The path of the socket, given that of the control socket.
pub(super) fn path_beside(control_socket: &Path) -> PathBuf {
    // The extension is as short as the usual one, because the length of a socket's path is limited.
    control_socket.with_extension(if control_socket.extension().is_some_and(|it| it == "next") {
        "nxt"
    } else {
        "next"
    })
}

/// The listening socket.
#[derive(Debug)]
pub(crate) struct HandOverListener(UnixListener);

/// A process that has connected, and may ask.
#[derive(Debug)]
pub(crate) struct HandOverClient {
    pub(super) stream: UnixStream,
    /// `None` for a process in another container.
    pub(super) pid: Option<i32>,
}

impl HandOverListener {
    /// Opens the socket. Needs a tokio runtime.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn open(control_socket: &Path, descriptors: &DescriptorStore) -> Result<Self, ApiError> {
        let path = path_beside(control_socket);
        let listener = descriptors
            .listen_at(&path, DescriptorLifetime::Daemon, || bind_private(&path))
            .map_err(|it| it.to_api())?;
        UnixListener::from_std(listener).map(Self).map_err(|error| internal("cannot listen for a successor", error))
    }

    /// Waits for a process of root or the daemon's user. Others are disconnected unheard.
    pub(crate) async fn next(&self) -> HandOverClient {
        loop {
            let accepted = self.0.accept().await.and_then(|(stream, _)| Ok((stream.peer_cred()?, stream.into_std()?)));
            match accepted {
                Ok((user, stream)) if may_take_over(user.uid()) => {
                    return HandOverClient { stream, pid: user.pid().filter(|pid| *pid > 0) };
                }
                Ok((user, _)) => tracing::warn!(uid = user.uid(), "an unauthorized user tried to take over"),
                Err(error) => tracing::warn!(cause = %error, "a successor's connection was not accepted"),
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}
