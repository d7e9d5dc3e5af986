//! The thread that talks to the controller: it applies each update, and then acknowledges it with a report.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use overlay_control::api::{
    GatewayHello, GatewayProxyReport, GatewayUpdate, MAX_PROXY_REPORT_BYTES, MAX_UPDATE_BYTES, SecretText,
};
use overlay_control::frame::{self, FrameError};
use overlay_routes::gateway::authorities;
use tokio::runtime::Handle;

use super::dial::{TlsStream, dial};
use super::ports::OpenPorts;
use crate::clients::DeploymentKind;
use crate::clock::now_ms;
use crate::shared::{ProcessStage, SharedState};
use crate::status::MAX_SHOWN;
use crate::tables::{FailureReport, GatewayCompiler};
use crate::tls;

/// The longest silence of a controller that has named no limit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time from one connection to the next doubles with each failure, from this base up to the maximum.
const BASE_PAUSE_MS: u64 = 100;
const MAX_PAUSE_MS: u64 = 1000;
/// The most series in one message, which keeps it within its limit.
const MAX_SERIES: usize = 2048;

/// The controller's address, and the credentials of both sides.
#[derive(Debug)]
pub(crate) struct ControllerSettings {
    pub(crate) address: SocketAddr,
    /// Its certificate, in PEM.
    pub(crate) certificate: String,
    /// The file with this pod's token, which the kubelet renews.
    pub(crate) token: PathBuf,
}

struct ControllerFollower {
    shared: &'static SharedState,
    controller: ControllerSettings,
    compiler: GatewayCompiler,
    ports: OpenPorts,
    /// The failures since the last update.
    failures: u32,
}

/// Keeps the tables up to date for as long as the process lives.
pub(super) fn follow(shared: &'static SharedState, controller: ControllerSettings) -> io::Result<()> {
    let runtime = Handle::current();
    let follower = ControllerFollower {
        shared,
        controller,
        compiler: GatewayCompiler::default(),
        ports: OpenPorts::default(),
        failures: 0,
    };

    thread::Builder::new().name("tables".into()).spawn(move || {
        // New listeners are served by tasks of this runtime.
        let _guard = runtime.enter();
        follower.run();
    })?;
    Ok(())
}

impl ControllerFollower {
    fn run(mut self) {
        let mut last_logged = String::new();

        loop {
            let started = Instant::now();
            let Err(error) = self.follow_connection();

            let why = format!("{error:#}");
            if self.failures == 0 || why != last_logged {
                let address = self.controller.address;
                tracing::warn!(%address, why, "the controller does not answer; the routes stay as they are");
                last_logged = why;
            }

            self.failures = self.failures.saturating_add(1);
            self.compiler.sweep(now_ms());

            let pause_ms = (BASE_PAUSE_MS << self.failures.min(8)).min(MAX_PAUSE_MS);
            let pause = Duration::from_millis(fastrand::u64(pause_ms / 2..pause_ms));
            thread::sleep(pause.saturating_sub(started.elapsed()));
        }
    }

    fn connect(&self) -> Result<TlsStream> {
        let ControllerSettings { address, certificate, token } = &self.controller;
        let token = std::fs::read_to_string(token).with_context(|| format!("cannot read {}", token.display()))?;
        let trusted = authorities(certificate).map_err(|why| anyhow!("its certificate: {why}"))?;

        let mut stream = dial(*address, tls::for_servers(Some(&trusted), tls::HTTP1)?)?;
        limit_silence(&stream, IDLE_TIMEOUT)?;
        frame::write(
            &mut stream,
            &GatewayHello { token: SecretText::new(token.trim().to_owned()) },
            MAX_PROXY_REPORT_BYTES,
        )?;
        Ok(stream)
    }

    /// Connects, and applies updates until the connection fails. The first update is a full snapshot.
    fn follow_connection(&mut self) -> Result<Infallible> {
        let mut stream = self.connect()?;

        let mut update = read_update(&mut stream)?;
        self.compiler.begin_again();
        tracing::info!(sites = update.sites.len(), "the controller has sent the routes");
        self.failures = 0;

        loop {
            limit_silence(&stream, update.max_silence_ms.map_or(IDLE_TIMEOUT, Duration::from_millis))?;
            let report = self.apply(update);
            frame::write(&mut stream, &report, MAX_PROXY_REPORT_BYTES)?;
            update = read_update(&mut stream)?;
        }
    }

    /// Applies an update, and returns the response to it.
    fn apply(&mut self, update: GatewayUpdate) -> GatewayProxyReport {
        let shared = self.shared;
        let was_counted = shared.tables.load().is_counted;

        let tables = Arc::new(self.compiler.compile(update, &shared.tables.load(), now_ms()));
        shared.activate(Arc::clone(&tables));
        let port_problems = self.ports.follow(shared, &tables);
        shared.enter_stage(ProcessStage::Serving);
        self.compiler.sweep(now_ms());

        let upstreams = FailureReport::of_gateway(&tables, now_ms());
        let overload = shared.clients.problems(DeploymentKind::Gateway, &tables.settings);
        let problems =
            self.compiler.problems().chain(port_problems).chain(overload).chain(shared.token_issuers.problems());
        let problems: Vec<_> = problems.chain(shared.fallbacks()).chain(upstreams.problems).take(MAX_SHOWN).collect();
        shared.status.set_problems("tables", problems.clone());

        // Counts from before the controller asked for them are discarded.
        let mut metrics = shared.observers.metrics.take();
        metrics.truncate(if was_counted { MAX_SERIES } else { 0 });
        let (lines, lost_lines) = shared.observers.take_tapped();

        GatewayProxyReport { problems, failures: upstreams.failures, figures: metrics, lines, lost_lines }
    }
}

fn limit_silence(stream: &TlsStream, limit: Duration) -> io::Result<()> {
    stream.sock.set_read_timeout(Some(limit))?;
    stream.sock.set_write_timeout(Some(limit))
}

fn read_update(stream: &mut TlsStream) -> Result<GatewayUpdate> {
    let body = match frame::read(stream, MAX_UPDATE_BYTES) {
        Ok(body) => body,
        Err(FrameError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => None,
        Err(FrameError::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => bail!("it has stopped responding"),
        Err(error) => bail!("{error}"),
    };
    let body = body.context("it has closed the connection")?;

    // The parser's message could quote a key.
    let update: GatewayUpdate = serde_json::from_slice(&body).ok().context("its update cannot be read")?;
    if let Some(why) = &update.refusal {
        bail!("{why}");
    }

    Ok(update)
}
