//! A fake daemon for tests, which gives canned answers and reports the requests that it receives.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::mpsc;

use overlay_control::api::{ApiError, Request, Response};
use overlay_control::{Code, frame};

/// Serves until the test ends, refusing requests that have no answer. Each request is reported before it is answered.
pub(crate) fn daemon(
    socket: &Path,
    answer: impl Fn(&Request) -> Option<Response> + Send + 'static,
) -> mpsc::Receiver<Request> {
    let listener = UnixListener::bind(socket).unwrap();
    let (tell, asked) = mpsc::channel();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            while let Ok(Some(body)) = frame::read(&mut stream, frame::MAX_REQUEST_BYTES) {
                let request = frame::decode::<frame::RequestFrame>(&body).unwrap().request;
                let reply = match answer(&request) {
                    Some(response) => frame::ControlReply::Ok(Box::new(response)),
                    None => {
                        frame::ControlReply::Error(ApiError::new(Code::Internal, "refused", "it is a test", "nothing"))
                    }
                };
                let _ = tell.send(request);
                let reply = frame::ReplyFrame { version: frame::PROTOCOL_VERSION, reply };
                let _ = frame::write(&mut stream, &reply, frame::MAX_REPLY_BYTES);
            }
        }
    });
    asked
}
