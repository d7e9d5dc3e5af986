//! The thread that talks to the controller: it puts each update in force, and then says so with its news.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use overlay_control::api::{
    GATEWAY_CONTROLLER, GatewayHello, GatewayNews, GatewayUpdate, MAX_NEWS_BYTES, MAX_UPDATE_BYTES, SecretText,
};
use overlay_control::frame::{self, FrameError};
use overlay_routes::gateway::authorities;
use tokio::runtime::Handle;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use super::ports::Ports;
use crate::clock::now_ms;
use crate::shared::{Shared, Stage};
use crate::tables::GatewayCompiler;
use crate::tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest silence of the controller, which answers every two seconds.
const SILENCE: Duration = Duration::from_secs(15);
/// The pauses after the first failure and after many, in milliseconds.
const PAUSES_MS: (u64, u64) = (100, 1000);
/// The most series in one message, which keeps it within its limit.
const MAX_FIGURES: usize = 2048;

/// The way to the controller.
#[derive(Debug)]
pub(crate) struct Controller {
    pub(crate) address: SocketAddr,
    /// Its certificate, in PEM.
    pub(crate) certificate: String,
    /// The file with this pod's token, which the kubelet renews.
    pub(crate) token: PathBuf,
}

struct Follower {
    shared: &'static Shared,
    controller: Controller,
    compiler: GatewayCompiler,
    ports: Ports,
    /// The failures since the last update.
    failures: u32,
}

/// Keeps the tables up to date for as long as the process lives.
pub(super) fn follow(shared: &'static Shared, controller: Controller) -> io::Result<()> {
    let runtime = Handle::current();
    let mut follower =
        Follower { shared, controller, compiler: GatewayCompiler::default(), ports: Ports::default(), failures: 0 };
    let follow = move || {
        let (_runtime, mut last) = (runtime.enter(), String::new());
        loop {
            let Err(error) = follower.converse();
            let why = format!("{error:#}");
            if follower.failures == 0 || why != last {
                let address = follower.controller.address;
                tracing::warn!(%address, why, "the controller does not answer; the routes stay as they are");
            }
            (last, follower.failures) = (why, follower.failures.saturating_add(1));
            follower.compiler.sweep(now_ms());
            let pause_ms = (PAUSES_MS.0 << follower.failures.min(8)).min(PAUSES_MS.1);
            thread::sleep(Duration::from_millis(fastrand::u64(pause_ms / 2..pause_ms)));
        }
    };
    thread::Builder::new().name("tables".into()).spawn(follow).map(drop)
}

impl Follower {
    fn connect(&self) -> Result<StreamOwned<ClientConnection, TcpStream>> {
        let Controller { address, certificate, token } = &self.controller;
        let token = std::fs::read_to_string(token).with_context(|| format!("cannot read {}", token.display()))?;
        let trusted = authorities(certificate).map_err(|why| anyhow!("its certificate: {why}"))?;
        let tcp = TcpStream::connect_timeout(address, CONNECT_TIMEOUT)
            .context("cannot connect, which a NetworkPolicy may forbid")?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(SILENCE))?;
        tcp.set_write_timeout(Some(SILENCE))?;
        let session =
            ClientConnection::new(tls::for_servers(Some(&trusted), tls::HTTP1)?, GATEWAY_CONTROLLER.try_into()?)?;
        let mut stream = StreamOwned::new(session, tcp);
        frame::write(&mut stream, &GatewayHello { token: SecretText::new(token.trim().to_owned()) }, MAX_NEWS_BYTES)?;
        Ok(stream)
    }

    fn converse(&mut self) -> Result<std::convert::Infallible> {
        let (mut stream, shared, mut is_first) = (self.connect()?, self.shared, true);
        loop {
            let body = match frame::read(&mut stream, MAX_UPDATE_BYTES) {
                Err(FrameError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => None,
                read => read.map_err(|error| anyhow!("{error}"))?,
            };
            let body = body.context("it has closed the connection")?;
            // The parser's message could quote a key.
            let update: GatewayUpdate = serde_json::from_slice(&body).ok().context("its update cannot be read")?;
            drop(body);
            if let Some(why) = &update.refusal {
                bail!("{why}");
            }
            if std::mem::take(&mut is_first) {
                self.compiler.begin_again();
                tracing::info!(sites = update.sites.len(), "the controller has sent the routes");
            }
            let was_counted = shared.tables.load().is_counted;
            let tables = Arc::new(self.compiler.compile(update, &shared.tables.load(), now_ms()));
            shared.put_in_force(Arc::clone(&tables));
            let unopened = self.ports.follow(shared, &tables);
            shared.enter(Stage::Serving);
            self.compiler.sweep(now_ms());
            self.failures = 0;
            let problems = self.compiler.problems().chain(unopened).chain(shared.issuers.problems());
            let problems: Vec<_> = problems.take(crate::board::MAX_SHOWN).collect();
            shared.board.set_problems("tables", problems.clone());
            let (mut figures, (lines, lost_lines)) = (shared.observers.metrics.take(), shared.observers.take_tapped());
            figures.truncate(if was_counted { MAX_FIGURES } else { 0 });
            frame::write(&mut stream, &GatewayNews { problems, figures, lines, lost_lines }, MAX_NEWS_BYTES)?;
        }
    }
}
