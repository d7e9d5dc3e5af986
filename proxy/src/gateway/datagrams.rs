//! Forwards the datagrams of a UDP listener. Each client gets a socket of its own to one instance, until it falls silent.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

use crate::clock::now_ms;
use crate::observe::ProxyEvent;
use crate::shared::SharedState;
use crate::tables::PortKey;
use crate::upstream::UpstreamInstance;

/// The most clients of one port. Beyond that, the quarter that has been silent for longest is forgotten.
const MAX_CLIENTS: usize = 8192;
/// The silence after which a client is forgotten, as long as the kernel remembers a stream of datagrams.
const IDLE_MS: u64 = 120_000;
const SWEEP_EVERY: Duration = Duration::from_secs(5);
const MAX_DATAGRAM_BYTES: usize = 65_535;

struct UdpSession {
    socket: Arc<UdpSocket>,
    instance: Arc<UpstreamInstance>,
    /// The id of the site that has chosen it.
    site: u64,
    used_ms: Arc<AtomicU64>,
    replies: JoinHandle<()>,
}

impl Drop for UdpSession {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

/// Opens a port for both families, or for IPv4 where the kernel has no other.
pub(super) fn bind(port: u16) -> io::Result<UdpSocket> {
    let (socket, address) = match Socket::new(Domain::IPV6, Type::DGRAM, None) {
        Ok(socket) => socket.set_only_v6(false).map(|()| (socket, Ipv6Addr::UNSPECIFIED.into()))?,
        Err(_) => (Socket::new(Domain::IPV4, Type::DGRAM, None)?, Ipv4Addr::UNSPECIFIED.into()),
    };
    socket.bind(&SocketAddr::new(address, port).into())?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

pub(super) async fn serve(shared: &'static SharedState, socket: UdpSocket, port: u16) {
    let (socket, mut sessions) = (Arc::new(socket), HashMap::<SocketAddr, UdpSession>::new());
    let (mut buffer, mut sweep) = (vec![0; MAX_DATAGRAM_BYTES], tokio::time::interval(SWEEP_EVERY));
    loop {
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            _ = sweep.tick() => {
                sessions.retain(|_, session| now_ms() < session.used_ms.load(Relaxed) + IDLE_MS);
                continue;
            }
        };
        let Ok((length, client)) = received else { continue };
        let session = session_of((shared, &socket, port), &mut sessions, client);
        // A full buffer loses the datagram, as a router would.
        let sent = session.and_then(|it| socket2::SockRef::from(&*it.socket).send(&buffer[..length]).ok());
        shared.observers.general.add(ProxyEvent::DatagramLost, sent.is_none().into());
    }
}

/// The session of a client. It is made anew when its instance has left its Service or the route has changed.
fn session_of<'a>(
    (shared, listener, port): (&SharedState, &Arc<UdpSocket>, u16),
    sessions: &'a mut HashMap<SocketAddr, UdpSession>,
    client: SocketAddr,
) -> Option<&'a UdpSession> {
    let (tables, now_ms) = (shared.tables.load(), now_ms());
    let compiled = tables.listeners.nameless_site(PortKey::Udp(port))?;
    let rule = compiled.site.rules.first().filter(|rule| rule.admits(client.ip().to_canonical()))?;
    let plan = compiled.plans.first().filter(|plan| plan.refusal.is_none())?;
    let is_current = |it: &UdpSession| it.site == compiled.id && it.instance.is_listed.load(Relaxed);
    if !sessions.get(&client).is_some_and(|it| is_current(it) && !it.replies.is_finished()) {
        let instance = plan.backends.get(rule.to.choose(fastrand::u32(..)))?.pool.choose(&[], now_ms).ok()?;
        if sessions.len() >= MAX_CLIENTS {
            let mut times: Vec<_> = sessions.iter().map(|(client, it)| (it.used_ms.load(Relaxed), *client)).collect();
            times.select_nth_unstable(MAX_CLIENTS / 4).0.iter().for_each(|(_, client)| _ = sessions.remove(client));
        }
        let (socket, used_ms) = (Arc::new(connect(instance.address).ok()?), Arc::<AtomicU64>::default());
        let replies = tokio::spawn(reply((Arc::clone(&socket), Arc::clone(listener)), client, Arc::clone(&used_ms)));
        sessions.insert(client, UdpSession { socket, instance, site: compiled.id, used_ms, replies });
    }
    sessions.get(&client).inspect(|session| session.used_ms.store(now_ms, Relaxed))
}

fn connect(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Passes an instance's datagrams to its client, until the instance refuses one.
async fn reply((from, to): (Arc<UdpSocket>, Arc<UdpSocket>), client: SocketAddr, used_ms: Arc<AtomicU64>) {
    while from.ready(tokio::io::Interest::READABLE | tokio::io::Interest::ERROR).await.is_ok_and(|it| !it.is_error()) {
        // Thousands of sessions wait at once, so none keeps a buffer.
        let mut datagram = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        match from.try_recv_buf(&mut datagram) {
            Ok(_) => _ = to.send_to(&datagram, client).await,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(_) => return,
        }
        used_ms.store(now_ms(), Relaxed);
    }
}
