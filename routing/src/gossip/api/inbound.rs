//! Dispatches each incoming datagram to the components that handle it.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::Envelope;
use overlay_wire::gossip::message::DIGEST_BUCKETS;
use overlay_wire::gossip::{GossipMessage, PlainStatus, RecordKind};
use overlay_wire::relay::{FROM_RELAY, HELLO, TO_RELAY};

use crate::crypto::SealedPayload;
use crate::gossip::contact::FirstContact;
use crate::gossip::indirect_state::{DatagramPath, IndirectPath, ProbeGoal};
use crate::gossip::join_origin::{JoinOrigin, JoinPath};
use crate::gossip::replication::DatagramBudget;
use crate::gossip::spread::VersionList;
use crate::gossip::view::{DownReason, GossipEvent, MemberState};
use crate::gossip::{Gossip, detect, indirect_path, paths, punch, sources, spread, verdicts};

impl Gossip {
    /// Handles a datagram from the underlay. One that fails authentication is counted and silently dropped.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Instant) {
        self.handle_datagram_to(None, from, bytes, now);
    }

    /// Like [`Self::handle_datagram`], for a host with several addresses: `own` is the address on which the datagram
    /// arrived. The reply is sent from that address, and so are later datagrams to the member's current endpoint.
    pub fn handle_datagram_to(&mut self, own: Option<IpAddr>, from: SocketAddr, bytes: &[u8], now: Instant) {
        self.transport.begin_datagram(own);
        let from = match from.ip().to_canonical() {
            ip @ IpAddr::V4(_) => SocketAddr::new(ip, from.port()),
            IpAddr::V6(_) => from,
        };
        match Envelope::parse(bytes) {
            Err(_) => match bytes.first() {
                Some(&(TO_RELAY | FROM_RELAY)) => self.handle_relayed(from, bytes, now),
                Some(&HELLO) => self.handle_hello(from, bytes, now),
                _ => self.transport.outbox.counters.malformed += 1,
            },
            Ok(Envelope::Sealed { header, tag, nonce, ciphertext }) => {
                self.handle_sealed(DatagramPath::of(from), tag, &SealedPayload { header, nonce, ciphertext }, now);
            }
            Ok(Envelope::Introduce { header, ephemeral, nonce, ciphertext }) => {
                if !self.contacts.presence.forward_answer(&mut self.transport, from, ephemeral, bytes) {
                    self.handle_introduce(from, &ephemeral, &SealedPayload { header, nonce, ciphertext }, now);
                }
            }
            Ok(Envelope::Join { token, .. }) => {
                self.handle_join(JoinOrigin { address: from, path: JoinPath::Direct(own) }, &token, bytes, now);
            }
            // A joiner has its own state machine, so a member is never waiting for this answer.
            Ok(Envelope::JoinAck { .. }) => self.transport.outbox.counters.unknown_sender += 1,
            Ok(Envelope::IntroduceAck { header, tag, box_key, nonce, ciphertext }) => {
                self.handle_introduce_ack(from, tag, &box_key, &SealedPayload { header, nonce, ciphertext }, now);
            }
        }
        self.rebuild_tables_if_due(now);
        self.transport.peers.reindex_timers();
    }

    pub(super) fn handle_sealed(&mut self, from: DatagramPath, tag: [u8; 8], sealed: &SealedPayload<'_>, now: Instant) {
        let Some((host, opened)) = self.transport.open(tag, sealed, now) else { return };
        let message = GossipMessage::decode(&opened.message);
        if let DatagramPath::Direct(from) = from {
            self.transport.heard_from(host, from, now);
            // Path probes and their answers test a path other than the one in use.
            let moves = !matches!(message, Ok(GossipMessage::PathProbe { .. } | GossipMessage::PathAck { .. }));
            if opened.is_newest && moves {
                paths::switch_to_source(&mut self.transport, host, from, now);
            }
            if matches!(message, Ok(GossipMessage::Probe { .. } | GossipMessage::PathProbe { .. })) {
                punch::handle_direct_datagram(&mut self.transport, host, from, now);
            }
        }
        match message {
            Ok(message) => self.handle_message(host, from, message, sealed.len(), now),
            Err(_) => self.transport.outbox.counters.unknown_message += 1,
        }
    }

    fn handle_message(
        &mut self,
        host: HostId,
        from: DatagramPath,
        message: GossipMessage,
        datagram_bytes: usize,
        now: Instant,
    ) {
        let is_answer = matches!(message, GossipMessage::Ack { .. } | GossipMessage::PathAck { .. });
        let transport = &mut self.transport;
        match message {
            GossipMessage::Probe { nonce, plain } => detect::handle_probe(transport, host, from, nonce, plain),
            GossipMessage::Ack { nonce, plain, observed } => self.handle_ack(host, from, nonce, plain, observed, now),
            GossipMessage::IndirectProbe { nonce, target } => {
                self.detector.handle_indirect_probe(transport, host, nonce, target, now)
            }
            GossipMessage::IndirectAck { nonce, target } => {
                detect::handle_indirect_ack(&mut transport.peers, host, nonce, target)
            }
            GossipMessage::Digest(hashes) => self.handle_digest(host, &hashes, now),
            GossipMessage::Versions { bucket, after, through, entries } => {
                let list = VersionList { bucket, after, through, entries };
                spread::handle_versions(transport, &self.store, &self.trust, host, &list, now);
            }
            GossipMessage::Want(keys) => spread::handle_want(transport, &self.store, host, &keys, now),
            GossipMessage::Records(records) => {
                records.into_iter().for_each(|record| self.accept_record(record, now));
            }
            GossipMessage::Suspect { host: suspect } => detect::handle_suspect(transport, suspect, now),
            GossipMessage::Leave => {
                transport.member_down(host, DownReason::Left, now);
                return;
            }
            GossipMessage::VerdictRequest { .. } => self.handle_verdict_request(host, now),
            GossipMessage::Verdicts { version, entries } => {
                self.verdicts.handle_verdicts(transport, &self.store, host, version, entries, now)
            }
            GossipMessage::ClockRequest { nonce } => transport.outbox.emit(GossipEvent::ClockAsked { host, nonce }),
            GossipMessage::Clock { nonce, unix_ms } => {
                if self.queries.handle_clock(&mut transport.outbox, host, nonce, unix_ms, now) {
                    self.trust.clock.handle_answer(host, unix_ms / 1000, now);
                }
            }
            GossipMessage::TraceRequest { nonce, packet } => {
                transport.outbox.emit(GossipEvent::TraceAsked { host, nonce, packet })
            }
            GossipMessage::Trace { nonce, answer } => {
                self.queries.handle_trace(&mut transport.outbox, host, nonce, answer, now)
            }
            GossipMessage::Query(message) => transport.outbox.emit(GossipEvent::Query { host, message }),
            GossipMessage::CertificateRequest { nonce } => {
                let (sources, outbox) = sources::split(transport, &self.store, &self.publisher, &self.trust);
                self.issuer.handle_certificate_request(sources, outbox, host, nonce, now);
            }
            GossipMessage::Regrant(request) => {
                self.issuer.handle_regrant(&transport.peers, &mut transport.outbox, host, request, now)
            }
            GossipMessage::Labels(message) => self.handle_label_message(host, message, now),
            GossipMessage::Pods(message) => self.pods.handle_message(transport, &self.store, host, message, now),
            GossipMessage::Pieces(message) => self.handle_chunk_message(host, message, now),
            GossipMessage::Definitions(message) => {
                if self.handle_definition_message(host, message, now) == DatagramBudget::Transfer
                    && let Some(peer) = self.transport.peers.get_mut(&host)
                {
                    peer.receive_budget.refund(datagram_bytes as u64);
                }
            }
            GossipMessage::PathProbe { nonce } => self.handle_path_probe(host, from, nonce, now),
            GossipMessage::PathAck { nonce, observed } => self.handle_path_ack(host, from, (nonce, observed), now),
            GossipMessage::Reach(message) => self.handle_reach_message(host, message, now),
            GossipMessage::Certificate { nonce, certificate } => self.handle_certificate(nonce, *certificate, now),
        }
        if !is_answer {
            self.transport.prompt_probe(host, now);
        }
    }

    fn handle_path_probe(&mut self, host: HostId, from: DatagramPath, nonce: u64, now: Instant) {
        paths::handle_path_probe(&mut self.transport, host, from, nonce);
        let (DatagramPath::IndirectPath(indirect), Some(peer)) = (from, self.transport.peers.get_mut(&host)) else {
            return;
        };
        match indirect {
            IndirectPath::Relay(relay) => peer.indirect.helper = Some(relay),
            IndirectPath::Stream(stream) => peer.indirect.stream = Some(stream),
        }
        // The member has lost its path, and so this host's may be gone too.
        if peer.is_failing() {
            peer.schedule_indirect_search(now);
        } else {
            detect::handle_suspect(&mut self.transport, host, now);
        }
    }

    fn handle_path_ack(&mut self, host: HostId, from: DatagramPath, answer: (u64, Option<SocketAddr>), now: Instant) {
        let (transport, (nonce, observed)) = (&mut self.transport, answer);
        if self.address_proofs.handle_ack(transport, host, nonce, now) {
            return;
        }

        let probe = transport.peers.get_mut(&host).and_then(|peer| peer.indirect.take_probe(nonce, from, now));
        match (from, probe) {
            (DatagramPath::IndirectPath(found), Some(probe))
                if indirect_path::handle_answer(transport, host, found, probe, now) =>
            {
                self.member_answers(host, now);
                spread::answer_wants(&mut self.transport, &self.store, host, now);
            }
            (DatagramPath::IndirectPath(_), _) => {}
            (DatagramPath::Direct(from), Some(probe)) => {
                let round_trip = now.saturating_duration_since(probe.sent);
                if punch::handle_direct_answer(transport, host, from, round_trip, now) {
                    self.member_answers(host, now);
                }
                self.note_observed(host, observed, now);
            }
            (DatagramPath::Direct(from), None) => {
                if paths::handle_path_ack(transport, host, from, nonce, observed, now) {
                    self.note_observed(host, observed, now);
                }
            }
        }
    }

    /// Verifies an INTRODUCE and answers it. An invalid one is silently dropped.
    fn handle_introduce(&mut self, from: SocketAddr, ephemeral: &[u8; 32], sealed: &SealedPayload<'_>, now: Instant) {
        if !self.contacts.allow_introduce(&self.transport, from, sealed.header, now) {
            self.transport.outbox.counters.rate_limited += 1;
            return;
        }
        let opened = self.contacts.open_introduce(&self.transport.peers, self.trust.revoked(), from, ephemeral, sealed);
        let (introducer, content) = match opened {
            Some(FirstContact::Introduce(introduce)) => *introduce,
            Some(FirstContact::RecoveryNotice(statement)) => return self.accept_recovery(*statement, now),
            Some(FirstContact::PresenceQuery(query)) => {
                let answered =
                    self.contacts.presence.answer(&mut self.transport, &self.store, &self.local, *query, now);
                self.transport.outbox.counters.unauthenticated += u64::from(answered.is_none());
                return;
            }
            None => {
                self.transport.outbox.counters.unauthenticated += 1;
                return;
            }
        };
        if self.contacts.defers_other_family(&mut self.transport, &introducer, now) {
            self.transport.outbox.counters.received += 1;
            return;
        }
        // The certificate comes first, because it makes an unknown host a member.
        if let Some(certificate) = content.certificate {
            if let Some(proof) = self.trust.proof_of_removal(&self.store, &certificate) {
                return self.contacts.answer_with(&mut self.transport, &introducer, proof);
            }
            self.accept_record(certificate, now);
        }
        if !introducer.accept(&mut self.transport, now) {
            return;
        }
        self.accept_record(content.record, now);
        if self.transport.peers.get(&introducer.host).is_some_and(|peer| peer.refused_release.is_some()) {
            return;
        }
        self.contacts.answer_introduce(&mut self.transport, &self.store, &introducer);
        if let stream @ DatagramPath::IndirectPath(_) = DatagramPath::of(from) {
            indirect_path::try_path(&mut self.transport, introducer.host, stream, ProbeGoal::Replace, now);
        } else {
            self.transport.heard_from(introducer.host, from, now);
            self.transport.move_endpoint(introducer.host, from);
            self.transport.prompt_probe(introducer.host, now);
            punch::handle_direct_datagram(&mut self.transport, introducer.host, from, now);
        }
        // It had lost touch with this host, and may have forgotten who subscribes.
        self.pods.confirm(&mut self.transport, &self.store, introducer.host, now);
    }

    /// Handles the answer to one of our INTRODUCEs.
    fn handle_introduce_ack(
        &mut self,
        from: SocketAddr,
        tag: [u8; 8],
        box_key: &[u8; 32],
        sealed: &SealedPayload<'_>,
        now: Instant,
    ) {
        let Some((host, content, sent)) = self.contacts.open_ack(&mut self.transport, tag, box_key, sealed) else {
            return;
        };
        let is_refusal = content.record.key.kind == RecordKind::AUTHORITY;
        self.accept_record(content.record, now);
        let Some(peer) =
            self.transport.peers.get_mut(&host).filter(|peer| !is_refusal && peer.refused_release.is_none())
        else {
            return;
        };
        // Accept one answer per INTRODUCE: a duplicate no longer finds a pending entry.
        peer.contact.pending.clear();
        if let stream @ DatagramPath::IndirectPath(_) = DatagramPath::of(from) {
            return indirect_path::try_path(&mut self.transport, host, stream, ProbeGoal::Replace, now);
        }
        let round_trip = now.saturating_duration_since(sent);
        if peer.indirect.in_use.is_some() {
            if punch::handle_direct_answer(&mut self.transport, host, from, round_trip, now) {
                self.member_answers(host, now);
            }
            return;
        }
        peer.record_rtt(round_trip);
        if peer.endpoint != Some(from) {
            // The current probe went to the old address.
            peer.probe = None;
        }
        self.note_observed(host, content.observed, now);
        self.transport.heard_from(host, from, now);
        self.transport.move_endpoint(host, from);
        self.member_answers(host, now);
        self.transport.prompt_probe(host, now);
    }

    fn handle_ack(
        &mut self,
        host: HostId,
        from: DatagramPath,
        nonce: u64,
        plain: PlainStatus,
        observed: Option<SocketAddr>,
        now: Instant,
    ) {
        detect::note_plain(&mut self.transport, host, plain);
        if let (DatagramPath::Direct(_), Some(peer)) = (from, self.transport.peers.get_mut(&host)) {
            peer.indirect.answered_directly = Some(now);
        }
        if let Some(round_trip) = self.queries.handle_ack(host, nonce, now) {
            self.member_answers(host, now);
            self.transport.outbox.emit(GossipEvent::CheckAnswered { host, round_trip });
            return;
        }
        let Some(round) = self.detector.handle_ack(&mut self.transport, host, from, nonce, now) else { return };
        self.note_observed(host, observed.filter(|_| from.direct().is_some()), now);
        self.member_answers(host, now);
        round.finish(&mut self.transport, now);
        spread::answer_wants(&mut self.transport, &self.store, host, now);
    }

    /// Marks a member as up, and starts exchanging records with it if it was not.
    fn member_answers(&mut self, host: HostId, now: Instant) {
        let Some(was) = detect::mark_up(&mut self.transport, host, now) else { return };
        self.trust.hand_over_authority(&mut self.transport, &self.store, host);
        self.spreader.greet(&mut self.transport, &self.store, host, now);
        self.replication.greet(&mut self.transport, host, now);
        if was == MemberState::Down {
            self.contacts.retry_others(&mut self.transport, now);
        }
        if matches!(was, MemberState::Down | MemberState::Degraded) {
            self.pods.confirm(&mut self.transport, &self.store, host, now);
        }
    }

    /// Answers a digest with the version lists of the buckets that differ.
    pub(in crate::gossip) fn handle_digest(&mut self, host: HostId, theirs: &[u64; DIGEST_BUCKETS], now: Instant) {
        if self.store.digest() == theirs {
            self.issuer.digest_matched(&self.transport.peers);
        } else {
            self.spreader.handle_digest(&mut self.transport, &self.store, host, theirs, now);
        }
    }

    /// Tells a member which of its prefixes were accepted.
    pub(in crate::gossip) fn handle_verdict_request(&mut self, host: HostId, now: Instant) {
        self.rebuild_tables_if_due(now);
        // Do not answer while the routes lag behind the records; the member will ask again.
        if !self.tables.is_stale() {
            verdicts::answer_request(&mut self.transport, &self.store, self.tables.rib(), host);
        }
    }
}
