//! Relays the connections of other hosts' proxies to the servers on this host's loopback that their sites name.
//!
//! The port is open only while a site needs it. The filter admits the proxies, but a user's rule may admit anybody. So every
//! connection is checked here too, by its source address, which the overlay does not let a container forge.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_director::sites::loopback_refusal;
use overlay_wire::loopback_relay::{PORT, REQUEST_BYTES, RelayAnswer, parse_request};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::net::quota::ClientQuota;
use crate::sites::SiteState;
use crate::state::packet_path::PacketPath;

/// The most connections. Each takes two descriptors and two buffers.
const MAX_CONNECTIONS: usize = 4096;
const BUFFER_BYTES: usize = 16 * 1024;
/// The wait for a request, and then for the server. A proxy has given up by then.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time after which the kernel checks that a proxy's host is still there.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The pause after a failure to listen or to accept.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct LoopbackRelay {
    /// This host's overlay addresses.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) sites: Arc<SiteState>,
}

impl LoopbackRelay {
    /// Listens whenever a site needs it. Open connections continue after a stop, until the process ends.
    pub(crate) async fn run(self: Arc<Self>, mut stopped: watch::Receiver<bool>) {
        let quota = ClientQuota::fair(MAX_CONNECTIONS);
        let follow_plans = async {
            loop {
                self.wait_until(|| self.is_needed()).await;
                tokio::select! {
                    () = self.listen(&quota) => {}
                    () = self.wait_until(|| !self.is_needed()) => {}
                }
                self.problem_table.set(ProblemSource::LoopbackRelay, None);
            }
        };

        tokio::select! {
            () = follow_plans => {}
            _ = stopped.wait_for(|is_stopped| *is_stopped) => {}
        }
    }

    fn is_needed(&self) -> bool {
        !self.addresses.is_empty() && !self.sites.plan.load().relayed().is_empty()
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.sites.replanned_relay.notified().await;
        }
    }

    async fn listen(self: &Arc<Self>, quota: &ClientQuota<IpAddr>) {
        let listeners = loop {
            let bound = self.bind().await;
            self.problem_table.set(ProblemSource::LoopbackRelay, bound.as_ref().err().map(listen_problem));
            match bound {
                Ok(listeners) => break listeners,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };

        loop {
            let accepted = select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).await.0;
            match accepted {
                Ok((proxy, from)) => self.admit(proxy, from.ip(), quota),
                Err(error) => {
                    tracing::debug!(%error, "the loopback relay cannot accept a connection");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn bind(&self) -> io::Result<Vec<TcpListener>> {
        let mut listeners = Vec::new();
        for address in &self.addresses {
            listeners.push(TcpListener::bind((*address, PORT)).await?);
        }
        Ok(listeners)
    }

    /// Closes a stranger's connection unread, so that it takes nothing of the quota.
    fn admit(self: &Arc<Self>, proxy: TcpStream, from: IpAddr, quota: &ClientQuota<IpAddr>) {
        if !self.sites.plan.load().relayed().contains_key(&from) {
            return;
        }
        let Some(permit) = quota.take(from) else {
            tracing::debug!(%from, "the loopback relay has too many connections");
            return;
        };

        let this = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(error) = relay(proxy, |server| this.may_call(from, server)).await {
                tracing::debug!(%from, %error, "a connection through the loopback relay has failed");
            }
            drop(permit);
        });
    }

    fn may_call(&self, from: IpAddr, server: SocketAddr) -> bool {
        let is_named = self.sites.plan.load().relayed().get(&from).is_some_and(|servers| servers.contains(&server));
        is_named && loopback_refusal(&self.packet_path.shared.snapshot.load().tables, &[from], server).is_none()
    }
}

/// Answers a proxy's request, and then copies both directions until they have ended.
async fn relay(mut proxy: TcpStream, may_call: impl FnOnce(SocketAddr) -> bool) -> io::Result<()> {
    let mut request = [0; REQUEST_BYTES];
    timeout(SETUP_TIMEOUT, proxy.read_exact(&mut request)).await??;

    let Some(address) = parse_request(&request).filter(|address| may_call(*address)) else {
        return proxy.write_u8(RelayAnswer::Denied as u8).await;
    };
    let Ok(Ok(mut server)) = timeout(SETUP_TIMEOUT, TcpStream::connect(address)).await else {
        return proxy.write_u8(RelayAnswer::Unreachable as u8).await;
    };

    server.set_nodelay(true)?;
    proxy.set_nodelay(true)?;
    SockRef::from(&proxy).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    proxy.write_u8(RelayAnswer::Connected as u8).await?;

    let copied = copy_bidirectional_with_sizes(&mut proxy, &mut server, BUFFER_BYTES, BUFFER_BYTES).await;
    if copied.is_err() {
        // A plain close would make a truncated stream look complete.
        SockRef::from(&proxy).set_linger(Some(Duration::ZERO))?;
        SockRef::from(&server).set_linger(Some(Duration::ZERO))?;
    }
    copied.map(drop)
}

fn listen_problem(error: &io::Error) -> Problem {
    Problem {
        code: ProblemCode::SiteUnserved.into(),
        what: "the proxies of other hosts cannot reach the servers on this host's loopback".to_owned(),
        why: format!("overlayd cannot listen at port {PORT} of its overlay addresses: {error}"),
        next: format!("free that port; `ss -tlnp sport = :{PORT}` shows the program that has it"),
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::loopback_relay::emit_request;

    use super::*;

    /// Asks a relay that permits one server for another or the same, and returns the connection with the answer.
    async fn ask(permitted: SocketAddr, requested: SocketAddr) -> (TcpStream, Option<RelayAnswer>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut proxy = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        tokio::spawn(relay(accepted, move |server| server == permitted));

        proxy.write_all(&emit_request(requested)).await.unwrap();
        let answer = RelayAnswer::parse(proxy.read_u8().await.unwrap());
        (proxy, answer)
    }

    #[tokio::test]
    async fn only_a_permitted_server_is_reached_and_answers_after_a_half_close() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(ask(SocketAddr::new(address.ip(), 0), address).await.1, Some(RelayAnswer::Denied));

        let (mut proxy, answer) = ask(address, address).await;
        assert_eq!(answer, Some(RelayAnswer::Connected));
        proxy.write_all(b"ping").await.unwrap();
        proxy.shutdown().await.unwrap();

        let (mut server, _) = listener.accept().await.unwrap();
        let mut text = String::new();
        server.read_to_string(&mut text).await.unwrap();
        server.write_all(b" pong").await.unwrap();
        drop(server);

        proxy.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "ping pong");
    }

    #[tokio::test]
    async fn server_that_does_not_listen_is_reported() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert_eq!(ask(address, address).await.1, Some(RelayAnswer::Unreachable));
    }
}
