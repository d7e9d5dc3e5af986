//! Opens a connection to the sites. With TLS, the server name decides whether the proxy ends it or passes it on.
//!
//! A name that has no certificate gets an alert. It never causes an order.

use std::sync::Arc;

use anyhow::Result;
use overlay_control::api::STREAM_NAME;
use overlay_routes::names::certificate_names;
use overlay_routes::rewrite::Scheme;
use tokio::io::AsyncWriteExt as _;

use super::handshake::PendingHandshake;
use super::opening::{FirstRead, OpeningConnection};
use super::passthrough;
use crate::observe::ProxyEvent;
use crate::request::{ClientNetwork, ProxyMode, admission};
use crate::tables::{ClientOrigin, SiteClient};
use crate::tls;

/// A record with the fatal alert `unrecognized_name` (RFC 6066, section 3).
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

pub(super) async fn open(mut opening: OpeningConnection, scheme: Scheme, network: ClientNetwork) -> Result<()> {
    if opening.read_start().await? == FirstRead::Closed {
        return Ok(());
    }
    match scheme {
        Scheme::Http => opening.serve_http(ProxyMode::Site(network)).await,
        Scheme::Https => open_tls(opening, network).await,
    }
}

async fn open_tls(opening: OpeningConnection, network: ClientNetwork) -> Result<()> {
    let shared = opening.shared;
    let mut handshake = PendingHandshake::read_hello(opening).await?;
    let tables = shared.tables.load_full();
    let name = handshake.server_name();

    if handshake.is_acme_challenge()
        && let Some(certificate) = shared.certificates.challenges.tls_certificate(name)
    {
        let mut config = shared.tls.showing(certificate, handshake.group);
        config.alpn_protocols = vec![tls::ACME.to_vec()];
        handshake.terminate(config).await?.stream.shutdown().await?;
        return Ok(());
    }

    if name == STREAM_NAME
        && let Some(daemon) = tables.streams
    {
        tokio::spawn(passthrough::to_daemon(handshake.opening.into(), daemon));
        return Ok(());
    }

    let peer = handshake.opening.addresses.client.ip();
    let client = SiteClient {
        network,
        peer,
        origin: if tables.is_intermediary(peer) { ClientOrigin::Unknown } else { ClientOrigin::Peer },
    };
    let compiled = tables.site_for(name, &client);
    if let Some(compiled) = compiled
        && compiled.site.settings.passthrough
    {
        // No request will name another client, so the address of a proxy in front has to be on the list itself.
        let origin =
            if client.origin == ClientOrigin::Unknown { ClientOrigin::Forwarded(peer) } else { ClientOrigin::Peer };
        let client = SiteClient { origin, ..client };
        if tables.site_for(name, &client).is_none() {
            return Ok(handshake.opening.socket.write_all(&UNRECOGNIZED_NAME).await?);
        }
        admission::record_connection(shared, &handshake.opening.permit, client, name, compiled);

        let name = name.to_owned();
        tokio::spawn(passthrough::to_site(handshake.opening.into(), Arc::clone(compiled), name, Some(client)));
        return Ok(());
    }

    // A file with a hidden site's own name would show that it exists.
    let is_hidden = tables.sites.get(name).is_some_and(|own| own.site.settings.is_hidden())
        && compiled.is_none_or(|found| found.name != name);
    let wildcard = is_hidden.then(|| certificate_names(name).nth(1).unwrap_or_default());
    let shown = wildcard.as_deref().unwrap_or(name);
    let Some(certificate) = shared.certificates.pick(compiled.map(Arc::as_ref), shown, &tables) else {
        shared.observers.general.count(ProxyEvent::NoCertificate);
        handshake.opening.socket.write_all(&UNRECOGNIZED_NAME).await?;
        return Ok(());
    };
    let client_auth = compiled.and_then(|compiled| compiled.client_auth.as_deref());
    let lowest = compiled.and_then(|compiled| compiled.site.settings.min_tls).unwrap_or_default();
    let offer = handshake.offer(certificate, client_auth, lowest);

    // A slow client must not keep old tables alive.
    drop(tables);
    handshake.serve_https(offer, ProxyMode::Site(network)).await
}
