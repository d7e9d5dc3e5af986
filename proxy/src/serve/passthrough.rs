//! Passes a connection on unopened: to an instance of a site, or to the daemon's listener for streams.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

use overlay_routes::Reason;
use overlay_routes::balance::Outcome;
use overlay_routes::rule::Protocol;

use super::Opening;
use crate::clients::ConnectionPermit;
use crate::clock::now_ms;
use crate::observe::{Record, Wanted};
use crate::request::join;
use crate::shared::Shared;
use crate::stream::Stream;
use crate::tables::CompiledSite;
use crate::upstream::{Ends, dial};

/// The most instances that are tried.
const MAX_ATTEMPTS: usize = 3;
/// The longest silence of a stream. Its ends send keepalives far more often.
const STREAM_IDLE: Duration = Duration::from_secs(300);

/// A connection whose bytes go to an instance as they are.
pub(super) struct Passing {
    pub(super) shared: &'static Shared,
    pub(super) stream: Stream,
    pub(super) ends: Ends,
    pub(super) permit: ConnectionPermit,
}

impl From<Opening> for Passing {
    fn from(Opening { shared, tcp, early, ends, permit, .. }: Opening) -> Self {
        Self { shared, stream: Stream::Plain(tcp, early.into()), ends, permit }
    }
}

pub(super) async fn to_daemon(opening: Opening, daemon: SocketAddr) {
    match dial(daemon).await {
        Ok(backend) => {
            _ = join(
                Stream::Plain(opening.tcp, opening.early.into()),
                Stream::Plain(backend, Default::default()),
                STREAM_IDLE,
            )
            .await
        }
        Err(_) => opening.shared.observers.general.count("stream_refused", 1),
    }
    drop(opening.permit);
}

/// Such a connection counts as one request, with the status 200 once an instance has it.
pub(super) async fn to_site(opening: Passing, served: Arc<CompiledSite>, name: String) {
    let (shared, Some(rule), Some(plan)) = (opening.shared, served.site.rules.first(), served.plans.first()) else {
        return;
    };
    let tables = shared.tables.load_full();
    let wanted = Wanted { is_logged: tables.settings.access_log, is_tapped: tables.is_tapped, ..Wanted::default() };
    let mut record = Record::new(&shared.observers, Instant::now(), wanted);
    drop(tables);
    let backend = plan.backends.get(rule.to.choose(fastrand::u32(..))).filter(|it| it.is_valid);
    let Some(backend) = backend.filter(|_| plan.refusal.is_none()) else {
        return record.refuse(plan.refusal.unwrap_or(Reason::NoBackend));
    };
    record.count_under(backend.series(&served, &shared.observers));
    record.describe(|line| {
        let (scheme, protocol) = if name.is_empty() { ("tcp", "TCP") } else { ("https", "TLS") };
        (line.client, line.scheme, line.protocol) = (Some(opening.ends.client.ip()), scheme.into(), protocol.into());
        (line.host, line.site, line.service) = (name, Some(served.name.clone()), Some(backend.name.to_string()));
    });
    if !rule.admits(opening.ends.client.ip()) {
        return record.refuse(Reason::SourceDenied);
    }
    let (mut tried, mut opened) = (Vec::<SocketAddr>::new(), Err(Reason::NoInstance));
    while opened.is_err() && tried.len() < MAX_ATTEMPTS {
        let instance = match backend.pool.choose(&tried, now_ms()) {
            Ok(instance) if !tried.contains(&instance.address) => instance,
            Err(reason) if tried.is_empty() => return record.refuse(reason),
            _ => break,
        };
        tried.push(instance.address);
        let stream = backend.transport.open(instance.address, Protocol::Http1, opening.ends).await;
        instance.health.note(if stream.is_ok() { Outcome::Answered } else { Outcome::Unreachable }, now_ms());
        record.describe(|line| {
            (line.instance, line.instance_address, line.attempts) =
                (Some(instance.name.clone()), Some(instance.address), tried.len() as u8)
        });
        opened = stream.map(|stream| (stream, instance));
    }
    let (stream, instance) = match opened {
        Ok(opened) => opened,
        Err(reason) => return record.refuse(reason),
    };
    record.answer(200);
    instance.health.in_flight.fetch_add(1, Relaxed);
    record.sent_bytes = join(opening.stream, stream, rule.idle_timeout()).await;
    instance.health.in_flight.fetch_sub(1, Relaxed);
    drop((record, opening.permit));
}
