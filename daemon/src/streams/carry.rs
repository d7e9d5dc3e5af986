//! Passes datagrams between one WebSocket and the daemon's UDP port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use overlay_forwarder::underlay::socket::grow_receive_buffer;
use overlay_wire::HostId;
use overlay_wire::gossip::envelope::{Envelope, MAX_DATAGRAM_BYTES};
use overlay_wire::relay::{HELLO, STREAM_HOST, StreamId, hello};
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::socket::{MAX_MESSAGE_BYTES, WebSocket};
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};
use crate::state::streams::{StreamEnd, StreamTable};

/// The listener's request to open another stream, because a successor has taken over.
const MOVE_REQUEST: &str = "move";
const PING_EVERY: Duration = Duration::from_secs(3);
/// A stream on which nothing arrives for this long is dead.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The queue towards the other end. It holds two runs of datagrams and a little more.
const QUEUE_BYTES: usize = 512 << 10;
/// The most datagrams that are written together.
const MAX_BATCH: usize = 64;
/// The messages and the time that a caller has until it is known.
const UNKNOWN_CALLER_MESSAGES: u32 = 32;
const UNKNOWN_CALLER_TIME: Duration = Duration::from_secs(20);

/// The information about this host that every stream needs.
#[derive(Debug)]
pub(super) struct StreamContext {
    pub(super) host: HostId,
    /// The daemon's UDP port, and the mark of its sockets.
    pub(super) port: u16,
    pub(super) mark: u32,
    pub(super) table: Arc<StreamTable>,
    pub(super) shutdown: watch::Receiver<ShutdownMode>,
}

/// This host's end of a stream.
#[derive(Debug)]
pub(super) enum StreamRole {
    /// It has called, and expects one of these members.
    Caller(Vec<HostId>),
    Listener,
}

/// The state of a stream that its owner watches.
#[derive(Debug, Default)]
pub(super) struct StreamProgress {
    sealed: Mutex<Option<LastSealed>>,
    pub(super) asked_to_move: Notify,
}

/// The last sealed datagram that went out on a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastSealed {
    /// The same for all datagrams to one run of one member.
    pub(super) tag: [u8; 8],
    pub(super) at: Instant,
}

impl StreamProgress {
    pub(super) fn sealed(&self) -> Option<LastSealed> {
        *self.sealed.lock()
    }

    /// Whether the other end is a member. Gossip seals datagrams for nobody else.
    pub(super) fn is_known(&self) -> bool {
        self.sealed().is_some()
    }
}

/// Carries datagrams until the stream ends, and returns why it did.
pub(super) async fn carry(
    socket: WebSocket,
    (side, end): (StreamRole, StreamEnd),
    local: Arc<StreamContext>,
    progress: Arc<StreamProgress>,
) -> io::Error {
    let carried = async {
        let udp = UdpSocket::bind((STREAM_HOST, 0)).await?;
        socket2::SockRef::from(&udp).set_mark(local.mark)?;
        udp.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, local.port))).await?;
        grow_receive_buffer(&udp, QUEUE_BYTES);
        udp.writable().await?;
        let _entry = local.table.register(StreamId(udp.local_addr()?.port()), end);
        let (mut sink, source) = socket.split();
        if let StreamRole::Caller(_) = side {
            sink.send(Message::binary(hello(local.host))).await.map_err(io::Error::other)?;
        }
        tokio::select! {
            ended = send(sink, &udp, (&side, &local), &progress) => ended,
            ended = receive(source, &udp, &side, &progress) => ended,
        }
    };
    let ended: io::Result<std::convert::Infallible> = carried.await;
    let Err(error) = ended;
    error
}

async fn send<T>(
    mut sink: SplitSink<WebSocket, Message>,
    udp: &UdpSocket,
    (side, local): (&StreamRole, &StreamContext),
    progress: &StreamProgress,
) -> io::Result<T> {
    let (mut buffer, mut pings) = (vec![0; MAX_MESSAGE_BYTES], tokio::time::interval(PING_EVERY));
    pings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut may_move = matches!(side, StreamRole::Listener);
    loop {
        let first = tokio::select! {
            received = udp.recv(&mut buffer) => match received {
                Ok(len) => Message::binary(buffer[..len].to_vec()),
                // An earlier datagram found the daemon's port closed.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => continue,
                Err(error) => return Err(error),
            },
            _ = pings.tick() => {
                // The first tick is at once. A busy listener may have dropped an earlier INTRODUCE.
                if let (StreamRole::Caller(expected), false) = (side, progress.is_known()) {
                    expected.iter().for_each(|member| _ = udp.try_send(&hello(*member)));
                }
                Message::Ping(Default::default())
            }
            shutdown = wait_for_shutdown(&local.shutdown), if may_move => {
                may_move = false;
                if shutdown == ShutdownMode::Graceful { Message::text(MOVE_REQUEST) } else { continue }
            }
        };
        let waiting = std::iter::from_fn(|| udp.try_recv(&mut buffer).ok().map(|len| buffer[..len].to_vec()));
        for message in [first].into_iter().chain(waiting.take(MAX_BATCH).map(Message::binary)) {
            if let Message::Binary(bytes) = &message
                && let Ok(Envelope::Sealed { tag, .. }) = Envelope::parse(bytes)
            {
                *progress.sealed.lock() = Some(LastSealed { tag, at: Instant::now() });
            }
            sink.feed(message).await.map_err(io::Error::other)?;
        }
        sink.flush().await.map_err(io::Error::other)?;
    }
}

async fn receive<T>(
    mut source: SplitStream<WebSocket>,
    udp: &UdpSocket,
    side: &StreamRole,
    progress: &StreamProgress,
) -> io::Result<T> {
    let (opened, mut messages) = (Instant::now(), 0_u32);
    loop {
        let next =
            timeout(SILENCE_TIMEOUT, source.next()).await.map_err(|_| io::Error::other("it has stopped responding"))?;
        let is_cut = |error: &Error| matches!(error, Error::Io(cause) if cause.kind() == io::ErrorKind::UnexpectedEof);
        let next = next.filter(|next| !next.as_ref().is_err_and(is_cut));
        let message = next.ok_or_else(|| io::Error::other("the other end has closed it"))?.map_err(io::Error::other)?;
        messages = messages.saturating_add(1);
        let is_too_much = messages > UNKNOWN_CALLER_MESSAGES
            || message.len() > MAX_DATAGRAM_BYTES
            || opened.elapsed() > UNKNOWN_CALLER_TIME;
        if matches!(side, StreamRole::Listener) && is_too_much && !progress.is_known() {
            return Err(io::Error::other("the caller is not a member"));
        }
        match message {
            // Each hello costs the listener a signature.
            Message::Binary(bytes) if bytes.first() == Some(&HELLO) && messages > 1 => {}
            // A datagram that cannot be sent is lost, as any may be.
            Message::Binary(bytes) => _ = udp.send(&bytes).await,
            Message::Text(text) if text == MOVE_REQUEST => progress.asked_to_move.notify_one(),
            _ => {}
        }
    }
}
