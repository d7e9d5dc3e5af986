//! The asynchronous client of overlayd's control socket.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use overlay_control::api::{ProgramMetrics, call};
use overlay_control::client::{DEFAULT_TIMEOUT, answer};
use overlay_control::frame::{
    self, ControlReply, FrameError, HEADER_BYTES, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, PROTOCOL_VERSION, ReplyFrame,
    RequestFrame,
};
use overlay_control::{ApiError, Call, Code, ControlError, Request};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::Mutex;

/// How long an unused connection is kept: half of the time after which the daemon closes it.
const IDLE_LIMIT: Duration = Duration::from_secs(30);
/// How often metrics are sent. The daemon shows them for 30 s.
const METRICS_EVERY: Duration = Duration::from_secs(5);

/// The overlayd of this node. It connects when it needs to, and a clone has a connection of its own.
#[derive(Debug)]
pub(crate) struct DaemonClient {
    socket: PathBuf,
    /// The connection and when it was last used. A call takes it out, so a cancelled call leaves no half-read answer.
    idle: Mutex<Option<(UnixStream, Instant)>>,
}

impl Clone for DaemonClient {
    fn clone(&self) -> Self {
        Self::new(&self.socket)
    }
}

impl DaemonClient {
    /// A client of the daemon at this socket.
    pub(crate) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), idle: Mutex::new(None) }
    }

    /// Gives the daemon this program's metrics for its Prometheus page, whenever `metrics` has any.
    pub(crate) async fn send_metrics(self, metrics: impl Fn() -> Option<ProgramMetrics>) -> Infallible {
        loop {
            tokio::time::sleep(METRICS_EVERY).await;
            if let Some(metrics) = metrics() {
                // Other tasks report a daemon that does not answer.
                let _ = self.call(call::kubernetes::Figures(metrics)).await;
            }
        }
    }

    /// Sends a request and waits up to 10 s for the answer. A request that may have arrived is never sent twice.
    ///
    /// # Errors
    /// The daemon's refusal; `NOT_RUNNING` or `TIMEOUT` if it does not answer.
    pub(crate) async fn call<C: Call>(&self, request: C) -> Result<C::Answer, ApiError> {
        self.call_within(request, DEFAULT_TIMEOUT).await
    }

    /// As [`DaemonClient::call`], with another timeout.
    ///
    /// # Errors
    /// As [`DaemonClient::call`].
    pub(crate) async fn call_within<C: Call>(&self, request: C, timeout: Duration) -> Result<C::Answer, ApiError> {
        let reply = match tokio::time::timeout(timeout, self.exchange(request.into_request())).await {
            Ok(reply) => reply.map_err(|error| self.explain(error))?,
            Err(_) => return Err(in_a_pod(&ControlError::Timeout(timeout))),
        };
        match reply {
            ControlReply::Ok(response) => answer(*response).map_err(|error| in_a_pod(&error)),
            ControlReply::Error(error) => Err(error),
        }
    }

    async fn exchange(&self, request: Request) -> Result<ControlReply, FrameError> {
        let bytes = frame::encode(&RequestFrame { version: PROTOCOL_VERSION, request }, MAX_REQUEST_BYTES)?;
        let mut idle = self.idle.lock().await;
        let mut stream = self.send(idle.take(), &bytes).await?;
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        let mut body = vec![0; frame::body_len(header, MAX_REPLY_BYTES)?];
        stream.read_exact(&mut body).await?;
        let ReplyFrame { reply, .. } = frame::decode(&body)?;
        *idle = Some((stream, Instant::now()));
        Ok(reply)
    }

    async fn send(&self, idle: Option<(UnixStream, Instant)>, bytes: &[u8]) -> io::Result<UnixStream> {
        // Writing to a Unix socket fails at once if the other end is closed, as it is after a restart of the daemon.
        if let Some((mut stream, used)) = idle
            && used.elapsed() < IDLE_LIMIT
            && stream.write_all(bytes).await.is_ok()
        {
            return Ok(stream);
        }
        let mut stream = UnixStream::connect(&self.socket).await?;
        stream.write_all(bytes).await?;
        Ok(stream)
    }

    fn explain(&self, error: FrameError) -> ApiError {
        let path = self.socket.clone();
        in_a_pod(&match error {
            FrameError::Io(error) => match error.kind() {
                io::ErrorKind::PermissionDenied => ControlError::Permission { path },
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ControlError::NotRunning { path, error },
                _ => ControlError::Closed,
            },
            FrameError::Version { theirs } => ControlError::VersionSkew { theirs },
            other => ControlError::Frame(other),
        })
    }
}

/// Replaces the advice of an error, which is written for a daemon that systemd runs.
fn in_a_pod(error: &ControlError) -> ApiError {
    let mut error = error.to_api();
    let next = match Code::from_name(&error.code) {
        Some(Code::Permission) => "run this container as user 0, as overlayd.yaml does",
        Some(Code::VersionSkew | Code::BadFrame) => "use the same image for all containers of overlayd.yaml",
        _ => "see `kubectl -n overlay-system logs POD -c overlayd` for the overlayd pod of this node",
    };
    next.clone_into(&mut error.next);
    error
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::thread;

    use overlay_control::Response;

    use super::*;

    const DONE: Response = Response::Done { changed: false, notes: Vec::new() };

    /// Answers one request and stops.
    fn serve_once(socket: &Path) -> thread::JoinHandle<()> {
        let _ = std::fs::remove_file(socket);
        let listener = UnixListener::bind(socket).unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            frame::read(&mut stream, MAX_REQUEST_BYTES).unwrap();
            let reply = ReplyFrame { version: PROTOCOL_VERSION, reply: ControlReply::Ok(Box::new(DONE)) };
            frame::write(&mut stream, &reply, MAX_REPLY_BYTES).unwrap();
        })
    }

    #[tokio::test]
    async fn first_call_after_a_restart_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let daemon = DaemonClient::new(&socket);
        assert_eq!(daemon.call(Request::Status).await.unwrap_err().code, "NOT_RUNNING");
        for _ in 0..2 {
            let server = serve_once(&socket);
            assert_eq!(daemon.call(Request::Status).await, Ok(DONE));
            server.join().unwrap();
        }
    }

    #[tokio::test]
    async fn silent_daemon_times_out() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        let outcome = DaemonClient::new(&socket).call_within(Request::Status, Duration::from_millis(20)).await;
        assert_eq!(outcome.unwrap_err().code, "TIMEOUT");
    }
}
