//! Opens connections to instances.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use overlay_routes::gateway::Backend;
use overlay_routes::rule::Protocol;
use overlay_routes::{Reason, Rule, proxy_protocol};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::upload::Payload;
use crate::socket::Socket;
use crate::stream::Stream;
use crate::{digest, tls};

/// The wait for a connection: long enough for two lost packets, and short enough to try another instance.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes of an answer's head, and of its body that wait for a slow client.
const BUFFER_BYTES: usize = 128 * 1024;
/// The most requests on one connection of HTTP/2. Its window has room for all, so a slow client stalls no other.
pub(super) const MAX_STREAMS: u32 = 100;

/// The addresses of a client's connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ends {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
}

/// The way in which a rule speaks to its instances.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transport {
    /// Equal for transports that can share connections of one protocol.
    pub(super) id: u64,
    pub(super) protocol: Protocol,
    /// The name, and the settings for HTTP/1.1 and HTTP/2.
    tls: Option<Arc<(ServerName<'static>, [Arc<ClientConfig>; 2])>>,
    /// Whether a connection begins with a PROXY header, and so belongs to one client.
    pub(super) names_client: bool,
}

/// The TLS settings of a Gateway's backends by their hashes, so that rules share them.
#[derive(Debug, Default)]
pub(crate) struct Transports(HashMap<u64, Transport>);

impl Transports {
    pub(crate) fn to(&mut self, backend: &Backend) -> anyhow::Result<Transport> {
        let plain = Transport { protocol: backend.protocol, ..Transport::default() };
        let Some(wanted) = &backend.tls else { return Ok(plain) };
        let id = digest::short(&[&serde_json::to_string(wanted)?]);
        if let Some(known) = self.0.get(&id) {
            return Ok(Transport { protocol: backend.protocol, ..known.clone() });
        }
        // An address is not sent as a server name.
        let name = wanted.server_name.clone().unwrap_or_else(|| "0.0.0.0".to_owned()).try_into()?;
        let configs = [tls::for_backend(wanted, tls::HTTP1)?, tls::for_backend(wanted, tls::HTTP2)?];
        Ok(self.0.entry(id).or_insert(Transport { id, tls: Some(Arc::new((name, configs))), ..plain }).clone())
    }

    /// Forgets those that no rule uses.
    pub(crate) fn sweep(&mut self) {
        self.0.retain(|_, known| known.tls.as_ref().is_some_and(|tls| Arc::strong_count(tls) > 1));
    }
}

impl Transport {
    pub(crate) fn of(rule: &Rule) -> anyhow::Result<Self> {
        let mut transport = Self { protocol: rule.protocol, names_client: rule.proxy_protocol, ..Self::default() };
        if let Some(wanted) = &rule.tls {
            let roots = wanted.ca.iter().flat_map(|ca| &ca.0).map(|der| digest::fingerprint(der)).collect::<String>();
            let configs =
                [tls::for_servers(wanted.ca.as_ref(), tls::HTTP1)?, tls::for_servers(wanted.ca.as_ref(), tls::HTTP2)?];
            transport.id = digest::short(&[&wanted.name.0, &roots]);
            transport.tls = Some(Arc::new((wanted.name.0.clone().try_into()?, configs)));
        }
        Ok(transport)
    }

    pub(super) fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// Opens a connection on which nothing of a request has been sent.
    pub(crate) async fn open(&self, address: SocketAddr, protocol: Protocol, ends: Ends) -> Result<Stream, Reason> {
        let mut tcp = dial(address).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => Reason::ConnectTimeout,
            _ => Reason::ConnectFailed,
        })?;
        if self.names_client {
            tcp.write_all(&proxy_protocol::emit(ends.client, ends.server)).await.map_err(|_| Reason::ConnectFailed)?;
        }
        let Some((name, configs)) = self.tls.as_deref() else { return Ok(Stream::Plain(tcp, Bytes::new())) };
        let config = &configs[usize::from(protocol == Protocol::Http2)];
        secure(tcp, config, name.clone()).await.map_err(|error| {
            tracing::debug!(%address, %error, "the TLS handshake with an instance has failed");
            Reason::BackendTls
        })
    }
}

pub(crate) async fn dial(address: SocketAddr) -> io::Result<Socket> {
    timeout(CONNECT_TIMEOUT, Socket::connect(address)).await?
}

pub(crate) async fn secure(tcp: Socket, config: &Arc<ClientConfig>, name: ServerName<'static>) -> io::Result<Stream> {
    let stream = timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(Arc::clone(config)).connect(name, tcp)).await??;
    Ok(Stream::Tls(Box::new(stream.into())))
}

/// Speaks HTTP/1.1 on a connection, in a task that ends with the sender.
pub(super) async fn speak_http1(stream: Stream) -> hyper::Result<http1::SendRequest<Payload>> {
    let (sender, connection) = http1::Builder::new().max_buf_size(BUFFER_BYTES).handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// The same for HTTP/2.
pub(super) async fn speak_http2(stream: Stream) -> hyper::Result<http2::SendRequest<Payload>> {
    let (mut builder, window) = (http2::Builder::new(TokioExecutor::new()), 2 * BUFFER_BYTES as u32);
    builder.initial_stream_window_size(window).initial_connection_window_size(window * (MAX_STREAMS + 1));
    builder.max_header_list_size(BUFFER_BYTES as u32).max_send_buf_size(BUFFER_BYTES / 2);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}
