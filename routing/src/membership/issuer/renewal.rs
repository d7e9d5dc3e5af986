//! New certificates for existing members: renewals, added rights, and changed grants.

use overlay_wire::membership::{Certificate, GrantAction, MemberRights, SignedCertificate};
use overlay_wire::{HostId, Prefix};

use super::{Issuer, IssuerError, MAX_ISSUED, PendingChange, take_serial};
use crate::membership::ca::is_older;
use crate::membership::state::LedgerState;
use crate::membership::{TakenRanges, grants_after, supersedes, verify_certificate};

impl Issuer {
    /// Renews a member's certificate: same grants, labels, rights and name, with a new serial and validity period.
    ///
    /// # Errors
    /// When its certificate is not from a trusted authority, or the member is revoked.
    pub fn renew(
        &self,
        held: &SignedCertificate,
        unix_now: u64,
    ) -> Result<PendingChange<SignedCertificate>, IssuerError> {
        self.renew_with(held, MemberRights::NONE, unix_now)
    }

    /// Renews a member's certificate with additional rights, as a host does for itself when it becomes an issuer.
    ///
    /// # Errors
    /// As [`Self::renew`].
    pub fn renew_with(
        &self,
        held: &SignedCertificate,
        more: MemberRights,
        unix_now: u64,
    ) -> Result<PendingChange<SignedCertificate>, IssuerError> {
        let (host, mut certificate) = self.newest(held, unix_now)?;
        certificate.rights = certificate.rights | more;
        self.reissue(host, certificate, unix_now)
    }

    /// Renews a member's certificate without some rights.
    ///
    /// # Errors
    /// As [`Self::renew`].
    pub fn renew_without(
        &self,
        held: &SignedCertificate,
        withdrawn: MemberRights,
        unix_now: u64,
    ) -> Result<PendingChange<SignedCertificate>, IssuerError> {
        let (host, mut certificate) = self.newest(held, unix_now)?;
        certificate.rights = MemberRights(certificate.rights.0 & !withdrawn.0);
        self.reissue(host, certificate, unix_now)
    }

    /// Reissues a member's certificate to add or remove a network behind it.
    ///
    /// # Errors
    /// As [`Self::renew`], and when the grant is refused.
    pub fn regrant(
        &self,
        held: &SignedCertificate,
        prefix: Prefix,
        action: GrantAction,
        unix_now: u64,
    ) -> Result<PendingChange<SignedCertificate>, IssuerError> {
        let (host, mut certificate) = self.newest(held, unix_now)?;
        let certificates = self.heard.certificates.iter().map(|(_, signed)| &signed.certificate).collect();
        let taken = TakenRanges { overlay: self.settings().pool.clone(), certificates };
        certificate.grants = grants_after(&certificate, prefix, action, &taken)?;
        self.reissue(host, certificate, unix_now)
    }

    /// A certificate's subject and its newest known certificate, since a member may present one from before it lost a
    /// right.
    fn newest(&self, held: &SignedCertificate, unix_now: u64) -> Result<(HostId, Certificate), IssuerError> {
        let host = match verify_certificate(held, &self.cluster, &self.trusted()) {
            Ok(identity) => identity.host_id(),
            // A member may have renewed with the key of an abandoned rotation. Gossip trusts that key until this one's finishes.
            Err(_) => {
                let mut members = self.heard.certificates.iter().filter(|_| self.previous.is_some());
                members.find(|(_, known)| known == held).ok_or(IssuerError::Unknown)?.0
            }
        };
        if self.state.revoked.contains(&host) {
            return Err(IssuerError::Revoked);
        }
        let mut newest = &held.certificate;
        if let Some(SignedCertificate { certificate: known, .. }) = self.state.issued.get(&host) {
            // A date in the future comes from a wrong clock, and says nothing about what other issuers signed since.
            let is_comparable = known.not_before <= unix_now || known.serial.slot() == newest.serial.slot();
            if is_comparable && is_older(newest, known) {
                newest = known;
            }
        }
        // Another issuer may have changed the certificate while this request waited.
        let active = self.heard.certificates.iter().find(|(member, _)| *member == host);
        let active = active.map(|(_, signed)| &signed.certificate).filter(|known| supersedes(known, newest));
        Ok((host, active.unwrap_or(newest).clone()))
    }

    fn reissue(
        &self,
        host: HostId,
        certificate: Certificate,
        unix_now: u64,
    ) -> Result<PendingChange<SignedCertificate>, IssuerError> {
        // Only admitting a host frees subnets: an issuer with a fast clock admits nobody, but may still renew manually.
        let mut next = self.next(0);
        let signed = self.reissue_in(&mut next, host, certificate, unix_now)?;
        Ok(PendingChange { next, value: signed })
    }

    /// Signs a certificate again in the next state, with a new serial and validity period.
    pub(super) fn reissue_in(
        &self,
        next: &mut LedgerState,
        host: HostId,
        mut certificate: Certificate,
        unix_now: u64,
    ) -> Result<SignedCertificate, IssuerError> {
        certificate.serial = take_serial(next)?;
        (certificate.not_before, certificate.not_after) = self.validity(Some(&certificate), unix_now);
        let signed = self.ca.certify(&self.cluster, certificate)?;
        next.issued.insert(host, signed.clone());
        if next.issued.len() > MAX_ISSUED {
            return Err(IssuerError::Full("certificates"));
        }
        Ok(signed)
    }
}
