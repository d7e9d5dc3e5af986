//! The driver's interface to authorities, certificates and issuers.

use std::collections::BTreeSet;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, Record, RecordKey, RecordKind};
use overlay_wire::membership::certificate::certificate_body;
use overlay_wire::membership::{IssuerBody, RegrantRequest, SignedCertificate};

use crate::definitions::DefinitionEditor;
use crate::gossip::config::GossipError;
use crate::gossip::membership::{MemberIntroduction, MembershipConfig};
use crate::gossip::renewal::CertificateRenewal;
use crate::gossip::trust::{ExpiredMembers, ReissueSubject};
use crate::gossip::view::GossipEvent;
use crate::gossip::{Gossip, issuers, membership, reissued, sources};
use crate::identity::IdentityPublic;
use crate::membership::ClusterState;

/// The number of members that are asked for the time at once.
const CLOCK_QUERY_FANOUT: usize = 3;

impl Gossip {
    /// Enables membership by certificate, or replaces what was known about the authorities.
    ///
    /// # Errors
    /// When the certificate belongs to another host or comes from an untrusted authority, or the HOST record is too
    /// large to fit alongside it. Nothing changes in that case.
    pub fn set_membership(&mut self, membership: MembershipConfig, now: Instant) -> Result<(), GossipError> {
        let body = self.publisher.host_body(self.publisher.own(), &self.reflexive, membership.certificate.as_ref())?;
        self.trust.start(membership.trusted, membership.certificate, &membership.remembered)?;
        self.trust.set_unix_time(membership.unix_now, now);
        self.issuer.set_issuer(membership.is_issuer);
        // The first host of a cluster has nobody to wait for.
        if !membership.remembered.is_empty() || !membership.introductions.is_empty() {
            self.issuer.start_catch_up(now);
        }
        self.publish(self.local.key(RecordKind::HOST), body, now);
        self.publish_certificate(now);
        self.refresh_trust(now);
        self.remember(membership.remembered.clone(), now);
        if let Some(policy) = &membership.policy {
            self.restore_policy(policy);
        }
        for introduction in membership.introductions {
            self.introduce_member(introduction, now);
        }
        self.trust.load_history(&membership.remembered);
        self.transport.refresh_endpoints();
        self.refresh_cert_statuses(now);
        self.rebuild_tables();
        Ok(())
    }

    /// Adds a member that is known by other means, or new addresses for one that does not answer. A certificate that no
    /// trusted authority has signed is ignored.
    pub fn introduce(&mut self, introduction: MemberIntroduction, now: Instant) {
        self.introduce_all(vec![introduction], now);
    }

    /// The same for many members at once.
    pub fn introduce_all(&mut self, introductions: Vec<MemberIntroduction>, now: Instant) {
        for introduction in introductions {
            let Ok(identity) = self.trust.verify(&introduction.certificate) else { continue };
            match self.transport.peers.get_mut(&identity.host_id()) {
                Some(peer) if peer.state.is_reachable() => {}
                Some(peer) => {
                    peer.add_hints(introduction.endpoints);
                    peer.restart_contact(now);
                }
                None => self.introduce_member(introduction, now),
            }
        }
        self.transport.refresh_endpoints();
        self.rebuild_tables();
        self.handle_timeout(now);
    }

    /// Sets the wall clock, in Unix seconds. Call it at least once a minute and whenever the clock jumps. It decides
    /// which certificates and policy revisions are valid.
    pub fn set_unix_time(&mut self, unix_now: u64, now: Instant) {
        // After a jump this may be a snapshot of the machine's memory, which must not continue the branches of its original.
        if self.trust.unix_now(now).is_some_and(|expected| expected.abs_diff(unix_now) > 2) {
            self.replication.editor = DefinitionEditor::default();
        }

        self.trust.set_unix_time(unix_now, now);
        // A reissued certificate may have become valid by now, or its key or issuer may have become known.
        for key in reissued::stored_keys(&self.transport.peers, &self.store, self.local.host) {
            self.note_reissued(key, now);
        }
        self.refresh_cert_statuses(now);
        self.rebuild_tables();
    }

    /// Returns the latest time at which this host trusted its clock, in Unix seconds. Save it every few minutes.
    #[must_use]
    pub fn time_floor(&self) -> u64 {
        self.trust.clock.floor()
    }

    /// Restores that time from an earlier run. Call it before the membership is set.
    pub fn raise_time_floor(&mut self, unix: u64) {
        self.trust.clock.raise_floor(unix);
    }

    /// Returns the time by which things expire when the clock shows `unix_now`. It is later if the clock has gone back, and `None` if
    /// the clock is certainly wrong and no member has told the time.
    #[must_use]
    pub fn time_for_expiry(&self, unix_now: u64, now: Instant) -> Option<u64> {
        self.trust.clock.time_for_expiry(unix_now, now)
    }

    /// Asks some members for the time while this host's own is in doubt.
    pub(super) fn clock_tick(&mut self, now: Instant) {
        if self.trust.clock.tick(self.trust.is_clock_suspect(), now) {
            for member in self.transport.random_reachable(CLOCK_QUERY_FANOUT, self.local.host) {
                self.queries.ask_clock(&mut self.transport, member, now);
            }
        }
    }

    /// Adopts this host's renewed certificate and publishes it.
    ///
    /// # Errors
    /// As [`Self::set_membership`].
    pub fn set_certificate(&mut self, certificate: SignedCertificate, now: Instant) -> Result<(), GossipError> {
        self.trust.check_own(&certificate, self.trust.trusted())?;
        // The HOST record must fit into a first contact together with the certificate.
        self.publisher.host_body(self.publisher.own(), &self.reflexive, Some(&certificate))?;
        self.trust.set_certificate(certificate, now);
        self.publish_certificate(now);
        self.refresh_cert_statuses(now);
        self.rebuild_tables();
        Ok(())
    }

    /// Sets the treatment of members whose certificates have expired.
    pub fn set_expired_members(&mut self, treatment: ExpiredMembers, now: Instant) {
        self.trust.expired_members = treatment;
        self.refresh_cert_statuses(now);
        self.rebuild_tables();
    }

    /// Sets whether this host holds the authority's key. If it does, JOINs and certificate requests are reported as
    /// events.
    pub fn set_issuer(&mut self, is_issuer: bool) {
        self.issuer.set_issuer(is_issuer);
    }

    /// Asks an issuer for a new certificate now, without waiting until renewal is due.
    pub fn renew_certificate(&mut self, now: Instant) {
        self.renewal = CertificateRenewal::forced();
        self.renewal_tick(now);
    }

    /// Answers [`GossipEvent::CertificateRequested`] with a certificate. If it is this host's own, it is adopted
    /// instead of sent.
    pub fn answer_certificate_request(
        &mut self,
        member: HostId,
        nonce: u64,
        certificate: SignedCertificate,
        now: Instant,
    ) {
        if member == self.local.host {
            self.handle_certificate(nonce, certificate, now);
        } else {
            self.transport.send(member, &GossipMessage::Certificate { nonce, certificate: Box::new(certificate) });
        }
    }

    /// Publishes authority records of this host's issuer; they are pushed before everything else.
    pub fn publish_authority(&mut self, records: Vec<Record>, now: Instant) {
        records.into_iter().for_each(|record| self.accept_record(record, now));
        self.rebuild_tables();
    }

    /// This host's certificate.
    #[must_use]
    pub fn certificate(&self) -> Option<&SignedCertificate> {
        self.trust.certificate()
    }

    /// The keys of the currently trusted authorities. Save them for the next start.
    #[must_use]
    pub fn trusted(&self) -> &[IdentityPublic] {
        self.trust.trusted()
    }

    /// Every host known to be revoked.
    #[must_use]
    pub fn revoked(&self) -> &BTreeSet<HostId> {
        self.trust.revoked()
    }

    /// Whether this host is short-lived and was removed. It then counts as revoked here.
    #[must_use]
    pub fn is_own_removed(&self) -> bool {
        self.trust.certificate().is_some_and(|own| self.trust.is_removed(own))
    }

    /// The records to save for the next start: HOST records, those about authorities, issuers and certificates,
    /// and this host's final decisions about trust.
    #[must_use]
    pub fn records_to_save(&self) -> Vec<Record> {
        let kept = [
            RecordKind::HOST,
            RecordKind::CERTIFICATE,
            RecordKind::AUTHORITY,
            RecordKind::ISSUER,
            RecordKind::REISSUED,
            RecordKind::ENDPOINT_NAMES,
            RecordKind::RECOVERY,
        ];
        // A host without UDP must know the listeners before it hears any member.
        let listens = |host| self.transport.peers.get(&host).is_some_and(|peer| peer.reach.stream_port != 0);
        let is_kept = |key: RecordKey| kept.contains(&key.kind) || key.kind == RecordKind::REACH && listens(key.owner);
        self.store.iter().filter(|record| is_kept(record.key)).cloned().chain(self.trust.save()).collect()
    }

    /// The configured members that also hold a certificate, which this host ignores because their configuration entry
    /// overrides it.
    #[must_use]
    pub fn shadowed_members(&self) -> Vec<HostId> {
        membership::shadowed_members(&self.transport.peers, &self.store, &self.trust)
    }

    /// Whether so many certificates are invalid at once that this host's clock must be wrong. If so, all of them are
    /// treated as valid.
    #[must_use]
    pub fn is_clock_suspect(&self) -> bool {
        self.trust.is_clock_suspect()
    }

    /// Whether this host has caught up with the members since its start, or none of them answered in time.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.issuer.has_caught_up()
    }

    /// Collects the cluster state for an issuer on this host.
    #[must_use]
    pub fn heard(&self) -> ClusterState {
        issuers::cluster_state(self.sources())
    }

    /// Publishes the state of this host's ledger, unless the members already have this version or a later one.
    pub fn publish_issuer(&mut self, version: u64, body: &IssuerBody, now: Instant) {
        let key = self.local.key(RecordKind::ISSUER);
        let Ok(body) = body.encode() else { return };
        if self.store.get(&key).is_some_and(|held| held.version >= version) {
            return;
        }
        self.store.merge(self.local.sign(key, version, body));
        self.spread(key, now);
    }

    /// Asks an issuer to change a member's grants. Returns `false` if no suitable issuer is reachable. Each `attempt`
    /// goes to the next issuer.
    pub fn request_regrant(&mut self, request: RegrantRequest, attempt: usize) -> bool {
        reissued::request_regrant(&mut self.transport, &self.store, request, attempt)
    }

    /// Publishes a certificate that this host's issuer has changed, which applies it.
    pub fn publish_reissued(&mut self, certificate: &SignedCertificate, now: Instant) {
        let key = reissued::key_for(&self.store, self.local.host, certificate);
        self.publish(key, certificate_body(certificate), now);
        self.note_reissued(key, now);
        self.rebuild_tables();
    }

    /// Extracts the certificate from a stored REISSUED record, if an issuer published it.
    pub(super) fn note_reissued(&mut self, key: RecordKey, now: Instant) {
        match self.trust.take_reissued(&self.transport.peers, &self.store, key, now) {
            Some(ReissueSubject::Member(owner)) => {
                self.note_membership_record(RecordKey { owner, kind: RecordKind::CERTIFICATE, shard: 0 }, now)
            }
            Some(ReissueSubject::Own(certificate)) => self.adopt_certificate(*certificate, now),
            None => {}
        }
    }

    /// Asks the next issuer if a request is due.
    pub(super) fn renewal_tick(&mut self, now: Instant) {
        if let Some(certificate) = self.renewal.tick(&mut self.transport, &self.trust, &self.issuer, now) {
            self.adopt_certificate(certificate, now);
        }
    }

    /// Handles an issuer's answer, and adopts the certificate if the renewal accepts it.
    pub(super) fn handle_certificate(&mut self, nonce: u64, certificate: SignedCertificate, now: Instant) {
        let (sources, outbox) = sources::split(&mut self.transport, &self.store, &self.publisher, &self.trust);
        if let Some(certificate) = self.renewal.handle_certificate(sources, outbox, nonce, certificate, now) {
            self.adopt_certificate(certificate, now);
        }
    }

    /// Makes a certificate this host's own, which ends any renewal.
    fn adopt_certificate(&mut self, certificate: SignedCertificate, now: Instant) {
        self.renewal = CertificateRenewal::default();
        if self.set_certificate(certificate.clone(), now).is_ok() {
            self.transport.outbox.emit(GossipEvent::CertificateRenewed { certificate: Box::new(certificate) });
        }
    }

    fn publish_certificate(&mut self, now: Instant) {
        let key = self.local.key(RecordKind::CERTIFICATE);
        let body = self.trust.certificate().map(certificate_body).unwrap_or_default();
        if !body.is_empty() || self.store.get(&key).is_some() {
            self.publish(key, body, now);
        }
    }
}
