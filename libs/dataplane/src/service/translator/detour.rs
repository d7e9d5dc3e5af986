//! *Detours*: flows that keep their destination and get another source. There are two reasons for that:
//!
//! - The client's kernel has chosen the port of a connection that reaches the same instance through a virtual address.
//! - A container with several links calls one of its networks from its address in another.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Instant;

use overlay_wire::packet::{Headers, IcmpHeader, Transport, protocol};
use overlay_wire::rewrite::{AddressRewrite, ChecksumState};

use super::super::NatContext;
use super::super::echoes::EchoKey;
use super::super::flows::{NatFlow, NatKey, NatPhase};
use super::super::opening::{self, FlowTime};
use super::super::progress::note_client;
use super::{BackwardOutcome, ForwardOutcome, NatTranslator, forward_rewrite, may_open_flow};
use crate::reason::DropReason;

/// The protocol and type of echo requests and replies (RFC 792, RFC 4443).
const ECHO_REQUESTS: [(u8, u8); 2] = [(protocol::ICMP, 8), (protocol::ICMPV6, 128)];
const ECHO_REPLIES: [(u8, u8); 2] = [(protocol::ICMP, 0), (protocol::ICMPV6, 129)];

impl NatTranslator {
    /// Gives a packet another source if its flow has one, or needs one.
    #[inline]
    pub(super) fn detour(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> ForwardOutcome {
        if !may_open_flow(headers) && self.detours.load(Ordering::Relaxed) == 0 {
            return ForwardOutcome::Direct;
        }
        let is_linked = || context.services.linked_with(headers.src).is_some();
        let Some((src_port, dst_port)) = headers.ports() else {
            return if is_linked() {
                self.detour_without_ports(context, headers, packet, self.now_ms(now))
            } else {
                ForwardOutcome::Direct
            };
        };
        if self.is_empty() && !is_linked() {
            return ForwardOutcome::Direct;
        }

        let key = NatKey {
            protocol: headers.protocol,
            src: (headers.src, src_port).into(),
            dst: (headers.dst, dst_port).into(),
        };
        let (now_ms, now) = self.flow_time(now);
        match self.detour_rewrite(context, headers, &key, now) {
            Ok(Some(ends)) => self.apply_rewrite(headers, packet, &ends, checksum_state, now_ms),
            Ok(None) => ForwardOutcome::Direct,
            Err(reason) => ForwardOutcome::Dropped(reason),
        }
    }

    fn detour_rewrite(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        key: &NatKey,
        now: FlowTime,
    ) -> Result<Option<AddressRewrite>, DropReason> {
        let answers = NatKey { protocol: key.protocol, src: key.dst, dst: key.src };
        let mut shard = self.flows.shard(key.src);
        match shard.find(key, now.ms) {
            // The answers of a backend to a client are its own flow's.
            Some((_, flow)) if !flow.is_detour() || flow.client != key.src => return Ok(None),
            Some((at, flow)) if flow.phase == NatPhase::Closing && may_open_flow(headers) => drop(shard.remove(at)),
            Some((_, flow)) => {
                note_client(flow, headers);
                flow.touch(now.ms);
                return Ok(Some(forward_rewrite(flow)));
            }
            None => {}
        }
        let is_taken = shard.is_in_use(&answers);
        if !is_taken {
            // Replies now belong to this connection, not to the finished flow.
            shard.forget(&answers);
        }
        drop(shard);

        // A datagram may be the reply in a flow that a rule has let in.
        let sibling = may_open_flow(headers)
            .then(|| context.sibling_towards(key.protocol, key.src, key.dst))
            .flatten()
            .filter(|_| !context.conntrack.is_live(key.protocol, key.src, key.dst, now.at));
        let Some(snat_ip) = sibling.or(is_taken.then(|| key.src.ip())) else { return Ok(None) };

        let mask = opening::free_port(&self.flows, context, key, key.dst, snat_ip, now)?;
        let mut flow = NatFlow::without_frontend(key, key.dst, mask, now.at);
        flow.revision = context.services.revision;
        let ends = forward_rewrite(&flow);
        self.flows.shard(key.src).add(flow, now.ms).map_err(|_| DropReason::ServiceFlowsFull)?;
        self.detours.fetch_add(1, Ordering::Relaxed);
        Ok(Some(ends))
    }

    /// Translates a later fragment, an ICMP error or a ping from a container with several links.
    #[cold]
    fn detour_without_ports(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        now_ms: u64,
    ) -> ForwardOutcome {
        let sibling = context.sibling_towards(headers.protocol, (headers.src, 0).into(), (headers.dst, 0).into());
        let is_translated = match (headers.transport, sibling) {
            _ if headers.is_later_fragment() => self.rewrite_later_fragment(headers, packet, now_ms),
            (Transport::Icmp(icmp), Some(_)) if icmp.is_error => {
                self.forward_error(headers, packet, now_ms) == ForwardOutcome::Translated
            }
            (Transport::Icmp(IcmpHeader { kind, id: Some(id), .. }), Some(snat_ip))
                if ECHO_REQUESTS.contains(&(headers.protocol, kind)) =>
            {
                let key = EchoKey { snat_ip, server: headers.dst, id };
                self.echoes.lock().insert(key, self.flows.secret_hash_of(key), headers.src, now_ms);
                self.detours.fetch_add(1, Ordering::Relaxed);
                let ends = AddressRewrite { src: Some(SocketAddr::new(snat_ip, 0)), dst: None };
                return self.apply_rewrite(headers, packet, &ends, ChecksumState::Complete, now_ms);
            }
            _ => false,
        };
        if is_translated { ForwardOutcome::Translated } else { ForwardOutcome::Direct }
    }

    /// Gives the reply to such a ping the address that the container has sent it from.
    #[cold]
    pub(super) fn echo_reply(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        now_ms: u64,
    ) -> BackwardOutcome {
        let Transport::Icmp(IcmpHeader { kind, id: Some(id), .. }) = headers.transport else {
            return BackwardOutcome::Direct;
        };
        let Some(own) =
            context.services.linked_with(headers.dst).filter(|_| ECHO_REPLIES.contains(&(headers.protocol, kind)))
        else {
            return BackwardOutcome::Direct;
        };
        let key = EchoKey { snat_ip: headers.dst, server: headers.src, id };
        let client = self.echoes.lock().client_of(key, self.flows.secret_hash_of(key), now_ms);
        let Some(client) = client.filter(|client| own.contains(client)) else { return BackwardOutcome::Direct };
        self.apply_rewrite(
            headers,
            packet,
            &AddressRewrite { src: None, dst: Some(SocketAddr::new(client, 0)) },
            ChecksumState::Complete,
            now_ms,
        );
        BackwardOutcome::Translated
    }
}
