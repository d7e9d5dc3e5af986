//! Passes a connection on unopened: to an instance of a site, or to the daemon's listener for streams.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use overlay_routes::Reason;
use overlay_routes::balance::AttemptOutcome;
use overlay_routes::rule::UpstreamProtocol;
use tokio::time::Instant;

use super::opening::OpeningConnection;
use crate::clients::ConnectionPermit;
use crate::clock::now_ms;
use crate::observe::{ProxyEvent, RequestRecord};
use crate::request::{ByteTunnel, HALF_CLOSED_TIMEOUT};
use crate::shared::SharedState;
use crate::stream::MaybeTlsStream;
use crate::tables::{CompiledBackend, CompiledSite, SiteClient};
use crate::upstream::{SocketAddresses, UpstreamInstance, dial};

/// The most attempts to connect.
const MAX_ATTEMPTS: usize = 3;
/// The longest silence of a stream. Its ends send keepalives far more often.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// A connection whose bytes are passed on as they are.
pub(super) struct RawConnection {
    pub(super) shared: &'static SharedState,
    pub(super) stream: MaybeTlsStream,
    pub(super) addresses: SocketAddresses,
    pub(super) permit: Arc<ConnectionPermit>,
}

impl From<OpeningConnection> for RawConnection {
    fn from(opening: OpeningConnection) -> Self {
        let OpeningConnection { shared, socket, buffered, addresses, permit, .. } = opening;
        Self { shared, stream: MaybeTlsStream::Plain(socket, buffered.into()), addresses, permit }
    }
}

pub(super) async fn to_daemon(connection: RawConnection, daemon: SocketAddr) {
    let Ok(socket) = dial(daemon).await else {
        return connection.shared.observers.general.count(ProxyEvent::StreamRefused);
    };
    let tunnel = ByteTunnel {
        permit: connection.permit,
        instance: None,
        drain_timeout: None,
        idle_timeout: STREAM_IDLE_TIMEOUT,
        half_closed_timeout: HALF_CLOSED_TIMEOUT,
    };
    tunnel.join(connection.stream.into(), MaybeTlsStream::Plain(socket, Bytes::new()).into()).await;
}

/// The connection counts as one request, with status 200 once an instance has it. Plain TCP has an empty `server_name`.
/// A Gateway has no `client`, because it knows only the address.
pub(super) async fn to_site(
    connection: RawConnection,
    compiled: Arc<CompiledSite>,
    server_name: String,
    client: Option<SiteClient>,
) {
    let RawConnection { shared, stream, addresses, permit } = connection;
    let Some(rule) = compiled.site.rules.first() else { return };
    let Some(plan) = compiled.plans.first() else { return };
    let mut record = RequestRecord::new(&shared.observers, Instant::now(), shared.tables.load().enabled_sinks());
    record.count_under_route(rule);

    if let Some(reason) = plan.refusal {
        return record.refuse(reason);
    }
    let Some(backend) = plan.backends.get(rule.to.choose(fastrand::u32(..))).filter(|backend| backend.is_valid) else {
        return record.refuse(Reason::NoBackend);
    };

    record.count_under(backend.series(&compiled, &shared.observers));
    record.describe(|line| {
        line.client = Some(addresses.client.ip());
        line.scheme = if server_name.is_empty() { "tcp" } else { "https" }.to_owned();
        line.protocol = if server_name.is_empty() { "TCP" } else { "TLS" }.to_owned();
        line.host = server_name;
        line.site = Some(compiled.name.clone());
        line.service = Some(backend.name.to_string());
    });
    let client = client.unwrap_or(SiteClient::outside(addresses.client.ip()));
    if let Err(reason) = shared.tables.load().check_client(&compiled, 0, &client) {
        return record.refuse(reason);
    }

    let (upstream, instance) = match connect(backend, addresses, &mut record).await {
        Ok(connected) => connected,
        Err(reason) => return record.refuse(reason),
    };
    record.begin_response(StatusCode::OK);

    let tunnel = ByteTunnel {
        permit,
        instance: Some(Arc::clone(&instance)),
        drain_timeout: rule.drain_timeout.map(|timeout| timeout.duration()),
        idle_timeout: rule.idle_timeout(),
        half_closed_timeout: HALF_CLOSED_TIMEOUT,
    };
    instance.health.in_flight.fetch_add(1, Relaxed);
    record.sent_bytes = tunnel.join(stream.into(), upstream.into()).await;
    instance.health.in_flight.fetch_sub(1, Relaxed);
}

/// Tries different instances until one accepts the connection.
async fn connect(
    backend: &CompiledBackend,
    addresses: SocketAddresses,
    record: &mut RequestRecord,
) -> Result<(MaybeTlsStream, Arc<UpstreamInstance>), Reason> {
    let mut tried = Vec::new();
    let mut instance = backend.pool.choose(&tried, now_ms())?;

    loop {
        tried.push(instance.address);
        record.describe(|line| {
            line.instance = Some(instance.name.clone());
            line.instance_address = Some(instance.address);
            line.attempts = tried.len() as u8;
        });

        let result = backend.transport.open(instance.address, instance.relay, UpstreamProtocol::Http1, addresses).await;
        instance
            .health
            .note(if result.is_ok() { AttemptOutcome::Answered } else { AttemptOutcome::Unreachable }, now_ms());
        match &result {
            Ok(_) => instance.failures.note_response(backend.transport.settings_id()),
            Err(error) => {
                instance.failures.note(backend.transport.settings_id(), error.reason, &error.cause);
                record.describe(|line| line.cause = Some(error.cause.clone()));
            }
        }

        let reason = match result.map_err(|error| error.reason) {
            Ok(stream) => return Ok((stream, instance)),
            Err(reason) if tried.len() >= backend.pool.max_connects(&backend.transport, MAX_ATTEMPTS) => {
                return Err(reason);
            }
            Err(reason) => reason,
        };

        instance = match backend.pool.choose(&tried, now_ms()) {
            // A silent host may only be restarting its daemon.
            Ok(next) if !tried.contains(&next.address) || reason == Reason::ConnectTimeout => next,
            _ => return Err(reason),
        };
    }
}
