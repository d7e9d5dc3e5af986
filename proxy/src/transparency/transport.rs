//! The traits through which a test's client and server send and receive messages, whatever the HTTP version.
//!
//! This is test code. The transparency tests check that messages pass through the proxy unchanged. A *script* is a test
//! scenario: it tells both ends what to send, and when. Each end records what it receives in a *transcript*, which is
//! compared with that of the same exchange without the proxy. The modules `http1` and `http2` implement the traits.

use bytes::Bytes;

use super::script::{Framing, HeaderField, MessageHead};

/// Sends a message. Errors are ignored, because the transcript of the other end shows what is missing.
pub(super) trait MessageSender {
    /// Sends the request line or status, and the header fields.
    async fn head(&mut self, head: &MessageHead, framing: Framing);

    /// Sends a chunk of the body.
    async fn data(&mut self, data: Bytes);

    /// Ends the body normally, with these trailers.
    async fn finish(&mut self, trailers: &[HeaderField]);

    /// Shuts down this direction of the connection, or resets the stream.
    async fn close(&mut self);
}

/// Receives a message: first its head, and then its body chunk by chunk.
pub(super) trait MessageReceiver {
    async fn head(&mut self) -> Result<MessageHead, ReceiveFailure>;

    async fn next(&mut self) -> Result<BodyChunk, ReceiveFailure>;

    /// Treats the rest of the connection as the body, as after an HTTP/1.1 upgrade. By default it does nothing.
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
