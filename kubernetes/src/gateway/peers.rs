//! The connections between controllers: a standby's link to the leader, and whatever one relays to the feeder.
//! The *feeder* is the controller that sends the routes to the proxies.
//!
//! They use the proxies' port and certificate. Neighbouring releases meet here during an upgrade, so messages may only gain fields.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use overlay_control::api::{GATEWAY_CONTROLLER, GatewayHello, MAX_UPDATE_BYTES};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, copy, split};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::client::TlsStream;

use super::identity::ControllerIdentity;
use super::objects::Staleness;
use super::role::{Feeder, LeaseHolder, StandbyReport};
use super::state::SharedController;
use super::translate::HostnameOwners;
use crate::admission::tls::{receive, receive_at_most, send};

/// The time between two reports of a standby, and between its attempts to reach the leader.
const REPORT_EVERY: Duration = Duration::from_millis(250);
/// The time by which a standby gives the leader up before the proxies do, so that it is ready when they come.
const STANDBY_MARGIN: Duration = Duration::from_millis(500);

/// The first message of a controller.
#[derive(Serialize, Deserialize)]
pub(super) struct PeerHello {
    pub(super) proof: String,
    pub(super) purpose: ConnectionPurpose,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ConnectionPurpose {
    /// Reports and directives take turns.
    Link,
    /// The session of a proxy follows.
    Proxy(GatewayHello),
    /// One request of the control socket follows.
    Control,
}

/// The leader's response to a report.
#[derive(Serialize, Deserialize)]
struct LeaderDirective {
    feeder: SocketAddr,
    /// The leader's host name owners, if the standby has others.
    holders: Option<HostnameOwners>,
    translation_time: Duration,
}

#[derive(Clone)]
pub(super) struct ControllerPeers {
    pub(super) controller: SharedController,
    pub(super) identity: Rc<ControllerIdentity>,
    /// This controller's own address.
    pub(super) address: SocketAddr,
}

impl ControllerPeers {
    pub(super) async fn connect(
        &self,
        peer: SocketAddr,
        purpose: ConnectionPurpose,
    ) -> io::Result<TlsStream<TcpStream>> {
        let connecting = async {
            let stream = TcpStream::connect(peer).await?;
            stream.set_nodelay(true)?;
            let name = GATEWAY_CONTROLLER.try_into().map_err(io::Error::other)?;
            let mut stream = self.identity.connector.connect(name, stream).await?;
            send(&mut stream, &PeerHello { proof: self.identity.proof.clone(), purpose }).await?;
            Ok(stream)
        };
        self.with_peer_timeout(Duration::ZERO, connecting).await
    }

    /// Passes a proxy's session on, until either side ends it. The feeder checks the token.
    pub(super) async fn relay(
        &self,
        proxy: impl AsyncRead + AsyncWrite,
        hello: GatewayHello,
        feeder: SocketAddr,
    ) -> io::Result<()> {
        let (mut from_feeder, mut to_feeder) = split(self.connect(feeder, ConnectionPurpose::Proxy(hello)).await?);
        let (mut from_proxy, mut to_proxy) = split(proxy);
        tokio::select! {
            ended = copy(&mut from_feeder, &mut to_proxy) => ended.map(drop),
            ended = copy(&mut from_proxy, &mut to_feeder) => ended.map(drop),
        }
    }

    /// Keeps a link to whoever else holds the Lease.
    pub(super) async fn follow_leader(&self) -> Infallible {
        let mut last_unreachable_leader = None;
        loop {
            if let LeaseHolder::Peer(leader) = self.lease_holder() {
                let ended = self.report_to(leader).await;
                let was_linked = self.controller.change_role(|role| role.named_feeder.take().is_some());
                if let Err(error) = ended
                    && (was_linked || last_unreachable_leader != Some(leader))
                {
                    tracing::warn!(%leader, %error, "the leader does not answer; if it runs, check the NetworkPolicies");
                    last_unreachable_leader = Some(leader);
                }
            }
            sleep(REPORT_EVERY).await;
        }
    }

    /// Serves the link of a standby, for as long as this controller holds the Lease.
    pub(super) async fn serve_standby(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        id: u64,
    ) -> io::Result<()> {
        let controller = &self.controller;
        let directing = async {
            let mut last_compared = None;
            while self.lease_holder() == LeaseHolder::Here {
                let report: StandbyReport = self.with_peer_timeout(Duration::ZERO, receive(&mut stream)).await?;
                controller.handle_translation(report.translation_time);
                let tolerance = controller.max_silence();
                controller.change_role(|role| role.handle_report(id, &report, tolerance, Instant::now()));

                let feeder = if let Feeder::Peer(standby) = controller.feeder() { standby } else { self.address };
                let holders = self.correction(&report, &mut last_compared);
                let directive = LeaderDirective { feeder, holders, translation_time: controller.translation_time() };
                self.with_peer_timeout(Duration::ZERO, send(&mut stream, &directive)).await?;
            }
            Ok(())
        };

        let ended = directing.await;
        controller.change_role(|role| role.handle_standby_lost(id));
        ended
    }

    /// The host name owners for a standby that has derived others from the same objects. Each difference is corrected only once, because it
    /// may last while the two have different values.
    fn correction(&self, report: &StandbyReport, last_compared: &mut Option<[u64; 2]>) -> Option<HostnameOwners> {
        let state = self.controller.state.borrow();
        if state.stale >= Staleness::Routes || !state.role.progress.is_in_sync_with(&report.progress) {
            return None;
        }

        let digests = [state.owners_digest, report.holders_digest];
        let is_new = last_compared.replace(digests) != Some(digests);
        (is_new && state.owners_digest != report.holders_digest).then(|| HostnameOwners::of(&state.cache))
    }

    async fn report_to(&self, leader: SocketAddr) -> io::Result<()> {
        let controller = &self.controller;
        let mut stream = self.connect(leader, ConnectionPurpose::Link).await?;
        while self.lease_holder() == LeaseHolder::Peer(leader) {
            let progress = controller.state.borrow().role.progress.clone();
            let holders_digest = controller.state.borrow().owners_digest;
            let translation_time = controller.translation_time();
            let exchange = async {
                send(&mut stream, &StandbyReport { address: self.address, progress, holders_digest, translation_time })
                    .await?;
                receive_at_most(&mut stream, MAX_UPDATE_BYTES).await
            };
            let LeaderDirective { feeder, holders, translation_time } =
                self.with_peer_timeout(STANDBY_MARGIN, exchange).await?;
            controller.handle_translation(translation_time);

            let feeder = if feeder == self.address { Feeder::Here } else { Feeder::Peer(feeder) };
            controller.change_role(|role| role.named_feeder = Some(feeder));
            if let Some(holders) = holders {
                controller.change(|state| {
                    holders.restore(&mut state.cache);
                    Staleness::Routes
                });
            }

            // The leader says nothing unasked, so this is its end.
            if timeout(REPORT_EVERY, stream.read_u8()).await.is_ok() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
        Ok(())
    }

    /// Waits for a peer until `margin` before the limit of silence. A translation during the wait may raise that limit.
    async fn with_peer_timeout<T>(
        &self,
        margin: Duration,
        exchange: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let began = Instant::now();
        let mut exchange = pin!(exchange);
        while let Some(remaining) = self.controller.max_silence().checked_sub(began.elapsed() + margin) {
            if let Ok(result) = timeout(remaining, &mut exchange).await {
                return result;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn lease_holder(&self) -> LeaseHolder {
        self.controller.state.borrow().role.election.holder()
    }
}
