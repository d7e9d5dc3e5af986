//! Which authorities are trusted, which hosts are revoked, and which certificates are currently valid.
//!
//! Keys and revocations are [final decisions](decisions). A certificate's status follows the clock, and is judged anew each second.

mod decisions;
mod history;
mod lineage;
mod recovery_pin;
mod wall_clock;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::membership::certificate::decode_certificate_body;
use overlay_wire::membership::{AuthorityBody, CaId, MemberRights, SignedCertificate};

use super::config::GossipError;
use super::local::LocalHost;
use super::outbox::Outbox;
use super::peer::Peer;
use super::peers::GossipPeers;
use super::store::{RecordStore, record_hash};
use super::transport::{GossipTransport, record_messages};
use super::view::{CertificateStatus, GossipEvent, MemberAuthority, MemberState};
use crate::identity::IdentityPublic;
use crate::membership::{CertificateError, is_older, is_signed_by, supersedes, verify_certificate};
use crate::ownership::PrefixOwner;
use crate::rib::Rib;
use decisions::TrustDecisions;
use history::MembershipHistory;
pub(super) use recovery_pin::{PinUpdate, RecoveryPin};
use wall_clock::WallClock;

/// The time after a start within which all running members answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
/// Datagrams of authority records handed over to a member that came up; a digest exchange brings the rest.
const MAX_HANDED_OVER: usize = 4;

/// The subject of a reissued certificate.
pub(super) enum ReissueSubject {
    /// A member. The certificate applies to it from now on.
    Member(HostId),
    /// This host, which has to adopt it.
    Own(Box<SignedCertificate>),
}

/// The treatment of members whose certificates have expired.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ExpiredMembers {
    /// They lose their rights, and keep their traffic.
    #[default]
    KeepTraffic,
    /// They also lose their prefixes, and are sent only what they need to renew. This holds even if the clock is suspect.
    CutOff,
}

/// The state machine's knowledge of authorities.
pub(super) struct TrustState {
    local: Arc<LocalHost>,
    decisions: TrustDecisions,
    /// Whether keys or revocations have changed since the last [`Self::refresh`].
    has_changed: bool,
    pub(super) expired_members: ExpiredMembers,
    pub(super) clock: WallClock,
    certificate: Option<SignedCertificate>,
    cert_status: CertificateStatus,

    clock_suspect: bool,
    own_revoked: bool,
    /// The newest certificate that an issuer has published for each member.
    reissued: BTreeMap<HostId, SignedCertificate>,
}

impl TrustState {
    pub(super) fn new(local: Arc<LocalHost>) -> Self {
        Self {
            local,
            decisions: TrustDecisions::default(),
            has_changed: false,
            expired_members: ExpiredMembers::default(),
            clock: WallClock::default(),
            certificate: None,
            cert_status: CertificateStatus::default(),
            clock_suspect: false,
            own_revoked: false,
            reissued: BTreeMap::new(),
        }
    }

    pub(super) fn trusted(&self) -> &[IdentityPublic] {
        self.decisions.lineage.trusted()
    }

    /// The keys that can no longer be rotated here.
    pub(super) fn exhausted_keys(&self) -> Vec<CaId> {
        self.decisions.lineage.exhausted_keys()
    }

    /// The successors that compete to replace a key.
    pub(super) fn competing_keys(&self) -> Vec<CaId> {
        self.decisions.lineage.competing_keys()
    }

    /// All statements about keys, including those that a newer version has replaced in the store.
    pub(super) fn statements(&self) -> impl Iterator<Item = &Record> {
        self.decisions.lineage.statements()
    }

    pub(super) fn recovery(&self) -> &RecoveryPin {
        &self.decisions.recovery
    }

    pub(super) fn revoked(&self) -> &BTreeSet<HostId> {
        &self.decisions.revoked
    }

    /// Whether a certificate is of a short-lived host that was removed.
    pub(super) fn is_removed(&self, signed: &SignedCertificate) -> bool {
        self.decisions.removed.removes(&signed.certificate)
    }

    /// The record that tells a short-lived host of its removal.
    pub(super) fn proof_of_removal(&self, store: &RecordStore, certificate: &Record) -> Option<Record> {
        let signed = decode_certificate_body(&certificate.body).ok().filter(|signed| self.is_removed(signed))?;
        self.verify(&signed).ok().filter(|identity| identity.host_id() == certificate.key.owner)?;

        let removes = |record: &&Record| matches!(AuthorityBody::decode(&record.body), Ok(AuthorityBody::Removed(ranges)) if ranges.removes(&signed.certificate));
        // The host may have slept through a rotation, so the authority that it knows comes first.
        let mut owners = std::iter::once(signed.certificate.ca.as_owner()).chain(self.authorities());
        owners.find_map(|owner| store.of_kind(owner, RecordKind::AUTHORITY).find(removes)).cloned()
    }

    /// This host's certificate.
    pub(super) fn certificate(&self) -> Option<&SignedCertificate> {
        self.certificate.as_ref()
    }

    /// The status of this host's certificate.
    pub(super) fn cert_status(&self) -> CertificateStatus {
        self.cert_status
    }

    pub(super) fn is_clock_suspect(&self) -> bool {
        self.clock_suspect
    }

    pub(super) fn is_own_revoked(&self) -> bool {
        self.own_revoked
    }

    /// Whether the key that signed this host's certificate is no longer trusted.
    pub(super) fn is_own_retired(&self) -> bool {
        self.certificate.as_ref().is_some_and(|own| self.key_of(own.certificate.ca.as_owner()).is_none())
    }

    pub(super) fn set_certificate(&mut self, certificate: SignedCertificate, now: Instant) {
        if let Some(before) = self.certificate.take() {
            self.note_certificate(self.local.host, &before, &certificate, now);
        }
        self.clock.handle_renewal(certificate.certificate.not_before, now);
        self.certificate = Some(certificate);
    }

    /// Starts from a saved membership; [`Self::refresh`] must follow.
    ///
    /// # Errors
    /// When the certificate is not this host's, or the saved decisions cannot be read. Nothing changes in that case.
    pub(super) fn start(
        &mut self,
        trusted: Vec<IdentityPublic>,
        certificate: Option<SignedCertificate>,
        remembered: &[Record],
    ) -> Result<(), GossipError> {
        let saved = TrustDecisions::from_records(remembered, self.local.host).map_err(GossipError::SavedDecisions)?;
        if let Some(certificate) = &certificate {
            // A host whose certificate has been retired under it must still start, or it could not follow a recovery.
            let was_verified =
                saved.is_some() && certificate.certificate.identity == *self.local.identity.public().as_bytes();
            if !was_verified {
                self.check_own(certificate, &trusted)?;
            }
        }

        match saved {
            Some(saved) => self.decisions = saved,
            None => self.decisions.lineage.pin(trusted),
        }
        self.clock.set_earliest(certificate.as_ref().map_or(0, |own| own.certificate.not_before));
        self.certificate = certificate;
        self.has_changed = true;
        Ok(())
    }

    /// The final decisions, as records to save.
    pub(super) fn save(&self) -> Vec<Record> {
        if self.trusted().is_empty() { Vec::new() } else { self.decisions.to_records(self.local.host) }
    }

    /// Replaces the decisions by saved ones, if there are any; [`Self::refresh`] must follow.
    pub(super) fn load(&mut self, records: &[Record]) {
        if let Ok(Some(saved)) = TrustDecisions::from_records(records, self.local.host) {
            self.decisions = saved;
            self.own_revoked &= self.revoked().contains(&self.local.host);
            self.has_changed = true;
        }
    }

    /// Restores the history after the saved members are loaded, because loading notes each of them as newly admitted.
    pub(super) fn load_history(&mut self, records: &[Record]) {
        if let Ok(Some(TrustDecisions { history: Some(history), .. })) =
            TrustDecisions::from_records(records, self.local.host)
        {
            self.decisions.history = Some(history);
        }
    }

    pub(super) fn set_unix_time(&mut self, unix: u64, now: Instant) {
        self.clock.set(unix, now);
    }

    /// The wall clock when it was last set.
    pub(super) fn unix_last_set(&self) -> Option<u64> {
        self.clock.last_set()
    }

    /// The current wall clock; `None` until it has been set.
    pub(super) fn unix_now(&self, now: Instant) -> Option<u64> {
        self.clock.unix_now(now)
    }

    /// A certificate's status, judged by time alone.
    fn by_time(&self, certificate: &SignedCertificate, unix: u64) -> CertificateStatus {
        match &certificate.certificate {
            certificate if unix.max(self.clock.floor()) >= certificate.not_after => CertificateStatus::Expired,
            certificate if unix < certificate.not_before => CertificateStatus::NotYet,
            _ => CertificateStatus::Full,
        }
    }

    /// The owner ids of authority records.
    pub(super) fn authorities(&self) -> impl Iterator<Item = HostId> + use<> {
        let mut line = Vec::from_iter(self.decisions.lineage.trusted_and_predecessors());
        line.sort_by_key(|id| self.key_of(id.as_owner()).is_none());
        line.into_iter().map(|id| id.as_owner())
    }

    pub(super) fn key_of(&self, owner: HostId) -> Option<IdentityPublic> {
        self.decisions.lineage.key_of(CaId(owner.0))
    }

    /// Verifies a certificate against the trusted authorities and returns its subject.
    pub(super) fn verify(&self, certificate: &SignedCertificate) -> Result<IdentityPublic, CertificateError> {
        verify_certificate(certificate, &self.local.cluster, self.trusted())
    }

    /// Checks that a certificate is this host's and was signed by one of `trusted`.
    pub(super) fn check_own(
        &self,
        certificate: &SignedCertificate,
        trusted: &[IdentityPublic],
    ) -> Result<(), GossipError> {
        let identity = verify_certificate(certificate, &self.local.cluster, trusted)?;
        if identity == self.local.identity.public() { Ok(()) } else { Err(GossipError::ForeignCertificate) }
    }

    /// Accepts a key's statement about other keys, if it is new and genuine; [`Self::refresh`] must follow.
    pub(super) fn handle_statement(&mut self, record: Record) -> bool {
        let is_accepted = self.decisions.lineage.handle_statement(record, &self.local.cluster);
        self.has_changed |= is_accepted;
        is_accepted
    }

    /// Accepts revocations or removals that a trusted key signed, also from a record that was replaced since.
    pub(super) fn handle_exclusions(&mut self, record: &Record) -> bool {
        let Ok(body) = AuthorityBody::decode(&record.body) else { return false };
        let is_genuine = body.fits_shard(record.key.shard)
            && self.decisions.has_space_for(&body)
            && self.key_of(record.key.owner).is_some_and(|key| is_signed_by(record, &key, &self.local.cluster));
        self.has_changed |= is_genuine && self.decisions.add(body);
        is_genuine
    }

    /// Pins a recovery key at an administrator's request.
    pub(super) fn pin_recovery_key(&mut self, key: CaId, now: Instant) {
        self.decisions.recovery.pin(key);
        self.begin_history(now);
    }

    /// Pins the recovery key that an issuer announces, if its statements are genuine.
    pub(super) fn pin_first_recovery_key(&mut self, announced: Vec<Record>, now: Instant) {
        self.decisions.recovery.pin_first(announced, &self.local.cluster, &self.decisions.lineage);
        self.begin_history(now);
    }

    /// Accepts a new statement of the pinned recovery key; [`Self::refresh`] must follow.
    pub(super) fn handle_recovery(&mut self, record: Record, store: &RecordStore) -> Option<PinUpdate> {
        let update = self.decisions.recovery.handle_statement(record, &self.local.cluster, &self.decisions.lineage)?;
        self.has_changed = true;
        let PinUpdate::Recovered(root) = update else { return Some(update) };

        self.decisions.lineage.recover(root, &self.local.cluster);
        self.decisions.revoked.clear();
        self.decisions.removed = Default::default();
        self.own_revoked = false;
        self.reissued.clear();
        // There are such records only if this host already trusted the recovered key beside others.
        for owner in self.authorities() {
            for record in store.of_kind(owner, RecordKind::AUTHORITY) {
                self.handle_exclusions(record);
            }
        }
        Some(update)
    }

    pub(super) fn begin_history(&mut self, now: Instant) {
        if self.recovery().key().is_some() && self.decisions.history.is_none() {
            self.decisions.history = Some(MembershipHistory::new(self.unix_now(now).unwrap_or(0)));
        }
    }

    pub(super) fn history(&self) -> Option<&MembershipHistory> {
        self.decisions.history.as_ref()
    }

    /// Enters a change in the history, if one is kept. `note` gets the time.
    fn note(&mut self, now: Instant, note: impl FnOnce(&mut MembershipHistory, u64)) {
        // The clock is set in whole seconds and may lag by one. A change must never seem older than it is.
        let unix = self.unix_now(now).unwrap_or(0).saturating_add(1);
        if let Some(history) = &mut self.decisions.history {
            note(history, unix);
        }
    }

    pub(super) fn note_admission(&mut self, host: HostId, now: Instant) {
        self.note(now, |history, at| history.note_admission(host, at));
    }

    pub(super) fn note_certificate(
        &mut self,
        host: HostId,
        before: &SignedCertificate,
        new: &SignedCertificate,
        now: Instant,
    ) {
        self.note(now, |history, at| history.note_certificate(host, before, &new.certificate, at));
    }

    /// Brings the stored authority records in line with the decisions. Returns the statements that are new in the store, or `None`
    /// if no decision has changed.
    pub(super) fn refresh(&mut self, store: &mut RecordStore) -> Option<Vec<RecordKey>> {
        // For this host itself, a removal is like a revocation.
        if self.certificate.as_ref().is_some_and(|own| self.is_removed(own)) {
            self.has_changed |= self.decisions.revoked.insert(self.local.host);
        }
        if !std::mem::take(&mut self.has_changed) {
            return None;
        }

        let is_obsolete = |record: &&Record| match record.key.shard {
            KEYS_SHARD => !self.statements().any(|statement| statement == *record),
            _ => self.key_of(record.key.owner).is_none(),
        };
        let of_authorities = store.iter().filter(|record| record.key.kind == RecordKind::AUTHORITY);
        let obsolete: Vec<RecordKey> = of_authorities.filter(is_obsolete).map(|record| record.key).collect();
        obsolete.iter().for_each(|key| store.remove(key));

        let mut stored = Vec::new();
        let rank = |record: &Record| (record.version, record_hash(record));
        for statement in self.statements() {
            if store.get(&statement.key).is_none_or(|held| rank(held) < rank(statement)) {
                store.merge(statement.clone());
                stored.push(statement.key);
            }
        }
        Some(stored)
    }

    /// The members that are revoked or removed, or whose authority is no longer trusted.
    pub(super) fn excluded_members(&self, peers: &GossipPeers) -> Vec<HostId> {
        let is_out = |host: HostId, authority: &MemberAuthority| {
            let by_authority = match authority {
                MemberAuthority::Static => false,
                MemberAuthority::Certificate(held) => {
                    self.key_of(held.certificate.ca.as_owner()).is_none() || self.is_removed(held)
                }
            };
            by_authority || self.revoked().contains(&host)
        };

        peers.values().filter(|peer| is_out(peer.host, &peer.authority)).map(|peer| peer.host).collect()
    }

    pub(super) fn note_exclusion(&mut self, peer: &Peer, now: Instant) {
        self.reissued.remove(&peer.host);
        let Some(held) = peer.authority.certificate() else { return };
        let note =
            if self.is_removed(held) { MembershipHistory::note_removal } else { MembershipHistory::note_departure };
        self.note(now, |history, at| note(history, peer.host, held.clone(), peer.last_contact(), at));
    }

    /// Reports, once, that this host has been revoked.
    pub(super) fn report_own_revocation(&mut self, outbox: &mut Outbox) {
        if !self.own_revoked && self.revoked().contains(&self.local.host) {
            self.own_revoked = true;
            outbox.emit(GossipEvent::OwnIdentityRevoked);
        }
    }

    /// Sends the authority records to a member that has come up, before anything else.
    pub(super) fn hand_over_authority(&self, transport: &mut GossipTransport, store: &RecordStore, host: HostId) {
        let messages = record_messages(self.authority_records(store));
        messages.iter().take(MAX_HANDED_OVER).for_each(|message| transport.send(host, message));
    }

    /// All statements about keys, and then the revocations and removals.
    pub(super) fn authority_records(&self, store: &RecordStore) -> Vec<Record> {
        // Look up by owner: scanning all members' records would dominate the cost when many come back at once.
        let stored = self.authorities().flat_map(|owner| store.of_kind(owner, RecordKind::AUTHORITY));
        self.statements().chain(stored.filter(|record| record.key.shard != KEYS_SHARD)).cloned().collect()
    }

    /// Checks every certificate against the wall clock. Returns whether any status changed.
    pub(super) fn update_cert_statuses(
        &mut self,
        peers: &mut GossipPeers,
        outbox: &mut Outbox,
        rib: &Rib,
        now: Instant,
    ) -> bool {
        let Some(unix) = self.unix_now(now) else { return false };
        let of_peers = peers.values().filter_map(|peer| match &peer.authority {
            MemberAuthority::Certificate(held) => Some((peer.host, self.by_time(held, unix))),
            MemberAuthority::Static => None,
        });
        let own = self.certificate.as_ref().map(|held| (self.local.host, self.by_time(held, unix)));
        let mut statuses: Vec<(HostId, CertificateStatus)> = of_peers.chain(own).collect();
        // A member that is gone renews nothing, so its expired certificate says nothing about our clock. Right after a
        // start it is not yet known who is gone.
        let is_gone = |host: &HostId| {
            peers.get(host).is_some_and(|peer| match peer.state {
                MemberState::New => now.saturating_duration_since(peer.since) > ANSWERS_WITHIN,
                state => !state.is_reachable(),
            })
        };
        // Nor does one that had expired while the clock was trusted. Without an issuer, though, all expire one after the other, and
        // the cluster has to go on working.
        let certificate_of = |host: &HostId| match peers.get(host) {
            Some(peer) => peer.authority.certificate(),
            None => self.certificate.as_ref(),
        };
        let has_issuer = statuses.iter().any(|(host, standing)| {
            let is_issuer =
                certificate_of(host).is_some_and(|held| held.certificate.rights.contains(MemberRights::ISSUER));
            is_issuer && *standing != CertificateStatus::Expired && !is_gone(host)
        });
        let long_expired: BTreeSet<HostId> = (statuses.iter().map(|(host, _)| *host))
            .filter(|host| certificate_of(host).is_some_and(|held| held.certificate.not_after <= self.clock.floor()))
            .filter(|_| has_issuer)
            .collect();

        let voters = statuses.iter().filter(|(host, _)| !is_gone(host) && !long_expired.contains(host));
        let ended = voters.filter(|(_, standing)| *standing != CertificateStatus::Full).count();
        let valid = statuses.iter().filter(|(_, standing)| *standing == CertificateStatus::Full).count();
        // If most certificates seem to have ended, it is more likely that this host's clock is wrong.
        let suspect = ended > valid;
        if !suspect {
            self.clock.raise_floor(unix);
        }

        let cuts_off = |host: HostId, standing: CertificateStatus| {
            self.expired_members == ExpiredMembers::CutOff
                && standing == CertificateStatus::Expired
                && host != self.local.host
        };
        let mut changed = false;
        for (host, standing) in &mut statuses {
            let is_cut_off = cuts_off(*host, *standing);
            if suspect && !is_cut_off && !long_expired.contains(host) {
                *standing = CertificateStatus::Full;
            }
            if peers.get(host).is_some_and(|peer| peer.is_expired_and_cut_off != is_cut_off)
                && let Some(peer) = peers.get_mut(host)
            {
                peer.is_expired_and_cut_off = is_cut_off;
                changed = true;
                if is_cut_off {
                    outbox.emit(GossipEvent::ExpiredMemberCutOff { host: *host });
                }
            }
        }
        if suspect != self.clock_suspect {
            self.clock_suspect = suspect;
            outbox.emit(GossipEvent::ClockSuspected { suspected: suspect });
        }
        for (host, standing) in statuses {
            let before = if host == self.local.host {
                std::mem::replace(&mut self.cert_status, standing)
            } else {
                let Some(peer) = peers.get_mut(&host) else { continue };
                let before = std::mem::replace(&mut peer.cert_status, standing);
                if before == CertificateStatus::Full && standing != CertificateStatus::Full {
                    let owner = PrefixOwner::Member(host);
                    peer.frozen_prefixes =
                        rib.best().filter(|claim| claim.owner == owner).map(|claim| claim.prefix).collect();
                } else if standing == CertificateStatus::Full {
                    peer.frozen_prefixes.clear();
                }
                before
            };
            if before != standing {
                changed = true;
                outbox.emit(GossipEvent::StandingChanged { host, standing });
            }
        }
        changed
    }

    /// Whether a record that another member offers is worth asking for.
    pub(super) fn should_request(&self, peers: &GossipPeers, key: &RecordKey) -> bool {
        let is_newcomer =
            key.kind == RecordKind::CERTIFICATE && !self.trusted().is_empty() && !self.revoked().contains(&key.owner);
        let is_known = key.owner == self.local.host || peers.contains_key(&key.owner);
        if key.kind == RecordKind::AUTHORITY {
            let is_live = self.key_of(key.owner).is_some();
            return is_live || (key.shard == KEYS_SHARD && self.authorities().any(|owner| owner == key.owner));
        }
        is_known || is_newcomer
    }

    /// Whether a certificate's validity has begun, as far as this host's clock can tell.
    pub(super) fn has_begun(&self, signed: &SignedCertificate, now: Instant) -> bool {
        self.clock_suspect || self.unix_now(now).is_none_or(|unix| signed.certificate.not_before <= unix)
    }

    /// The certificate of a member or of this host.
    pub(super) fn certificate_of<'a>(&'a self, peers: &'a GossipPeers, host: HostId) -> Option<&'a SignedCertificate> {
        if host == self.local.host { self.certificate() } else { peers.get(&host)?.authority.certificate() }
    }

    /// Whether a member or this host may write the cluster's policy now.
    pub(super) fn may_write_policy(&self, peers: &GossipPeers, host: HostId) -> bool {
        let certificate = if host == self.local.host {
            self.certificate
                .as_ref()
                .filter(|_| self.cert_status == CertificateStatus::Full && !self.own_revoked && !self.is_own_retired())
        } else {
            peers.get(&host).filter(|peer| peer.cert_status == CertificateStatus::Full).and_then(|peer| {
                match &peer.authority {
                    MemberAuthority::Certificate(held) => Some(&**held),
                    MemberAuthority::Static => None,
                }
            })
        };
        certificate.is_some_and(|held| held.certificate.rights.contains(MemberRights::POLICY))
    }

    /// Whether a host may define services for the whole cluster.
    pub(super) fn may_define_services(&self, peers: &GossipPeers, host: HostId) -> bool {
        let is_static = match peers.get(&host) {
            Some(peer) => matches!(peer.authority, MemberAuthority::Static),
            None => self.certificate.is_none(),
        };
        is_static || self.may_write_policy(peers, host)
    }

    /// Whether a member's CERTIFICATE record may be stored: it must come from a trusted authority and name that member.
    ///
    /// The record of a configured member is stored unchecked, because other hosts may need it.
    pub(super) fn is_acceptable_certificate(&self, peer: &Peer, record: &Record) -> bool {
        if record.key.kind != RecordKind::CERTIFICATE || peer.authority == MemberAuthority::Static {
            return true;
        }
        // Withdrawing it would leave the membership without a basis. Members are removed by `forget` and revocation.
        decode_certificate_body(&record.body).is_ok_and(|certificate| {
            // An older certificate may grant what has since been withdrawn. It is accepted only if the current one is
            // not valid yet, which means that its issuer's clock was ahead.
            let is_older = match &peer.authority {
                // A reissued certificate applies regardless of what the member presents, and the member may not have it
                // yet.
                MemberAuthority::Certificate(held) if self.reissued.get(&peer.host) == Some(held) => false,
                MemberAuthority::Certificate(held) if peer.cert_status != CertificateStatus::NotYet => {
                    is_older(&certificate.certificate, &held.certificate)
                }
                _ => false,
            };
            !is_older
                && verify_certificate(&certificate, &self.local.cluster, self.trusted()) == Ok(peer.member.identity)
        })
    }

    /// The certificates that members still show although a reissued one is active.
    pub(super) fn outdated_certificates(
        &self,
        store: &RecordStore,
    ) -> impl Iterator<Item = (HostId, SignedCertificate)> {
        self.reissued.iter().filter_map(|(host, reissued)| {
            let shown = store.shown_certificate(*host)?;
            supersedes(&reissued.certificate, &shown.certificate).then_some((*host, shown))
        })
    }

    /// Extracts the certificate from a stored REISSUED record, if an issuer published it.
    pub(super) fn take_reissued(
        &mut self,
        peers: &GossipPeers,
        store: &RecordStore,
        key: RecordKey,
        now: Instant,
    ) -> Option<ReissueSubject> {
        if key.owner != self.local.host
            && !peers.get(&key.owner).is_some_and(|peer| peer.authority.has(MemberRights::ISSUER))
        {
            return None;
        }
        let signed = decode_certificate_body(&store.get(&key)?.body).ok()?;
        let host = self.verify(&signed).ok()?.host_id();
        let is_newer = |held: &SignedCertificate| supersedes(&signed.certificate, &held.certificate);
        // A date in the future would suspend the member's rights.
        if !self.has_begun(&signed, now) || !self.reissued.get(&host).is_none_or(is_newer) {
            return None;
        }
        if host != self.local.host {
            self.reissued.insert(host, signed);
            Some(ReissueSubject::Member(host))
        } else if self.certificate.as_ref().is_some_and(is_newer) {
            Some(ReissueSubject::Own(Box::new(signed)))
        } else {
            None
        }
    }

    /// The certificate in effect for a member that presents this one.
    pub(super) fn active_certificate(&self, host: HostId, shown: SignedCertificate) -> SignedCertificate {
        let counts = |reissued: &&SignedCertificate| {
            supersedes(&reissued.certificate, &shown.certificate)
                && self.key_of(reissued.certificate.ca.as_owner()).is_some()
        };
        self.reissued.get(&host).filter(counts).cloned().unwrap_or(shown)
    }
}
