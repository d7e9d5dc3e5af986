//! The server underneath the routes. It limits the number of connections, and the size and duration of request heads
//! and bodies.
//!
//! `hyper` drives each connection directly, because the server in `axum` cannot limit the size or duration of a request
//! head. A pending request is cancelled when its client disconnects.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::caller::{ApiClient, check_request, container, is_on_socket_file};
use super::listener::{self, ClientSlot, ClientStream, HttpListener};
use super::memory::{MemoryBudget, MemoryShare, SMALL_BYTES};
use super::refusal::HttpError;
use super::write_timeout::WriteTimeout;
use super::{MAX_WAITING, container_access};
use crate::health::metrics::HttpMetrics;
use crate::net::host_header::{RequestedHost, requested_host};
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};

const MAX_BODY_BYTES: usize = 512 * 1024;
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// Header fields in a request, at most.
const MAX_FIELDS: usize = 64;
/// How long a body may take to arrive.
const BODY_WITHIN: Duration = Duration::from_secs(10);
/// Connections allowed in addition to the blocking queries.
const SPARE_CONNECTIONS: usize = 1024;
/// At a gentle halt: how long a connection may take to send one more request, and how long the requests under way may take.
const LAST_REQUEST_WITHIN: Duration = Duration::from_millis(250);
const FINISHED_WITHIN: Duration = BODY_WITHIN;
/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The connection limits of one listener.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenerLimits {
    /// Concurrent connections. A few more wait in the kernel's backlog.
    pub(super) connections: usize,
    /// Timeout for a request head, including the idle time between requests.
    pub(super) head: Duration,
    /// Timeout for the client to read a response.
    pub(super) answer: Duration,
}

impl ListenerLimits {
    /// The limits for the socket file and for the overlay address of each family. Together, these three use at most half of the
    /// descriptors that loopback leaves.
    pub(super) fn reduced() -> Self {
        Self::reduced_within(files())
    }

    /// [`Self::reduced`] for a process that may have this many descriptors.
    pub(super) fn reduced_within(files: usize) -> Self {
        let usual = Self::within(files);
        let left = files - usual.connections;
        Self { connections: (usual.connections / 4).min(left / 6).max(1), ..usual }
    }

    /// Connections of one user other than root.
    pub(super) fn per_user(self) -> usize {
        (self.connections / 4).max(1)
    }

    /// Connections of one container. Some programs hold one for each service that they watch, and all need a few.
    pub(super) fn per_container(self) -> usize {
        (self.connections / 8).max(8)
    }

    /// The limits on loopback for a process that may have this many descriptors.
    pub(super) fn within(files: usize) -> Self {
        Self {
            // The rest of the daemon needs descriptors too.
            connections: (MAX_WAITING + SPARE_CONNECTIONS).min(files - files / 8),
            head: Duration::from_secs(75),
            answer: Duration::from_secs(30),
        }
    }
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self::within(files())
    }
}

/// Descriptors that this process may have.
fn files() -> usize {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX))
}

/// A listening socket with its limits.
#[derive(Debug)]
pub(super) struct HttpServer {
    pub(super) http_listener: HttpListener,
    pub(super) limits: ListenerLimits,
    pub(super) metrics: Arc<HttpMetrics>,
}

impl HttpServer {
    /// Serves until it is halted. Connections that are left then end with the runtime.
    pub(super) async fn run(self, router: Router, shutdown: watch::Receiver<ShutdownMode>) -> std::io::Result<()> {
        let permits = Arc::new(Semaphore::new(self.limits.connections));
        let metrics = Arc::clone(&self.metrics);
        let watched = shutdown.clone();
        let router = router.layer(middleware::from_fn(move |request, next: Next| {
            let (metrics, shutdown) = (Arc::clone(&metrics), watched.clone());
            async move {
                let mut response: Response = next.run(request).await;
                if *shutdown.borrow() != ShutdownMode::NotRequested {
                    response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
                }
                metrics.count(response.status());
                response
            }
        }));
        loop {
            let accepted = tokio::select! {
                biased;
                how = wait_for_shutdown(&shutdown) => {
                    if how == ShutdownMode::Graceful {
                        let all = permits.acquire_many(self.limits.connections as u32);
                        let _ = tokio::time::timeout(FINISHED_WITHIN, all).await;
                    }
                    return Ok(());
                }
                accepted = accept(&self.http_listener, &permits) => accepted,
            };
            match accepted {
                Ok((permit, (stream, client, slot))) => {
                    let (router, limits, shutdown) = (router.clone(), self.limits, shutdown.clone());
                    tokio::spawn(async move {
                        match stream {
                            ClientStream::Tcp(stream) => {
                                listener::limit(&stream, limits.answer);
                                connection(stream, client, router, limits, &shutdown).await;
                            }
                            ClientStream::Unix(stream) => connection(stream, client, router, limits, &shutdown).await,
                        }
                        drop((permit, slot));
                    });
                }
                Err(error) => {
                    tracing::debug!(cause = %error, "an HTTP connection could not be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

async fn accept(
    http_listener: &HttpListener,
    permits: &Arc<Semaphore>,
) -> std::io::Result<(OwnedSemaphorePermit, (ClientStream, ApiClient, Option<ClientSlot>))> {
    let permit = Arc::clone(permits).acquire_owned().await.map_err(std::io::Error::other)?;
    Ok((permit, http_listener.accept().await?))
}

async fn connection<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    client: ApiClient,
    router: Router,
    limits: ListenerLimits,
    shutdown: &watch::Receiver<ShutdownMode>,
) {
    let (client, router) = (Arc::new(client), TowerToHyperService::new(router));
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(Arc::clone(&client));
        router.call(request)
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head)
        .max_buf_size(MAX_HEAD_BYTES)
        .max_headers(MAX_FIELDS)
        .serve_connection(TokioIo::new(WriteTimeout::new(stream, limits.answer)), service);
    let mut served = std::pin::pin!(served);
    let is_over = async {
        wait_for_shutdown(shutdown).await;
        tokio::time::sleep(LAST_REQUEST_WITHIN).await;
    };
    let outcome = tokio::select! {
        outcome = served.as_mut() => outcome,
        () = is_over => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = outcome {
        tracing::trace!(cause = %error, "an HTTP connection ended early");
    }
}

/// Wraps the routes in the checks that apply to every request.
pub(super) fn guarded(router: Router, local: IpAddr, memory: MemoryBudget) -> Router {
    router.layer(middleware::from_fn(move |request, next| guard(local, memory.clone(), request, next)))
}

async fn guard(local: IpAddr, memory: MemoryBudget, request: Request, next: Next) -> Response {
    let client = container(&request);
    let response = match check(local, &request) {
        Ok(()) => match with_body(request, &memory, client).await {
            Ok((request, _share)) => next.run(request).await,
            Err(refusal) => refusal.into_response(),
        },
        Err(refusal) => refusal.into_response(),
    };
    let mut response = counted(response, &memory, client).await;
    let headers = response.headers_mut();
    headers.entry(header::CACHE_CONTROL).or_insert(header::HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    response
}

fn check(local: IpAddr, request: &Request) -> Result<(), HttpError> {
    match requested_host(request.uri(), request.headers(), local) {
        RequestedHost::ThisHost => {}
        RequestedHost::SomebodyElse => {
            let message = "this is another host: ask by its address or as localhost";
            return Err(HttpError::new(StatusCode::FORBIDDEN, message));
        }
        RequestedHost::Unclear if is_on_socket_file(request) && names_a_file(request.headers()) => {}
        RequestedHost::Unclear => {
            return Err(HttpError::new(StatusCode::BAD_REQUEST, "a request must name exactly one host"));
        }
    }
    if !container_access::is_read(request.method()) && is_cross_origin(request.headers()) {
        return Err(HttpError::new(StatusCode::FORBIDDEN, "cross-origin requests may not make changes"));
    }
    check_request(request)
}

/// Whether a request names no host, or a path, as programs in Go do when they ask at a socket file. No browser does either.
fn names_a_file(headers: &HeaderMap) -> bool {
    let mut hosts = headers.get_all(header::HOST).iter().map(header::HeaderValue::as_bytes);
    let is_file = |host: &[u8]| host.is_empty() || host.starts_with(b"/") || host.starts_with(b"%2F");
    hosts.next().is_some_and(is_file) && hosts.next().is_none()
}

/// Whether this is a cross-origin request. Browsers send some of those without a preflight.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value: &header::HeaderValue| value.to_str().ok());
    let own = text(header::HOST).map(|host| format!("http://{host}"));
    headers.contains_key(header::ORIGIN) && text(header::ORIGIN) != own.as_deref()
}

/// Whether a browser may have sent the request. Pages cannot change these headers without a preflight.
pub(super) fn may_be_from_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT).map_or(&b""[..], |agent| agent.as_bytes());
    let names = ["sec-fetch-site", "sec-fetch-mode", "origin", "referer"];
    agent.starts_with(b"Mozilla/") || names.iter().any(|name| headers.contains_key(*name))
}

/// Reads the whole body before the handler runs. The body of a read request is discarded, so that the connection can be reused.
async fn with_body(
    request: Request,
    memory: &MemoryBudget,
    client: Option<IpAddr>,
) -> Result<(Request, Option<MemoryShare>), HttpError> {
    let (parts, mut body) = request.into_parts();
    let needs_body = !container_access::is_read(&parts.method);
    let too_large = || {
        let message = format!("a body has at most {MAX_BODY_BYTES} bytes");
        HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    if HttpBody::size_hint(&body).lower() > MAX_BODY_BYTES as u64 {
        return Err(too_large());
    }
    let take = async {
        let (mut bytes, mut length, mut share) = (Vec::new(), 0, None);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| HttpError::new(StatusCode::BAD_REQUEST, "the body was cut off"))?;
            // Trailers are ignored.
            let Ok(chunk) = frame.into_data() else { continue };
            length += chunk.len();
            if length > MAX_BODY_BYTES {
                return Err(too_large());
            }
            if !needs_body {
                continue;
            }
            if length > SMALL_BYTES && share.is_none() {
                let message = "too many large request bodies are already in flight; try again later";
                let reserved = memory.for_body(client, MAX_BODY_BYTES);
                share = Some(reserved.ok_or_else(|| HttpError::new(StatusCode::TOO_MANY_REQUESTS, message))?);
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok((bytes, share))
    };
    let taken = tokio::time::timeout(BODY_WITHIN, take).await;
    let late = |_| HttpError::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time");
    let (bytes, share) = taken.map_err(late)??;
    Ok((Request::from_parts(parts, Body::from(bytes)), share))
}

/// Charges a large response to the memory budget until the client has read it.
async fn counted(response: Response, memory: &MemoryBudget, client: Option<IpAddr>) -> Response {
    // A stream has no length, and little of it is in memory.
    let length = HttpBody::size_hint(response.body()).exact();
    if length.is_none_or(|length| length <= SMALL_BYTES as u64) {
        return response;
    }
    let (parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.ok();
    match bytes.and_then(|bytes| memory.for_answer(client, bytes)) {
        Some(bytes) => Response::from_parts(parts, Body::from(bytes)),
        None => {
            let message = "too many large responses are waiting for clients to read them; try again later";
            HttpError::new(StatusCode::TOO_MANY_REQUESTS, message).into_response()
        }
    }
}
