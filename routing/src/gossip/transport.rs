//! The members and the sealed channels to them: sealing (encrypting), opening (decrypting), and the addresses that datagrams use.
//!
//! Every part of gossip that sends borrows the transport, which knows nothing about the store, routes or authorities.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::MAX_MESSAGE_BYTES;
use overlay_wire::gossip::{GossipMessage, HostBody, PlainStatus, Record, RecordKind, key_proof};
use overlay_wire::relay::{RelayHeader, RelayLeg, ShortId};
use rand_chacha::ChaCha20Rng;
use rand_core::Rng as _;

use super::box_keys::{BoxKeys, OVERLAP, ReplacementStage};
use super::indirect_state::{DatagramPath, IndirectPath};
use super::key_proofs::WireguardKeys;
use super::local::LocalHost;
use super::outbox::Outbox;
use super::pair::{EndedChannel, OpenedDatagram, PairChannel, PairKeys, UnsealError};
use super::peer::{
    FailureVerification, GRE_KEY_OVERLAP, LabelExchange, LivenessProbe, MEMBER_RATE, Peer, ProbeStage, REJECTED_RATE,
    RELAYED_RATE,
};
use super::peers::GossipPeers;
use super::relaying::RelayState;
use super::view::{DownReason, GossipEvent, MemberState};
use crate::cluster::MAX_MEMBERS;
use crate::crypto::SealedPayload;
use crate::relay::{self, RelayHop};
use crate::transmit::Transmit;

/// The minimum interval between unscheduled probes to one member.
const PROMPT_PROBE_GAP: Duration = Duration::from_millis(200);

/// Carries messages to and from members.
pub(super) struct GossipTransport {
    pub(super) peers: GossipPeers,
    /// The only source of randomness, so that one seed decides a whole run.
    pub(super) rng: ChaCha20Rng,
    pub(super) outbox: Outbox,
    pub(super) relaying: RelayState,
    pub(super) box_keys: BoxKeys,
    pub(super) wireguard_keys: WireguardKeys,
    local: Arc<LocalHost>,
    /// Receive tags of all pairs.
    tags: BTreeMap<[u8; 8], HostId>,
    /// The highest sequence of channels that ended: later ones continue above it.
    highest_ended_sequence: u64,
    /// The replay state of removed members.
    ended: BTreeMap<HostId, EndedChannel>,
    /// All known member addresses as of the last change to routes or members.
    endpoints: BTreeSet<SocketAddr>,
    /// The addresses that members have moved to since then, at most one per member.
    moved: BTreeMap<SocketAddr, HostId>,
    /// The local address at which the current datagram arrived.
    arrived_at: Option<IpAddr>,
}

impl GossipTransport {
    pub(super) fn new(local: Arc<LocalHost>, box_keys: BoxKeys, rng: ChaCha20Rng) -> Self {
        Self {
            peers: GossipPeers::default(),
            rng,
            outbox: Outbox::default(),
            relaying: RelayState::default(),
            box_keys,
            wireguard_keys: WireguardKeys::default(),
            local,
            tags: BTreeMap::new(),
            highest_ended_sequence: 0,
            ended: BTreeMap::new(),
            endpoints: BTreeSet::new(),
            moved: BTreeMap::new(),
            arrived_at: None,
        }
    }

    pub(super) fn host(&self) -> HostId {
        self.local.host
    }

    /// The highest sequence number that any channel has sent.
    pub(super) fn highest_sequence(&self) -> u64 {
        self.peers
            .values()
            .filter_map(|peer| peer.channel.as_ref())
            .map(PairChannel::sequence)
            .fold(self.highest_ended_sequence, u64::max)
    }

    /// Makes new channels count from above this sequence number.
    pub(super) fn continue_from(&mut self, sequence: u64) {
        self.highest_ended_sequence = sequence;
    }

    /// Notes the local address at which the current datagram arrived; answers leave from there.
    pub(super) fn begin_datagram(&mut self, local_address: Option<IpAddr>) {
        self.arrived_at = local_address;
    }

    /// Opens a sealed datagram and finds its sender; counts it whatever the outcome.
    pub(super) fn open(
        &mut self,
        tag: [u8; 8],
        sealed: &SealedPayload<'_>,
        now: Instant,
    ) -> Option<(HostId, OpenedDatagram)> {
        let Some(host) = self.tags.get(&tag).copied() else {
            self.outbox.counters.unknown_sender += 1;
            return None;
        };
        let peer = self.peers.get_mut(&host)?;
        // An eavesdropper can send copies with the member's tag. They must not drain the member's budget, so only genuine
        // datagrams are charged to it, and a second budget bounds the work on the rest.
        if !peer.rejected_budget.has(REJECTED_RATE, 1, now) {
            self.outbox.counters.rate_limited += 1;
            return None;
        }
        let pair = peer.channel.as_mut()?;
        let opened = pair.open(tag, sealed, now);
        let is_taken = opened.is_ok() && peer.receive_budget.take(MEMBER_RATE, sealed.len() as u64, now);
        *match &opened {
            Ok(_) if is_taken => &mut self.outbox.counters.received,
            Ok(_) => &mut self.outbox.counters.rate_limited,
            Err(UnsealError::Unauthenticated) => &mut self.outbox.counters.unauthenticated,
            Err(UnsealError::Replayed) => &mut self.outbox.counters.replayed,
        } += 1;
        let Some(mut opened) = opened.ok().filter(|_| is_taken) else {
            peer.rejected_budget.take(REJECTED_RATE, 1, now);
            return None;
        };
        if let Some((proof, message)) = key_proof::split(&opened.message) {
            if self.wireguard_keys.handle_proof(&self.local, host, proof) {
                self.outbox.emit(GossipEvent::WireguardKeyProven { host });
            }
            opened.message = message.to_vec();
        }
        Some((host, opened))
    }

    /// The member that sends with this tag.
    pub(super) fn sender_of(&self, tag: &[u8; 8]) -> Option<&Peer> {
        self.peers.get(self.tags.get(tag)?)
    }

    /// Seals a message for a member and queues it for the path in use.
    pub(super) fn send(&mut self, host: HostId, message: &GossipMessage) {
        if let Some(path) = self.peers.get(&host).and_then(Peer::path) {
            self.send_on(host, message, path);
        }
    }

    /// Seals a message for a member and queues it for one of its paths.
    pub(super) fn send_on(&mut self, host: HostId, message: &GossipMessage, path: DatagramPath) {
        let indirect = match path {
            DatagramPath::Direct(to) => return self.send_with_ttl(host, message, to, 0),
            DatagramPath::IndirectPath(indirect) => indirect,
        };
        if let Some((hop, header)) = self.route(host, indirect)
            && let Some(mut datagram) = self.seal(host, message)
        {
            datagram.splice(..0, header.iter().flat_map(RelayHeader::emit));
            self.outbox.transmit(hop.source, hop.to, datagram);
        }
    }

    /// Seals a message for one of a member's addresses. A `ttl` of 0 is the usual one.
    pub(super) fn send_with_ttl(&mut self, host: HostId, message: &GossipMessage, to: SocketAddr, ttl: u8) {
        if let Some(bytes) = self.seal(host, message) {
            self.outbox.push(Transmit { to, source: self.source_towards(host, to), ttl, bytes });
        }
    }

    /// Answers the current datagram on its path, from the local address at which it arrived.
    pub(super) fn answer(&mut self, host: HostId, message: &GossipMessage, path: DatagramPath) {
        let DatagramPath::Direct(to) = path else { return self.send_on(host, message, path) };
        self.seal(host, message).into_iter().for_each(|datagram| self.answer_raw(to, datagram));
    }

    fn seal(&mut self, host: HostId, message: &GossipMessage) -> Option<Vec<u8>> {
        let peer = self.peers.get_mut(&host)?;
        let reduced = if peer.is_expired_and_cut_off { Some(needed_to_renew(message)?) } else { None };
        let message = reduced.as_ref().unwrap_or(message);

        let mut bytes = Vec::new();
        if matches!(message, GossipMessage::Probe { .. } | GossipMessage::Ack { .. })
            && let Some(proof) = self.wireguard_keys.proof_for(&self.local, host)
        {
            key_proof::encode(&proof, &mut bytes);
        }
        message.encode(&mut bytes);
        peer.channel.as_mut()?.seal(&bytes, self.local.boot_epoch, &mut self.rng)
    }

    /// The path to a member that may relay for this host.
    pub(super) fn relay_hop(&self, relay: HostId) -> Option<RelayHop> {
        self.peers.get(&relay).filter(|peer| self.relaying.may_use(peer))?.hop()
    }

    /// The first hop of an indirect path to a member, and the header that a relay needs.
    pub(super) fn route(&self, host: HostId, indirect: IndirectPath) -> Option<(RelayHop, Option<RelayHeader>)> {
        match indirect {
            IndirectPath::Stream(stream) => Some((RelayHop { to: stream.address(), source: None, tag: [0; 8] }, None)),
            IndirectPath::Relay(relay) => {
                let hop = self.relay_hop(relay)?;
                Some((hop, Some(RelayHeader { leg: RelayLeg::ToRelay, tag: hop.tag, other: ShortId::of(host) })))
            }
        }
    }

    /// Sends another pair's sealed datagram on, or counts it.
    pub(super) fn relay(&mut self, from: SocketAddr, header: &RelayHeader, inner: &[u8], now: Instant) {
        let ends = self.sender_of(&header.tag).zip(self.peers.find(header.other)).filter(|_| self.relaying.is_relay());
        let ends = ends.map(|(sender, receiver)| (self.relaying.neighbour(sender), self.relaying.neighbour(receiver)));
        let next = ends.and_then(|(sender, receiver)| Some((sender.host, relay::forward(from, &sender, &receiver)?)));
        let Some((sender, (hop, header))) = next else {
            self.outbox.counters.unknown_sender += 1;
            return;
        };
        if self.peers.get_mut(&sender).is_some_and(|peer| peer.relay_budget.take(RELAYED_RATE, inner.len() as u64, now))
        {
            self.outbox.transmit(hop.source, hop.to, [&header.emit()[..], inner].concat());
        } else {
            self.outbox.counters.rate_limited += 1;
        }
    }

    /// Stops using a member's indirect path, because it does not answer there either.
    pub(super) fn drop_indirect_path(&mut self, host: HostId) {
        if self.peers.get_mut(&host).is_some_and(|peer| peer.indirect.end()) {
            self.outbox.emit(GossipEvent::BypassLost { host });
        }
    }

    /// Answers the current datagram with bytes that are already sealed.
    pub(super) fn answer_raw(&mut self, to: SocketAddr, datagram: Vec<u8>) {
        self.outbox.transmit(self.arrived_at, to, datagram);
    }

    /// Queues bytes that are already sealed for one of a member's addresses.
    pub(super) fn send_raw(&mut self, host: HostId, to: SocketAddr, datagram: Vec<u8>) {
        self.outbox.transmit(self.source_towards(host, to), to, datagram);
    }

    /// The local address from which to reach a member at `to`, unless the kernel chooses.
    pub(super) fn source_towards(&self, member: HostId, to: SocketAddr) -> Option<IpAddr> {
        self.peers.get(&member).filter(|peer| peer.endpoint == Some(to))?.source
    }

    /// Starts one round with a member.
    pub(super) fn start_probe(&mut self, host: HostId, now: Instant) {
        let nonce = self.rng.next_u64();
        let Some(peer) = self.peers.get_mut(&host) else { return };
        let Some(to) = peer.probe_path(now).filter(|_| peer.channel.is_some()) else { return };
        let (stage, pause) = match peer.probe_repeat_delay() {
            Some(pause) => (ProbeStage::First, pause),
            None => (ProbeStage::Direct, peer.probe_timeout()),
        };
        peer.round_began = now;
        let (deadline, plain) = (now + pause, peer.own_plain_status);
        peer.probe = Some(LivenessProbe {
            nonce,
            to,
            sent: now,
            deadline,
            stage,
            repeated: None,
            others_reach_it: false,
            plain,
        });
        let message = GossipMessage::Probe { nonce, plain };
        self.send_on(host, &message, to);
    }

    /// Sends a probe at once, at most every 200 ms, to a member that we hear but who has not answered us yet.
    pub(super) fn prompt_probe(&mut self, host: HostId, now: Instant) {
        let Some(peer) = self.peers.get_mut(&host) else { return };
        let recent = peer.last_prompt_probe.is_some_and(|last| now.saturating_duration_since(last) < PROMPT_PROBE_GAP);
        let has_answered = peer.validated_source.is_some() || peer.indirect.in_use.is_some();
        if peer.probe.is_some() || recent || (peer.state == MemberState::Up && has_answered) {
            return;
        }
        peer.last_prompt_probe = Some(now);
        self.start_probe(host, now);
    }

    /// Declares a member down and starts trying first contact again.
    pub(super) fn member_down(&mut self, host: HostId, reason: DownReason, now: Instant) {
        let Some(peer) = self.peers.get_mut(&host) else { return };
        if peer.state == MemberState::Down {
            return;
        }
        peer.state = MemberState::Down;
        peer.since = now;
        peer.down_reason = Some(reason);
        peer.probe = None;
        peer.verification = FailureVerification::default();
        peer.validated_source = None;
        peer.rtt = None;
        if peer.contact.next.is_none() {
            let delay = if reason == DownReason::Left { Duration::from_secs(1) } else { Duration::ZERO };
            peer.restart_contact(now + delay);
        }
        self.drop_indirect_path(host);
        self.outbox.emit(GossipEvent::MemberDown { host, reason });
    }

    /// Notes that an authenticated datagram came from a member.
    pub(super) fn heard_from(&mut self, host: HostId, from: SocketAddr, now: Instant) {
        let Some(peer) = self.peers.get_mut(&host) else { return };
        peer.last_heard = Some(now);
        if peer.endpoint.is_none() {
            self.move_endpoint(host, from);
        }
    }

    /// Uses both addresses of the current datagram for this member from now on.
    pub(super) fn move_endpoint(&mut self, host: HostId, endpoint: SocketAddr) {
        let Some(peer) = self.peers.get_mut(&host) else { return };
        let source = std::mem::replace(&mut peer.source, self.arrived_at);
        if peer.endpoint != Some(endpoint) {
            let left = peer.endpoint.replace(endpoint);
            if let Some(left) = left.filter(|left| self.moved.get(left) == Some(&host)) {
                self.moved.remove(&left);
            }
            self.moved.insert(endpoint, host);
            if peer.validated_source != Some(endpoint) {
                peer.validated_source = None;
            }
            self.outbox.emit(GossipEvent::EndpointChanged { host, endpoint });
        } else if source != self.arrived_at {
            self.outbox.emit(GossipEvent::OwnAddressChanged { host });
        }
    }

    /// Up to `count` reachable members in random order, without `except`.
    pub(super) fn random_reachable(&mut self, count: usize, except: HostId) -> Vec<HostId> {
        let members = self.peers.len();
        let is_eligible = |peer: &&Peer| peer.state == MemberState::Up && peer.host != except;
        if members > 8 * count {
            // When most members are up, drawing at random finds enough after looking at only a few.
            let mut found = Vec::with_capacity(count);
            for _ in 0..4 * count {
                let index = self.rng.next_u64() as usize % members;
                if let Some(peer) = self.peers.at(index).filter(is_eligible)
                    && !found.contains(&peer.host)
                {
                    found.push(peer.host);
                    if found.len() == count {
                        return found;
                    }
                }
            }
        }
        let mut hosts: Vec<HostId> = self.peers.values().filter(is_eligible).map(|peer| peer.host).collect();
        let count = count.min(hosts.len());
        for at in 0..count {
            let other = at + self.rng.next_u64() as usize % (hosts.len() - at);
            hosts.swap(at, other);
        }
        hosts.truncate(count);
        hosts
    }

    /// Collects all known member addresses.
    pub(super) fn refresh_endpoints(&mut self) {
        self.endpoints = self.peers.values().flat_map(Peer::endpoints).collect();
        self.moved.clear();
    }

    /// Whether this is a known address of a member.
    pub(super) fn is_member_address(&self, address: SocketAddr) -> bool {
        self.endpoints.contains(&address) || self.moved.contains_key(&address)
    }

    /// How many addresses of members are remembered.
    #[cfg(test)]
    pub(super) fn address_count(&self) -> usize {
        self.endpoints.len() + self.moved.len()
    }

    /// Changes the keys of a member's channel, and keeps the index of tags in step.
    pub(super) fn update_channel<T>(
        &mut self,
        host: HostId,
        change: impl FnOnce(&mut PairChannel, &LocalHost, &BoxKeys) -> T,
    ) -> Option<T> {
        let pair = self.peers.get_mut(&host)?.channel.as_mut()?;
        pair.receive_tags().for_each(|tag| _ = self.tags.remove(&tag));
        let result = change(pair, &self.local, &self.box_keys);
        self.tags.extend(pair.receive_tags().map(|tag| (tag, host)));
        Some(result)
    }

    /// Changes to the box key in a member's HOST record if the same run has replaced it. Returns whether it has.
    pub(super) fn adopt_replaced_box_key(&mut self, host: HostId, body: Option<&HostBody>, now: Instant) -> bool {
        let Some(body) = body else { return false };
        let pair = self.peers.get(&host).and_then(|peer| peer.channel.as_ref());
        if !pair
            .is_some_and(|pair| pair.their_epoch() == body.boot_epoch && !pair.is_for(&body.box_key, body.boot_epoch))
        {
            return false;
        }

        let followed = self.update_channel(host, |pair, local, own| {
            pair.switch_to_their_new_key(local, own, host, body.box_key, now + OVERLAP)
        });
        self.outbox.emit(GossipEvent::ChannelsChanged);
        followed.flatten().is_some()
    }

    /// Accepts a box key that a member has just replaced, as a predecessor did.
    pub(super) fn accept_former_box_key(&mut self, host: HostId, their_box: [u8; 32], now: Instant) {
        if let Some(keys) = PairKeys::new(&self.local, &self.box_keys.current, host, their_box) {
            self.update_channel(host, |pair, _, _| pair.keep_former(keys, now + OVERLAP));
        }
    }

    /// Rederives the channel to a member when its HOST record is of a new run.
    pub(super) fn renew_channel(&mut self, host: HostId, body: Option<HostBody>, now: Instant) {
        let Some(peer) = self.peers.get_mut(&host) else { return };
        let wireguard_key = body.as_ref().map(|body| body.wireguard_key);
        peer.features = body.as_ref().map_or(0, |body| body.features);
        let same_channel = match (&peer.channel, &body) {
            (Some(pair), Some(body)) => pair.is_for(&body.box_key, body.boot_epoch),
            _ => false,
        };
        if !same_channel {
            if let Some(old) = peer.channel.take() {
                old.receive_tags().for_each(|tag| _ = self.tags.remove(&tag));
                self.highest_ended_sequence = self.highest_ended_sequence.max(old.sequence());
                peer.previous_gre_key = Some((old.gre_key(), now + GRE_KEY_OVERLAP));
            }
            peer.validated_source = None;
            peer.keys_changed_at = Some(now);
            peer.labels = LabelExchange::default();
            // A run with fresh keys has heard nothing from us yet, nor we from it.
            (peer.acked_plain_status, peer.their_plain_status) = (PlainStatus::Unknown, PlainStatus::Unknown);
            let ended = self.ended.get(&host);
            peer.channel = body.and_then(|body| {
                let keys = PairKeys::new(&self.local, &self.box_keys.current, host, body.box_key)?;
                Some(PairChannel::new(keys, body.boot_epoch, self.highest_ended_sequence).resume(ended))
            });
            if let Some(pair) = &mut peer.channel {
                if let ReplacementStage::Preparing { next, .. } = &self.box_keys.stage {
                    pair.set_next(&self.local, Some(next), host);
                }
                self.tags.extend(pair.receive_tags().map(|tag| (tag, host)));
            }
            peer.probe = None;
            if !peer.state.is_reachable() {
                peer.schedule_indirect_search(now);
            }
        }
        let cut_off = peer.channel.is_none() && peer.state.is_reachable();
        if cut_off {
            // It withdrew its HOST record or published an invalid key, so nothing can be sealed for it any more.
            self.member_down(host, DownReason::NoAnswer, now);
        }
        if self.wireguard_keys.set(host, wireguard_key) || !same_channel {
            self.outbox.emit(GossipEvent::KeysChanged { host });
        }
    }

    /// Sets up the channel to another state machine of this process, which is at `address`.
    pub(super) fn connect_in_memory(
        &mut self,
        other: &Self,
        wireguard_key: [u8; 32],
        address: SocketAddr,
        shared: &x25519_dalek::SharedSecret,
    ) {
        let host = other.host();
        let their_box = other.box_keys.current.public;
        let keys = PairKeys::from_shared(&self.local, self.box_keys.current.public, host, their_box, shared);
        let pair = PairChannel::new(keys, other.local.boot_epoch, self.highest_ended_sequence);
        let Some(peer) = self.peers.get_mut(&host) else { return };
        self.tags.extend(pair.receive_tags().map(|tag| (tag, host)));
        peer.channel = Some(pair);
        peer.endpoint = Some(address);
        peer.validated_source = Some(address);
        self.wireguard_keys.set(host, Some(wireguard_key));
        self.moved.insert(address, host);
    }

    /// Removes a member and its channel, but keeps what protects against replays.
    pub(super) fn remove_member(&mut self, host: HostId) {
        if let Some(peer) = self.peers.remove(&host)
            && let Some(pair) = peer.channel
        {
            pair.receive_tags().for_each(|tag| _ = self.tags.remove(&tag));
            self.highest_ended_sequence = self.highest_ended_sequence.max(pair.sequence());
            // It may be added again in this run, and its old datagrams must not be accepted a second time.
            if self.ended.len() >= MAX_MEMBERS {
                self.ended.pop_first();
            }
            self.ended.insert(host, pair.end(peer.contact.newest_seen));
        }
        self.wireguard_keys.set(host, None);
    }

    /// The newest (boot epoch, counter) of an INTRODUCE from a member before it was removed.
    pub(super) fn newest_before_removal(&self, host: HostId) -> Option<(u64, u64)> {
        self.ended.get(&host)?.newest_seen
    }
}

/// The part of a message that an expired member needs to find an issuer and get a new certificate.
fn needed_to_renew(message: &GossipMessage) -> Option<GossipMessage> {
    const KINDS: [RecordKind; 5] =
        [RecordKind::AUTHORITY, RecordKind::CERTIFICATE, RecordKind::HOST, RecordKind::REACH, RecordKind::RECOVERY];
    match message {
        GossipMessage::Records(records) => {
            let needed: Vec<Record> =
                records.iter().filter(|record| KINDS.contains(&record.key.kind)).cloned().collect();
            (!needed.is_empty()).then_some(GossipMessage::Records(needed))
        }
        GossipMessage::Probe { .. }
        | GossipMessage::Ack { .. }
        | GossipMessage::IndirectAck { .. }
        | GossipMessage::PathProbe { .. }
        | GossipMessage::PathAck { .. }
        | GossipMessage::Digest(_)
        | GossipMessage::Versions { .. }
        | GossipMessage::Want(_)
        | GossipMessage::CertificateRequest { .. }
        | GossipMessage::Certificate { .. }
        | GossipMessage::ClockRequest { .. }
        | GossipMessage::Clock { .. }
        | GossipMessage::Leave => Some(message.clone()),
        _ => None,
    }
}

/// Packs records into as few messages as fit a datagram each.
pub(super) fn record_messages(records: Vec<Record>) -> Vec<GossipMessage> {
    let mut messages = Vec::new();
    let mut part = Vec::new();
    let mut size = 2;
    for record in records {
        if size + record.encoded_len() > MAX_MESSAGE_BYTES && !part.is_empty() {
            messages.push(GossipMessage::Records(std::mem::take(&mut part)));
            size = 2;
        }
        size += record.encoded_len();
        part.push(record);
    }
    if !part.is_empty() {
        messages.push(GossipMessage::Records(part));
    }
    messages
}
