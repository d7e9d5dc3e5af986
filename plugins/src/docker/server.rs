//! HTTP over a unix socket: one POST per call, bounded in size, number and time.
//!
//! Calls limit their own wait for the daemon. Work that outlasts even the longest wait continues, but its answer is
//! discarded; the next comparison finds whatever it created.

use std::convert::Infallible;
use std::io;
use std::os::unix::net::UnixListener as StdListener;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use super::driver::{BOOT_WAIT, DockerDriver};
use super::firewall;
use super::refusal::CallRefusal;
use crate::daemon::timeouts::LONGEST_WAIT;

/// The media type of dockerd's plugin protocol.
const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// The longest call read, in bytes. dockerd lists each port of a published range, in about 100 bytes.
const MAX_CALL_BYTES: usize = 16 << 20;
/// The limit on concurrent connections. dockerd opens one per call in progress.
const MAX_CONNECTIONS: usize = 256;
/// The time limit for answering a call.
const ANSWER_TIMEOUT: Duration = BOOT_WAIT.saturating_add(LONGEST_WAIT);
/// How long a call may take to arrive.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until the process ends.
///
/// # Errors
/// When the socket cannot be used.
pub(super) async fn run(listener: StdListener, driver: Arc<DockerDriver>) -> io::Result<Infallible> {
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { continue };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                eprintln!("a connection could not be accepted: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let driver = Arc::clone(&driver);
        tokio::spawn(async move {
            let service = service_fn(move |request| answer(request, Arc::clone(&driver)));
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(60));
            // A peer that goes away is not an error of ours.
            let _ = http.serve_connection(TokioIo::new(stream), service).await;
            drop(permit);
        });
    }
}

async fn answer(request: Request<Incoming>, driver: Arc<DockerDriver>) -> Result<Response<Full<Bytes>>, Infallible> {
    let answered = tokio::time::timeout(ANSWER_TIMEOUT, take(request, driver)).await;
    let result = answered.unwrap_or_else(|_| {
        Err(CallRefusal::new(
            "overlayd: no answer in time; the daemon or the disk hangs: see `systemctl status overlayd`",
        ))
    });
    let (status, value) = match result {
        Ok(value) => (StatusCode::OK, value),
        // Network drivers use `Err` and IPAM drivers use `Error`; dockerd ignores the other one.
        Err(refusal) => {
            let status = if refusal.unreadable { StatusCode::BAD_REQUEST } else { StatusCode::OK };
            (status, json!({ "Err": refusal.to_string(), "Error": refusal.to_string() }))
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(value.to_string())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static(MEDIA_TYPE));
    Ok(response)
}

async fn take(request: Request<Incoming>, driver: Arc<DockerDriver>) -> Result<Value, CallRefusal> {
    if request.method() != Method::POST {
        return Err(CallRefusal::unreadable("calls are POST requests"));
    }
    let path = request.uri().path().to_owned();
    let arriving = Limited::new(request.into_body(), MAX_CALL_BYTES).collect();
    let body = tokio::time::timeout(READ_TIMEOUT, arriving).await.map_err(CallRefusal::unreadable)?;
    let body = body.map_err(CallRefusal::unreadable)?.to_bytes();
    let work = tokio::task::spawn_blocking(move || {
        let result = driver.answer(&path, &body);
        match &result {
            Err(error) => eprintln!("{path} refused: {error}"),
            // dockerd may have just made its rules, or made them again.
            Ok(_) if path == "/NetworkDriver.Join" => firewall::ensure_rules_soon(),
            Ok(_) => {}
        }
        result
    });
    work.await.map_err(|error| CallRefusal::new(format!("overlayd: the plugin failed: {error}")))?
}
