//! Opens a connection of the mesh. It comes from a ticket, which stands for the client and the address that it called.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use overlay_control::api::TicketInfo;
use overlay_wire::mesh::MeshSide;
use tokio::time::timeout;

use super::OPENING_TIMEOUT;
use super::connection::has_left_mesh;
use super::opening::{FirstRead, OpeningConnection};
use crate::clients::ClientId;
use crate::clock::now_ms;
use crate::observe::ProxyEvent;
use crate::request::ProxyMode;
use crate::shared::{ProcessStage, SharedState};
use crate::tickets::Ticket;
use crate::upstream::SocketAddresses;

/// How long a connection waits for the tables that have its service.
const TABLES_TIMEOUT_MS: u64 = 3000;
const TABLES_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) async fn open(mut opening: OpeningConnection) -> Result<()> {
    let Some(ticket) = timeout(OPENING_TIMEOUT, redeem_ticket(&mut opening)).await? else { return Ok(()) };
    if ticket.side == MeshSide::Client {
        wait_for_service(opening.shared, opening.addresses.server).await;
    }

    // Pools open connections long before they use them.
    let start = loop {
        if let Ok(start) = timeout(OPENING_TIMEOUT, opening.read_start()).await {
            break start?;
        }
        if opening.shared.has_reached(ProcessStage::Replaced)
            || has_left_mesh(opening.shared, ticket.side, opening.addresses.server)
        {
            return Ok(());
        }
    };
    match start {
        FirstRead::Data => opening.serve_http(ProxyMode::Mesh(ticket)).await,
        FirstRead::Closed => Ok(()),
    }
}

/// Identifies the client, and counts the connection against it. Only the kubelet connects without a ticket.
async fn redeem_ticket(opening: &mut OpeningConnection) -> Option<Arc<Ticket>> {
    let shared = opening.shared;
    let ticket = shared.tickets.get(opening.addresses.client.ip(), now_ms())?;
    let Some(resolved) = shared.tickets.resolve(&ticket).await.filter(|resolved| !resolved.is_outdated) else {
        shared.observers.general.count(ProxyEvent::OpeningFailed);
        return None;
    };

    let TicketInfo { client, client_name, called, .. } = resolved.info();
    if !shared.clients.admit(&opening.permit, ClientId::in_mesh(*client, client_name), &shared.tables.load().settings) {
        shared.observers.general.count(ProxyEvent::ConnectionRefused);
        return None;
    }

    opening.addresses =
        SocketAddresses { client: SocketAddr::new(*client, opening.addresses.client.port()), server: *called };
    Some(ticket)
}

/// The packet path hears of a new service before the proxy does.
async fn wait_for_service(shared: &SharedState, address: SocketAddr) {
    let deadline_ms = now_ms() + TABLES_TIMEOUT_MS;
    while !shared.tables.load().mesh.frontends.contains_key(&address) && now_ms() < deadline_ms {
        tokio::time::sleep(TABLES_POLL_INTERVAL).await;
    }
}
