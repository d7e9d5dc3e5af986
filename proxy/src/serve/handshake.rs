//! The TLS handshake with a client. It pauses after the hello, so that the server name can decide how it goes on.

use std::io;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderValue};
use overlay_routes::site::TlsVersion;
use overlay_routes::{Reason, forwarded};
use tokio::io::AsyncWriteExt as _;
use tokio::time::Instant;
use tokio_rustls::StartHandshake;
use tokio_rustls::rustls::server::{Accepted, Acceptor};
use tokio_rustls::rustls::{ProtocolVersion, ServerConfig};

use super::connection::{self, ClientProtocol};
use super::opening::OpeningConnection;
use super::passthrough::RawConnection;
use crate::observe::RequestRecord;
use crate::request::{CallerConnection, ProxyMode, TlsSession};
use crate::shared::SharedState;
use crate::stream::MaybeTlsStream;
use crate::tables::ClientAuth;
use crate::tickets::Ticket;
use crate::tls::certificate::TlsCertificate;
use crate::tls::{self, ClientChain, KeyExchangeGroup, ServerSettings, TlsFailure, TlsPeer};
use crate::upstream::SocketAddresses;

/// The largest hello, with the framing of its records.
const MAX_HELLO_BYTES: usize = 32 * 1024;

/// A connection whose hello has been read. All its bytes are still buffered, in case an instance gets them.
pub(super) struct PendingHandshake {
    pub(super) opening: OpeningConnection,
    accepted: Accepted,
    server_name: Option<String>,
    pub(super) group: KeyExchangeGroup,
}

/// The proxy's side of one handshake.
pub(super) struct HandshakeOffer {
    pub(super) config: ServerConfig,
    certificate: Arc<TlsCertificate>,
    client_auth_id: Option<u64>,
    /// Whether the client's chain is kept for its requests to judge.
    keeps_chain: bool,
    group: KeyExchangeGroup,
}

impl HandshakeOffer {
    /// Asks for the client certificate of one host, unless the listener has a requirement of its own.
    pub(super) fn ask_for_host(&mut self, settings: &ServerSettings) {
        if self.client_auth_id.is_none() {
            self.config = settings.showing(Arc::clone(&self.certificate.key), self.group);
            self.keeps_chain = true;
        }
    }
}

impl PendingHandshake {
    pub(super) async fn read_hello(mut opening: OpeningConnection) -> Result<Self> {
        let mut acceptor = Acceptor::default();
        let mut fed_bytes = 0;

        let accepted = loop {
            while fed_bytes < opening.buffered.len() {
                fed_bytes += acceptor.read_tls(&mut &opening.buffered[fed_bytes..])?;
            }
            match acceptor.accept() {
                Ok(Some(accepted)) => break accepted,
                Ok(None) => ensure!(fed_bytes < MAX_HELLO_BYTES, "the ClientHello is too large"),
                Err((error, mut alert)) => {
                    let mut bytes = Vec::new();
                    alert.write_all(&mut bytes)?;
                    opening.socket.write_all(&bytes).await?;
                    bail!(error);
                }
            }
            opening.read_more().await?;
        };

        let server_name =
            accepted.client_hello().server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase());
        let group = KeyExchangeGroup::choose(accepted.client_hello().named_groups().unwrap_or_default());
        Ok(Self { opening, accepted, server_name, group })
    }

    /// The name that the client asks for; empty if it has sent none.
    pub(super) fn server_name(&self) -> &str {
        self.server_name.as_deref().unwrap_or_default()
    }

    /// Whether the client asks for the TLS-ALPN-01 challenge (RFC 8737).
    pub(super) fn is_acme_challenge(&self) -> bool {
        self.accepted.client_hello().alpn().is_some_and(|offered| offered.eq([tls::ACME]))
    }

    pub(super) fn offer(
        &self,
        certificate: Arc<TlsCertificate>,
        client_auth: Option<&ClientAuth>,
        lowest: TlsVersion,
    ) -> HandshakeOffer {
        let base = match (client_auth, lowest) {
            (Some(auth), _) => &auth.config,
            (None, TlsVersion::Tls12) => &self.opening.shared.tls,
            (None, TlsVersion::Tls13) => &self.opening.shared.tls13_only,
        };
        let config = base.showing(Arc::clone(&certificate.key), self.group);
        HandshakeOffer {
            config,
            certificate,
            client_auth_id: client_auth.map(|auth| auth.id),
            keeps_chain: false,
            group: self.group,
        }
    }

    /// Finishes the handshake of a connection that carries no requests for this proxy.
    pub(super) async fn terminate(self, config: ServerConfig) -> Result<RawConnection> {
        let OpeningConnection { shared, socket, addresses, permit, .. } = self.opening;
        let result = StartHandshake::from_parts(self.accepted, socket).into_stream(Arc::new(config)).await;
        let stream =
            result.inspect_err(|error| report_refusal(shared, addresses, self.server_name.as_deref(), error))?;
        Ok(RawConnection { shared, stream: MaybeTlsStream::Tls(Box::new(stream.into())), addresses, permit })
    }

    /// Finishes the handshake, and serves HTTP.
    pub(super) async fn serve_https(self, offer: HandshakeOffer, mode: ProxyMode<Arc<Ticket>>) -> Result<()> {
        let OpeningConnection { shared, socket, buffered, addresses, permit, .. } = self.opening;
        drop(buffered);
        let result = StartHandshake::from_parts(self.accepted, socket).into_stream(Arc::new(offer.config)).await;
        let stream =
            result.inspect_err(|error| report_refusal(shared, addresses, self.server_name.as_deref(), error))?;

        let (_, negotiated) = stream.get_ref();
        let protocol =
            if negotiated.alpn_protocol() == Some(tls::HTTP2) { ClientProtocol::Http2 } else { ClientProtocol::Http1 };
        let chain = negotiated.peer_certificates().unwrap_or_default();
        let client_cert_headers = match chain {
            [leaf, ..] if offer.client_auth_id.is_some_and(|id| id != ClientAuth::UNVERIFIED) => identity_headers(leaf),
            _ => HeaderMap::new(),
        };

        let version = match negotiated.protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => TlsVersion::Tls13,
            _ => TlsVersion::Tls12,
        };

        let session = TlsSession {
            version,
            server_name: self.server_name,
            server_certificate: offer.certificate,
            client_auth: offer.client_auth_id,
            client_cert_headers,
            client_chain: offer.keeps_chain.then(|| ClientChain::new(chain).into()),
        };
        let caller = CallerConnection::new(mode, addresses, Some(session), permit);
        connection::spawn(shared, MaybeTlsStream::Tls(Box::new(stream.into())), protocol, caller);
        Ok(())
    }
}

/// Reports a handshake that has failed through the client's certificate. It counts as one refused request.
fn report_refusal(
    shared: &'static SharedState,
    addresses: SocketAddresses,
    server_name: Option<&str>,
    error: &io::Error,
) {
    let Some(failure) = TlsFailure::of_client(error) else { return };
    let server_name = server_name.unwrap_or_default();
    let tables = shared.tables.load();
    let compiled = tables.sites.find(server_name);

    let mut record = RequestRecord::new(&shared.observers, Instant::now(), tables.enabled_sinks());
    if let Some(compiled) = compiled {
        record.count_under(compiled.series(&shared.observers));
    }
    record.describe(|line| {
        line.client = Some(addresses.client.ip());
        line.scheme = "https".to_owned();
        line.protocol = "TLS".to_owned();
        line.host = server_name.to_owned();
        line.site = compiled.map(|compiled| compiled.name.clone());
        line.cause = Some(failure.explain(TlsPeer::Client));
    });
    record.refuse(Reason::Unauthenticated);

    let site = compiled.map_or("a listener", |compiled| &compiled.name);
    shared.refused_clients.insert(site, addresses.client.ip(), failure);
}

/// The headers that tell a backend about a client's certificate.
fn identity_headers(der: &[u8]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if let Ok(encoded) = HeaderValue::try_from(format!(":{}:", STANDARD.encode(der))) {
        headers.insert(forwarded::CERTIFICATE, encoded);
    }
    if let Ok((_, parsed)) = x509_parser::parse_x509_certificate(der)
        && let Ok(subject) = HeaderValue::from_bytes(tls::subject::text(parsed.subject()).as_bytes())
    {
        headers.insert(forwarded::SUBJECT, subject);
    }
    headers
}
