//! The HTTP server of the page: one path, one method, one request per connection, bounded in size, number and time.
//!
//! Only requests that name this host by an address or as `localhost` are served ([`crate::net::host_header`]). The connection is driven by `hyper` itself, because the server that comes with `axum` lets
//! nobody bound a request's head or its time.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_director::sites::url_passes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::page::CONTENT_TYPE;
use crate::net::host_header::{RequestedHost, requested_host};
use crate::process::descriptors::DescriptorStore;

const PATH: &str = "/metrics";
/// Concurrent connections. A few more wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 8;
/// The largest head of a request, in bytes: the least that `hyper` allows.
const MAX_HEAD_BYTES: usize = 8192;
/// Header fields in a request, at most.
const MAX_FIELDS: usize = 32;
/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The timeouts of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScrapeTimeouts {
    /// For its head to arrive.
    pub(crate) head: Duration,
    /// For the whole exchange, including the client's reading of the response.
    pub(crate) whole: Duration,
}

impl Default for ScrapeTimeouts {
    fn default() -> Self {
        Self { head: Duration::from_secs(3), whole: Duration::from_secs(10) }
    }
}

/// The producer of the metrics page.
pub(crate) trait MetricsSource: Send + Sync + 'static {
    /// The page as text; `None` while it cannot be made.
    fn page(&self) -> impl Future<Output = Option<String>> + Send;
}

/// The listening socket.
#[derive(Debug)]
pub(crate) struct MetricsServer {
    listener: TcpListener,
    address: SocketAddr,
    timeouts: ScrapeTimeouts,
}

impl MetricsServer {
    /// Listens. Needs a tokio runtime.
    ///
    /// # Errors
    /// With the problem to show: the daemon works without the page.
    pub(crate) fn bind(
        address: SocketAddr,
        timeouts: ScrapeTimeouts,
        descriptors: &DescriptorStore,
    ) -> Result<Self, Problem> {
        let problem = |error: std::io::Error| Problem {
            code: ProblemCode::MetricsListen.into(),
            what: format!("metrics cannot be served at {address}"),
            why: error.to_string(),
            next: "free the address, or set metrics.listen to another one or to \"off\", and restart overlayd"
                .to_owned(),
        };
        let listener = descriptors.listen("metrics", address).and_then(TcpListener::from_std).map_err(problem)?;
        let address = listener.local_addr().map_err(problem)?;
        Ok(Self { listener, address, timeouts })
    }

    #[cfg(test)]
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `stop` changes.
    pub(crate) async fn run<S: MetricsSource>(self, source: Arc<S>, mut stop: watch::Receiver<bool>) {
        let local = self.address.ip();
        let router = Router::new()
            .route(PATH, get(answer::<S>))
            .layer(middleware::from_fn(move |request, next| guard(local, request, next)))
            .with_state(source);
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let accepted = tokio::select! {
                _ = stop.changed() => return,
                accepted = accept(&self.listener, &permits) => accepted,
            };
            match accepted {
                Ok((stream, permit)) => {
                    let connection = serve(stream, router.clone(), self.timeouts);
                    tokio::spawn(async move {
                        connection.await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::debug!(cause = %error, "a metrics connection could not be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

async fn accept(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
) -> std::io::Result<(TcpStream, tokio::sync::OwnedSemaphorePermit)> {
    // Every connection times out, so the wait for a permit is bounded.
    let permit = Arc::clone(permits).acquire_owned().await.map_err(std::io::Error::other)?;
    let (stream, _) = listener.accept().await?;
    Ok((stream, permit))
}

async fn serve(stream: TcpStream, router: Router, timeouts: ScrapeTimeouts) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(timeouts.head)
        .max_buf_size(MAX_HEAD_BYTES)
        .max_headers(MAX_FIELDS)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    match timeout(timeouts.whole, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(cause = %error, "a metrics request failed"),
        Err(_) => tracing::debug!("a metrics request took too long"),
    }
}

async fn answer<S: MetricsSource>(State(source): State<Arc<S>>) -> Response {
    match source.page().await {
        Some(page) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], page).into_response(),
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// Admits only `GET` requests that are addressed to this host.
async fn guard(local: IpAddr, request: Request, next: Next) -> Response {
    let mut response = match requested_host(request.uri(), request.headers(), local) {
        // A proxy's host does not know all addresses and ports of the other members.
        _ if url_passes(request.headers()) > 0 => {
            (StatusCode::FORBIDDEN, "no site may lead to overlayd\n").into_response()
        }
        RequestedHost::Unclear => StatusCode::BAD_REQUEST.into_response(),
        RequestedHost::SomebodyElse => StatusCode::MISDIRECTED_REQUEST.into_response(),
        RequestedHost::ThisHost if request.method() != Method::GET => {
            (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET")]).into_response()
        }
        RequestedHost::ThisHost => next.run(request).await,
    };
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, header::HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    response
}
