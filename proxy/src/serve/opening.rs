//! The first bytes of a connection: a PROXY header, and the preface that tells HTTP/2 from HTTP/1.1.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use overlay_routes::proxy_protocol::{self, ProxyHeader};
use tokio::io::AsyncReadExt as _;

use super::connection::{self, ClientProtocol};
use crate::clients::{ClientId, ConnectionPermit};
use crate::request::{CallerConnection, ProxyMode};
use crate::shared::SharedState;
use crate::socket::Socket;
use crate::stream::MaybeTlsStream;
use crate::tickets::Ticket;
use crate::upstream::SocketAddresses;

/// The start of a connection of HTTP/2 without TLS (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// The buffer space for each further read, enough for a usual TLS hello.
const READ_BYTES: usize = 2048;

/// A connection whose protocol is not known yet.
pub(super) struct OpeningConnection {
    pub(super) shared: &'static SharedState,
    pub(super) socket: Socket,
    /// The bytes that have been read from it.
    pub(super) buffered: Vec<u8>,
    pub(super) addresses: SocketAddresses,
    pub(super) permit: Arc<ConnectionPermit>,
    pub(super) expects_proxy_header: bool,
}

/// The first thing that a client does.
#[derive(PartialEq, Eq)]
pub(super) enum FirstRead {
    Data,
    /// It leaves without sending anything, as health checks do. That is not a failure.
    Closed,
}

impl OpeningConnection {
    /// Waits for the first bytes, and consumes the PROXY header if one is expected.
    pub(super) async fn read_start(&mut self) -> Result<FirstRead> {
        if self.socket.read_buf(&mut self.buffered).await.unwrap_or(0) == 0 {
            return Ok(FirstRead::Closed);
        }
        if self.expects_proxy_header {
            self.read_proxy_header().await?;
        }
        Ok(FirstRead::Data)
    }

    /// Serves HTTP without TLS.
    pub(super) async fn serve_http(mut self, mode: ProxyMode<Arc<Ticket>>) -> Result<()> {
        while self.buffered.len() < PREFACE.len() && PREFACE.starts_with(&self.buffered) {
            self.read_more().await?;
        }
        let protocol = if self.buffered.starts_with(PREFACE) { ClientProtocol::Http2 } else { ClientProtocol::Http1 };

        let stream = MaybeTlsStream::Plain(self.socket, self.buffered.into());
        connection::spawn(
            self.shared,
            stream,
            protocol,
            CallerConnection::new(mode, self.addresses, None, self.permit),
        );
        Ok(())
    }

    pub(super) async fn read_more(&mut self) -> Result<()> {
        self.buffered.reserve(READ_BYTES);
        ensure!(self.socket.read_buf(&mut self.buffered).await? > 0, "the client has disconnected");
        Ok(())
    }

    async fn read_proxy_header(&mut self) -> Result<()> {
        let (length, addresses) = loop {
            match proxy_protocol::parse(&self.buffered) {
                ProxyHeader::Partial => self.read_more().await?,
                ProxyHeader::Invalid => bail!("the load balancer has sent no PROXY header"),
                ProxyHeader::Whole(length, addresses) => break (length, addresses),
            }
        };
        self.buffered.drain(..length);

        let is_admitted = match addresses {
            Some((client, server)) => {
                self.addresses = SocketAddresses { client, server };
                admit_public(self.shared, &self.permit, client.ip())
            }
            None => self.shared.clients.admit_intermediary(&self.permit, &self.shared.tables.load().settings),
        };
        ensure!(is_admitted, "there is no capacity for the connection");
        Ok(())
    }
}

/// Finds room for a connection to a site or a Gateway.
pub(super) fn admit_public(shared: &SharedState, permit: &Arc<ConnectionPermit>, client: IpAddr) -> bool {
    let tables = shared.tables.load();
    let settings = &tables.settings;
    if tables.is_intermediary(client) {
        shared.clients.admit_intermediary(permit, settings)
    } else {
        shared.clients.admit(permit, ClientId::public(client), settings)
    }
}
