//! The two directions of an exchange, which HTTP/1.1 and HTTP/2 each implement.

use bytes::Bytes;

use super::script::{Framing, HeaderField, MessageHead};

/// Sends a message. Errors are ignored, because the transcript of the other end shows what is missing.
pub(super) trait MessageSender {
    async fn head(&mut self, head: &MessageHead, framing: Framing);

    async fn data(&mut self, data: Bytes);

    async fn finish(&mut self, trailers: &[HeaderField]);

    /// Shuts down this direction of the connection, or resets the stream.
    async fn close(&mut self);
}

pub(super) trait MessageReceiver {
    async fn head(&mut self) -> Result<MessageHead, ReceiveFailure>;

    async fn next(&mut self) -> Result<BodyChunk, ReceiveFailure>;

    /// Takes the rest of the connection as the body.
    fn switch_protocols(&mut self) {}
}

/// The next chunk of a body.
pub(super) enum BodyChunk {
    Data(Bytes),
    End { trailers: Vec<HeaderField> },
}

/// The reason why a message is incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiveFailure {
    Closed,
    Reset(h2::Reason),
    Malformed,
    /// Nothing has arrived for longer than any script pauses.
    Stalled,
}
