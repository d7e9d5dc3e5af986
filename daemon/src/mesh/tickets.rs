//! The answer to a mesh proxy that asks what a ticket stands for.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::TicketInfo;
use overlay_dataplane::{FlowTuple, PacketTables};
use overlay_director::coordinator::HostState;
use overlay_wire::mesh::MeshSide;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{FilterAction, RequestCheck};

use super::naming::MeshNamer;

/// Describes the ticket of a client that has called an address.
pub(crate) fn describe_ticket(side: MeshSide, client: IpAddr, called: SocketAddr, host: &HostState) -> TicketInfo {
    let tables = &host.snapshot.tables;
    let namer = MeshNamer {
        host: &host.config.node.name,
        tables,
        catalogue: &host.catalogue,
        attachments: &host.residents,
        identities: &host.view.identities,
    };

    let mut info = TicketInfo {
        client,
        client_name: namer.client(client),
        namespace: namer.namespace(client),
        called,
        called_name: String::new(),
        checks: Vec::new(),
        filter: tables.revision,
    };
    if side == MeshSide::Server {
        info.called_name = namer.instance(called);
        info.checks = request_checks(tables, client, called);
    }
    info
}

fn request_checks(tables: &PacketTables, client: IpAddr, called: SocketAddr) -> Vec<RequestCheck> {
    let tuple =
        FlowTuple { src: client, dst: called.ip(), protocol: protocol::TCP, src_port: 0, dst_port: called.port() };
    if tables.decide_again(&tuple).allows() {
        return tables.request_checks(&tuple);
    }

    // The proxy may still have requests that came before the policy changed.
    let by = "the policy, which no longer admits the connection".to_owned();
    vec![RequestCheck { by, action: FilterAction::Deny, requests: None, is_audited: false }]
}
