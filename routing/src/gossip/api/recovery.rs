//! The recovery key: announcing and pinning it, and carrying a recovery to hosts that a thief has turned against this one.
//!
//! Issuers announce the key that they have pinned in a record of their own. A recovery excludes
//! all members. The recovering host adds those that it has certified anew, and sends them the statement with each first contact. They
//! then renew as usual.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::{CaId, MemberRights};

use crate::gossip::Gossip;
use crate::gossip::peer::Peer;
use crate::gossip::renewal::CertificateRenewal;
use crate::gossip::store::{decode_records, encode_records};
use crate::gossip::transport::record_messages;
use crate::gossip::trust::PinUpdate;
use crate::gossip::view::{AuthorityView, CertificateStatus, GossipEvent};
use crate::identity::IdentityPublic;
use crate::membership::ca_id;
use crate::past_member::{LastContact, PastMember};

/// The members that a host tells of a recovery before it drops them.
const RECOVERY_NOTICE_FANOUT: usize = 8;
/// A host that is cut off calls this many former members a second, and pauses between rounds.
const CALLS_PER_TICK: usize = 4;
const CALL_PAUSE: Duration = Duration::from_secs(10);
/// The time after which a former member is no longer called: its address may be a stranger's by then.
const CALLED_FOR_SECS: u64 = 30 * 24 * 3600;

/// The progress of a cut-off host through its former members.
#[derive(Default)]
pub(in crate::gossip) struct FormerMemberCalls {
    waiting: Vec<PastMember>,
    next_round: Option<Instant>,
}

impl Gossip {
    /// The state of the authority's keys and of the recovery key.
    #[must_use]
    pub fn authority_view(&self) -> AuthorityView {
        let recovery = self.trust.recovery();
        let competing_key = |peer: &Peer| {
            let announced = self.recovery_announcement(peer.host);
            let key = CaId(announced.last()?.key.owner.0);
            (!recovery.has_pinned(key)).then_some((peer.host, key))
        };
        AuthorityView {
            competing_keys: self.trust.competing_keys(),
            exhausted_keys: self.trust.exhausted_keys(),
            recovery_key: recovery.key(),
            recovery_statement: recovery.statement().cloned(),
            competing_recovery_keys: match recovery.key() {
                Some(_) => {
                    self.transport.peers.values().filter(|peer| may_announce(peer)).filter_map(competing_key).collect()
                }
                None => Vec::new(),
            },
        }
    }

    /// Pins a recovery key in place of any other. If members know of a recovery by that key, this host follows it.
    pub fn pin_recovery_key(&mut self, key: CaId, now: Instant) {
        let announced = self.transport.peers.values().flat_map(|peer| self.recovery_announcement(peer.host));
        let mut statements: Vec<Record> = announced.collect();
        // The newest recovery comes first, because a member may show an earlier one whose authority was stolen since.
        statements.sort_by_key(|statement| Reverse(statement.version));

        self.trust.pin_recovery_key(key, now);
        self.transport.outbox.emit(GossipEvent::RecoveryKeyPinned { key });
        for statement in statements {
            self.accept_recovery(statement, now);
        }
        self.rebuild_tables();
    }

    /// The hosts that have been certified members at or after a time in Unix seconds, this one included.
    ///
    /// # Errors
    /// When this host's history does not reach back so far. The error is its beginning, or `None` without a recovery key.
    pub fn members_since(&self, since: u64) -> Result<Vec<PastMember>, Option<u64>> {
        let history = self.trust.history().ok_or(None)?;
        if since < history.began() {
            return Err(Some(history.began()));
        }

        let own = self.trust.certificate().map(|held| (self.local.host, held, LastContact::default()));
        let peers = self.transport.peers.values();
        let others = peers.filter_map(|peer| Some((peer.host, peer.authority.certificate()?, peer.last_contact())));
        let present = own.into_iter().chain(others);
        let present = present.map(|(host, held, contact)| history.member_at(host, held.clone(), contact, since));
        Ok(present.chain(history.former_members(since)).collect())
    }

    /// Accepts a new statement of the pinned recovery key.
    pub(super) fn accept_recovery(&mut self, statement: Record, now: Instant) {
        let Some(update) = self.trust.handle_recovery(statement, &self.store) else { return };
        match update {
            PinUpdate::Stored => {}
            PinUpdate::Replaced => {
                let Some(key) = self.trust.recovery().key() else { return };
                self.transport.outbox.emit(GossipEvent::RecoveryKeyPinned { key });
            }
            PinUpdate::Recovered(authority) => {
                // This reaches hosts that the recovering one does not know, while the channels to them last.
                let messages = record_messages(self.trust.recovery().chain().cloned().collect());
                for host in self.transport.random_reachable(RECOVERY_NOTICE_FANOUT, self.local.host) {
                    messages.iter().for_each(|message| self.transport.send(host, message));
                }
                self.renewal = CertificateRenewal::default();
                self.former_member_calls = FormerMemberCalls::default();
                self.transport.outbox.emit(GossipEvent::AuthorityRecovered { authority: ca_id(&authority) });
            }
        }
        self.refresh_trust(now);
    }

    /// Follows the statements in a member's announcement. Only an issuer's can give this host its first pin.
    pub(super) fn read_recovery_announcement(&mut self, host: HostId, now: Instant) {
        let announced = self.recovery_announcement(host);
        if self.trust.recovery().key().is_some() {
            for statement in announced {
                self.accept_recovery(statement, now);
            }
            return;
        }

        // A cluster in Kubernetes cannot be recovered this way, so a key there could only be a thief's.
        let is_node = self.trust.certificate().is_some_and(|own| own.certificate.labels.contains_key(NODE_LABEL));
        if !is_node && self.transport.peers.get(&host).is_some_and(may_announce) {
            self.trust.pin_first_recovery_key(announced, now);
            if let Some(key) = self.trust.recovery().key() {
                self.transport.outbox.emit(GossipEvent::RecoveryKeyPinned { key });
            }
        }
    }

    /// Tells a member of the last recovery, unless it has shown a certificate since.
    pub(super) fn send_recovery_notices(&mut self, host: HostId, now: Instant) {
        let recovery = self.trust.recovery();
        if !recovery.has_recovered() || self.store.shown_certificate(host).is_some() {
            return;
        }
        let Some(peer) = self.transport.peers.get(&host) else { return };
        let identity = peer.member.identity;
        let addresses = peer.candidates();
        for statement in recovery.chain() {
            self.contacts.send_unacknowledged(
                &mut self.transport,
                &self.store,
                &identity,
                &addresses,
                Some(statement),
                now,
            );
        }
    }

    pub(super) fn recovery_tick(&mut self, now: Instant) {
        if self.trust.recovery().key().is_none() {
            // An announcement may have come before its issuer's certificate counted, or before the keys that explain it.
            let issuers = self.transport.peers.values().filter(|peer| may_announce(peer));
            for issuer in issuers.map(|peer| peer.host).collect::<Vec<_>>() {
                self.read_recovery_announcement(issuer, now);
            }
            return;
        }
        self.trust.begin_history(now);

        let is_issuer =
            self.trust.certificate().is_some_and(|own| own.certificate.rights.contains(MemberRights::ISSUER));
        let body = encode_records(self.trust.recovery().chain());
        if is_issuer && !body.is_empty() {
            self.publish(self.local.key(RecordKind::RECOVERY), body, now);
        }

        // An issuer that is alone has most likely removed the others itself.
        let is_alone = !is_issuer && !self.transport.peers.values().any(|peer| peer.state.is_reachable());
        if is_alone || self.trust.is_own_retired() || self.trust.is_own_revoked() {
            self.call_former_members(now);
        }
    }

    /// Shows former members where this host is. One of them may have recovered the authority, and cannot call a host behind NAT.
    fn call_former_members(&mut self, now: Instant) {
        let calls = &mut self.former_member_calls;
        if calls.waiting.is_empty() && calls.next_round.is_none_or(|at| at <= now) {
            let since = self.trust.unix_now(now).unwrap_or(0).saturating_sub(CALLED_FOR_SECS);
            calls.waiting.extend(self.trust.history().into_iter().flat_map(|history| history.former_members(since)));
            calls.next_round = Some(now + CALL_PAUSE);
        }

        let certificate = self.store.get(&self.local.key(RecordKind::CERTIFICATE));
        for former in calls.waiting.split_off(calls.waiting.len().saturating_sub(CALLS_PER_TICK)) {
            if let Ok(identity) = IdentityPublic::from_bytes(&former.certificate.certificate.identity) {
                let addresses = &former.contact.endpoints;
                self.contacts.send_unacknowledged(
                    &mut self.transport,
                    &self.store,
                    &identity,
                    addresses,
                    certificate,
                    now,
                );
            }
        }
    }

    fn recovery_announcement(&self, owner: HostId) -> Vec<Record> {
        let record = self.store.get(&RecordKey { owner, kind: RecordKind::RECOVERY, shard: 0 });
        record.map(|record| decode_records(&record.body)).unwrap_or_default()
    }
}

fn may_announce(peer: &Peer) -> bool {
    peer.authority.has(MemberRights::ISSUER) && peer.cert_status == CertificateStatus::Full
}
