//! The server of the socket that `wg` talks to.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::ShellWord;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::WgDevice;
use super::request::UapiRequest;
use crate::control_socket::socket_file::{BindError, bind_private};
use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};

/// Connections at a time; more are closed at once.
const MAX_CONNECTIONS: usize = 16;
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Timeout for each step of a request: receiving it, handling it, and sending the response.
const DEADLINE: Duration = Duration::from_secs(5);
/// Grace period for running requests when the server stops.
const DRAIN_DEADLINE: Duration = Duration::from_secs(1);
/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The open socket.
#[derive(Debug)]
pub(crate) struct UapiServer {
    listener: UnixListener,
}

impl UapiServer {
    /// Opens the socket with mode 0600; one that nobody listens on any more is replaced. Needs a tokio runtime.
    ///
    /// # Errors
    /// With the problem to show: the daemon works without this socket.
    pub(crate) fn bind(path: &Path, descriptors: &DescriptorStore) -> Result<Self, Problem> {
        Self::open(path, descriptors).map_err(|error| Problem {
            code: ProblemCode::UapiSocket.into(),
            what: format!("the socket {} for the wg tools cannot be opened", path.display()),
            why: error.to_string(),
            next: "see that no other program uses it and that overlayd may write there, then restart overlayd; \
                   overlayctl works all the same"
                .to_owned(),
        })
    }

    fn open(path: &Path, descriptors: &DescriptorStore) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
        }
        let listener = descriptors.listen_at(path, DescriptorLifetime::Member, || bind_private(path)).map_err(
            |error| match error {
                BindError::InUse(_) => io::ErrorKind::AddrInUse.into(),
                BindError::NotASocket(_) => io::ErrorKind::AlreadyExists.into(),
                BindError::Io { error, .. } => error,
            },
        )?;
        Ok(Self { listener: UnixListener::from_std(listener)? })
    }

    /// Serves until `stop` turns true or its sender goes away; open connections get a moment to finish.
    pub(crate) async fn run(self, api: Arc<WgDevice>, mut stop: watch::Receiver<bool>) {
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut connections = tokio::task::JoinSet::new();
        loop {
            let accepted = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                Some(_) = connections.join_next() => continue,
                accepted = self.listener.accept() => accepted,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "wg socket cannot accept");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else { continue };
            let api = Arc::clone(&api);
            connections.spawn(async move {
                let _slot = slot;
                if let Err(error) = serve(stream, api).await {
                    tracing::debug!(%error, "wg connection ended");
                }
            });
        }
        let _ = timeout(DRAIN_DEADLINE, async { while connections.join_next().await.is_some() {} }).await;
    }
}

/// A problem if everybody, or the group `readers`, may write to the socket directory. `wg` does not authenticate the listener, so
/// anyone who replaces our socket gets the keys.
pub(super) fn exposure(directory: &Path, readers: Option<u32>) -> Option<Problem> {
    let metadata = fs::metadata(directory).ok()?;
    let by_group = metadata.mode() & 0o020 != 0 && Some(metadata.gid()) == readers;
    let who = match metadata.mode() & 0o002 != 0 {
        true => "every user of this host",
        false if by_group => "the group overlay, which is read-only,",
        false => return None,
    };
    let directory = directory.display();
    Some(Problem {
        code: ProblemCode::UapiExposed.into(),
        what: format!("others may read the keys that `wg` sets: {directory} is open to them"),
        why: format!("{who} may write there, and so listen in the place of a WireGuard program"),
        next: format!(
            "`chown overlay:root {} && chmod 775 {}` as root, and install the unit overlayd.service of this release",
            ShellWord(&directory),
            ShellWord(&directory)
        ),
    })
}

/// Answers requests until the caller closes.
async fn serve(mut stream: UnixStream, api: Arc<WgDevice>) -> io::Result<()> {
    let root = stream.peer_cred()?.uid() == 0;
    loop {
        let request = match timeout(DEADLINE, receive(&mut stream)).await {
            Ok(Ok(Some(request))) => request,
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(error)) if error.kind() == io::ErrorKind::FileTooLarge => {
                return send(&mut stream, errno(-libc::E2BIG).as_bytes()).await;
            }
            Ok(Err(error)) => return Err(error),
            Err(_) => return send(&mut stream, errno(-libc::ETIMEDOUT).as_bytes()).await,
        };
        let answer = match UapiRequest::parse(&request) {
            Ok(UapiRequest::Get) => api.uapi_device(root).emit(),
            // `wg` expects the number of a failed change to be negative, as wireguard-go gives it.
            Ok(UapiRequest::Set(set)) => {
                // A task of its own: a caller that goes away does not cut a change in half.
                let api = Arc::clone(&api);
                let change = tokio::spawn(async move { api.uapi_set(&set).await });
                match timeout(DEADLINE, change).await {
                    Ok(Ok(number)) => errno(-number),
                    Ok(Err(_)) => errno(-libc::EIO),
                    Err(_) => errno(-libc::ETIMEDOUT),
                }
            }
            Err(error) => {
                tracing::warn!(cause = %error, "a request of the wg tools is refused");
                let sign = if request.starts_with(b"get=") { 1 } else { -1 };
                errno(sign * error.errno())
            }
        };
        send(&mut stream, answer.as_bytes()).await?;
    }
}

/// Reads a request including its final empty line; `None` if the caller closed before sending one.
async fn receive(stream: &mut UnixStream) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    let mut request = Zeroizing::new(Vec::new());
    let mut chunk = Zeroizing::new([0; 4096]);
    loop {
        let have = stream.read(chunk.as_mut()).await?;
        if have == 0 {
            // Cut off: it goes to the parser, which refuses it.
            return Ok((!request.is_empty()).then_some(request));
        }
        let from = request.len().saturating_sub(1);
        request.extend_from_slice(chunk.get(..have).unwrap_or_default());
        if request.len() > MAX_REQUEST_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let end = request.get(from..).unwrap_or_default().windows(2).position(|pair| pair == b"\n\n");
        if let Some(end) = end {
            // Discard the rest: callers wait for the response before they send another request.
            request.truncate(from + end + 2);
            return Ok(Some(request));
        }
    }
}

async fn send(stream: &mut UnixStream, answer: &[u8]) -> io::Result<()> {
    timeout(DEADLINE, stream.write_all(answer)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn errno(number: i32) -> Zeroizing<String> {
    Zeroizing::new(format!("errno={number}\n\n"))
}
