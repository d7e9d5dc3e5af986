//! The blocking client.

pub mod last_failure;

use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::api::{Answer, ApiError, CaptureBatch, Event, Request, RequestRow, Response};
use crate::codes::Code;
use crate::frame::{
    self, ControlReply, FrameError, MAX_DEFINITION_REQUEST_BYTES, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, PROTOCOL_VERSION,
    ReplyFrame, RequestFrame,
};

/// The default timeout of a call; the daemon's own deadline is 5 s.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time without a request after which a closed connection counts as closed for idling. An earlier close is a refusal.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Nobody listens on the socket.
    #[error("cannot reach the daemon at {path}: {error}")]
    NotRunning {
        /// The socket.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// The socket may not be opened.
    #[error("no permission to open {path}")]
    Permission {
        /// The socket.
        path: PathBuf,
    },
    /// The answer did not come in time.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The daemon speaks another protocol version.
    #[error("the daemon speaks control protocol {theirs}, this program {PROTOCOL_VERSION}")]
    VersionSkew {
        /// The daemon's version.
        theirs: u32,
    },
    /// The request is larger than the daemon accepts.
    #[error("the request is too large")]
    TooLarge(usize),
    /// The answer is not a frame of this protocol.
    #[error("unreadable response: {0}")]
    Frame(FrameError),
    /// The daemon closed the connection.
    #[error("the daemon closed the connection")]
    Closed,
    /// The daemon refused.
    #[error("{}", .0.what)]
    Api(ApiError),
    /// The daemon sent an answer of the wrong kind.
    #[error("the daemon answered with `{0}`")]
    Unexpected(String),
}

impl ControlError {
    /// The error as it is shown: code, what, why, next.
    #[must_use]
    pub fn to_api(&self) -> ApiError {
        let what = self.to_string();
        let error = |code, why: String, next: &str| ApiError::new(code, what.clone(), why, next);
        match self {
            Self::NotRunning { error: cause, path } => {
                if let Some(last) = last_failure::load(path) {
                    let why = format!("it ended with error {}: {}: {}", last.code, last.what, last.why);
                    return error(Code::NotRunning, why, &format!("{}; then `systemctl restart overlayd`", last.next));
                }
                if cause.kind() == io::ErrorKind::NotFound && is_service_active(path) {
                    let why = format!("its service is active, but {} does not exist", path.display());
                    return error(
                        Code::NotRunning,
                        why,
                        "unless it is just starting, run `systemctl restart overlayd`",
                    );
                }
                let why = if cause.kind() == io::ErrorKind::NotFound {
                    format!("{} does not exist", path.display())
                } else {
                    "the socket exists, but no daemon listens on it".to_owned()
                };
                error(
                    Code::NotRunning,
                    why,
                    "start it with `systemctl start overlayd`, or give its socket with --socket PATH",
                )
            }
            Self::Permission { path } => error(
                Code::Permission,
                format!("{} is open to root and the groups overlay and overlay-admin", path.display()),
                "use sudo, or join a group: `usermod -aG overlay USER` and log in again",
            ),
            Self::Timeout(_) => error(
                Code::Timeout,
                "the daemon is busy or stopped".to_owned(),
                "try again; if it persists, `systemctl status overlayd` and its journal say more",
            ),
            Self::VersionSkew { theirs } => error(
                Code::VersionSkew,
                format!("program and daemon come from different releases ({PROTOCOL_VERSION} here, {theirs} there)"),
                "restart the daemon after an upgrade: `systemctl restart overlayd`",
            ),
            Self::TooLarge(bytes) => error(
                Code::Invalid,
                format!(
                    "it has {bytes} bytes, and the daemon takes at most {MAX_REQUEST_BYTES}, \
                     or {MAX_DEFINITION_REQUEST_BYTES} of definitions"
                ),
                "check that you gave the right file, or ask for less at once",
            ),
            Self::Frame(cause) => {
                error(Code::BadFrame, format!("{cause}"), "check that --socket names the control socket of overlayd")
            }
            Self::Closed => error(
                Code::NotRunning,
                "it stopped, or refused the connection".to_owned(),
                "`systemctl status overlayd` and its journal say more",
            ),
            Self::Api(api) => api.clone(),
            Self::Unexpected(_) => error(
                Code::BadFrame,
                "this program and the daemon are incompatible".to_owned(),
                "restart the daemon after an upgrade: `systemctl restart overlayd`",
            ),
        }
    }
}

/// Whether systemd runs the daemon that listens at this socket. It keeps a link for each active unit.
fn is_service_active(socket: &Path) -> bool {
    socket.starts_with("/run/overlay") && Path::new("/run/systemd/units/invocation:overlayd.service").is_symlink()
}

/// A request that names its answer: a type of [`call`](crate::api::call), or a plain [`Request`], which gets a [`Response`].
pub trait Call {
    /// The daemon's answer.
    type Answer: Answer;

    /// Converts it to the request that is sent.
    fn into_request(self) -> Request;
}

impl<R: RequestRow<Table: Into<Request>, Answer: Answer>> Call for R {
    type Answer = <R as RequestRow>::Answer;

    fn into_request(self) -> Request {
        self.into_variant().into()
    }
}

/// Takes the expected answer out of a response.
///
/// # Errors
/// When the response is of another kind.
pub fn answer<A: Answer>(response: Response) -> Result<A, ControlError> {
    let name = response.name();
    A::extract(response).ok_or(ControlError::Unexpected(name))
}

/// One connection to the daemon.
#[derive(Debug)]
pub struct ControlClient {
    path: PathBuf,
    stream: UnixStream,
    timeout: Duration,
    last_used: Instant,
}

impl AsFd for ControlClient {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl ControlClient {
    /// Connects to the control socket.
    ///
    /// # Errors
    /// When nobody listens or the socket may not be opened.
    pub fn connect(path: &Path) -> Result<Self, ControlError> {
        let stream = UnixStream::connect(path).map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => ControlError::Permission { path: path.to_owned() },
            _ => ControlError::NotRunning { path: path.to_owned(), error },
        })?;
        let mut client = Self { path: path.to_owned(), stream, timeout: DEFAULT_TIMEOUT, last_used: Instant::now() };
        client.set_timeout(DEFAULT_TIMEOUT)?;
        Ok(client)
    }

    /// Returns how long each read and write may take.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets how long each read and write may take.
    ///
    /// # Errors
    /// When the socket refuses it.
    pub fn set_timeout(&mut self, timeout: Duration) -> Result<(), ControlError> {
        self.timeout = timeout;
        let set = self.stream.set_read_timeout(Some(timeout)).and(self.stream.set_write_timeout(Some(timeout)));
        set.map_err(|error| ControlError::Frame(error.into()))
    }

    /// Asks and waits for the answer.
    ///
    /// # Errors
    /// When the connection fails, times out, or the daemon refuses.
    pub fn call<C: Call>(&mut self, request: C) -> Result<C::Answer, ControlError> {
        self.send(request.into_request())?;
        answer(self.receive()?)
    }

    /// Asks, and calls `on_silence` each time `interval` passes without the answer.
    ///
    /// # Errors
    /// As for [`Self::call`], and those of `on_silence`.
    pub fn call_while<C: Call>(
        &mut self,
        request: C,
        interval: Duration,
        mut on_silence: impl FnMut() -> Result<(), ControlError>,
    ) -> Result<C::Answer, ControlError> {
        self.send(request.into_request())?;
        loop {
            if let Some(response) = self.receive_within(Some(interval))? {
                return answer(response);
            }
            on_silence()?;
        }
    }

    /// The daemon closes an idle connection. It has not seen a request that could not be written, so that is sent on a new one.
    fn send(&mut self, request: Request) -> Result<(), ControlError> {
        let frame = RequestFrame { version: PROTOCOL_VERSION, request };
        let was_idle = std::mem::replace(&mut self.last_used, Instant::now()).elapsed() >= IDLE_AFTER;
        match self.write(&frame) {
            Err(ControlError::Closed) if was_idle => {
                self.stream = Self::connect(&self.path)?.stream;
                self.set_timeout(self.timeout)?;
                self.write(&frame)
            }
            other => other,
        }
    }

    fn write(&mut self, frame: &RequestFrame) -> Result<(), ControlError> {
        let max_bytes = match &frame.request {
            Request::Definition(_) | Request::Nat(_) => MAX_DEFINITION_REQUEST_BYTES,
            Request::Assess { request, .. } if matches!(**request, Request::Definition(_)) => {
                MAX_DEFINITION_REQUEST_BYTES
            }
            _ => MAX_REQUEST_BYTES,
        };

        match frame::write(&mut self.stream, frame, max_bytes) {
            Ok(()) => Ok(()),
            Err(FrameError::TooLarge(bytes)) => Err(ControlError::TooLarge(bytes)),
            Err(error) => match self.classify(error) {
                // The daemon may have said why before it closed.
                ControlError::Closed => Err(self.receive().err().unwrap_or(ControlError::Closed)),
                error => Err(error),
            },
        }
    }

    /// Waits for the next event of a stream begun with [`Request::EventsFollow`]. Blocks without limit.
    ///
    /// # Errors
    /// When the stream ends or the daemon closes it because events were read too slowly.
    pub fn next_event(&mut self) -> Result<Event, ControlError> {
        self.stream.set_read_timeout(None).map_err(|error| ControlError::Frame(error.into()))?;
        answer(self.receive()?)
    }

    /// Waits for the next packets of a stream begun with [`Request::Capture`]; `None` after `wait` without any.
    ///
    /// # Errors
    /// When the stream ends.
    pub fn next_captured(&mut self, wait: Option<Duration>) -> Result<Option<CaptureBatch>, ControlError> {
        self.receive_within(wait)?.map(|response| Ok(*answer::<Box<CaptureBatch>>(response)?)).transpose()
    }

    /// Receives an answer; `None` if none begins within `wait`.
    fn receive_within(&mut self, wait: Option<Duration>) -> Result<Option<Response>, ControlError> {
        self.stream.set_read_timeout(wait).map_err(|error| ControlError::Frame(error.into()))?;
        let mut first = Vec::new();
        if let Err(error) = (&self.stream).take(1).read_to_end(&mut first) {
            return match self.classify(error.into()) {
                ControlError::Timeout(_) => Ok(None),
                error => Err(error),
            };
        }
        // A frame that has begun is read whole: its remainder would be mistaken for the next one.
        self.set_timeout(self.timeout)?;
        self.receive_after(&first).map(Some)
    }

    fn receive(&mut self) -> Result<Response, ControlError> {
        self.receive_after(&[])
    }

    /// Receives an answer whose first bytes have been read.
    fn receive_after(&mut self, begun: &[u8]) -> Result<Response, ControlError> {
        let mut stream = begun.chain(&self.stream);
        let body = frame::read(&mut stream, MAX_REPLY_BYTES).map_err(|error| self.classify(error))?;
        let body = body.ok_or(ControlError::Closed)?;
        let reply: ReplyFrame = frame::decode(&body).map_err(|error| self.classify(error))?;
        match reply.reply {
            ControlReply::Ok(response) => Ok(*response),
            ControlReply::Error(error) => Err(ControlError::Api(error)),
        }
    }

    fn classify(&self, error: FrameError) -> ControlError {
        match error {
            FrameError::Io(error) => match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => ControlError::Timeout(self.timeout),
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => ControlError::Closed,
                _ => ControlError::Frame(error.into()),
            },
            FrameError::Version { theirs } => ControlError::VersionSkew { theirs },
            other => ControlError::Frame(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::thread;

    use super::*;

    #[test]
    fn typed_call_sends_the_json_of_its_variant_and_takes_only_its_own_answer() {
        let (ours, mut theirs) = UnixStream::pair().expect("two ends");
        let mut client =
            ControlClient { path: PathBuf::new(), stream: ours, timeout: DEFAULT_TIMEOUT, last_used: Instant::now() };
        let mut check = |json: &str| {
            let reply = ControlReply::Ok(serde_json::from_str(json).expect("a response"));
            frame::write(&mut theirs, &ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES).expect("sent");
            let outcome = client.call(crate::api::call::ipam::Check { fix: true });
            let sent = frame::read(&mut theirs, MAX_REQUEST_BYTES).expect("a frame").expect("still open");
            assert!(String::from_utf8_lossy(&sent).contains(r#""ipam":{"check":{"fix":true}}"#));
            outcome.map_err(|error| error.to_string())
        };
        assert_eq!(check(r#"{"ipam":{"findings":[]}}"#), Ok(Vec::new()));
        assert!(check(r#"{"ipam":{"usage":[]}}"#).is_err());
        assert_eq!(check(r#"{"ping_started":{"id":1}}"#), Err("the daemon answered with `ping_started`".to_owned()));
    }

    #[test]
    fn request_on_a_connection_that_was_closed_for_idling_is_sent_on_a_new_one() {
        let path = std::env::temp_dir().join(format!("overlay-idle-{}", std::process::id()));
        let listener = std::os::unix::net::UnixListener::bind(&path).expect("a socket");
        let mut client = ControlClient::connect(&path).expect("a connection");
        drop(listener.accept());
        let refused = client.send(Request::Status);
        client.last_used -= IDLE_AFTER;
        let sent = client.send(Request::Status);
        std::fs::remove_file(&path).expect("the socket");

        assert!(matches!(refused, Err(ControlError::Closed)));
        sent.expect("it is sent");
        let (mut second, _) = listener.accept().expect("another connection");
        assert!(frame::read(&mut second, MAX_REQUEST_BYTES).expect("a frame").is_some());
    }

    #[test]
    fn packets_that_arrive_in_pieces_are_read_whole() {
        let wait = Duration::from_millis(2);
        let (ours, mut theirs) = UnixStream::pair().expect("two ends");
        let mut client =
            ControlClient { path: PathBuf::new(), stream: ours, timeout: DEFAULT_TIMEOUT, last_used: Instant::now() };
        assert_eq!(client.next_captured(Some(wait)).expect("nothing yet"), None);
        let sent = CaptureBatch { packets: Vec::new(), lost: 7 };
        let reply = ControlReply::Ok(Box::new(Response::Captured(Box::new(sent.clone()))));
        let frame = frame::encode(&ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES).expect("a frame");
        let writer = thread::spawn(move || {
            for chunk in frame.chunks(frame.len() / 3) {
                theirs.write_all(chunk).expect("somebody reads");
                // Longer than is waited for a frame to begin.
                thread::sleep(wait * 10);
            }
        });
        let read = loop {
            if let Some(captured) = client.next_captured(Some(wait)).expect("whole frames") {
                break captured;
            }
        };
        assert_eq!(read, sent);
        writer.join().expect("all was written");
    }
}
