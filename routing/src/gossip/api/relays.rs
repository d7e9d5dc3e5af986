//! The driver's interface to relays, streams and joins through members, and the datagrams that concern them.

use std::net::SocketAddr;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::{Envelope, JOIN_HEADER_BYTES, MAX_DATAGRAM_BYTES, SEALED};
use overlay_wire::gossip::reach::{ReachBody, ReachMessage};
use overlay_wire::gossip::{RecordKey, RecordKind};
use overlay_wire::membership::SignedCertificate;
use overlay_wire::relay::{RelayHeader, RelayLeg, ShortId, StreamId, parse_hello};

use crate::crypto::SealedPayload;
use crate::gossip::indirect_state::{DatagramPath, IndirectPath};
use crate::gossip::join_origin::{JoinOrigin, JoinPath};
use crate::gossip::joins::JoinBudget;
use crate::gossip::reflexive::is_reachable_from_elsewhere;
use crate::gossip::relaying::{RelaySettings, StreamTarget};
use crate::gossip::view::GossipEvent;
use crate::gossip::{Gossip, indirect_path, joins, punch};
use crate::relay::{RelayHop, RelayTable};

impl Gossip {
    /// Replaces the settings for relays and streams. They are published within a second.
    pub fn set_relay_settings(&mut self, settings: RelaySettings) {
        let relaying = &mut self.transport.relaying;
        relaying.settings = settings;
        relaying.has_label = relaying.is_labelled(self.trust.certificate());
    }

    /// Publishes the ids of this issuer's tokens, so that members pass on the requests that name them.
    pub fn set_tokens(&mut self, tokens: Vec<[u8; 8]>, now: Instant) {
        self.transport.relaying.token_ids = tokens;
        self.publish_reach(now);
    }

    /// Answers [`GossipEvent::JoinReceived`]. `admitted` is the joiner's certificate, if it has got one.
    pub fn answer_join(
        &mut self,
        origin: JoinOrigin,
        datagram: Vec<u8>,
        admitted: Option<SignedCertificate>,
        now: Instant,
    ) {
        // A joiner that reaches this host by UDP introduces itself.
        let joiner = joins::answer(&mut self.transport, origin, datagram, admitted);
        joiner.filter(|it| it.endpoints.is_empty()).into_iter().for_each(|it| self.introduce(it, now));
    }

    /// The listeners that this host needs streams to.
    #[must_use]
    pub fn desired_streams(&self) -> &[StreamTarget] {
        &self.transport.relaying.streams
    }

    /// The route of a member's datagrams while it has no direct path, with the header that they need for a relay.
    #[must_use]
    pub fn indirect_route(&self, member: HostId) -> Option<(RelayHop, Option<RelayHeader>)> {
        self.transport.route(member, self.transport.peers.get(&member)?.indirect.current()?)
    }

    /// The table by which workers relay, and accept what others have relayed.
    #[must_use]
    pub fn relay_table(&self) -> RelayTable {
        let relaying = &self.transport.relaying;
        let mut table = RelayTable::default();
        for peer in self.transport.peers.values() {
            let (Some(pair), neighbour) = (&peer.channel, relaying.neighbour(peer)) else { continue };
            if relaying.is_relay() && neighbour.hop.is_some() {
                table.by_tag.extend(pair.receive_tags().map(|tag| (tag, neighbour)));
                table.by_id.insert(ShortId::of(peer.host), neighbour);
            }
            if relaying.may_use(peer) {
                table.answer_tags.extend(pair.receive_tags().map(|tag| (tag, pair.send_tag())));
            }
        }
        table
    }

    /// Whether some member could relay for this host now.
    #[must_use]
    pub fn has_relay(&self) -> bool {
        self.transport.peers.keys().any(|host| self.transport.relay_hop(*host).is_some())
    }

    /// Sends a relayed gossip datagram on, or opens it.
    pub(super) fn handle_relayed(&mut self, from: SocketAddr, datagram: &[u8], now: Instant) {
        let parsed = RelayHeader::parse(datagram).ok().filter(|_| datagram.len() <= MAX_DATAGRAM_BYTES);
        let Some((header, inner)) = parsed.filter(|(_, inner)| inner.first() == Some(&SEALED)) else {
            self.transport.outbox.counters.malformed += 1;
            return;
        };
        if header.leg == RelayLeg::ToRelay {
            return self.transport.relay(from, &header, inner, now);
        }
        let transport = &self.transport;
        let relay = transport.sender_of(&header.tag).filter(|relay| transport.relaying.may_use(relay));
        match (relay.map(|relay| relay.host), Envelope::parse(inner)) {
            (Some(relay), Ok(Envelope::Sealed { header: head, tag, nonce, ciphertext }))
                if transport.sender_of(&tag).is_some_and(|it| ShortId::of(it.host) == header.other) =>
            {
                let sealed = SealedPayload { header: head, nonce, ciphertext };
                self.handle_sealed(DatagramPath::IndirectPath(IndirectPath::Relay(relay)), tag, &sealed, now);
            }
            (_, Err(_)) => self.transport.outbox.counters.malformed += 1,
            _ => self.transport.outbox.counters.unknown_sender += 1,
        }
    }

    /// Makes first contact over a new stream, with the member that is said to be at its other end.
    pub(super) fn handle_hello(&mut self, from: SocketAddr, message: &[u8], now: Instant) {
        let counters = &mut self.transport.outbox.counters;
        match (StreamId::at(from), parse_hello(message)) {
            (Some(_), Ok(host)) if !self.transport.peers.contains_key(&host) => counters.unknown_sender += 1,
            (Some(_), Ok(_)) if !self.contacts.allow_hello(from, now) => counters.rate_limited += 1,
            (Some(_), Ok(host)) => self.contacts.introduce_at(&mut self.transport, &self.store, host, &[from], now),
            _ => counters.malformed += 1,
        }
    }

    /// Applies the rate limit to a JOIN, and gives it to this host's issuer or to the member that has its token.
    pub(super) fn handle_join(&mut self, origin: JoinOrigin, token: &[u8; 8], datagram: &[u8], now: Instant) {
        let is_own =
            self.transport.relaying.token_ids.contains(token) || matches!(origin.path, JoinPath::Forwarded(..));
        let elsewhere = self.joins.issuer_of(&self.transport, token).filter(|_| !is_own);
        let issues = self.issuer.is_issuer() && !self.issuer.is_clock_doubted(&self.trust, &self.transport.peers, now);
        if elsewhere.is_none() && !issues {
            self.transport.outbox.counters.unknown_sender += 1;
            return;
        }

        let other_issuer = elsewhere.and_then(|host| self.transport.peers.get(&host));
        let recipient = other_issuer.map_or_else(|| self.local.identity.public(), |peer| peer.member.identity);
        let header = datagram.get(..JOIN_HEADER_BYTES).unwrap_or_default();
        let budget = if self.contacts.allow_marked(origin.address, &recipient, header, now) {
            JoinBudget::Marked
        } else if self.contacts.allow_stranger(origin.address, now) {
            JoinBudget::Unmarked
        } else {
            self.transport.outbox.counters.rate_limited += 1;
            return;
        };

        if let Some(issuer) = elsewhere {
            self.joins.forward_request(&mut self.transport, issuer, origin, datagram, budget, now);
        }
        // Issuers that were made from one backup share tokens.
        if issues {
            self.transport.outbox.emit(GossipEvent::JoinReceived { from: origin, datagram: datagram.to_vec() });
        }
    }

    pub(super) fn handle_reach_message(&mut self, host: HostId, message: ReachMessage, now: Instant) {
        match message {
            ReachMessage::Punch { ttl, mut endpoints } => {
                let rib = self.tables.rib();
                endpoints.retain(|at| is_reachable_from_elsewhere(at.ip()) && !rib.is_in_subnet(at.ip()));
                punch::handle_punch(&mut self.transport, &self.reflexive, host, (ttl, endpoints), now);
            }
            ReachMessage::Join(half) => {
                if let Some((origin, datagram)) = self.joins.handle_request(host, half, now)
                    && let Ok(Envelope::Join { token, .. }) = Envelope::parse(&datagram)
                {
                    self.handle_join(origin, &token, &datagram, now);
                }
            }
            ReachMessage::JoinAnswer(half) => {
                let joiner = self.joins.handle_answer(&mut self.transport, host, half, now);
                joiner.into_iter().for_each(|it| self.introduce(it, now));
            }
        }
    }

    /// Takes in a member's REACH record.
    pub(super) fn note_reach(&mut self, key: RecordKey, now: Instant) {
        let Some(peer) = self.transport.peers.get_mut(&key.owner).filter(|_| key.shard == 0) else { return };
        peer.reach = self.store.get(&key).and_then(|record| ReachBody::decode(&record.body).ok()).unwrap_or_default();
        self.joins.issuers.retain(|issuer| *issuer != key.owner);
        self.joins.issuers.extend((!peer.reach.tokens.is_empty()).then_some(key.owner));
        if !peer.state.is_reachable() && !peer.reach.relays.is_empty() {
            peer.schedule_indirect_search(now);
        }
    }

    /// Starts every search for a direct path again, because this host has another address.
    pub(super) fn search_again(&mut self, now: Instant) {
        self.transport.peers.values_mut().for_each(|peer| punch::search_again(peer, now));
    }

    pub(super) fn relays_tick(&mut self, now: Instant) {
        self.transport.relaying.has_label = self.transport.relaying.is_labelled(self.trust.certificate());
        self.publish_reach(now);
        indirect_path::compare_tick(&mut self.transport, now);
        let relaying = &mut self.transport.relaying;
        relaying.streams = relaying.needed_streams(&self.transport.peers, now);
    }

    fn publish_reach(&mut self, now: Instant) {
        let key = self.local.key(RecordKind::REACH);
        let body = self.transport.relaying.refresh(&self.transport.peers, self.reflexive.is_behind_nat()).encode();
        if self.store.get(&key).map_or(!body.is_empty(), |held| held.body != body) {
            self.publish(key, body, now);
        }
    }
}
