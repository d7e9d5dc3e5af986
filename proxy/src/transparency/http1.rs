//! HTTP/1.1 as raw bytes (RFC 9112). It shares no code with the proxy, so it keeps everything that hyper would tidy up.

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};

use super::script::{Framing, HeaderField, MessageHead};
use super::transport::{BodyChunk, MessageReceiver, MessageSender, ReceiveFailure};
use crate::testing::Wire;

const READ_BUFFER_BYTES: usize = 64 * 1024;

type RawInput = Box<dyn AsyncRead + Unpin>;
type RawOutput = Box<dyn AsyncWrite + Unpin>;

pub(super) struct RawHttp1 {
    pub(super) reader: Http1Reader,
    pub(super) writer: Http1Writer,
}

impl RawHttp1 {
    pub(super) fn new(wire: Wire) -> Self {
        let (input, output) = tokio::io::split(wire.0);
        let input = BufReader::with_capacity(READ_BUFFER_BYTES, Box::new(input) as RawInput);
        Self {
            reader: Http1Reader { input, framing: Framing::NoBody, remaining_bytes: 0, follows_head_request: false },
            writer: Http1Writer { output: Box::new(output), framing: Framing::NoBody },
        }
    }
}

pub(super) struct Http1Writer {
    output: RawOutput,
    framing: Framing,
}

impl Http1Writer {
    async fn write(&mut self, parts: &[&[u8]]) {
        let _ = self.output.write_all(&parts.concat()).await;
    }
}

impl MessageSender for Http1Writer {
    async fn head(&mut self, head: &MessageHead, framing: Framing) {
        let line = match head.status() {
            Some(_) => format!("HTTP/1.1 {}\r\n", head.line),
            None => format!("{} HTTP/1.1\r\n", head.line),
        };
        let coding = if framing == Framing::Chunked { "Transfer-Encoding: chunked\r\n" } else { "" };

        self.framing = framing;
        self.write(&[line.as_bytes(), &emit_fields(&head.fields), coding.as_bytes(), b"\r\n"]).await;
    }

    async fn data(&mut self, data: Bytes) {
        if self.framing == Framing::Chunked {
            self.write(&[format!("{:x}\r\n", data.len()).as_bytes(), &data, b"\r\n"]).await;
        } else {
            self.write(&[&data]).await;
        }
    }

    async fn finish(&mut self, trailers: &[HeaderField]) {
        match self.framing {
            Framing::NoBody | Framing::Length => {}
            Framing::Chunked => self.write(&[b"0\r\n", &emit_fields(trailers), b"\r\n"]).await,
            Framing::UntilClose => self.close().await,
        }
    }

    async fn close(&mut self) {
        let _ = self.output.shutdown().await;
    }
}

fn emit_fields(fields: &[HeaderField]) -> Vec<u8> {
    let lines: Vec<_> =
        fields.iter().map(|field| [field.name.as_bytes(), b": ", &field.value, b"\r\n"].concat()).collect();
    lines.concat()
}

pub(super) struct Http1Reader {
    input: BufReader<RawInput>,
    framing: Framing,
    /// The rest of the body, or of the current chunk.
    remaining_bytes: usize,
    /// Whether the next response answers HEAD, and so has no body.
    pub(super) follows_head_request: bool,
}

impl Http1Reader {
    async fn line(&mut self) -> Result<Vec<u8>, ReceiveFailure> {
        let mut line = Vec::new();
        self.input.read_until(b'\n', &mut line).await.map_err(|_| ReceiveFailure::Closed)?;
        Ok(line.strip_suffix(b"\r\n").ok_or(ReceiveFailure::Closed)?.to_vec())
    }

    async fn text_line(&mut self) -> Result<String, ReceiveFailure> {
        String::from_utf8(self.line().await?).map_err(|_| ReceiveFailure::Malformed)
    }

    async fn fields(&mut self) -> Result<Vec<HeaderField>, ReceiveFailure> {
        let mut fields = Vec::new();
        loop {
            let line = self.line().await?;
            if line.is_empty() {
                return Ok(fields);
            }

            let colon = line.iter().position(|byte| *byte == b':').ok_or(ReceiveFailure::Malformed)?;
            fields.push(HeaderField::new(&String::from_utf8_lossy(&line[..colon]), line[colon + 1..].trim_ascii()));
        }
    }

    /// Reads some of the remaining bytes.
    async fn data(&mut self) -> Result<BodyChunk, ReceiveFailure> {
        let buffered = self.input.fill_buf().await.map_err(|_| ReceiveFailure::Closed)?;
        if buffered.is_empty() {
            return Err(ReceiveFailure::Closed);
        }

        let data = Bytes::copy_from_slice(&buffered[..buffered.len().min(self.remaining_bytes)]);
        self.input.consume(data.len());
        self.remaining_bytes -= data.len();
        Ok(BodyChunk::Data(data))
    }

    async fn chunked_data(&mut self) -> Result<BodyChunk, ReceiveFailure> {
        if self.remaining_bytes == 0 {
            let size = self.text_line().await?;
            self.remaining_bytes = usize::from_str_radix(&size, 16).map_err(|_| ReceiveFailure::Malformed)?;
            if self.remaining_bytes == 0 {
                return Ok(BodyChunk::End { trailers: self.fields().await? });
            }
        }

        let data = self.data().await?;
        if self.remaining_bytes == 0 && !self.line().await?.is_empty() {
            return Err(ReceiveFailure::Malformed);
        }
        Ok(data)
    }

    /// Follows RFC 9112, section 6.3.
    fn framing_of(&self, head: &MessageHead) -> Framing {
        if self.follows_head_request || matches!(head.status(), Some(100..=199 | 204 | 304)) {
            Framing::NoBody
        } else if head.has_token("transfer-encoding", "chunked") {
            Framing::Chunked
        } else if head.has("content-length") {
            Framing::Length
        } else if head.status().is_some() {
            Framing::UntilClose
        } else {
            Framing::NoBody
        }
    }
}

impl MessageReceiver for Http1Reader {
    async fn head(&mut self) -> Result<MessageHead, ReceiveFailure> {
        let line = self.text_line().await?;
        let line =
            line.strip_prefix("HTTP/1.1 ").or(line.strip_suffix(" HTTP/1.1")).ok_or(ReceiveFailure::Malformed)?;
        let head = MessageHead { line: line.to_owned(), fields: self.fields().await? };
        if head.has("transfer-encoding") && head.has("content-length") {
            return Err(ReceiveFailure::Malformed);
        }

        self.framing = self.framing_of(&head);
        self.remaining_bytes = match self.framing {
            Framing::NoBody | Framing::Chunked => 0,
            Framing::Length => head.number("content-length").ok_or(ReceiveFailure::Malformed)?,
            Framing::UntilClose => usize::MAX,
        };
        Ok(head)
    }

    async fn next(&mut self) -> Result<BodyChunk, ReceiveFailure> {
        let end = BodyChunk::End { trailers: Vec::new() };
        match self.framing {
            Framing::Length if self.remaining_bytes > 0 => self.data().await,
            Framing::NoBody | Framing::Length => Ok(end),
            Framing::Chunked => self.chunked_data().await,
            Framing::UntilClose => Ok(self.data().await.unwrap_or(end)),
        }
    }

    fn switch_protocols(&mut self) {
        self.framing = Framing::UntilClose;
        self.remaining_bytes = usize::MAX;
    }
}
