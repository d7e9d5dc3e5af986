//! A daemon made of canned answers.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::thread;

use overlay_control::api::AssessedResponse;
use overlay_control::api::{ApiError, Request, Response};
use overlay_control::codes::Code;
use overlay_control::frame::{self, ControlReply, PROTOCOL_VERSION, ReplyFrame, RequestFrame};

/// Answers requests on a socket in a directory of its own until dropped.
pub(crate) struct Daemon {
    pub(crate) socket: PathBuf,
    _directory: tempfile::TempDir,
}

/// The answer to a request. Without any response, the connection is closed.
pub(crate) type Answer = Result<Vec<Response>, ApiError>;

impl Daemon {
    /// A daemon that answers with `answer` and says it speaks `version`.
    pub(crate) fn new(version: u32, answer: impl Fn(&Request) -> Answer + Send + 'static) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("overlayd.sock");
        let listener = UnixListener::bind(&socket).expect("the socket is free");
        // Ends with the process: the listener has no other way to wake up, and tests are short.
        thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                while let Ok(Some(body)) = frame::read(&mut stream, frame::MAX_DEFINITION_REQUEST_BYTES) {
                    let Ok(asked) = frame::decode::<RequestFrame>(&body) else { break };
                    let replies = match assessed(&asked.request, &answer) {
                        Ok(responses) => {
                            responses.into_iter().map(|response| ControlReply::Ok(Box::new(response))).collect()
                        }
                        Err(error) => vec![ControlReply::Error(error)],
                    };
                    let closes = match replies.first() {
                        Some(ControlReply::Error(error)) => {
                            error.code == Code::BadFrame.name() || *error == no_capacity()
                        }
                        Some(ControlReply::Ok(_)) => false,
                        None => true,
                    };
                    for reply in replies {
                        let bytes =
                            frame::encode(&ReplyFrame { version, reply }, frame::MAX_REPLY_BYTES).expect("a frame");
                        if stream.write_all(&bytes).is_err() {
                            break;
                        }
                    }
                    if closes {
                        break;
                    }
                }
            }
        });
        Self { socket, _directory: directory }
    }

    /// A daemon of this release.
    pub(crate) fn current(answer: impl Fn(&Request) -> Answer + Send + 'static) -> Self {
        Self::new(PROTOCOL_VERSION, answer)
    }

    /// Runs `overlayctl` against this daemon.
    pub(crate) fn ctl(&self, arguments: &[&str]) -> Output {
        ctl(&self.socket, arguments)
    }
}

/// Answers a request, which opens nothing if it asks about that.
fn assessed(request: &Request, answer: &impl Fn(&Request) -> Answer) -> Answer {
    let Request::Assess { request, .. } = request else { return answer(request) };
    let wrap = |response| {
        Response::Assessed(Box::new(AssessedResponse {
            response,
            exposure: Default::default(),
            shortfalls: Vec::new(),
        }))
    };
    Ok(answer(request)?.into_iter().map(wrap).collect())
}

/// The refusal of a daemon that has too many callers. It closes the connection afterwards.
pub(crate) fn no_capacity() -> ApiError {
    ApiError::new(Code::Busy, "too many connections are open", "", "")
}

/// Runs `overlayctl` with a socket.
pub(crate) fn ctl(socket: &std::path::Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_overlayctl"))
        .env("OVERLAY_SOCKET", socket)
        .args(arguments)
        .output()
        .expect("overlayctl runs")
}

/// The exit code.
pub(crate) fn code(output: &Output) -> i32 {
    output.status.code().expect("not killed")
}

/// Standard error as text.
pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("text")
}

/// Standard output as text.
pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("text")
}
