//! Reads a client's hello, and by its server name ends TLS, answers a challenge, or passes the connection on.
//!
//! A name that has no certificate gets an alert. It never causes an order.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderValue};
use overlay_control::api::STREAM_NAME;
use overlay_routes::forwarded;
use overlay_routes::gateway::Mode;
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::StartHandshake;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::{Accepted, Acceptor};

use super::Opening;
use super::connection::Protocol;
use super::passthrough::{self, Passing};
use crate::clients::ConnectionPermit;
use crate::held::Held;
use crate::request::Secured;
use crate::stream::Stream;
use crate::tables::{GatewayListener, PortKey, UNVERIFIED};
use crate::tls;

/// The largest hello, with the framing of its records.
const MAX_HELLO_BYTES: usize = 32 * 1024;
/// A record with the fatal alert `unrecognized_name` (RFC 6066, section 3).
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

pub(super) enum Greeted {
    Secured(Stream, Protocol, Box<Secured>, ConnectionPermit),
    /// The connection carries no requests for this proxy.
    HandedOn,
}

pub(super) async fn greet(mut opening: Opening) -> Result<Greeted> {
    let (accepted, shared) = (read_hello(&mut opening).await?, opening.shared);
    let hello = accepted.client_hello();
    let server_name = hello.server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase());
    let (tables, name) = (shared.tables.load_full(), server_name.as_deref().unwrap_or_default());
    if let Some((port, listeners)) = opening.door.listeners.zip(tables.listeners.as_ref()) {
        let Some(listening) = listeners.find(PortKey::Tcp(port), name) else {
            shared.observers.general.count("no_certificate", 1);
            return Ok(Greeted::HandedOn);
        };
        return greet_for(listening, (opening, accepted), server_name).await;
    }
    let wants_proof = hello.alpn().is_some_and(|offered| offered.eq([tls::ACME]));
    if let Some(proof) = wants_proof.then(|| shared.certificates.tls_proof(name)).flatten() {
        let mut config = tls::showing(&shared.tls, proof);
        config.alpn_protocols = vec![tls::ACME.to_vec()];
        StartHandshake::from_parts(accepted, opening.tcp).into_stream(Arc::new(config)).await?.shutdown().await?;
        return Ok(Greeted::HandedOn);
    }
    if let Some(daemon) = tables.streams.filter(|_| name == STREAM_NAME) {
        tokio::spawn(passthrough::to_daemon(opening, daemon));
        return Ok(Greeted::HandedOn);
    }
    let is_visible = |served: &&Arc<crate::tables::CompiledSite>| {
        opening.door.is_inner || served.site.rules.iter().any(|rule| served.is_public(rule))
    };
    let served = tables.sites.find(name).filter(is_visible).cloned();
    if let Some(served) = served.clone().filter(|served| served.site.settings.passthrough) {
        tokio::spawn(passthrough::to_site(opening.into(), served, name.to_owned()));
        return Ok(Greeted::HandedOn);
    }
    let Some(shown) = shared.certificates.pick(served.as_deref(), name, &tables) else {
        shared.observers.general.count("no_certificate", 1);
        opening.tcp.write_all(&UNRECOGNIZED_NAME).await?;
        return Ok(Greeted::HandedOn);
    };
    let base = served.as_ref().and_then(|served| served.client_auth.as_ref()).map_or(&shared.tls, |auth| &auth.0);
    let (config, client_auth) =
        (tls::showing(base, Arc::clone(&shown.key)), served.as_ref().and_then(|it| it.client_auth_id()));
    drop((tables, served));
    secure((opening, accepted), config, (server_name, shown, client_auth)).await
}

/// The same at a listener of a Gateway.
async fn greet_for(
    listening: &GatewayListener,
    (opening, accepted): (Opening, Accepted),
    server_name: Option<String>,
) -> Result<Greeted> {
    let (name, keys) = (server_name.clone().unwrap_or_default(), &listening.keys);
    let served = listening.sites.find(&name).cloned();
    if listening.mode == Mode::Passthrough {
        served.map(|served| tokio::spawn(passthrough::to_site(opening.into(), served, name)));
        return Ok(Greeted::HandedOn);
    }
    let Some(shown) = keys.pick(&name) else { bail!("the listener has no certificate") };
    let base = keys.client_auth.as_ref().map_or(&opening.shared.tls, |auth| &auth.0);
    let mut config = tls::showing(base, Arc::clone(&shown.key));
    if listening.mode == Mode::Https {
        return secure((opening, accepted), config, (server_name, shown, keys.client_auth_id())).await;
    }
    let (Some(served), Opening { shared, tcp, ends, permit, .. }) = (served, opening) else {
        return Ok(Greeted::HandedOn);
    };
    config.alpn_protocols.clear();
    let stream = StartHandshake::from_parts(accepted, tcp).into_stream(Arc::new(config)).await?;
    let passing = Passing { shared, stream: Stream::Tls(Box::new(stream.into())), ends, permit };
    tokio::spawn(passthrough::to_site(passing, served, name));
    Ok(Greeted::HandedOn)
}

/// Finishes the handshake of a connection that carries requests.
async fn secure(
    (opening, accepted): (Opening, Accepted),
    config: ServerConfig,
    (server_name, shown, client_auth): (Option<String>, Arc<Held>, Option<u64>),
) -> Result<Greeted> {
    drop(opening.early);
    let stream = StartHandshake::from_parts(accepted, opening.tcp).into_stream(Arc::new(config)).await?;
    let session = stream.get_ref().1;
    let protocol = if session.alpn_protocol() == Some(tls::HTTP2) { Protocol::Http2 } else { Protocol::Http1 };
    let verified = session.peer_certificates().and_then(<[_]>::first).filter(|_| client_auth != Some(UNVERIFIED));
    let identity = verified.map(|der| describe(der)).unwrap_or_default();
    let secured = Box::new(Secured { server_name, shown, client_auth, identity });
    Ok(Greeted::Secured(Stream::Tls(Box::new(stream.into())), protocol, secured, opening.permit))
}

/// Reads up to the end of the hello. All bytes stay in `early`, in case an instance gets them.
async fn read_hello(opening: &mut Opening) -> Result<Accepted> {
    let (mut acceptor, mut fed) = (Acceptor::default(), 0);
    loop {
        while fed < opening.early.len() {
            fed += acceptor.read_tls(&mut &opening.early[fed..])?;
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok(accepted),
            Ok(None) => ensure!(fed < MAX_HELLO_BYTES, "the hello is too large"),
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes)?;
                opening.tcp.write_all(&bytes).await?;
                bail!(error);
            }
        }
        opening.read_more().await?;
    }
}

/// The headers that tell a backend about a client's certificate.
fn describe(der: &[u8]) -> HeaderMap {
    let subject = x509_parser::parse_x509_certificate(der).map(|(_, parsed)| tls::subject::text(parsed.subject()));
    let texts =
        [(forwarded::CERTIFICATE, Some(format!(":{}:", STANDARD.encode(der)))), (forwarded::SUBJECT, subject.ok())];
    texts.into_iter().filter_map(|(name, text)| Some((name, HeaderValue::from_bytes(text?.as_bytes()).ok()?))).collect()
}
