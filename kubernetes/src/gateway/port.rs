//! The port at which proxies and other controllers connect. A proxy is fed here, or relayed to the controller that feeds.
//!
//! A session ends when the feeder changes, and its proxy connects again. Nothing is relayed twice, so there are no loops.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use overlay_control::api::GatewayHello;
use serde::Deserialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::server::TlsStream;

use super::control_socket;
use super::feed::ProxyFeed;
use super::peers::{ConnectionPurpose, ControllerPeers, PeerHello};
use super::role::Feeder;
use crate::admission::tls::receive;

/// The time for the handshake and the first message.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The most connections in all. Any pod can connect.
const MAX_CONNECTIONS: usize = 4096;
/// The limit for an address that is not a controller's.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 4;
/// The minimum time that a connection holds its slot, which limits the token reviews that one address can cause.
const MIN_SLOT_HOLD: Duration = Duration::from_secs(1);
/// The time after which a standby sends a proxy away to look for the leader. A dead leader's Lease has expired by then.
const MAX_FEED_WITHOUT_LEADER: Duration = Duration::from_secs(20);

pub(super) struct FeedListener {
    feed: ProxyFeed,
    peers: ControllerPeers,
    connections: RefCell<BTreeMap<u64, FeedConnection>>,
}

struct FeedConnection {
    from: IpAddr,
    is_peer: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum FeedHello {
    Proxy(GatewayHello),
    Peer(PeerHello),
}

type FeedStream = TlsStream<TcpStream>;

impl FeedListener {
    pub(super) fn new(feed: ProxyFeed, peers: ControllerPeers) -> Rc<Self> {
        Rc::new(Self { feed, peers, connections: RefCell::default() })
    }

    pub(super) async fn serve(self: Rc<Self>, listener: TcpListener) -> Infallible {
        let mut id = 0;
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            // A proxy takes the first controller that completes a handshake.
            if self.feed.controller.feeder() == Feeder::Nobody || !self.has_capacity_for(from.ip()) {
                continue;
            }

            id += 1;
            self.connections.borrow_mut().insert(id, FeedConnection { from: from.ip(), is_peer: false });
            let port = Rc::clone(&self);
            tokio::task::spawn_local(async move {
                if let Err(error) = port.serve_connection(stream, from, id).await {
                    tracing::debug!(%from, %error, "a connection has ended");
                }
                port.connections.borrow_mut().remove(&id);
            });
        }
    }

    fn has_capacity_for(&self, address: IpAddr) -> bool {
        let connections = self.connections.borrow();
        let from_address = || connections.values().filter(|connection| connection.from == address);
        let is_peer = from_address().any(|connection| connection.is_peer);
        connections.len() < MAX_CONNECTIONS && (is_peer || from_address().count() < MAX_CONNECTIONS_PER_ADDRESS)
    }

    async fn serve_connection(&self, stream: TcpStream, from: SocketAddr, id: u64) -> io::Result<()> {
        let earliest_end = Instant::now() + MIN_SLOT_HOLD;
        stream.set_nodelay(true)?;
        let handshake = async {
            let mut stream = self.peers.identity.acceptor.accept(stream).await?;
            io::Result::Ok((receive(&mut stream).await?, stream))
        };
        let (hello, stream) = timeout(HANDSHAKE_TIMEOUT, handshake).await??;

        let ended = match hello {
            FeedHello::Proxy(hello) => self.serve_proxy(stream, hello, id).await,
            FeedHello::Peer(hello) => self.serve_peer(stream, hello, from.ip(), id).await,
        };
        sleep_until(earliest_end).await;
        ended
    }

    async fn serve_peer(&self, stream: FeedStream, hello: PeerHello, from: IpAddr, id: u64) -> io::Result<()> {
        if !self.peers.identity.accepts(&hello.proof) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.connections.borrow_mut().insert(id, FeedConnection { from, is_peer: true });

        let controller = &self.feed.controller;
        match hello.purpose {
            ConnectionPurpose::Link => self.peers.serve_standby(stream, id).await,
            _ if !controller.is_feeding() => Ok(()),
            ConnectionPurpose::Proxy(hello) => self.serve_proxy(stream, hello, id).await,
            ConnectionPurpose::Control => control_socket::serve_peer(controller, stream).await,
        }
    }

    async fn serve_proxy(&self, stream: FeedStream, hello: GatewayHello, id: u64) -> io::Result<()> {
        let controller = &self.feed.controller;
        let feeder = controller.feeder();
        let session = async {
            match feeder {
                Feeder::Here => self.feed.session(stream, hello, id).await,
                Feeder::Peer(address) => self.peers.relay(stream, hello, address).await,
                Feeder::Nobody => Ok(()),
            }
        };

        let ended = tokio::select! {
            biased;
            () = controller.wait_for_feeder_change(feeder) => Ok(()),
            () = self.leader_missing_too_long() => Ok(()),
            ended = session => ended,
        };
        self.feed.end_session(id);
        ended
    }

    /// A leader that lives out of this controller's reach needs the proxy's acknowledgements for the statuses.
    async fn leader_missing_too_long(&self) {
        loop {
            sleep(MAX_FEED_WITHOUT_LEADER).await;
            if self.feed.controller.state.borrow().role.is_leader_unreachable() {
                return;
            }
        }
    }
}
