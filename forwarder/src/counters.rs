//! What the packet path dropped outside the packet filter, one counter per reason.
//!
//! To add a reason, add a row to the table below and regenerate `docs/reference/drop-reasons.md` with
//! `UPDATE_GOLDEN=1 cargo test -p overlay-forwarder --lib counters`.

use std::sync::atomic::{AtomicU64, Ordering};

overlay_dataplane::drop_reasons! {
    /// Why a datagram or packet was dropped before the filter saw it, or after it let it pass.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    #[repr(usize)]
    pub enum PathDrop {
        Truncated => "underlay_truncated", "A datagram longer than the receive buffer.";
        Malformed => "underlay_malformed", "A datagram that is neither WireGuard nor gossip.";
        UnknownSession => "wireguard_unknown_session", "A data message for a session that this host does not have.";
        Authentication => "wireguard_authentication", "A data message that did not authenticate.";
        Replay => "wireguard_replay", "A data message that is a duplicate, is too old, or has exhausted the counter.";
        Handshake => "wireguard_handshake", "A handshake message that is malformed, over the rate limit, or fails \
            authentication.";
        HandshakeQueue => "wireguard_handshake_queue",
            "The queue of handshake messages is full.";
        GossipQueue => "gossip_queue", "The queue of gossip datagrams is full.";
        UnknownSource => "plain_unknown_source", "A GRE or IPIP packet whose source is not a peer's validated address.";
        WrongEncapsulation => "plain_wrong_encapsulation",
            "A GRE or IPIP packet from a peer that uses another encapsulation.";
        GreKey => "gre_key", "A GRE packet with a wrong, missing or unexpected key.";
        GreHeader => "gre_header", "A GRE packet with a wrong, missing or unexpected checksum, or a bad sequence \
            number.";
        Inner => "inner_malformed", "The inner packet is not valid IP.";
        Congestion => "ecn_not_capable",
            "The path or this host's queue is congested, and the packet cannot carry an ECN mark.";
        NoSession => "no_session", "The packet waited too long for a WireGuard session, or too many were waiting.";
        NoPath => "no_path", "The peer's address is unknown, or has not been validated for GRE or IPIP.";
        UnderlayFull => "underlay_full", "The underlay socket's buffer is full.";
        UnderlayRefused => "underlay_refused", "The kernel refused to send.";
        UnderlayTooBig => "underlay_too_big", "The datagram exceeds the underlay's MTU.";
        Device => "device", "The TUN device refused a packet, because it is down or gone.";
        Share => "share", "The host is overloaded, and the packet's source has used up its fair share.";
        Loop => "loop",
            "One of this host's own underlay datagrams, read from the TUN: the underlay is routed into the overlay.";
        Checksum => "checksum",
            "A local packet with a wrong checksum, which the other host would hide by coalescing it.";
        UdpJoined => "udp_joined",
            "UDP datagrams in GRE or IPIP that a network interface joined and that could not be separated again.";
        Offload => "offload", "A super-packet that cannot be segmented as its header asks.";
    }
}

/// The counters, shared by all workers.
#[derive(Debug)]
pub struct PathCounters([AtomicU64; PathDrop::ALL.len()]);

impl Default for PathCounters {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl PathCounters {
    /// Counts dropped packets.
    pub fn add(&self, reason: PathDrop, packets: u64) {
        self.0[reason as usize].fetch_add(packets, Ordering::Relaxed);
    }

    /// Every reason with its count.
    pub fn all(&self) -> impl Iterator<Item = (PathDrop, u64)> + '_ {
        PathDrop::ALL.iter().map(|reason| (*reason, self.0[*reason as usize].load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use overlay_dataplane::DropReason;

    use super::*;

    #[test]
    fn manual_lists_every_drop_reason() {
        let row = |label: &str, description: &str| format!("| `{label}` | {description} |");
        let filter = DropReason::ALL.iter().map(|reason| row(reason.name(), reason.description())).collect();
        let path = PathDrop::ALL.iter().map(|reason| row(reason.name(), reason.description())).collect();
        let tables = [("## In the filter".to_owned(), filter), ("## Before and after the filter".to_owned(), path)];
        crate::manual::check_tables("drop-reasons.md", tables);
    }

    #[test]
    fn labels_are_distinct_across_both_tables() {
        let filter = DropReason::ALL.iter().map(|reason| reason.name());
        let labels: BTreeSet<_> = filter.chain(PathDrop::ALL.iter().map(|reason| reason.name())).collect();
        assert_eq!(labels.len(), DropReason::COUNT + PathDrop::ALL.len());
    }
}
