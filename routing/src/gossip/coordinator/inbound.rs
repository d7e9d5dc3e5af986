//! Dispatches each incoming datagram to the parts that handle it.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::Envelope;
use overlay_wire::gossip::message::DIGEST_BUCKETS;
use overlay_wire::gossip::{Message, PlainStatus, RecordKind};
use overlay_wire::relay::{FROM_RELAY, HELLO, TO_RELAY};

use crate::crypto::Sealed;
use crate::gossip::bypass_state::{Aim, Bypass, Path};
use crate::gossip::contact::FirstContact;
use crate::gossip::join_origin::{JoinOrigin, Way};
use crate::gossip::replication::Budget;
use crate::gossip::spread::VersionList;
use crate::gossip::view::{DownReason, GossipEvent, MemberState};
use crate::gossip::{Gossip, bypass, detect, paths, punch, sources, spread, verdicts};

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
                self.handle_sealed(Path::of(from), tag, &Sealed { header, nonce, ciphertext }, now);
            }
            Ok(Envelope::Introduce { header, ephemeral, nonce, ciphertext }) => {
                if !self.contacts.presence.pass_back(&mut self.transport, from, ephemeral, bytes) {
                    self.handle_introduce(from, &ephemeral, &Sealed { header, nonce, ciphertext }, now);
                }
            }
            Ok(Envelope::Join { token, .. }) => {
                self.handle_join(JoinOrigin { address: from, way: Way::Here(own) }, &token, bytes, now);
            }
            // A joiner has its own state machine, so a member is never waiting for this answer.
            Ok(Envelope::JoinAck { .. }) => self.transport.outbox.counters.unknown_sender += 1,
            Ok(Envelope::IntroduceAck { header, tag, box_key, nonce, ciphertext }) => {
                self.handle_introduce_ack(from, tag, &box_key, &Sealed { header, nonce, ciphertext }, now);
            }
        }
        self.rebuild_tables_if_due(now);
        self.transport.peers.reindex_timers();
    }

    pub(super) fn handle_sealed(&mut self, from: Path, tag: [u8; 8], sealed: &Sealed<'_>, now: Instant) {
        let Some((host, opened)) = self.transport.open(tag, sealed, now) else { return };
        self.follow_older_member(host, now);
        let message = Message::decode(&opened.message);
        if let Path::Direct(from) = from {
            self.transport.heard_from(host, from, now);
            // Path probes and their answers test a path other than the one in use.
            let moves = !matches!(message, Ok(Message::PathProbe { .. } | Message::PathAck { .. }));
            if opened.is_newest && moves {
                paths::follow(&mut self.transport, host, from, now);
            }
            if matches!(message, Ok(Message::Probe { .. } | Message::PathProbe { .. })) {
                punch::handle_direct_datagram(&mut self.transport, host, from, now);
            }
        }
        match message {
            Ok(message) => self.handle_message(host, from, message, sealed.len(), now),
            Err(_) => self.transport.outbox.counters.unknown_message += 1,
        }
    }

    fn handle_message(&mut self, host: HostId, from: Path, message: Message, datagram_bytes: usize, now: Instant) {
        let is_answer = matches!(message, Message::Ack { .. } | Message::PathAck { .. });
        let transport = &mut self.transport;
        match message {
            Message::Probe { nonce, plain } => detect::handle_probe(transport, host, from, nonce, plain),
            Message::Ack { nonce, plain, observed } => self.handle_ack(host, from, nonce, plain, observed, now),
            Message::IndirectProbe { nonce, target } => {
                self.detector.handle_indirect_probe(transport, host, nonce, target, now)
            }
            Message::IndirectAck { nonce, target } => {
                detect::handle_indirect_ack(&mut transport.peers, host, nonce, target)
            }
            Message::Digest(hashes) => self.handle_digest(host, &hashes, now),
            Message::Versions { bucket, after, through, entries } => {
                let list = VersionList { bucket, after, through, entries };
                spread::handle_versions(transport, &self.store, &self.trust, host, &list, now);
            }
            Message::Want(keys) => spread::handle_want(transport, &self.store, host, &keys, now),
            Message::Records(records) => {
                records.into_iter().for_each(|record| self.accept_record(record, now));
            }
            Message::Suspect { host: suspect } => detect::handle_suspect(transport, suspect, now),
            Message::Leave => {
                transport.member_down(host, DownReason::Left, now);
                return;
            }
            Message::VerdictRequest { .. } => self.handle_verdict_request(host, now),
            Message::Verdicts { version, entries } => {
                self.verdicts.handle_verdicts(transport, &self.store, host, version, entries, now)
            }
            Message::ClockRequest { nonce } => transport.outbox.emit(GossipEvent::ClockAsked { host, nonce }),
            Message::Clock { nonce, unix_ms } => {
                if self.questions.handle_clock(&mut transport.outbox, host, nonce, unix_ms, now) {
                    self.trust.clock.handle_answer(host, unix_ms / 1000, now);
                }
            }
            Message::TraceRequest { nonce, packet } => {
                transport.outbox.emit(GossipEvent::TraceAsked { host, nonce, packet })
            }
            Message::Trace { nonce, answer } => {
                self.questions.handle_trace(&mut transport.outbox, host, nonce, answer, now)
            }
            Message::Query(message) => transport.outbox.emit(GossipEvent::Query { host, message }),
            Message::CertificateRequest { nonce } => {
                let (sources, outbox) = sources::split(transport, &self.store, &self.publisher, &self.trust);
                self.issuer.handle_certificate_request(sources, outbox, host, nonce, now);
            }
            Message::Regrant(request) => {
                self.issuer.handle_regrant(&transport.peers, &mut transport.outbox, host, request, now)
            }
            Message::Labels(message) => self.handle_label_message(host, message, now),
            Message::Pods(message) => self.pods.handle_message(transport, &self.store, host, message, now),
            Message::Pieces(message) => self.handle_piece_message(host, message, now),
            Message::Definitions(message) => {
                if self.handle_definition_message(host, message, now) == Budget::Transfer
                    && let Some(peer) = self.transport.peers.get_mut(&host)
                {
                    peer.bucket.refund(datagram_bytes as u64);
                }
            }
            Message::PathProbe { nonce } => self.handle_path_probe(host, from, nonce, now),
            Message::PathAck { nonce, observed } => self.handle_path_ack(host, from, (nonce, observed), now),
            Message::Reach(message) => self.handle_reach_message(host, message, now),
            Message::Certificate { nonce, certificate } => self.handle_certificate(nonce, *certificate, now),
        }
        if !is_answer {
            self.transport.prompt_probe(host, now);
        }
    }

    fn handle_path_probe(&mut self, host: HostId, from: Path, nonce: u64, now: Instant) {
        paths::handle_path_probe(&mut self.transport, host, from, nonce);
        let (Path::Bypass(bypass), Some(peer)) = (from, self.transport.peers.get_mut(&host)) else { return };
        match bypass {
            Bypass::Relay(relay) => peer.bypass.helper = Some(relay),
            Bypass::Stream(stream) => peer.bypass.stream = Some(stream),
        }
        // The member has lost its path, and so this host's may be gone too.
        if peer.is_failing() {
            peer.seek_bypass(now);
        } else {
            detect::handle_suspect(&mut self.transport, host, now);
        }
    }

    fn handle_path_ack(&mut self, host: HostId, from: Path, answer: (u64, Option<SocketAddr>), now: Instant) {
        let (transport, (nonce, observed)) = (&mut self.transport, answer);
        let trial = transport.peers.get_mut(&host).and_then(|peer| peer.bypass.take_trial(nonce, from, now));
        match (from, trial) {
            (Path::Bypass(found), Some(trial)) if bypass::handle_answer(transport, host, found, trial, now) => {
                self.member_answers(host, now);
                spread::answer_wants(&mut self.transport, &self.store, host, now);
            }
            (Path::Bypass(_), _) => {}
            (Path::Direct(from), Some(trial)) => {
                let round_trip = now.saturating_duration_since(trial.sent);
                if punch::handle_direct_answer(transport, host, from, round_trip, now) {
                    self.member_answers(host, now);
                }
                self.note_observed(host, observed, now);
            }
            (Path::Direct(from), None) => {
                if paths::handle_path_ack(transport, host, from, nonce, observed, now) {
                    self.note_observed(host, observed, now);
                }
            }
        }
    }

    /// Verifies an INTRODUCE and answers it. An invalid one is silently dropped.
    fn handle_introduce(&mut self, from: SocketAddr, ephemeral: &[u8; 32], sealed: &Sealed<'_>, now: Instant) {
        if !self.contacts.allow_introduce(&self.transport, from, sealed.header, now) {
            self.transport.outbox.counters.rate_limited += 1;
            return;
        }
        let opened = self.contacts.open_introduce(&self.transport.peers, self.trust.revoked(), from, ephemeral, sealed);
        let (introducer, content) = match opened {
            Some(FirstContact::Introduce(introduce)) => *introduce,
            Some(FirstContact::Notice(statement)) => return self.accept_recovery(*statement, now),
            Some(FirstContact::Question(question)) => {
                let answered =
                    self.contacts.presence.answer(&mut self.transport, &self.store, &self.local, *question, now);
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
        self.contacts.answer_introduce(&mut self.transport, &self.store, &introducer);
        if let stream @ Path::Bypass(_) = Path::of(from) {
            bypass::try_path(&mut self.transport, introducer.host, stream, Aim::Replace, now);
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
        sealed: &Sealed<'_>,
        now: Instant,
    ) {
        let Some((host, content, sent)) = self.contacts.open_ack(&mut self.transport, tag, box_key, sealed) else {
            return;
        };
        let is_refusal = content.record.key.kind == RecordKind::AUTHORITY;
        self.accept_record(content.record, now);
        let Some(peer) = self.transport.peers.get_mut(&host).filter(|_| !is_refusal) else { return };
        // Accept one answer per INTRODUCE: a duplicate no longer finds a pending entry.
        peer.contact.pending.clear();
        if let stream @ Path::Bypass(_) = Path::of(from) {
            return bypass::try_path(&mut self.transport, host, stream, Aim::Replace, now);
        }
        let round_trip = now.saturating_duration_since(sent);
        if peer.bypass.in_use.is_some() {
            if punch::handle_direct_answer(&mut self.transport, host, from, round_trip, now) {
                self.member_answers(host, now);
            }
            return;
        }
        peer.measure(round_trip);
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
        from: Path,
        nonce: u64,
        plain: PlainStatus,
        observed: Option<SocketAddr>,
        now: Instant,
    ) {
        detect::note_plain(&mut self.transport, host, plain);
        if let (Path::Direct(_), Some(peer)) = (from, self.transport.peers.get_mut(&host)) {
            peer.bypass.answered_directly = Some(now);
        }
        if let Some(round_trip) = self.questions.handle_ack(host, nonce, now) {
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
            self.contacts.seek_others(&mut self.transport, now);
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
