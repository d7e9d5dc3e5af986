//! A scratch copy of the part of the flow table that one packet can see, for a trace: deciding with it changes nothing.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

use overlay_wire::icmp::QuotedPacket;
use overlay_wire::packet::{Headers, Transport};
use parking_lot::Mutex;

use super::Conntrack;
use super::icmp::{echo_ports, quoted_key};
use super::key::FlowKey;
use super::shard::ConntrackShard;

impl Conntrack {
    /// Copies the flow that a packet belongs to or quotes, and whether there is space for another.
    pub(crate) fn scratch_copy(&self, headers: &Headers, bytes: &[u8], now: Instant) -> Self {
        let source_quotas = self.source_quotas.scratch_copy();
        let now = self.tick(now);
        let shard = match key_of(headers, bytes) {
            None => ConntrackShard::new(1),
            Some(key) => {
                let hash = key.symmetric_hash(&self.secret);
                let mut real = self.shards[self.shard_of(hash)].lock();
                let found = real.find(&key, hash).and_then(|(handle, _)| real.get(handle).map(|entry| entry.clone()));
                let mut has_space = real.would_take_another(now);
                // Either end may turn out to be the source of a new flow. If it has used up its quota, an idle flow is
                // evicted.
                for source in [key.source(), key.reversed().source()] {
                    if !self.source_quotas.allows(source) && real.has_idle_from(source, now) {
                        source_quotas.remove(source);
                        has_space = true;
                    }
                }
                let space = usize::from(has_space);
                drop(real);
                let mut shard = ConntrackShard::new(space + usize::from(found.is_some()));
                if let Some(mut entry) = found {
                    if let Some(slot) = self.offload_slot(&entry) {
                        entry.load_windows(slot);
                    }
                    shard.insert(entry, hash, now, &source_quotas);
                }
                shard
            }
        };
        Self {
            shards: Box::new([Mutex::new(shard)]),
            source_quotas,
            secret: self.secret,
            start: self.start,
            pickup_until: AtomicU32::new(self.pickup_until.load(Ordering::Relaxed)),
            sweep: AtomicUsize::new(0),
            slots: None,
            offload_after_packets: u64::MAX,
        }
    }
}

/// The flow a packet is looked up by.
fn key_of(headers: &Headers, bytes: &[u8]) -> Option<FlowKey> {
    let ports = match &headers.transport {
        Transport::Icmp(icmp) if icmp.is_error => {
            return QuotedPacket::parse(bytes, headers).as_ref().and_then(quoted_key);
        }
        Transport::Tcp(tcp) => (tcp.src_port, tcp.dst_port),
        Transport::Udp(udp) => (udp.src_port, udp.dst_port),
        Transport::Icmp(icmp) => echo_ports(icmp.kind, icmp.id.unwrap_or(0))?,
        Transport::Sctp(sctp) => (sctp.src_port, sctp.dst_port),
        Transport::Other | Transport::None => (0, 0),
    };
    Some(FlowKey::new(headers.src, headers.dst, headers.protocol, ports.0, ports.1))
}
