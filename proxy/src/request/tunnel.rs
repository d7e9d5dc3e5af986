//! Copies bytes both ways, for WebSockets and for TLS that is passed through.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Request, Response, upgrade};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::context::RequestContext;
use crate::clock::now_ms;
use crate::response::{ProxyResponse, ResponseBody};

/// The buffer of each direction: one record of TLS.
const BUFFER_BYTES: usize = 16 * 1024;
/// The longest silence after one side has closed.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);

/// Adds the headers that ask for a WebSocket, or agree to one.
pub(super) fn add_upgrade_headers(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
}

/// Joins the client to an instance that has responded with 101.
///
/// The tunnel keeps the connection's permit and the request's record, and depends on no table.
pub(super) fn open(
    context: RequestContext<'_>,
    mut response: ProxyResponse,
    idle_timeout: Duration,
) -> Response<ResponseBody> {
    let RequestContext { caller, head, mut record, .. } = context;
    let permit = Arc::clone(&caller.permit);
    let client = upgrade::on(Request::from_parts(head, ()));
    let backend = upgrade::on(&mut response);

    tokio::spawn(async move {
        if let Ok(client) = client.await
            && let Ok(backend) = backend.await
        {
            record.sent_bytes = join(TokioIo::new(client), TokioIo::new(backend), idle_timeout).await;
        }
        drop(record);
        drop(permit);
    });

    add_upgrade_headers(response.headers_mut());
    response.map(|_| ResponseBody::empty())
}

/// Copies until both sides have closed, one fails, or both are silent for too long. Returns the bytes that the client got.
pub(crate) async fn join(
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    idle_timeout: Duration,
) -> u64 {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_backend, to_backend) = tokio::io::split(backend);
    let half_closed_timeout = idle_timeout.min(HALF_CLOSED_TIMEOUT);
    let active_ms = AtomicU64::new(now_ms());
    let mut sent_bytes = 0;
    let mut received_bytes = 0;

    {
        let mut upload = pin!(copy(from_client, to_backend, &active_ms, &mut received_bytes));
        let mut download = pin!(copy(from_backend, to_client, &active_ms, &mut sent_bytes));
        tokio::select! {
            result = &mut upload => if result.is_ok() {
                tokio::select! { _ = download => {}, () = silence(&active_ms, half_closed_timeout) => {} }
            },
            result = &mut download => if result.is_ok() {
                tokio::select! { _ = upload => {}, () = silence(&active_ms, half_closed_timeout) => {} }
            },
            () = silence(&active_ms, idle_timeout) => {}
        }
    }
    sent_bytes
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    active_ms: &AtomicU64,
    copied_bytes: &mut u64,
) -> io::Result<()> {
    // Its pages are touched only as far as bytes arrive.
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        *copied_bytes += buffer.len() as u64;
        active_ms.store(now_ms(), Relaxed);
        buffer.clear();
    }

    active_ms.store(now_ms(), Relaxed);
    to.shutdown().await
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
