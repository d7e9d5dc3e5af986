//! Serves a connection of HTTP/2. Each stream has a task, and fails by itself.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use hyper::Response;
use hyper::body::Body as _;
use hyper::header::{self, HeaderValue};

use super::batch::BatchedStream;
use super::read_ahead::ReadAhead;
use super::watchdog::{ConnectionWatchdog, WatchdogAction};
use super::watched::WatchedStream;
use super::{MAX_HEAD_BYTES, pin_on_heap};
use crate::clock::unix_ms;
use crate::observe::ProxyEvent;
use crate::protocol::http2::{BodySender, SEND_BUFFER_BYTES, SendInterruption, remove_connection_fields, reset_code};
use crate::protocol::{BodyWatch, ClientRequest, InboundBody, ReceiveWindow, Requester, grpc};
use crate::request::{self, CallerConnection};
use crate::response::ResponseBody;
use crate::shared::SharedState;
use crate::stream::MaybeTlsStream;

/// The most interim responses of a request. They are not subject to flow control.
const MAX_INTERIM: usize = 256;

/// The requests that a program may cancel before the proxy has begun them. More count as a flood.
const MESH_EARLY_RESETS: usize = 256;

/// The limits of one connection.
struct Http2Limits {
    max_streams: u32,
    /// The memory for keeping small frames apart, beyond their bytes.
    framing_bytes: usize,
}

const PUBLIC: Http2Limits = Http2Limits { max_streams: 1024, framing_bytes: 1 << 20 };
/// A program may put all its calls on one channel, and gRPC servers set no limit by default.
const MESH: Http2Limits = Http2Limits { max_streams: 32_768, framing_bytes: 16 << 20 };

pub(super) async fn serve(shared: &'static SharedState, stream: MaybeTlsStream, caller: Arc<CallerConnection>) {
    let limits = if caller.is_in_mesh() { MESH } else { PUBLIC };
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(limits.max_streams)
        .data_frame_budget(limits.framing_bytes)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .initial_window_size(ReceiveWindow::INITIAL_BYTES)
        .initial_connection_window_size(ReceiveWindow::CONNECTION_BYTES);
    if caller.is_in_mesh() {
        builder.max_pending_accept_reset_streams(MESH_EARLY_RESETS);
    }

    let stream = &BatchedStream::new(WatchedStream::new(stream, &caller.permit.is_blocked));
    let mut handshake = Box::new(builder.handshake::<_, Bytes>(stream));
    let opening = drive(shared, &caller, stream, move |context, _| Pin::new(&mut *handshake).poll(context));
    let Some(Ok(mut connection)) = opening.await else { return };

    let mut window = ReceiveWindow::new(connection.ping_pong());
    let serving = drive(shared, &caller, stream, |context, verdict| {
        match verdict {
            WatchdogAction::Continue => window.adjust(context, |bytes| connection.set_initial_window_size(bytes)),
            WatchdogAction::Close => connection.graceful_shutdown(),
            // GOAWAY tells the client which requests it can safely send again.
            WatchdogAction::Abort => connection.abrupt_shutdown(h2::Reason::NO_ERROR),
        }

        while let Some(Ok((request, responder))) = ready!(connection.poll_accept(context)) {
            let (head, stream) = request.into_parts();
            let body = InboundBody::http2(stream, &head.headers, &window.consumption);
            let upload = body.watch();
            let request = Requester::receive(Box::new(head), body, &caller.permit, None);
            tokio::spawn(pin_on_heap(|| serve_stream(shared, Arc::clone(&caller), request, upload, responder)));
        }
        Poll::Ready(())
    });
    serving.await;
}

/// Polls h2 under a watchdog, and sends its frames after each poll; `None` if the connection was aborted or has broken.
async fn drive<T>(
    shared: &'static SharedState,
    caller: &CallerConnection,
    stream: &BatchedStream<WatchedStream<'_>>,
    mut poll: impl FnMut(&mut Context<'_>, WatchdogAction) -> Poll<T>,
) -> Option<T> {
    let running = ConnectionWatchdog::new(shared, caller, None).run(|context, verdict| {
        let polled = poll(context, verdict);
        match stream.poll_send(context) {
            Poll::Ready(Err(_)) => Poll::Ready(None),
            Poll::Ready(Ok(())) | Poll::Pending => polled.map(Some),
        }
    });
    running.await.flatten()
}

async fn serve_stream(
    shared: &'static SharedState,
    caller: Arc<CallerConnection>,
    request: ClientRequest,
    upload: BodyWatch,
    mut responder: SendResponse<Bytes>,
) {
    let requester = Arc::clone(&request.body.requester);
    requester.permit.bind_to_task().await;

    // The block lets this future share its memory with the next.
    let response = {
        let mut handling = pin!(request::handle(shared, &caller, request));
        let mut interim_count = 0;
        let responding = poll_fn(|context| {
            let response = handling.as_mut().poll(context);
            while interim_count < MAX_INTERIM
                && let Some(interim) = requester.take_interim()
            {
                let _ = responder.send_informational(interim);
                interim_count += 1;
            }

            if response.is_pending() && responder.poll_reset(context).is_ready() {
                return Poll::Ready(None);
            }
            response.map(Some)
        });
        responding.await
    };
    let Some(response) = response else { return };

    let sending = pin!(send_response(shared, &caller, &upload, responder, response));
    if let Some(Err(SendInterruption::Stalled)) = requester.permit.unless_evicted(sending).await {
        shared.observers.general.count(ProxyEvent::SlowClient);
    }
}

async fn send_response(
    shared: &SharedState,
    caller: &CallerConnection,
    upload: &BodyWatch,
    mut responder: SendResponse<Bytes>,
    response: Response<Box<ResponseBody>>,
) -> Result<(), SendInterruption> {
    let (mut head, body) = response.into_parts();
    if caller.is_in_mesh()
        && let Some(code) = head.extensions.get::<h2::Reason>()
    {
        responder.send_reset(*code);
        return Ok(());
    }

    remove_connection_fields(&mut head.headers);
    if !caller.is_in_mesh() {
        head.headers.entry(header::DATE).or_insert_with(date);
    }

    let is_grpc = grpc::has_content_type(&head.headers);
    if !is_grpc {
        // If curl 7.88 ends its upload after the response has ended, it waits until any other frame arrives.
        upload.ping_at_end();
    }
    if body.is_end_stream() {
        responder.send_response(Response::from_parts(head, ()), true)?;
        return Ok(());
    }

    if head.status.is_success() && upload.may_need_window() {
        // After a success, curl 7.88 goes on sending. But it stops reading at the declared length, and so would miss
        // every WINDOW_UPDATE. HTTP/2 marks the end of a body by itself.
        head.headers.remove(header::CONTENT_LENGTH);
    } else if let Some(length) = body.size_hint().exact() {
        head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
    }

    let mut body = ReadAhead::new(body);
    if !head.status.is_success() && upload.is_short_of_length() {
        // When curl sees this status, it ends its upload short. h2 then resets the stream, with any unsent body.
        Box::pin(body.fill()).await;
    }

    let stall_timeout = if caller.is_in_mesh() { None } else { Some(shared.send_timeout()) };
    let mut sender = BodySender::new(responder.send_response(Response::from_parts(head, ()), false)?, stall_timeout);
    if caller.permit.is_blocked.load(Relaxed) {
        sender.expect_delay();
    }

    let error = match sender.send(&mut body).await {
        Err(SendInterruption::Body(error)) => error,
        result => return result,
    };
    match error.downcast_ref().and_then(reset_code) {
        Some(code) => sender.break_off(code).await,
        // A client that loses its server gets this status, and knows that it may call again.
        None if is_grpc => sender.send_trailers(grpc::GrpcStatus::Unavailable.trailers(&error.to_string())).await?,
        None => sender.break_off(h2::Reason::INTERNAL_ERROR).await,
    }
    Ok(())
}

/// The value of `Date`, which is formatted once a second.
fn date() -> HeaderValue {
    struct CachedDate {
        unix_seconds: u64,
        value: HeaderValue,
    }
    thread_local! {
        static LAST: RefCell<Option<CachedDate>> = const { RefCell::new(None) };
    }

    let unix_seconds = unix_ms() / 1000;
    LAST.with_borrow_mut(|last| {
        last.take_if(|last| last.unix_seconds != unix_seconds);
        let formatted = last.get_or_insert_with(|| {
            let text = httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_secs(unix_seconds));
            CachedDate { unix_seconds, value: HeaderValue::try_from(text).expect("a date is printable ASCII") }
        });
        formatted.value.clone()
    })
}
