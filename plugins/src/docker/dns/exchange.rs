//! Sends many queries to a DNS server of this host over one socket. Every response has a header, and callers set the time limits.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::Arc;

use overlay_resolver::client::HEADER_BYTES;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// The most queries in flight on one socket: half of all ids, so that a free one is soon found.
const MAX_PENDING: usize = 1 << 15;

/// The queries in flight, by the id that they were sent with.
type PendingQueries = Mutex<HashMap<[u8; 2], Option<oneshot::Sender<Vec<u8>>>>>;

/// A connected UDP socket that many queries share.
#[derive(Debug)]
pub(super) struct DatagramClient {
    socket: Arc<UdpSocket>,
    pending: Arc<PendingQueries>,
    _reader: JoinSet<()>,
}

/// Frees a query's id, also if its caller stops waiting.
struct QueryIdGuard<'a> {
    pending: &'a PendingQueries,
    id: [u8; 2],
}

impl Drop for QueryIdGuard<'_> {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.id);
    }
}

impl DatagramClient {
    pub(super) fn new(connected: std::net::UdpSocket) -> io::Result<Self> {
        connected.set_nonblocking(true)?;
        let socket = Arc::new(UdpSocket::from_std(connected)?);
        let pending = Arc::default();
        let mut reader = JoinSet::new();
        reader.spawn(read_responses(Arc::clone(&socket), Arc::clone(&pending)));
        Ok(Self { socket, pending, _reader: reader })
    }

    pub(super) async fn ask(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (own_id, rest) = query.split_first_chunk::<2>()?;
        let (sender, response) = oneshot::channel();
        let in_flight = self.register(sender)?;
        self.socket.send(&[&in_flight.id, rest].concat()).await.ok()?;

        let mut response = response.await.ok()?;
        response[..2].copy_from_slice(own_id);
        Some(response)
    }

    /// Sends a message that gets no response, unless the socket is full.
    pub(super) fn send_only(&self, message: &[u8]) {
        let _ = self.socket.try_send(message);
    }

    /// Takes a free id. It is random, because Docker's resolver passes it on to outside servers.
    fn register(&self, sender: oneshot::Sender<Vec<u8>>) -> Option<QueryIdGuard<'_>> {
        let mut pending = Some(self.pending.lock()).filter(|pending| pending.len() < MAX_PENDING)?;
        let mut ids = std::iter::repeat_with(|| (RandomState::new().hash_one(()) as u16).to_be_bytes());
        let id = ids.find(|id| !pending.contains_key(id))?;
        pending.insert(id, Some(sender));
        Some(QueryIdGuard { pending: &self.pending, id })
    }
}

async fn read_responses(socket: Arc<UdpSocket>, pending: Arc<PendingQueries>) {
    let mut buffer = Vec::with_capacity(u16::MAX.into());
    loop {
        buffer.clear();
        if socket.recv_buf(&mut buffer).await.is_ok_and(|length| length >= HEADER_BYTES)
            && let Some(sender) = pending.lock().get_mut(&buffer[..2]).and_then(Option::take)
        {
            let _ = sender.send(buffer.clone());
        }
    }
}
