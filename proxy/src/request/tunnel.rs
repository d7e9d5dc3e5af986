//! Copies bytes both ways: after an upgrade or `CONNECT`, and for connections that are passed through.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use overlay_routes::rule::UpstreamProtocol;
use overlay_wire::service::TimeSpan;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::context::{MatchedRoute, RequestContext};
use crate::clients::ConnectionPermit;
use crate::clock::now_ms;
use crate::protocol::http1::Http1Io;
use crate::response::{BodySource, ProxyResponse, ResponseBody};
use crate::stream::MaybeTlsStream;
use crate::tables::CompiledBackend;
use crate::upstream::{DrainLimits, UpstreamInstance};

/// The buffer of each direction: one record of TLS.
const BUFFER_BYTES: usize = 16 * 1024;
/// The longest silence after one side has closed, in protocols that have no use for that.
pub(crate) const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);

/// Passes the client's wish for an upgrade on. An instance that speaks HTTP/2 may know no HTTP/1.1, so it is asked
/// only for a WebSocket.
pub(super) fn offer_upgrade(headers: &mut HeaderMap, route: &MatchedRoute, backend: &CompiledBackend) {
    let Some(protocols) = &route.checked.upgrade else { return };
    if backend.transport.protocol == UpstreamProtocol::Http2 && !route.checked.is_websocket {
        return;
    }

    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocols.clone());
}

/// Whether a request may turn its connection into a tunnel. Over HTTP/2, `CONNECT` is a stream like any other.
pub(super) fn is_requested(context: &RequestContext<'_>, route: &MatchedRoute) -> bool {
    let is_upgrade = route.checked.upgrade.is_some() && context.head.headers.contains_key(header::UPGRADE);
    is_upgrade || context.head.method == Method::CONNECT && context.head.version != Version::HTTP_2
}

/// Whether the response to such a request agrees.
pub(super) fn is_granted(context: &RequestContext<'_>, status: StatusCode) -> bool {
    status == StatusCode::SWITCHING_PROTOCOLS || context.head.method == Method::CONNECT && status.is_success()
}

/// Joins the client to an instance that has agreed.
///
/// The tunnel keeps the connection's permit and the request's record, and depends on no table.
pub(super) fn open(
    context: RequestContext<'_>,
    route: &MatchedRoute,
    mut response: ProxyResponse,
) -> Response<Box<ResponseBody>> {
    let RequestContext { caller, head, mut record, .. } = context;
    let client = upgrade::on(Request::from_parts(*head, ()));
    let backend = upgrade::on(&mut response);
    let (mut head, source) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);

    let idle_timeout = route.rule().idle_timeout();
    let is_public_websocket = route.checked.is_websocket && !caller.is_in_mesh();
    let tunnel = ByteTunnel {
        permit: Arc::clone(&caller.permit),
        instance: if let BodySource::Backend(download) = &source {
            Some(Arc::clone(download.instance()))
        } else {
            None
        },
        drain_timeout: route.rule().drain_timeout.map(TimeSpan::duration),
        idle_timeout,
        half_closed_timeout: if is_public_websocket { HALF_CLOSED_TIMEOUT } else { idle_timeout },
    };

    tokio::spawn(async move {
        let Some(backend) = TunnelEnd::take(backend).await else { return };
        // The response has kept the instance's connection open until now.
        drop(source);

        if let Some(client) = TunnelEnd::take(client).await {
            record.sent_bytes = tunnel.join(client, backend).await;
        }
        drop(record);
    });
    Response::from_parts(head, ResponseBody::tunnel())
}

pub(crate) struct ByteTunnel {
    pub(crate) permit: Arc<ConnectionPermit>,
    pub(crate) instance: Option<Arc<UpstreamInstance>>,
    pub(crate) drain_timeout: Option<Duration>,
    pub(crate) idle_timeout: Duration,
    /// The longest silence after one side has closed.
    pub(crate) half_closed_timeout: Duration,
}

pub(crate) struct TunnelEnd {
    stream: MaybeTlsStream,
    /// The bytes that have been read from it already.
    early: Vec<u8>,
}

impl From<MaybeTlsStream> for TunnelEnd {
    fn from(stream: MaybeTlsStream) -> Self {
        Self { stream, early: Vec::new() }
    }
}

impl TunnelEnd {
    /// Takes a connection back from hyper.
    async fn take(upgrade: OnUpgrade) -> Option<Self> {
        let parts = upgrade.await.ok()?.downcast::<TokioIo<Http1Io>>().ok()?;
        let Http1Io { stream, peeked, .. } = parts.io.into_inner();
        Some(Self { stream, early: [&parts.read_buf, peeked.as_slice()].concat() })
    }
}

impl ByteTunnel {
    /// Copies until both sides have closed or are silent for too long, and returns the bytes that the client got.
    ///
    /// Both are reset if one fails, the instance ends, or the connection has to give way.
    pub(crate) async fn join(self, mut client: TunnelEnd, mut backend: TunnelEnd) -> u64 {
        self.permit.is_tunnel.store(true, Relaxed);
        self.permit.active_ms.store(now_ms(), Relaxed);

        let mut sent_bytes = 0;
        let result = self
            .permit
            .evicted
            .unless_raised(pin!(self.copy_bidirectional(&mut client, &mut backend, &mut sent_bytes)))
            .await;
        if !matches!(result, Some(Ok(()))) {
            client.stream.reset();
            backend.stream.reset();
        }
        sent_bytes
    }

    async fn copy_bidirectional(
        &self,
        client: &mut TunnelEnd,
        backend: &mut TunnelEnd,
        sent_bytes: &mut u64,
    ) -> io::Result<()> {
        let (from_client, to_client) = tokio::io::split(&mut client.stream);
        let (from_backend, to_backend) = tokio::io::split(&mut backend.stream);
        let active_ms = &self.permit.active_ms;
        let mut received_bytes = 0;

        let mut upload = pin!(copy(client.early.chain(from_client), to_backend, active_ms, &mut received_bytes));
        let mut download = pin!(copy(backend.early.chain(from_backend), to_client, active_ms, sent_bytes));
        let mut cut = pin!(self.cut());
        let other_direction = tokio::select! {
            error = &mut cut => return Err(error),
            result = &mut upload => result.map(|()| download)?,
            result = &mut download => result.map(|()| upload)?,
            () = silence(active_ms, self.idle_timeout) => return Ok(()),
        };

        tokio::select! {
            result = other_direction => result,
            error = cut => Err(error),
            () = silence(active_ms, self.idle_timeout.min(self.half_closed_timeout)) => Ok(()),
        }
    }

    /// Returns once the instance has ended, and the tunnel has to end with it.
    async fn cut(&self) -> io::Error {
        let Some(instance) = &self.instance else { return std::future::pending().await };
        instance.ended.raised().await;

        let drain_limits = DrainLimits::new(instance, self.drain_timeout);
        loop {
            let now = Instant::now();
            let silent_for = Duration::from_millis(now_ms().saturating_sub(self.permit.active_ms.load(Relaxed)));
            let deadline = drain_limits.deadline(now.checked_sub(silent_for).unwrap_or(now));
            if deadline <= now {
                return io::ErrorKind::TimedOut.into();
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

/// Copies one direction, and fails only if reading does. A peer that takes no more may still have sent some final bytes.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    active_ms: &AtomicU64,
    copied_bytes: &mut u64,
) -> io::Result<()> {
    // Its pages are touched only as far as bytes arrive.
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);

    loop {
        match from.read_buf(&mut buffer).await {
            Ok(0) => break,
            Ok(_) => {}
            // Many programs close TLS without its final alert.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            Err(error) => return Err(error),
        }
        if to.write_all(&buffer).await.is_err() || to.flush().await.is_err() {
            return Ok(());
        }

        *copied_bytes += buffer.len() as u64;
        active_ms.store(now_ms(), Relaxed);
        buffer.clear();
    }

    active_ms.store(now_ms(), Relaxed);
    let _ = to.shutdown().await;
    Ok(())
}

/// Returns once nothing has been copied for `timeout`.
async fn silence(active_ms: &AtomicU64, timeout: Duration) {
    loop {
        let silent_for = Duration::from_millis(now_ms().saturating_sub(active_ms.load(Relaxed)));
        if silent_for >= timeout {
            return;
        }
        tokio::time::sleep(timeout - silent_for).await;
    }
}
