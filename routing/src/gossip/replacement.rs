//! Replaces this host's box key without losing a packet. GRE keys and relays' tags derive from it, so workers must accept new ones
//! before any sender uses them. The box key is the X25519 key from which the keys of this host's gossip channels derive.
//!
//! 1. This host accepts the next key for [`SETTLE_TIME`], and then publishes it in its HOST record.
//! 2. A member seals with the new key as soon as it has the record, and accepts the former one during an overlap.
//! 3. This host changes over [`SETTLE_TIME`] after the member has, and wipes the former secret when the overlap ends.

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, PlainStatus, Record};
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng as _};
use zeroize::Zeroizing;

use super::box_keys::{BoxKey, ReplacementStage};
use super::pair::PairChannel;
use super::peer::Peer;
use super::transport::GossipTransport;
use super::view::GossipEvent;

/// The time that a host gets to apply new keys for its workers. Large clusters rebuild their tables in batches.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(3);

impl Peer {
    /// Whether it has just replaced its own box key.
    fn is_in_overlap(&self) -> bool {
        self.channel.as_ref().and_then(PairChannel::their_former_box_key).is_some()
    }
}

/// Whether packets to a member must take WireGuard for now. Two replacements at once make more GRE keys than workers accept.
pub(super) fn pauses_plain(transport: &GossipTransport, peer: &Peer) -> bool {
    transport.box_keys.is_replacing() && peer.is_in_overlap()
}

/// The plain status that a member can be relied on to have heard.
pub(super) fn acked_plain_status(transport: &GossipTransport, peer: &Peer) -> PlainStatus {
    if pauses_plain(transport, peer) { PlainStatus::Unknown } else { peer.acked_plain_status }
}

/// Makes the next key and accepts it, if the current one is due and the moment is good.
pub(super) fn prepare_if_due(transport: &mut GossipTransport, now: Instant) {
    let is_due = transport.box_keys.is_due(now);
    if !is_due || (would_lose_packets(transport) && !transport.box_keys.is_overdue(now)) {
        return;
    }

    // The generator's seed would yield the former secret again, so it is replaced too.
    let mut seed = Zeroizing::new([0; 32]);
    transport.rng.fill_bytes(seed.as_mut());
    transport.rng = ChaCha20Rng::from_seed(*seed);
    let next = BoxKey::new(crate::crypto::random_key(&mut transport.rng));

    for host in members_with(transport, |_| true) {
        transport.update_channel(host, |pair, local, _| pair.set_next(local, Some(&next), host));
    }
    transport.box_keys.stage = ReplacementStage::Preparing { next, until: now + SETTLE_TIME };
    transport.outbox.emit(GossipEvent::ChannelsChanged);
}

/// Whether a member's new GRE key is still being applied.
fn would_lose_packets(transport: &GossipTransport) -> bool {
    let is_plain = |peer: &Peer| matches!(peer.their_plain_status, PlainStatus::Gre | PlainStatus::Ipip);
    transport.peers.values().any(|peer| peer.state.is_reachable() && is_plain(peer) && peer.is_in_overlap())
}

/// Sends the new HOST record to the members that do not use its key yet, with a probe whose answer shows that they do.
pub(super) fn announce(transport: &mut GossipTransport, record: &Record, now: Instant) {
    let message = GossipMessage::Records(vec![record.clone()]);
    for host in members_with(transport, |pair| pair.has_next() && pair.confirmed().is_none()) {
        let Some(peer) = transport.peers.get(&host).filter(|peer| peer.state.is_reachable()) else { continue };
        let is_probed = peer.probe.is_some();
        transport.send(host, &message);
        if !is_probed {
            transport.start_probe(host, now);
        }
    }
}

/// Seals with the new key for a member from now on, and accepts the former one until `until`.
pub(super) fn switch_to_new_key(transport: &mut GossipTransport, host: HostId, until: Instant) {
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    if peer.channel.as_ref().and_then(PairChannel::confirmed).is_none() {
        // It may not know the new GRE key, so plain packets wait until it has answered a probe.
        peer.acked_plain_status = PlainStatus::Unknown;
    }
    transport.update_channel(host, |pair, _, _| pair.switch_to_next(until));
}

/// Gives up a key that was not published, or wipes the former one.
pub(super) fn end_replacement(transport: &mut GossipTransport, now: Instant) {
    for host in members_with(transport, PairChannel::has_next) {
        transport.update_channel(host, |pair, local, _| pair.set_next(local, None, host));
    }
    transport.box_keys.stage = ReplacementStage::Steady;
    remove_expired_keys(transport, now);
    transport.outbox.emit(GossipEvent::ChannelsChanged);
}

pub(super) fn remove_expired_keys(transport: &mut GossipTransport, now: Instant) {
    let hosts = members_with(transport, |pair| pair.has_expired_keys(now));
    if !hosts.is_empty() {
        transport.outbox.emit(GossipEvent::ChannelsChanged);
    }
    for host in hosts {
        transport.update_channel(host, |pair, _, _| pair.remove_expired_keys(now));
    }
}

/// The members whose channel meets a condition.
pub(super) fn members_with(transport: &GossipTransport, condition: impl Fn(&PairChannel) -> bool) -> Vec<HostId> {
    transport
        .peers
        .values()
        .filter(|peer| peer.channel.as_ref().is_some_and(&condition))
        .map(|peer| peer.host)
        .collect()
}
