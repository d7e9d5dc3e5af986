//! The server of the control socket: it accepts connections, checks each caller's rights, and passes requests to the handler.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{
    ApiError, CaptureBatch, CaptureRequest, Event, MAX_POD_WAIT, MeshProxyRequest, MeshRequest, ProxyRequest, Request,
    Response, SiteRequest,
};
use overlay_control::codes::Code;
use overlay_control::frame::{
    self, ControlReply, FrameError, HEADER_BYTES, MAX_DEFINITION_REQUEST_BYTES, MAX_REPLY_BYTES, MAX_REQUEST_BYTES,
    PROTOCOL_VERSION, ReplyFrame,
};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

use super::access::{AccessControl, AccessLevel, PeerCredentials};
use super::limits::{ConnectionLimits, too_many_writers};
use super::loopback;
use super::socket_file::{self, BindError};
use crate::net::quota::QuotaPermit;
use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};

/// Timeout for each step of a request: receiving it, handling it, and sending each part of the response.
pub(super) const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for `doctor`, which queries a peer for up to 10 s and runs system commands.
const DOCTOR_DEADLINE: Duration = Duration::from_secs(25);
/// Timeout for changes, which must not be abandoned halfway just because the host is busy, and for the steps of an attachment.
/// Those queue behind each other when an engine starts all its containers.
const CHANGE_DEADLINE: Duration = Duration::from_secs(60);
/// Grace period for running requests when the server stops.
const DRAIN_DEADLINE: Duration = Duration::from_secs(2);
const IDLE_DEADLINE: Duration = Duration::from_secs(60);
/// How long to wait after a failed accept (out of descriptors, say), so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The handler of control requests.
pub(crate) trait RequestHandler: Send + Sync + 'static {
    type Batches: CaptureBatches;

    /// Answers one request; the caller's right to make it has been checked.
    fn handle(
        &self,
        caller: PeerCredentials,
        request: Request,
    ) -> impl Future<Output = Result<Response, ApiError>> + Send;

    /// Subscribes to future events.
    fn events(&self) -> broadcast::Receiver<Event>;

    /// Starts a capture, which runs until the result is dropped.
    fn capture(&self, request: &CaptureRequest) -> impl Future<Output = Result<Self::Batches, ApiError>> + Send;
}

/// The captures of a backend that has none.
pub(crate) enum NoCapture {}

impl CaptureBatches for NoCapture {
    async fn next(&mut self) -> CaptureBatch {
        match *self {}
    }
}

/// Packets of a capture, batch by batch.
pub(crate) trait CaptureBatches: Send {
    fn next(&mut self) -> impl Future<Output = CaptureBatch> + Send;
}

/// The open socket.
#[derive(Debug)]
pub(crate) struct ControlServer {
    listener: UnixListener,
    access: AccessControl,
    limits: ConnectionLimits,
    /// Connections that were between two requests at a gentle halt. The next backend serves them, in this process or in a successor.
    pub(crate) idle: Mutex<Vec<OwnedFd>>,
    /// The number of requests that are being answered.
    running: watch::Sender<usize>,
}

impl ControlServer {
    /// Opens the socket; see [`socket_file::bind`]. Needs a tokio runtime.
    ///
    /// # Errors
    /// When another daemon answers there or the system refuses.
    pub(crate) fn bind(path: &Path, access: AccessControl, descriptors: &DescriptorStore) -> Result<Self, BindError> {
        let listener = descriptors.listen_at(path, DescriptorLifetime::Daemon, || socket_file::bind(path, &access))?;
        let listener =
            UnixListener::from_std(listener).map_err(|error| BindError::Io { path: path.to_owned(), error })?;
        Ok(Self {
            listener,
            access,
            limits: ConnectionLimits::new(),
            idle: Mutex::default(),
            running: watch::Sender::new(0),
        })
    }

    /// Waits for a moment without requests. One may depend on another, as a new pod's does on the agent's tables.
    pub(crate) async fn wait_until_idle(&self) {
        let _ = self.running.subscribe().wait_for(|running| *running == 0).await;
    }

    async fn accept(&self) -> io::Result<UnixStream> {
        let idle = self.idle.lock().pop();
        match idle {
            Some(fd) => UnixStream::from_std(fd.into()),
            None => Ok(self.listener.accept().await?.0),
        }
    }

    /// Serves until it is halted, and then finishes the running requests. The socket stays open for the next backend.
    pub(crate) async fn run<B: RequestHandler>(
        self: Arc<Self>,
        backend: Arc<B>,
        shutdown: watch::Receiver<ShutdownMode>,
    ) {
        // Clients are told the process that last called `listen`, and the plugins look whether that is busy. It may be a predecessor.
        let _ = socket2::SockRef::from(&self.listener).listen(i32::MAX);
        let mut connections = tokio::task::JoinSet::new();
        let how = loop {
            let accepted = tokio::select! {
                biased;
                how = wait_for_shutdown(&shutdown) => break how,
                Some(_) = connections.join_next() => continue,
                accepted = self.accept() => accepted,
            };
            let stream = match accepted {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "control socket cannot accept");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let entered = stream.peer_cred().map(|user| {
                let caller = PeerCredentials { uid: user.uid(), gid: user.gid(), pid: user.pid() };
                let right = self.access.right(caller);
                if right == AccessLevel::None {
                    return Err(forbidden("open to root and the groups overlay and overlay-admin"));
                }
                Ok((caller, right, self.limits.take(caller.uid, right)?))
            });
            let (caller, right, slot) = match entered {
                Ok(Ok(entered)) => entered,
                Ok(Err(refusal)) => {
                    refuse_at_once(&stream, &refusal);
                    continue;
                }
                Err(error) => {
                    tracing::debug!(%error, "a control connection has no peer credentials");
                    continue;
                }
            };
            let (server, backend, shutdown) = (Arc::clone(&self), Arc::clone(&backend), shutdown.clone());
            connections.spawn(async move {
                let _slot = slot;
                if let Err(error) = serve(&server, stream, &*backend, (caller, right), &shutdown).await {
                    tracing::debug!(%error, "control connection ended");
                }
            });
        };
        // Dropping the set aborts the connections that are still running.
        let deadline = if how == ShutdownMode::Graceful { CHANGE_DEADLINE } else { DRAIN_DEADLINE };
        let _ = timeout(deadline, async { while connections.join_next().await.is_some() {} }).await;
    }
}

/// Counts a request as running until it is dropped.
struct InFlightGuard<'a>(&'a watch::Sender<usize>);

impl<'a> InFlightGuard<'a> {
    fn count(running: &'a watch::Sender<usize>) -> Self {
        running.send_modify(|count| *count += 1);
        Self(running)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Serves one connection until it ends.
async fn serve<B: RequestHandler>(
    server: &ControlServer,
    mut stream: UnixStream,
    backend: &B,
    (caller, right): (PeerCredentials, AccessLevel),
    shutdown: &watch::Receiver<ShutdownMode>,
) -> Result<(), FrameError> {
    loop {
        let mut header = [0; HEADER_BYTES];
        let have = tokio::select! {
            biased;
            how = wait_for_shutdown(shutdown) => {
                if how == ShutdownMode::Graceful {
                    server.idle.lock().push(stream.into_std()?.into());
                }
                return Ok(());
            }
            read = timeout(IDLE_DEADLINE, stream.read(&mut header)) => match read {
                Err(_) | Ok(Ok(0)) => return Ok(()),
                Ok(have) => have?,
            },
        };
        let (request, _large_slot) = match receive(&mut stream, &header[..have], &server.limits, caller, right).await {
            Ok(ReceivedFrame::Request { request, slot }) => (*request, slot),
            Ok(ReceivedFrame::OverQuota(refusal)) => return send(&mut stream, ControlReply::Error(refusal)).await,
            Err(error) => {
                // The stream cannot be trusted to be at a frame boundary any more: say why, then close.
                if let Some(answer) = explain(&error) {
                    send(&mut stream, ControlReply::Error(answer)).await?;
                }
                return Err(error);
            }
        };
        if let Some(why) = right.refusal(&request) {
            send(&mut stream, ControlReply::Error(forbidden(why))).await?;
            continue;
        }
        // These wait all the time, so a take-over does not wait for them. Their callers connect again.
        if matches!(
            request,
            Request::Proxy(ProxyRequest::Watch { .. })
                | Request::MeshProxy(MeshProxyRequest::Watch { .. })
                | Request::Site(SiteRequest::Tap { .. })
                | Request::Mesh(MeshRequest::Tap { .. })
        ) {
            let answer = tokio::select! {
                _ = wait_for_shutdown(shutdown) => return Ok(()),
                answer = backend.handle(caller, request) => answer,
            };
            let reply = answer.map_or_else(ControlReply::Error, |response| ControlReply::Ok(Box::new(response)));
            send(&mut stream, reply).await?;
            continue;
        }
        if let Request::Proxy(ProxyRequest::Connect { address }) = request {
            let permission = backend.handle(caller, request).await;
            connect_proxy(&mut stream, address, permission).await?;
            continue;
        }
        if request == Request::EventsFollow {
            let events = backend.events();
            return tokio::select! {
                _ = wait_for_shutdown(shutdown) => Ok(()),
                followed = stream_events(&mut stream, events) => followed,
            };
        }
        if let Request::Capture(request) = &request {
            let batches = match backend.capture(request).await {
                Ok(batches) => batches,
                Err(error) => {
                    send(&mut stream, ControlReply::Error(error)).await?;
                    continue;
                }
            };
            return tokio::select! {
                _ = wait_for_shutdown(shutdown) => Ok(()),
                captured = capture(&mut stream, batches) => captured,
            };
        }

        let mut permit = None;
        if request.writes_definitions() {
            let admission = tokio::select! {
                biased;
                admission = server.limits.admit_writer(caller.uid) => admission,
                _ = wait_for_shutdown(shutdown) => Err(too_many_writers()),
            };
            match admission {
                Ok(granted) => permit = Some(granted),
                Err(refusal) => return send(&mut stream, ControlReply::Error(refusal)).await,
            }
        }

        let running = InFlightGuard::count(&server.running);
        let reply = answer_in_time(backend, caller, request).await;
        drop(running);
        drop(permit);
        send(&mut stream, reply).await?;
    }
}

/// Gives the proxy a connection to loopback, if the backend has permitted that.
async fn connect_proxy(
    stream: &mut UnixStream,
    address: SocketAddr,
    permission: Result<Response, ApiError>,
) -> Result<(), FrameError> {
    let (response, socket) = match permission.and_then(|response| Ok((response, loopback::connect(address)?))) {
        Ok(opened) => opened,
        Err(refusal) => return send(stream, ControlReply::Error(refusal)).await,
    };

    send(stream, ControlReply::Ok(Box::new(response))).await?;
    timeout(REQUEST_DEADLINE, loopback::pass(stream, socket)).await.map_err(io::Error::from)??;
    Ok(())
}

async fn answer_in_time(backend: &impl RequestHandler, caller: PeerCredentials, request: Request) -> ControlReply {
    let deadline = deadline_of(&request);
    let caveat = if request.is_change() { "; the request may have been carried out" } else { "" };

    match timeout(deadline, backend.handle(caller, request)).await {
        Ok(Ok(response)) => ControlReply::Ok(Box::new(response)),
        Ok(Err(error)) => ControlReply::Error(error),
        Err(_) => ControlReply::Error(ApiError::new(
            Code::Timeout,
            format!("no answer within {} s{caveat}", deadline.as_secs()),
            "the daemon is busy with something that takes longer",
            "try again; if it persists, read the daemon's journal",
        )),
    }
}

fn deadline_of(request: &Request) -> Duration {
    match request {
        _ if request.writes_definitions() => CHANGE_DEADLINE,
        Request::Doctor { .. } => DOCTOR_DEADLINE,
        Request::Membership(request) if request.is_slow() => DOCTOR_DEADLINE,
        Request::EndpointPrepare(_) => CHANGE_DEADLINE + MAX_POD_WAIT,
        _ if request.is_change() => CHANGE_DEADLINE,
        Request::EndpointList
        | Request::ContainerList
        | Request::Exposure(_)
        | Request::Assess { .. }
        | Request::AddressList
        | Request::Engine(_)
        | Request::Dns(_)
        | Request::Nat(_)
        | Request::Site(_)
        | Request::Network(_)
        | Request::Definition(_)
        | Request::Limit(_) => CHANGE_DEADLINE,
        _ => REQUEST_DEADLINE,
    }
}

/// Sends events until the caller goes away or falls behind.
async fn stream_events(stream: &mut UnixStream, mut events: broadcast::Receiver<Event>) -> Result<(), FrameError> {
    let begun = Response::Done { changed: false, notes: Vec::new() };
    send(stream, ControlReply::Ok(Box::new(begun))).await?;
    loop {
        let mut byte = [0; 1];
        let event = tokio::select! {
            event = events.recv() => event,
            // A follower has nothing more to say: anything read here is the end of the connection.
            _ = stream.read(&mut byte) => return Ok(()),
        };
        match event {
            Ok(event) => send(stream, ControlReply::Ok(Box::new(Response::Event(event)))).await?,
            Err(broadcast::error::RecvError::Closed) => return Ok(()),
            Err(broadcast::error::RecvError::Lagged(lost)) => {
                let error = ApiError::new(
                    Code::Lagged,
                    format!("{lost} events were lost"),
                    "this watcher reads more slowly than events come",
                    "start again and read faster",
                );
                return send(stream, ControlReply::Error(error)).await;
            }
        }
    }
}

/// Sends captured packets until the caller goes away. One that reads slowly loses packets in the ring, which counts them.
async fn capture(stream: &mut UnixStream, mut batches: impl CaptureBatches) -> Result<(), FrameError> {
    let begun = Response::Done { changed: false, notes: Vec::new() };
    send(stream, ControlReply::Ok(Box::new(begun))).await?;
    loop {
        let mut byte = [0; 1];
        let captured = tokio::select! {
            captured = batches.next() => captured,
            _ = stream.read(&mut byte) => return Ok(()),
        };
        send(stream, ControlReply::Ok(Box::new(Response::Captured(Box::new(captured))))).await?;
    }
}

/// The result of reading a frame.
enum ReceivedFrame {
    /// A request. A large one keeps its slot until it has been answered.
    Request { request: Box<Request>, slot: Option<QuotaPermit<u32>> },
    /// The refusal of a large request whose body was not read.
    OverQuota(ApiError),
}

/// Receives the rest of a request whose header has `begun`.
async fn receive(
    stream: &mut UnixStream,
    begun: &[u8],
    limits: &ConnectionLimits,
    caller: PeerCredentials,
    right: AccessLevel,
) -> Result<ReceivedFrame, FrameError> {
    let rest = async {
        let mut header = [0; HEADER_BYTES];
        begun.chain(&mut *stream).read_exact(&mut header).await.map_err(truncated)?;
        let max_bytes = if right >= AccessLevel::Read { MAX_DEFINITION_REQUEST_BYTES } else { MAX_REQUEST_BYTES };
        let length = frame::body_len(header, max_bytes)?;

        let mut slot = None;
        if length > MAX_REQUEST_BYTES {
            match limits.admit_large_request(caller.uid, right) {
                Ok(granted) => slot = Some(granted),
                Err(refusal) => return Ok(ReceivedFrame::OverQuota(refusal)),
            }
        }

        // The buffer grows as data arrives, so a header alone cannot force a large allocation.
        let mut body = Vec::new();
        (&mut *stream).take(length as u64).read_to_end(&mut body).await?;
        if body.len() < length {
            return Err(FrameError::Truncated);
        }
        let request = Box::new(frame::decode_request(&body)?);
        Ok(ReceivedFrame::Request { request, slot })
    };
    timeout(REQUEST_DEADLINE, rest).await.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
}

fn truncated(error: io::Error) -> FrameError {
    if error.kind() == io::ErrorKind::UnexpectedEof { FrameError::Truncated } else { error.into() }
}

async fn send(stream: &mut UnixStream, reply: ControlReply) -> Result<(), FrameError> {
    let frame = match frame_of(reply) {
        Err(FrameError::TooLarge(length)) => frame_of(ControlReply::Error(ApiError::new(
            Code::Unsupported,
            format!("the response has {length} bytes, more than the limit of {MAX_REPLY_BYTES}"),
            "there are too many objects for one response",
            "ask for less, as with a selector or a limit",
        )))?,
        other => other?,
    };
    Ok(write_while_read(stream, &frame).await?)
}

/// Gives up only when the caller stops reading.
///
/// A deadline for the whole response would also count the time in which the daemon itself is busy. A large change has a large
/// response, and applying it keeps the daemon busy just then.
async fn write_while_read(stream: &mut (impl AsyncWrite + Unpin), mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        let written = timeout(REQUEST_DEADLINE, stream.write(rest)).await??;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        rest = &rest[written..];
    }
    Ok(())
}

fn frame_of(reply: ControlReply) -> Result<Vec<u8>, FrameError> {
    frame::encode(&ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES)
}

/// Sends a refusal without waiting for the caller to read it.
fn refuse_at_once(stream: &UnixStream, error: &ApiError) {
    if let Ok(frame) = frame_of(ControlReply::Error(error.clone())) {
        // A fresh socket's buffer holds this frame; if not, the caller sees the connection close.
        // tokio would not write before it has seen that the socket is ready.
        let _ = socket2::SockRef::from(stream).send(&frame);
    }
}

fn forbidden(why: &str) -> ApiError {
    ApiError::new(
        Code::Permission,
        "not permitted",
        why,
        "use sudo; or run `groupadd -f --system overlay-admin` and `usermod -aG overlay,overlay-admin USER` as root, \
         and log in again",
    )
}

/// The error response for a refused frame; `None` if the stream itself is broken.
fn explain(error: &FrameError) -> Option<ApiError> {
    match error {
        FrameError::Version { theirs } => Some(ApiError::new(
            Code::VersionSkew,
            format!("the program speaks control protocol {theirs}, the daemon {PROTOCOL_VERSION}"),
            "program and daemon come from different releases",
            "use the overlayctl that came with the daemon, or restart the daemon after an upgrade",
        )),
        FrameError::TooLarge(_) | FrameError::Json(_) => Some(ApiError::new(
            Code::BadFrame,
            "unreadable request",
            error.to_string(),
            "use the overlayctl that came with the daemon",
        )),
        FrameError::Io(error) if error.kind() == io::ErrorKind::TimedOut => Some(ApiError::new(
            Code::Timeout,
            "the request did not arrive in time",
            format!("a request must arrive within {} s once begun", REQUEST_DEADLINE.as_secs()),
            "send the whole request at once",
        )),
        FrameError::Io(_) | FrameError::Truncated => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn response_outlasts_the_deadline_only_while_the_caller_reads() {
        let (mut daemon, mut caller) = tokio::io::duplex(4);
        let read_slowly = async {
            for _ in 0..3 {
                tokio::time::sleep(REQUEST_DEADLINE * 3 / 4).await;
                caller.read_u32().await.unwrap();
            }
        };
        let (written, ()) = tokio::join!(write_while_read(&mut daemon, &[0; 16]), read_slowly);
        written.unwrap();

        let unread = write_while_read(&mut daemon, &[0; 16]).await;
        assert_eq!(unread.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn advice_makes_the_group_before_it_adds_a_user() {
        let next = super::forbidden("").next;
        assert!(next.split_once("usermod").is_some_and(|(before, _)| before.contains("groupadd")), "{next}");
    }
}
