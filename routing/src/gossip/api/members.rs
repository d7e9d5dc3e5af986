//! Adding and removing members, by configuration and by certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{HostBody, Record, RecordKey, RecordKind};
use overlay_wire::membership::SignedCertificate;
use overlay_wire::membership::certificate::decode_certificate_body;

use crate::cluster::MAX_MEMBERS;
use crate::gossip::config::{GossipError, StaticMember};
use crate::gossip::membership::MemberIntroduction;
use crate::gossip::peer::Peer;
use crate::gossip::spread::send_priority;
use crate::gossip::validation::is_valid_body;
use crate::gossip::view::{CertificateStatus, GossipEvent, MemberAuthority};
use crate::gossip::{Gossip, membership};
use crate::identity::IdentityPublic;

/// The gap between first contacts with successive members at startup.
const START_SPACING: Duration = Duration::from_millis(2);

impl Gossip {
    /// Replaces the member list and grants, for example after a reload, and discards the records of former members.
    ///
    /// # Errors
    /// When there are too many members. Nothing changes in that case.
    pub fn set_members(&mut self, members: Vec<StaticMember>, now: Instant) -> Result<(), GossipError> {
        if members.len() > MAX_MEMBERS {
            return Err(GossipError::TooManyMembers { count: members.len(), max: MAX_MEMBERS });
        }
        let mut desired: BTreeMap<HostId, StaticMember> =
            members.into_iter().map(|member| (member.host_id(), member)).collect();
        desired.remove(&self.local.host);
        desired.retain(|host, _| !self.trust.revoked().contains(host));
        let is_gone = |peer: &&Peer| peer.authority == MemberAuthority::Static && !desired.contains_key(&peer.host);
        let gone: Vec<HostId> = self.transport.peers.values().filter(is_gone).map(|peer| peer.host).collect();
        // A host that also has a certificate remains a member.
        for host in gone {
            if !self.fall_back_to_certificate(host, now) {
                self.remove_member(host);
            }
        }
        // Each host starts after its own id. Otherwise they would all contact the lowest id at the same moment.
        let behind = desired.split_off(&self.local.host);
        let mut first_contact = now;
        for (host, member) in behind.into_iter().chain(desired) {
            match self.transport.peers.get_mut(&host) {
                Some(peer) => {
                    let moved = peer.member.endpoints != member.endpoints;
                    peer.member = member;
                    peer.authority = MemberAuthority::Static;
                    peer.cert_status = CertificateStatus::Full;
                    peer.is_expired_and_cut_off = false;
                    if moved && !peer.state.is_reachable() {
                        peer.restart_contact(now);
                    }
                }
                None => {
                    self.transport.peers.insert(host, Peer::new(member, MemberAuthority::Static, now, first_contact));
                    first_contact += START_SPACING;
                }
            }
        }
        self.transport.refresh_endpoints();
        self.tables.invalidate();
        self.refresh_cert_statuses(now);
        self.rebuild_tables();
        Ok(())
    }

    /// Forgets a former member: its records, keys and channel, and any work in progress for it.
    pub(super) fn remove_member(&mut self, host: HostId) {
        self.transport.remove_member(host);
        self.store.remove_owner(host);
        self.documents.forget(host);
        self.replication.forget(host);
        if self.replication.replica.signers().contains(host) {
            self.refresh_signers();
        }
        self.detector.forget(host);
        self.queries.forget(host);
        self.reflexive.forget(host);
        self.tables.invalidate();
    }

    /// Admits an unknown host if the record holds a valid certificate for it.
    pub(super) fn admit_by_certificate(&mut self, record: Record, now: Instant) -> bool {
        let Ok(certificate) = decode_certificate_body(&record.body) else { return false };
        let Ok(identity) = self.trust.verify(&certificate) else { return false };
        let signed = record.signed_bytes(&self.local.cluster);
        if identity.host_id() != record.key.owner
            || !is_valid_body(&record)
            || identity.verify(&signed, &record.signature).is_err()
            || !self.add_member(certificate, identity, Vec::new(), now)
        {
            return false;
        }
        let key = record.key;
        self.store.merge(record);
        self.spread(key, now);
        true
    }

    /// Adds a member whose certificate was verified, unless it is revoked or the table is full.
    fn add_member(
        &mut self,
        certificate: SignedCertificate,
        identity: IdentityPublic,
        hints: Vec<SocketAddr>,
        now: Instant,
    ) -> bool {
        let host = identity.host_id();
        let is_full = self.transport.peers.len() >= MAX_MEMBERS && !self.transport.peers.contains_key(&host);
        if host == self.local.host
            || is_full
            || self.trust.revoked().contains(&host)
            || self.trust.is_removed(&certificate)
        {
            return false;
        }
        if let Some(peer) = self.transport.peers.get_mut(&host) {
            // An introduction dates from when this host joined, so the member's records are newer.
            peer.add_fallback_hints(hints);
            return true;
        }
        let certificate = self.trust.active_certificate(host, certificate);
        let (name, allow) = (certificate.certificate.name.clone(), certificate.certificate.grants.clone());
        let member = StaticMember { name, identity, endpoints: Vec::new(), allow };
        let mut peer = Peer::new(member, MemberAuthority::Certificate(Box::new(certificate)), now, now);
        peer.add_hints(hints);
        self.transport.peers.insert(host, peer);
        self.trust.note_admission(host, now);
        self.transport.outbox.emit(GossipEvent::MemberAdded { host });
        self.refresh_cert_statuses(now);
        self.tables.invalidate();
        true
    }

    pub(super) fn introduce_member(&mut self, introduction: MemberIntroduction, now: Instant) {
        let verified = self.trust.verify(&introduction.certificate);
        if let Ok(identity) = verified {
            self.add_member(introduction.certificate, identity, introduction.endpoints, now);
        }
    }

    /// Loads the records of an earlier run: authorities first, then members, then the rest. HOST records only supply
    /// addresses.
    pub(super) fn remember(&mut self, mut records: Vec<Record>, now: Instant) {
        records.retain(|record| record.key.kind != RecordKind::DECISIONS);
        records.sort_by_key(|record| (send_priority(record.key), record.key));
        // A successor may be sorted before the authority that names it, so each authority needs one round.
        let of_authority = records.iter().filter(|record| record.key.kind == RecordKind::AUTHORITY);
        let rounds = of_authority.map(|record| record.key.owner).collect::<BTreeSet<_>>().len();
        for _ in 1..rounds {
            let of_authority = records.iter().filter(|record| record.key.kind == RecordKind::AUTHORITY);
            of_authority.cloned().collect::<Vec<_>>().into_iter().for_each(|record| self.accept_authority(record, now));
        }
        for record in records {
            if record.key.kind != RecordKind::HOST {
                self.accept_record(record, now);
            } else if let Ok(body) = HostBody::decode(&record.body)
                && let Some(peer) = self.transport.peers.get_mut(&record.key.owner)
            {
                peer.add_hints(body.endpoints);
            }
        }
    }

    /// Applies a newly stored record that affects membership, a document or the paths to a member.
    pub(super) fn note_membership_record(&mut self, key: RecordKey, now: Instant) {
        match key.kind {
            RecordKind::CERTIFICATE => {
                let is_certified =
                    self.transport.peers.get(&key.owner).is_some_and(|peer| peer.authority != MemberAuthority::Static);
                if is_certified {
                    self.fall_back_to_certificate(key.owner, now);
                    self.refresh_cert_statuses(now);
                    self.read_recovery_announcement(key.owner, now);
                }
            }
            RecordKind::RECOVERY => self.read_recovery_announcement(key.owner, now),
            RecordKind::DOCUMENT => self.note_document(key, now),
            RecordKind::REACH => self.note_reach(key, now),
            RecordKind::REISSUED => self.note_reissued(key, now),
            _ => {}
        }
    }

    /// Bases a membership on the certificate in the member's record. Returns `false` when there is no valid one.
    fn fall_back_to_certificate(&mut self, host: HostId, now: Instant) -> bool {
        let before = self.trust.certificate_of(&self.transport.peers, host).cloned();
        if !membership::fall_back_to_certificate(&mut self.transport.peers, &self.store, &self.trust, host) {
            return false;
        }
        let new = self.transport.peers.get(&host).and_then(|peer| peer.authority.certificate());
        if let Some((before, new)) = before.zip(new) {
            self.trust.note_certificate(host, &before, new, now);
        }
        self.tables.invalidate();
        true
    }

    /// Applies new decisions about trust: spreads their statements, and removes the members that they exclude.
    pub(super) fn refresh_trust(&mut self, now: Instant) {
        let Some(statements) = self.trust.refresh(&mut self.store) else { return };
        for key in statements {
            self.spread(key, now);
        }
        for host in self.trust.excluded_members(&self.transport.peers) {
            let Some(peer) = self.transport.peers.get(&host) else { continue };
            // Remove its routes immediately, however large the cluster is.
            self.tables.skip_pause(now);
            if peer.authority.certificate().is_some_and(|held| self.trust.is_removed(held)) {
                self.transport.outbox.emit(GossipEvent::EphemeralRemoved { host });
            }
            self.trust.note_exclusion(peer, now);
            self.remove_member(host);
            self.transport.outbox.emit(GossipEvent::MemberRevoked { host });
        }
        self.transport.refresh_endpoints();
        self.trust.report_own_revocation(&mut self.transport.outbox);
        self.transport.outbox.emit(GossipEvent::TrustChanged);
        self.refresh_cert_statuses(now);
    }

    /// Checks every certificate against the wall clock.
    pub(super) fn refresh_cert_statuses(&mut self, now: Instant) {
        if self.trust.update_cert_statuses(
            &mut self.transport.peers,
            &mut self.transport.outbox,
            self.tables.rib(),
            now,
        ) {
            self.tables.invalidate();
        }
    }
}
