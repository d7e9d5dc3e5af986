//! Renews this host's certificate two thirds of the way through its validity, trying each issuer in turn.

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, RecordKey, RecordKind};
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::membership::{AuthorityBody, CaId, MemberRights, SignedCertificate};
use rand_core::Rng as _;

use super::issuers::{IssuerRole, REQUEST_PAUSE};
use super::outbox::Outbox;
use super::sources::TableSources;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::trust::TrustState;
use super::view::{CertificateStatus, GossipEvent};

/// The progress of this host's renewal.
#[derive(Debug, Default)]
pub(super) struct CertificateRenewal {
    /// Whether it was requested manually.
    forced: bool,
    nonce: Option<u64>,
    next: Option<Instant>,
    pause: Duration,
    last_issuer: Option<HostId>,
    /// A certificate that is not yet valid by this host's clock. It is used once it is, unless a better one arrives
    /// first.
    not_yet_valid: Option<SignedCertificate>,
}

impl CertificateRenewal {
    /// A renewal that is due immediately.
    pub(super) fn forced() -> Self {
        Self { forced: true, ..Self::default() }
    }

    /// Asks the next issuer if a request is due. Returns a certificate received earlier once it becomes valid.
    pub(super) fn tick(
        &mut self,
        transport: &mut GossipTransport,
        trust: &TrustState,
        issuer_role: &IssuerRole,
        now: Instant,
    ) -> Option<SignedCertificate> {
        let (held, unix) = (trust.certificate()?.clone(), trust.unix_now(now)?);
        if let Some(not_yet_valid) =
            self.not_yet_valid.take_if(|not_yet_valid| not_yet_valid.certificate.not_before <= unix)
        {
            return Some(not_yet_valid);
        }
        // Members that return with expired certificates may doubt their clocks until they see a fresh certificate of an issuer.
        let is_awaited =
            issuer_role.is_issuer()
                && !held.certificate.is_new_at(unix)
                && transport.peers.values().filter(|peer| peer.state.is_reachable()).any(|peer| {
                    peer.authority.certificate().is_some_and(|theirs| theirs.certificate.not_after <= unix)
                });
        let is_needed = unix >= held.certificate.renewal_due()
            || trust.cert_status() == CertificateStatus::NotYet
            || trust.is_own_retired()
            || is_awaited;
        let is_due = self.forced || (is_needed && !issuer_role.is_clock_doubted(trust, &transport.peers, now));
        if !is_due || trust.is_own_revoked() || self.next.is_some_and(|at| at > now) {
            return None;
        }
        let mut issuers: Vec<HostId> = transport
            .peers
            .values()
            .filter(|peer| peer.state.is_reachable() && peer.authority.has(MemberRights::ISSUER))
            .map(|peer| peer.host)
            .collect();
        // An issuer asks itself first, and asks others if it lacks the newest key.
        if issuer_role.is_issuer() && (issuers.is_empty() || self.last_issuer != Some(transport.host())) {
            issuers = vec![transport.host()];
        }
        let first = *issuers.first()?;
        let last_issuer = self.last_issuer;
        let issuer = issuers.into_iter().find(|host| Some(*host) > last_issuer).unwrap_or(first);
        let nonce = transport.rng.next_u64();
        self.pause = (self.pause * 2).clamp(REQUEST_PAUSE.0, REQUEST_PAUSE.1);
        self.next = Some(now + self.pause);
        self.nonce = Some(nonce);
        self.last_issuer = Some(issuer);
        if issuer == transport.host() {
            transport.outbox.emit(GossipEvent::CertificateRequested {
                host: transport.host(),
                nonce,
                held: Box::new(held),
            });
        } else {
            transport.send(issuer, &GossipMessage::CertificateRequest { nonce });
        }
        None
    }

    /// Handles the answer to the current request. Returns the certificate if it is ours, better than the current one
    /// and already valid. After any other answer, the next issuer is asked.
    pub(super) fn handle_certificate(
        &mut self,
        sources: TableSources<'_>,
        outbox: &mut Outbox,
        nonce: u64,
        certificate: SignedCertificate,
        now: Instant,
    ) -> Option<SignedCertificate> {
        let TableSources { store, trust, .. } = sources;
        let held = trust.certificate()?;
        let has_begun = trust.has_begun(&certificate, now);
        let ends_later = certificate.certificate.not_after >= held.certificate.not_after;
        let is_newer = (ends_later || (has_begun && !trust.has_begun(held, now)))
            && certificate.certificate.serial != held.certificate.serial;
        let is_better = is_newer || trust.is_own_retired();
        let is_ours = trust.check_own(&certificate, trust.trusted()).is_ok();
        // An issuer that lacks the new key of a rotation signs with the one that will be retired. If nobody else has
        // answered by the last sixth of the validity period, the new key may be lost, and any certificate is better
        // than none.
        let contents = &held.certificate;
        let is_late = trust
            .unix_now(now)
            .is_some_and(|unix| unix + (contents.not_after - contents.not_before) / 6 >= contents.not_after);
        let has_successor = !is_late && has_successor(store, certificate.certificate.ca);
        if self.nonce != Some(nonce) || !is_better || !is_ours || has_successor {
            outbox.counters.records_refused += 1;
            return None;
        }
        if has_begun {
            return Some(certificate);
        }
        // If the issuer's clock is ahead, publishing this now would suspend this host's rights everywhere.
        let not_yet_valid = self.not_yet_valid.take().into_iter().chain([certificate]);
        self.not_yet_valid = not_yet_valid.min_by_key(|not_yet_valid| not_yet_valid.certificate.not_before);
        None
    }
}

/// Whether an authority has named a successor. If so, its signatures are valid only until it is retired.
fn has_successor(store: &RecordStore, ca: CaId) -> bool {
    let key = RecordKey { owner: ca.as_owner(), kind: RecordKind::AUTHORITY, shard: KEYS_SHARD };
    let contents = store.get(&key).and_then(|record| AuthorityBody::decode(&record.body).ok());
    matches!(contents, Some(AuthorityBody::Keys { successor: Some(_), .. }))
}
