//! Accepts the connections of clients, and finds out what each speaks.

mod connection;
mod handshake;
mod listen;
mod passthrough;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use hyper::header::HeaderValue;
use overlay_control::api::TicketInfo;
use overlay_routes::gateway::Mode;
use overlay_routes::proxy_protocol::{self, Header};
use overlay_routes::rewrite::Scheme;
use overlay_routes::values::is_in;
use overlay_wire::mesh::Side;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use self::connection::Protocol;
use self::handshake::Greeted;
pub(crate) use self::listen::{listen, prepare};
use crate::clients::ConnectionPermit;
use crate::clock::now_ms;
use crate::request::Caller;
use crate::shared::{Shared, Stage};
use crate::socket::Socket;
use crate::stream::Stream;
use crate::tables::PortKey;
use crate::tickets::Ticket;
use crate::upstream::{Ends, Logins};

/// The time for the PROXY header and the TLS handshake, or for the first bytes.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after `accept` has failed, as it does when no descriptor is left.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long a connection waits for the tables that have its service.
const TABLES_WAIT_MS: u64 = 3000;
/// The start of a connection of HTTP/2 without TLS (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// A port at which the proxy listens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Door {
    pub(crate) scheme: Scheme,
    /// Whether it is in the proxy's own namespace, and not the host's.
    pub(crate) is_inner: bool,
    /// Its number, if it belongs to listeners of a Gateway. They then decide the scheme.
    pub(crate) listeners: Option<u16>,
}

/// Accepts connections until the process stops serving.
pub(crate) async fn accept(shared: &'static Shared, listener: TcpListener, door: Door) {
    let mut ended = std::pin::pin!(shared.reach(Stage::Replaced));
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut ended => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((tcp, from)) = accepted else {
            shared.observers.general.count("accept_failed", 1);
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        };
        let canonical = |at: SocketAddr| SocketAddr::new(at.ip().to_canonical(), at.port());
        let (tables, client) = (shared.tables.load(), canonical(from));
        let settings = &tables.settings;
        let has_header = !door.is_inner && is_in(&settings.proxy_protocol, client.ip());
        // In the mesh the client is known once its ticket is.
        let stands_for_many = tables.mesh.is_some() || has_header || is_in(&settings.trusted, client.ip());
        let permit = shared
            .clients
            .admit(settings)
            .and_then(|mut permit| (stands_for_many || permit.assign(client.ip(), settings)).then_some(permit));
        let (Some(permit), Ok(server)) = (permit, tcp.local_addr()) else {
            shared.observers.general.count("connection_refused", 1);
            continue;
        };
        let tcp = Socket::Tcp(tcp);
        let opening =
            Opening { shared, door, tcp, early: Vec::new(), ends: Ends { client, server: canonical(server) }, permit };
        tokio::spawn(opening.run(has_header));
    }
}

/// A connection whose protocol is not known yet.
struct Opening {
    shared: &'static Shared,
    door: Door,
    tcp: Socket,
    /// The bytes that have been read from it.
    early: Vec<u8>,
    ends: Ends,
    permit: ConnectionPermit,
}

impl Opening {
    /// Hands the connection to a task of its own, which then holds only what its protocol needs.
    async fn run(self, has_header: bool) {
        let (shared, client) = (self.shared, self.ends.client);
        if let Err(error) =
            timeout(OPENING_TIMEOUT, self.open(has_header)).await.unwrap_or_else(|late| Err(late.into()))
        {
            shared.observers.general.count("opening_failed", 1);
            tracing::debug!(%client, %error, "a connection has ended before its first request");
        }
    }

    async fn open(mut self, has_header: bool) -> Result<()> {
        let mode = self.door.listeners.and_then(|port| self.shared.tables.load().listeners.as_ref()?.mode(port));
        let mut ticket = None;
        if self.shared.tables.load().mesh.is_some() {
            ticket = Box::pin(self.redeem_ticket()).await;
            if ticket.is_none() {
                return Ok(());
            }
        }
        // Health checks connect and leave. On a plain stream the server may speak first.
        if (mode != Some(Mode::Tcp) || has_header) && self.tcp.read_buf(&mut self.early).await.unwrap_or(0) == 0 {
            return Ok(());
        }
        if has_header {
            self.read_proxy_header().await?;
        }
        let (shared, ends, Door { is_inner, listeners, .. }) = (self.shared, self.ends, self.door);
        if let (Some(port), Some(Mode::Tcp)) = (listeners, mode) {
            let tables = shared.tables.load();
            let served = tables.listeners.as_ref().and_then(|it| it.find(PortKey::Tcp(port), "")?.sites.find(""));
            served.map(|served| tokio::spawn(passthrough::to_site(self.into(), Arc::clone(served), String::new())));
            return Ok(());
        }
        let scheme = if mode.is_some_and(Mode::is_tls) { Scheme::Https } else { self.door.scheme };
        let (stream, protocol, tls, permit) = match scheme {
            Scheme::Http => {
                while self.early.len() < PREFACE.len() && PREFACE.starts_with(&self.early) {
                    self.read_more().await?;
                }
                let protocol = if self.early.starts_with(PREFACE) { Protocol::Http2 } else { Protocol::Http1 };
                (Stream::Plain(self.tcp, self.early.into()), protocol, None, self.permit)
            }
            Scheme::Https => match handshake::greet(self).await? {
                Greeted::Secured(stream, protocol, tls, permit) => (stream, protocol, Some(*tls), permit),
                Greeted::HandedOn => return Ok(()),
            },
        };
        let address = HeaderValue::try_from(ends.client.ip().to_string())?;
        connection::spawn(
            shared,
            (stream, protocol),
            Caller {
                ends,
                address,
                is_inner,
                listeners,
                tls,
                ticket,
                permit: Arc::new(permit),
                logins: Logins::default(),
            },
        );
        Ok(())
    }

    /// Finds out whom the connection is from, and counts it against that client. Only the kubelet connects without a ticket.
    async fn redeem_ticket(&mut self) -> Option<Arc<Ticket>> {
        let shared = self.shared;
        let ticket = shared.tickets.get(self.ends.client.ip(), now_ms())?;
        let Some(visit) = shared.tickets.ask(&ticket).await.filter(|it| !it.is_last) else {
            shared.observers.general.count("opening_failed", 1);
            return None;
        };
        let TicketInfo { client, client_name, called, .. } = visit.info();
        if !self.permit.assign_in_mesh(*client, client_name, &shared.tables.load().settings) {
            shared.observers.general.count("connection_refused", 1);
            return None;
        }
        self.ends = Ends { client: SocketAddr::new(*client, self.ends.client.port()), server: *called };
        // The packet path hears of a new service first.
        let is_known = || shared.tables.load().mesh.as_ref().is_some_and(|mesh| mesh.entrances.contains_key(called));
        let latest_ms = now_ms() + TABLES_WAIT_MS;
        while ticket.side == Side::Client && !is_known() && now_ms() < latest_ms {
            tokio::time::sleep(RETRY_AFTER / 10).await;
        }
        Some(ticket)
    }

    async fn read_more(&mut self) -> Result<()> {
        self.early.reserve(2048);
        ensure!(self.tcp.read_buf(&mut self.early).await? > 0, "the client has left");
        Ok(())
    }

    async fn read_proxy_header(&mut self) -> Result<()> {
        let (length, ends) = loop {
            match proxy_protocol::parse(&self.early) {
                Header::Partial => self.read_more().await?,
                Header::Invalid => bail!("the load balancer has sent no PROXY header"),
                Header::Whole(length, ends) => break (length, ends),
            }
        };
        self.early.drain(..length);
        if let Some((client, server)) = ends {
            self.ends = Ends { client, server };
            let settings = &self.shared.tables.load().settings;
            ensure!(
                is_in(&settings.trusted, client.ip()) || self.permit.assign(client.ip(), settings),
                "the client has too many connections"
            );
        }
        Ok(())
    }
}
