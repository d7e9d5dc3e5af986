//! Copies bytes both ways, for WebSockets and for TLS that is passed through.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, upgrade};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::clients::ConnectionPermit;
use crate::clock::now_ms;
use crate::observe::Record;
use crate::response::{Answer, Source};

/// The buffer of each direction: one record of TLS.
const BUFFER_BYTES: usize = 16 * 1024;
/// The longest silence after one side has closed.
const HALF_CLOSED: Duration = Duration::from_secs(60);

/// Adds the headers that ask for a WebSocket, or agree to one.
pub(super) fn mark(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
}

/// Joins a client and an instance that has answered 101. The connection keeps its permit, and depends on no table from then on.
pub(super) fn spawn(
    (head, answer): (Parts, &mut Answer),
    idle_timeout: Duration,
    (mut record, permit): (Record, Arc<ConnectionPermit>),
) {
    let (client, backend) = (upgrade::on(Request::from_parts(head, ())), upgrade::on(&mut *answer));
    mark(answer.headers_mut());
    *answer.body_mut() = Source::default();
    tokio::spawn(async move {
        if let (Ok(client), Ok(backend)) = (client.await, backend.await) {
            record.sent_bytes = join(TokioIo::new(client), TokioIo::new(backend), idle_timeout).await;
        }
        drop((record, permit));
    });
}

/// Copies until both sides have closed, one fails, or both are silent for too long. Returns the bytes that the client got.
pub(crate) async fn join(
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    idle_timeout: Duration,
) -> u64 {
    let ((from_client, to_client), (from_backend, to_backend)) = (tokio::io::split(client), tokio::io::split(backend));
    let (moved_ms, mut sent, mut received) = (AtomicU64::new(now_ms()), 0, 0);
    {
        let mut up = std::pin::pin!(copy((from_client, to_backend), &moved_ms, &mut received));
        let mut down = std::pin::pin!(copy((from_backend, to_client), &moved_ms, &mut sent));
        let half = idle_timeout.min(HALF_CLOSED);
        tokio::select! {
            ended = &mut up => if ended.is_ok() {
                tokio::select! { _ = down => {}, () = silence(&moved_ms, half) => {} }
            },
            ended = &mut down => if ended.is_ok() {
                tokio::select! { _ = up => {}, () = silence(&moved_ms, half) => {} }
            },
            () = silence(&moved_ms, idle_timeout) => {}
        }
    }
    sent
}

async fn copy(
    (mut from, mut to): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    moved_ms: &AtomicU64,
    count: &mut u64,
) -> io::Result<()> {
    // Its pages are touched only as far as bytes arrive.
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        to.write_all(&buffer).await?;
        to.flush().await?;
        *count += buffer.len() as u64;
        moved_ms.store(now_ms(), Relaxed);
        buffer.clear();
    }
    moved_ms.store(now_ms(), Relaxed);
    to.shutdown().await
}

async fn silence(moved_ms: &AtomicU64, longest: Duration) {
    while let Some(left) = longest
        .checked_sub(Duration::from_millis(now_ms().saturating_sub(moved_ms.load(Relaxed))))
        .filter(|it| !it.is_zero())
    {
        tokio::time::sleep(left).await;
    }
}
