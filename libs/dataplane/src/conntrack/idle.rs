//! Finds TCP connections that can be closed without cutting a response.

use std::net::SocketAddr;
use std::time::Instant;

use overlay_wire::icmp::tcp_reset;

use super::entry::ProtocolState;
use super::snapshot::span;
use super::{Conntrack, FlowDirection};
use crate::policy::FlowTuple;

/// The resets that close a connection, with the addresses that the filter sees.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectionResets {
    /// From the server to the client.
    pub to_client: Vec<u8>,
    /// From the client to the server.
    pub to_server: Vec<u8>,
}

impl Conntrack {
    pub(crate) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// The established TCP connections of one shard whose sequence numbers are known.
    pub(crate) fn steady_connections(&self, shard: usize) -> Vec<FlowTuple> {
        let shard = self.shards[shard].lock();
        let steady =
            shard.iter().filter(|(_, entry)| matches!(&entry.track, ProtocolState::Tcp(track) if track.is_steady()));
        steady.map(|(_, entry)| entry.original.tuple()).collect()
    }

    /// The resets for a connection, if it seems idle.
    pub(crate) fn resets_if_idle(&self, tuple: &FlowTuple, now: Instant) -> Option<ConnectionResets> {
        let client = SocketAddr::new(tuple.src, tuple.src_port);
        let server = SocketAddr::new(tuple.dst, tuple.dst_port);

        self.with_entry(tuple, now, |entry, now| {
            // The entry is outdated until the kernel has given the connection back.
            if self.offload_slot(entry).is_some() {
                return None;
            }
            let ProtocolState::Tcp(track) = &entry.track else { return None };

            let silence = entry.timeout().saturating_sub(span(now, entry.expires));
            (track.is_steady() && track.seems_idle(silence)).then(|| ConnectionResets {
                to_client: tcp_reset(server, client, track.expected_by(FlowDirection::Original)),
                to_server: tcp_reset(client, server, track.expected_by(FlowDirection::Reply)),
            })
        })
    }
}
