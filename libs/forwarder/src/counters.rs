//! Counters of drops outside the packet filter, one per reason.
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
        Malformed => "underlay_malformed", "Neither WireGuard nor gossip.";
        UnknownSession => "wireguard_unknown_session", "Data for a session or AES key that this host lacks.";
        Authentication => "wireguard_authentication", "Data that failed authentication.";
        Replay => "wireguard_replay", "Data that is duplicated, too old, or has exhausted the counter.";
        Handshake => "wireguard_handshake", "A malformed, unauthenticated or rate-limited handshake.";
        HandshakeQueue => "wireguard_handshake_queue", "The handshake queue is full.";
        GossipQueue => "gossip_queue", "The gossip queue is full.";
        RelayRefused => "relay_refused", "A relayed datagram that is not from a member, or not for one that this host relays to.";
        RelayRate => "relay_rate", "The sender has used its share of `relay.rate`.";
        UnknownSource => "plain_unknown_source", "GRE or IPIP that is not from a peer's validated address.";
        WrongEncapsulation => "plain_wrong_encapsulation", "GRE or IPIP from a peer that uses another encapsulation.";
        GreKey => "gre_key", "A wrong, missing or unexpected GRE key.";
        GreHeader => "gre_header", "A wrong, missing or unexpected GRE checksum, or a bad sequence number.";
        Inner => "inner_malformed", "The inner packet is not valid IP.";
        Congestion => "ecn_not_capable", "There is congestion, and the packet cannot carry an ECN mark.";
        NoSession => "no_session", "Packets waited too long for a WireGuard session, or too many waited.";
        NoPath => "no_path", "The peer's address is unknown, or not validated for GRE or IPIP.";
        UnderlayFull => "underlay_full", "The underlay socket's buffer is full.";
        UnderlayRefused => "underlay_refused", "The kernel refused to send.";
        UnderlayTooBig => "underlay_too_big", "The datagram exceeds the underlay's MTU.";
        Device => "device", "The TUN device is down or gone.";
        Share => "share", "The host is overloaded, and the source has used its share.";
        Loop => "loop", "The host's own underlay traffic is routed into the overlay.";
        Checksum => "checksum", "A local packet has a wrong checksum, which coalescing would hide.";
        UdpJoined => "udp_joined", "UDP in GRE or IPIP that an interface coalesced could not be split.";
        Offload => "offload", "A super-packet cannot be segmented as its header asks.";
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
