//! Opens connections to instances.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use overlay_routes::backend_url::BackendUrl;
use overlay_routes::gateway::RouteBackend;
use overlay_routes::rule::{BackendTls, UpstreamProtocol};
use overlay_routes::{Reason, Rule, proxy_protocol};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::loopback;
use crate::socket::Socket;
use crate::stream::MaybeTlsStream;
use crate::tls::{TlsFailure, TlsPeer};
use crate::{digest, tls};

/// The wait for a connection: long enough for two lost packets, and short enough to try another instance.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure to open a connection.
#[derive(Debug)]
pub(crate) struct ConnectError {
    pub(crate) reason: Reason,
    /// The cause, for people.
    pub(crate) cause: String,
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        let reason =
            if error.kind() == io::ErrorKind::TimedOut { Reason::ConnectTimeout } else { Reason::ConnectFailed };
        Self { reason, cause: error.to_string() }
    }
}

/// The addresses of a client's connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SocketAddresses {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
}

/// The protocol and the TLS settings with which a rule speaks to its instances.
#[derive(Debug, Clone, Default)]
pub(crate) struct UpstreamTransport {
    /// Equal for transports that can share connections of one protocol.
    pub(super) id: u64,
    pub(crate) protocol: UpstreamProtocol,
    tls: Option<Arc<TlsSettings>>,
    /// Whether a connection begins with a PROXY header, and so belongs to one client.
    pub(super) sends_proxy_header: bool,
    /// Whether its instances are the addresses of a URL. Only then does loopback mean the host's.
    pub(crate) is_to_url: bool,
}

#[derive(Debug)]
struct TlsSettings {
    peer: TlsPeer,
    server_name: ServerName<'static>,
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
}

/// The TLS settings of a Gateway's backends by their hashes, so that rules share them.
#[derive(Debug, Default)]
pub(crate) struct TransportCache(HashMap<u64, UpstreamTransport>);

impl TransportCache {
    pub(crate) fn to(&mut self, backend: &RouteBackend) -> anyhow::Result<UpstreamTransport> {
        let plain = UpstreamTransport { protocol: backend.protocol, ..UpstreamTransport::default() };
        let Some(backend_tls) = &backend.tls else { return Ok(plain) };

        let id = digest::short(&[&serde_json::to_string(backend_tls)?]);
        if let Some(known) = self.0.get(&id) {
            return Ok(UpstreamTransport { protocol: backend.protocol, ..known.clone() });
        }

        let settings = TlsSettings {
            peer: TlsPeer::KubernetesBackend,
            server_name: server_name(backend_tls.server_name.as_deref())?,
            http1: tls::for_backend(backend_tls, tls::HTTP1)?,
            http2: tls::for_backend(backend_tls, tls::HTTP2)?,
        };
        let transport = UpstreamTransport { id, tls: Some(Arc::new(settings)), ..plain };
        self.0.insert(id, transport.clone());
        Ok(transport)
    }

    /// Forgets those that no rule uses.
    pub(crate) fn sweep(&mut self) {
        self.0.retain(|_, known| known.tls.as_ref().is_some_and(|tls| Arc::strong_count(tls) > 1));
    }
}

impl UpstreamTransport {
    /// The transport to a rule's services.
    pub(crate) fn of(rule: &Rule) -> anyhow::Result<Self> {
        let Some(backend_tls) = rule.tls.as_deref() else { return Ok(Self::plain(rule)) };
        Self::plain(rule).with_tls(TlsPeer::Instance, backend_tls.server_name(), Some(backend_tls))
    }

    /// The transport to one of its URLs. The scheme says whether it has TLS, and the rule's `tls` how that is checked.
    pub(crate) fn to_url(rule: &Rule, url: &BackendUrl, peer: TlsPeer) -> anyhow::Result<Self> {
        let plain = Self::plain_to_url(rule);
        if !url.is_secure {
            return Ok(plain);
        }

        let host = url.host.to_string();
        let backend_tls = rule.tls.as_deref();
        let name = backend_tls.and_then(BackendTls::server_name).unwrap_or(host.trim_end_matches('.'));
        plain.with_tls(peer, Some(name), backend_tls)
    }

    pub(crate) fn plain_to_url(rule: &Rule) -> Self {
        Self { is_to_url: true, ..Self::plain(rule) }
    }

    fn plain(rule: &Rule) -> Self {
        Self { protocol: rule.protocol, sends_proxy_header: rule.proxy_protocol, ..Self::default() }
    }

    fn with_tls(self, peer: TlsPeer, name: Option<&str>, backend_tls: Option<&BackendTls>) -> anyhow::Result<Self> {
        let config = |protocol| match backend_tls {
            Some(backend_tls) if !backend_tls.verify => Ok(tls::for_any_server(protocol)),
            _ => tls::for_servers(backend_tls.and_then(|backend_tls| backend_tls.ca.as_ref()), protocol),
        };
        let settings = TlsSettings {
            peer,
            server_name: server_name(name)?,
            http1: config(tls::HTTP1)?,
            http2: config(tls::HTTP2)?,
        };

        let id = digest::short(&[name.unwrap_or_default(), &serde_json::to_string(&backend_tls)?]);
        Ok(Self { id, tls: Some(Arc::new(settings)), ..self })
    }

    pub(super) fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// Explains an instance's refusal of the proxy's certificate. In TLS 1.3, that arrives after the handshake.
    pub(super) fn explain_late_refusal(&self, error: &io::Error) -> Option<String> {
        let peer = self.tls.as_ref()?.peer;
        let failure = tls::TlsFailure::of_server(error);
        (failure == tls::TlsFailure::CertificateRequired).then(|| failure.explain(peer))
    }

    /// Opens a connection on which nothing of a request has been sent.
    pub(crate) async fn open(
        &self,
        address: SocketAddr,
        relay: Option<SocketAddr>,
        protocol: UpstreamProtocol,
        addresses: SocketAddresses,
    ) -> Result<MaybeTlsStream, ConnectError> {
        let mut socket = if let Some(relay) = relay {
            timeout(CONNECT_TIMEOUT, loopback::connect_through(relay, address)).await.map_err(io::Error::from)??
        } else if self.is_to_url && address.ip().is_loopback() {
            timeout(CONNECT_TIMEOUT, loopback::connect(address)).await.map_err(io::Error::from)??
        } else {
            dial(address).await?
        };
        if self.sends_proxy_header {
            let header = proxy_protocol::emit(addresses.client, addresses.server);
            socket.write_all(&header).await?;
        }

        let Some(tls) = &self.tls else { return Ok(MaybeTlsStream::Plain(socket, Bytes::new())) };
        let config = if protocol == UpstreamProtocol::Http2 { &tls.http2 } else { &tls.http1 };
        secure(socket, config, tls.server_name.clone()).await.map_err(|error| {
            tracing::debug!(%address, %error, "the TLS handshake with an instance has failed");
            ConnectError { reason: Reason::BackendTls, cause: TlsFailure::of_server(&error).explain(tls.peer) }
        })
    }
}

fn server_name(name: Option<&str>) -> anyhow::Result<ServerName<'static>> {
    match name {
        Some(name) => Ok(name.to_owned().try_into()?),
        // An address is not sent as a server name.
        None => Ok(Ipv4Addr::UNSPECIFIED.into()),
    }
}

pub(crate) async fn dial(address: SocketAddr) -> io::Result<Socket> {
    timeout(CONNECT_TIMEOUT, Socket::connect(address)).await?
}

pub(crate) async fn secure(
    socket: Socket,
    config: &Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<MaybeTlsStream> {
    let stream = timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(Arc::clone(config)).connect(name, socket)).await??;
    Ok(MaybeTlsStream::Tls(Box::new(stream.into())))
}
