//! Requests about tracked flows.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use overlay_control::ApiError;
use overlay_control::api::{FlowInfo, FlowSelector as RequestedSelector, Response};
use overlay_dataplane::{ConntrackSelector, FlowSnapshot};
use overlay_wire::packet::protocol;

use crate::changes::director_handle::DirectorHandle;
use crate::requests::lookup::containers::{ContainerIndex, ContainerLookup};
use crate::requests::lookup::label_lookup;
use crate::requests::lookup::pod_names::{NameIndex, PodDirectory};
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

#[derive(Debug)]
pub(crate) struct FlowRequests {
    pub(crate) containers: Arc<ContainerLookup>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
}

impl FlowRequests {
    fn selector(&self, asked: &RequestedSelector) -> Result<ConntrackSelector, ApiError> {
        let peer =
            asked.peer.as_deref().map(|name| crate::requests::peer_named(&self.packet_path, name)).transpose()?;
        Ok(ConntrackSelector {
            protocol: asked.protocol,
            src: asked.from,
            dst: asked.to,
            src_port: None,
            dst_port: asked.port,
            peer,
        })
    }

    pub(crate) async fn flow_list(&self, asked: &RequestedSelector, limit: u32) -> Result<Response, ApiError> {
        let selector = self.selector(asked)?;
        let limit = (limit as usize).min(MAX_LISTED);
        let mut flows = self.packet_path.conntrack.flows(&selector, limit + 1, Instant::now());
        let more = flows.len() > limit;
        flows.truncate(limit);
        let addresses = flows.iter().flat_map(|flow| [flow.tuple.src, flow.tuple.dst]).collect();
        label_lookup::fetch(&self.director, &self.gossip_view, addresses).await;
        let containers = self.containers.index().await;
        let snapshot = self.packet_path.shared.snapshot.load();
        let name =
            |flow: &FlowSnapshot| flow.peer.and_then(|peer| snapshot.tables.peer(peer)).map(|peer| peer.name.clone());
        let index = PodDirectory::current(&self.gossip_view, &self.packet_path).index();
        let flows = flows.iter().map(|flow| shown(flow, name(flow), &index, &containers)).collect();
        Ok(Response::Flows { flows, more })
    }

    pub(crate) fn flow_kill(&self, asked: &RequestedSelector) -> Result<Response, ApiError> {
        let selector = self.selector(asked)?;
        Ok(Response::Killed { count: self.packet_path.conntrack.kill(&selector) as u64 })
    }
}

/// The most flows listed per request, which keeps the answer far below the reply size limit.
const MAX_LISTED: usize = 2000;

fn shown(flow: &FlowSnapshot, peer: Option<String>, index: &NameIndex, containers: &ContainerIndex) -> FlowInfo {
    let tuple = &flow.tuple;
    let has_ports = protocol::has_ports(tuple.protocol);
    let end = |address: IpAddr, port: u16| {
        if has_ports { SocketAddr::new(address, port).to_string() } else { address.to_string() }
    };
    let names = index.names(tuple);
    FlowInfo {
        protocol: match tuple.protocol {
            protocol::ICMP => "icmp".to_owned(),
            protocol::ICMPV6 => "icmpv6".to_owned(),
            protocol::TCP => "tcp".to_owned(),
            protocol::UDP => "udp".to_owned(),
            // Programs know SCTP by its number here.
            other => other.to_string(),
        },
        source: end(tuple.src, tuple.src_port),
        destination: end(tuple.dst, tuple.dst_port),
        state: flow.state.name().to_owned(),
        peer,
        packets: flow.original.packets,
        reply_packets: flow.reply.packets,
        bytes: flow.original.bytes,
        reply_bytes: flow.reply.bytes,
        idle_ms: flow.idle.as_millis() as u64,
        in_kernel: flow.is_in_kernel,
        containers: containers.ends(tuple, &names),
        names,
    }
}
