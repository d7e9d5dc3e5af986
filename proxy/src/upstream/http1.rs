//! A connection of HTTP/1.1 to a server.

use std::sync::Arc;

use hyper::Request;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;

use super::MAX_HEAD_BYTES;
use super::task::OwnedTask;
use super::upload::AttemptPayload;
use crate::protocol::MAX_FIELDS;
use crate::protocol::http1::{Http1Control, Http1Io, Http1Peer, OpenMessage, OutboundBody};
use crate::stream::MaybeTlsStream;

/// The names of a response's fields. Keeping their case takes time, and is of no use to a client of HTTP/2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameCase {
    Kept,
    Lower,
}

/// The connection closes when this is dropped.
#[derive(Debug)]
pub(super) struct Http1Connection {
    pub(super) sender: SendRequest<OutboundBody<AttemptPayload>>,
    pub(super) control: Arc<Http1Control>,
    pub(super) name_case: NameCase,
    task: OwnedTask,
}

impl Http1Connection {
    pub(super) async fn open(stream: MaybeTlsStream, name_case: NameCase) -> hyper::Result<Self> {
        let control = Arc::new(Http1Control::default());
        let (sender, connection) = Builder::new()
            .max_buf_size(MAX_HEAD_BYTES)
            .max_headers(MAX_FIELDS)
            .preserve_header_case(name_case == NameCase::Kept)
            .title_case_headers(true)
            // A proxy repairs both (RFC 9112, sections 5.1 and 5.2).
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(TokioIo::new(Http1Io::new(stream, Http1Peer::Server, &control)))
            .await?;

        let task = OwnedTask::spawn(async move {
            let _ = connection.with_upgrades().await;
        });
        Ok(Self { sender, control, name_case, task })
    }

    /// Readies a request for [`Self::sender`].
    pub(super) fn prepare(&self, request: Request<AttemptPayload>) -> Request<OutboundBody<AttemptPayload>> {
        let message = OpenMessage::new(&self.control, request.version());
        request.map(|payload| message.with_body(payload))
    }

    pub(super) fn is_open(&self) -> bool {
        !self.sender.is_closed() && !self.control.is_shutting_down()
    }

    /// Takes no further request, and returns the task that finishes the current one.
    pub(super) fn into_task(self) -> OwnedTask {
        self.task
    }
}
