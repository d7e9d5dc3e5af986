//! A connection of HTTP/2 to an instance.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use h2::client::{Builder, Connection, SendRequest};
use tokio::task::JoinHandle;

use super::MAX_HEAD_BYTES;
use crate::protocol::http2::SEND_BUFFER_BYTES;
use crate::protocol::{ReceiveWindow, WindowConsumption};
use crate::stream::MaybeTlsStream;

/// The most requests on one connection, unless the instance allows fewer.
const MAX_STREAMS: usize = 100;
/// The memory for keeping small frames apart. It lets a paused client leave several windows of short messages unread.
const FRAMING_BYTES: usize = 64 << 20;

/// The pool and each request in flight hold a reference to it. The connection closes with the last.
#[derive(Debug)]
pub(super) struct Http2Connection {
    pub(super) sender: SendRequest<Bytes>,
    pub(super) consumption: Arc<WindowConsumption>,
    task: JoinHandle<()>,
}

impl Http2Connection {
    /// Returns once the instance has said how many streams it takes.
    pub(super) async fn open(stream: MaybeTlsStream) -> Result<Self, h2::Error> {
        let (sender, mut connection) = Builder::new()
            .initial_window_size(ReceiveWindow::INITIAL_BYTES)
            .initial_connection_window_size(ReceiveWindow::CONNECTION_BYTES)
            .initial_max_send_streams(0)
            .data_frame_budget(FRAMING_BYTES)
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            .enable_push(false)
            .handshake(stream)
            .await?;

        let settings = poll_fn(|context| match Pin::new(&mut connection).poll(context) {
            Poll::Ready(result) => Poll::Ready(result.and(Err(h2::Reason::REFUSED_STREAM.into()))),
            Poll::Pending if sender.current_max_send_streams() > 0 => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        });
        settings.await?;

        let window = ReceiveWindow::new(connection.ping_pong());
        let consumption = Arc::clone(&window.consumption);
        Ok(Self { sender, consumption, task: tokio::spawn(drive(connection, window)) })
    }

    pub(super) fn is_open(&self) -> bool {
        !self.task.is_finished()
    }

    pub(super) fn has_capacity(&self, in_flight: usize) -> bool {
        in_flight < MAX_STREAMS && in_flight < self.sender.current_max_send_streams()
    }
}

async fn drive(mut connection: Connection<MaybeTlsStream>, mut window: ReceiveWindow) {
    let driving = poll_fn(|context| {
        window.adjust(context, |bytes| connection.set_initial_window_size(bytes));
        Pin::new(&mut connection).poll(context)
    });
    let _ = driving.await;
}
