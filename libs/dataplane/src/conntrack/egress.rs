//! Flow table lookups for packets whose path depends on their flow: those of egress gateways, and carried ones.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use overlay_wire::icmp::{QuotedPacket, tcp_ack_probe};
use overlay_wire::packet::{Headers, Transport};

use super::entry::{FlowEntry, ProtocolState};
use super::icmp::{echo_ports, quoted_key};
use super::tcp::TcpState;
use super::{Conntrack, ConntrackPacket, FlowDirection, FlowKey};
use crate::end::EndClass;
use crate::path::PathExit;

impl ConntrackPacket<'_> {
    /// Whether it goes from a container to the outside through a gateway, on either of the two hosts.
    pub(super) fn is_egress(&self) -> bool {
        self.peer.is_some() && self.path.to == EndClass::Outside
    }

    /// Whether this host is that gateway.
    pub(super) fn is_at_gateway(&self) -> bool {
        self.is_egress() && self.path.exit == PathExit::Tun
    }
}

impl Conntrack {
    /// Whether a packet is in the reply direction of a live flow, and cannot open a flow of its own.
    pub(crate) fn is_reply(&self, headers: &Headers, bytes: &[u8], now: Instant) -> bool {
        self.ask_flow(headers, bytes, now, |_, direction| direction == FlowDirection::Reply) == Some(true)
    }

    /// Whether the live flow of a packet is carried to an underlay address; `None` if it has none, or may open a new one.
    pub(crate) fn is_carried(&self, headers: &Headers, bytes: &[u8], now: Instant) -> Option<bool> {
        self.ask_flow(headers, bytes, now, |entry, _| entry.is_carried)
    }

    fn ask_flow(
        &self,
        headers: &Headers,
        bytes: &[u8],
        now: Instant,
        question: impl FnOnce(&FlowEntry, FlowDirection) -> bool,
    ) -> Option<bool> {
        let key = |(src_port, dst_port)| FlowKey::new(headers.src, headers.dst, headers.protocol, src_port, dst_port);
        let key = match &headers.transport {
            Transport::Tcp(tcp) if tcp.flags.syn() && !tcp.flags.ack() => None,
            Transport::Sctp(sctp) if sctp.is_init() => None,
            Transport::Icmp(icmp) if icmp.is_error => {
                QuotedPacket::parse(bytes, headers).and_then(|quote| quoted_key(&quote)).map(|key| key.reversed())
            }
            Transport::Icmp(icmp) => echo_ports(icmp.kind, icmp.id.unwrap_or(0)).map(key),
            _ => Some(key(headers.ports().unwrap_or_default())),
        };
        let key = key?;
        let (now, hash) = (self.tick(now), key.symmetric_hash(&self.secret));
        let mut shard = self.shards[self.shard_of(hash)].lock();
        let (handle, direction) = shard.find(&key, hash)?;
        shard.get(handle).filter(|entry| entry.expires > now).map(|entry| question(entry, direction))
    }

    /// Segments that make the clients of open TCP connections send an acknowledgement, at most `limit`. `is_meant` gets the addresses of
    /// client and server.
    ///
    /// A new gateway learns of a connection only from its client, and a client that is waiting for data sends nothing.
    #[must_use]
    pub fn prompts(&self, is_meant: impl Fn(IpAddr, IpAddr) -> bool, limit: usize, now: Instant) -> Vec<Vec<u8>> {
        let (now, mut prompts) = (self.tick(now), Vec::new());
        for shard in &self.shards {
            for (_, entry) in shard.lock().iter().filter(|(_, entry)| entry.expires > now) {
                let (ProtocolState::Tcp(track), tuple) = (&entry.track, entry.original.tuple()) else { continue };
                let is_open = matches!(track.state, TcpState::Established | TcpState::FinWait);
                if is_open && prompts.len() < limit && is_meant(tuple.src, tuple.dst) {
                    let (client, server) = (SocketAddr::new(tuple.src, tuple.src_port), (tuple.dst, tuple.dst_port));
                    prompts.push(tcp_ack_probe(server.into(), client, track.server_end()));
                }
            }
        }
        prompts
    }
}
