//! Opens a connection to a port of a Kubernetes Gateway, in the protocol of that port's listeners.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use overlay_routes::gateway::ListenerMode as ListenerProtocol;
use overlay_routes::site::TlsVersion;

use super::handshake::PendingHandshake;
use super::opening::{FirstRead, OpeningConnection};
use super::passthrough;
use crate::observe::ProxyEvent;
use crate::request::ProxyMode;
use crate::tables::PortKey;

pub(super) async fn open(mut opening: OpeningConnection, port: u16) -> Result<()> {
    let protocol = opening.shared.tables.load().listeners.protocol(port);

    // On a plain stream the server may speak first.
    let client_speaks_first = protocol != Some(ListenerProtocol::Tcp) || opening.expects_proxy_header;
    if client_speaks_first && opening.read_start().await? == FirstRead::Closed {
        return Ok(());
    }

    match protocol {
        Some(ListenerProtocol::Tcp) => {
            pass_tcp(opening, port);
            Ok(())
        }
        Some(protocol) if protocol.is_tls() => open_tls(opening, port).await,
        _ => opening.serve_http(ProxyMode::Gateway { port }).await,
    }
}

fn pass_tcp(opening: OpeningConnection, port: u16) {
    let tables = opening.shared.tables.load();
    if let Some(compiled) = tables.listeners.nameless_site(PortKey::Tcp(port)) {
        tokio::spawn(passthrough::to_site(opening.into(), Arc::clone(compiled), String::new(), None));
    }
}

async fn open_tls(opening: OpeningConnection, port: u16) -> Result<()> {
    let shared = opening.shared;
    let handshake = PendingHandshake::read_hello(opening).await?;
    let name = handshake.server_name().to_owned();

    let tables = shared.tables.load_full();
    let Some(listener) = tables.listeners.find(PortKey::Tcp(port), &name) else {
        shared.observers.general.count(ProxyEvent::NoCertificate);
        return Ok(());
    };
    let compiled = listener.sites.find(&name).cloned();

    if listener.protocol == ListenerProtocol::Passthrough {
        if let Some(compiled) = compiled {
            tokio::spawn(passthrough::to_site(handshake.opening.into(), compiled, name, None));
        }
        return Ok(());
    }

    let certificate = listener.keys.pick(&name).context("the listener has no certificate")?;
    let mut offer = handshake.offer(certificate, listener.keys.client_auth.as_ref(), TlsVersion::Tls12);
    if listener.protocol == ListenerProtocol::Https {
        if let Some(config) = compiled.as_ref().and_then(|compiled| compiled.clients.as_ref()?.config.as_ref()) {
            offer.ask_for_host(config);
        }
        return handshake.serve_https(offer, ProxyMode::Gateway { port }).await;
    }

    // The listener ends TLS for a protocol that the proxy does not know.
    if let Some(compiled) = compiled {
        offer.config.alpn_protocols.clear();
        let connection = handshake.terminate(offer.config).await?;
        tokio::spawn(passthrough::to_site(connection, compiled, name, None));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
