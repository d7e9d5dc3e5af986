//! The streams of HTTP/2 (RFC 9113). A script's `Host` stands for `:authority`, and its reason phrases are left out.

use std::future::poll_fn;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response};
use tokio::sync::oneshot;

use super::script::{Framing, HeaderField, MessageHead};
use super::transport::{BodyChunk, MessageReceiver, MessageSender, ReceiveFailure};

/// Room for all streams of a script, so that a slow reader stalls no other.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The client's end of a new stream.
pub(super) fn client_stream(connection: SendRequest<Bytes>) -> (Http2Writer, Http2Reader) {
    let (response_sender, response_receiver) = oneshot::channel();
    (Http2Writer::Request { connection, response_sender }, Http2Reader::Unsent(response_receiver))
}

/// The server's end of a stream.
pub(super) fn server_stream(
    request: Request<RecvStream>,
    responder: SendResponse<Bytes>,
) -> (Http2Writer, Http2Reader) {
    (Http2Writer::Response(responder), Http2Reader::Request(Box::new(request)))
}

pub(super) enum Http2Writer {
    Request { connection: SendRequest<Bytes>, response_sender: oneshot::Sender<ResponseFuture> },
    Response(SendResponse<Bytes>),
    Body(SendStream<Bytes>),
    Failed,
}

impl Http2Writer {
    /// Sends a head, and returns the next state.
    async fn send_head(self, head: &MessageHead, framing: Framing) -> Result<Self, h2::Error> {
        let ends_stream = framing == Framing::NoBody;
        match self {
            Self::Request { connection, response_sender } => {
                let (response, stream) = connection.ready().await?.send_request(to_request(head), ends_stream)?;
                let _ = response_sender.send(response);
                Ok(Self::Body(stream))
            }
            Self::Response(mut responder) if head.is_interim() => {
                responder.send_informational(to_response(head))?;
                Ok(Self::Response(responder))
            }
            Self::Response(mut responder) => responder.send_response(to_response(head), ends_stream).map(Self::Body),
            Self::Body(_) | Self::Failed => Ok(self),
        }
    }
}

impl MessageSender for Http2Writer {
    async fn head(&mut self, head: &MessageHead, framing: Framing) {
        let state = std::mem::replace(self, Self::Failed);
        *self = state.send_head(head, framing).await.unwrap_or(Self::Failed);
    }

    async fn data(&mut self, data: Bytes) {
        if let Self::Body(stream) = self {
            let _ = stream.send_data(data, false);
        }
    }

    async fn finish(&mut self, trailers: &[HeaderField]) {
        let Self::Body(stream) = self else { return };
        if trailers.is_empty() {
            let _ = stream.send_data(Bytes::new(), true);
        } else {
            let _ = stream.send_trailers(to_headers(trailers));
        }
    }

    async fn close(&mut self) {
        if let Self::Body(stream) = self {
            stream.send_reset(Reason::CANCEL);
        }
    }
}

pub(super) enum Http2Reader {
    /// The client has yet to send its request.
    Unsent(oneshot::Receiver<ResponseFuture>),
    Response(ResponseFuture),
    Request(Box<Request<RecvStream>>),
    Body(RecvStream),
    Failed,
}

impl Http2Reader {
    async fn response_head(&mut self, mut pending: ResponseFuture) -> Result<MessageHead, ReceiveFailure> {
        if let Some(interim) = poll_fn(|context| pending.poll_informational(context)).await {
            *self = Self::Response(pending);
            return Ok(from_response(&interim?));
        }

        let response = pending.await?;
        let head = from_response(&response);
        *self = Self::Body(response.into_body());
        Ok(head)
    }
}

impl MessageReceiver for Http2Reader {
    async fn head(&mut self) -> Result<MessageHead, ReceiveFailure> {
        match std::mem::replace(self, Self::Failed) {
            Self::Unsent(receiver) => self.response_head(receiver.await.map_err(|_| ReceiveFailure::Closed)?).await,
            Self::Response(pending) => self.response_head(pending).await,
            Self::Request(request) => {
                let head = from_request(&request);
                *self = Self::Body(request.into_body());
                Ok(head)
            }
            Self::Body(_) | Self::Failed => Err(ReceiveFailure::Closed),
        }
    }

    async fn next(&mut self) -> Result<BodyChunk, ReceiveFailure> {
        let Self::Body(stream) = self else { return Err(ReceiveFailure::Closed) };
        if let Some(data) = stream.data().await.transpose()? {
            stream.flow_control().release_capacity(data.len())?;
            return Ok(BodyChunk::Data(data));
        }

        let trailers = stream.trailers().await?.unwrap_or_default();
        Ok(BodyChunk::End { trailers: from_headers(&trailers) })
    }
}

impl From<h2::Error> for ReceiveFailure {
    fn from(error: h2::Error) -> Self {
        error.reason().map_or(Self::Closed, Self::Reset)
    }
}

fn to_request(head: &MessageHead) -> Request<()> {
    let (method, target) = head.line.split_once(' ').unwrap();
    let mut headers = to_headers(&head.fields);
    let host = headers.remove("host").unwrap();

    let url = format!("http://{}{target}", host.to_str().unwrap());
    let mut request = Request::builder().method(method).uri(url).body(()).unwrap();
    *request.headers_mut() = headers;
    request
}

fn to_response(head: &MessageHead) -> Response<()> {
    let mut response = Response::builder().status(head.status().unwrap()).body(()).unwrap();
    *response.headers_mut() = to_headers(&head.fields);
    response
}

fn to_headers(fields: &[HeaderField]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for field in fields.iter().filter(|field| !field.is("connection")) {
        headers.append(HeaderName::try_from(&field.name).unwrap(), HeaderValue::from_bytes(&field.value).unwrap());
    }
    headers
}

fn from_request(request: &Request<RecvStream>) -> MessageHead {
    let line = format!("{} {}", request.method(), request.uri().path_and_query().unwrap());
    let mut head = MessageHead { line, fields: from_headers(request.headers()) };
    if let Some(authority) = request.uri().authority() {
        head.add("host", authority.as_str());
    }
    head
}

fn from_response<B>(response: &Response<B>) -> MessageHead {
    MessageHead { line: response.status().as_str().to_owned(), fields: from_headers(response.headers()) }
}

fn from_headers(headers: &HeaderMap) -> Vec<HeaderField> {
    headers.iter().map(|(name, value)| HeaderField::new(name.as_str(), value)).collect()
}
