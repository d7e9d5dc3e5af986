//! Decides whether the certificate or the store is right when they disagree about a grant.
//!
//! The store wins against a certificate from before its version. A later certificate is the mistake of an issuer that had not heard of
//! the version, or the result of a version that this host lacks. Its signer tells these apart.

use std::sync::Arc;

use overlay_wire::membership::RegrantRequest;

use crate::definitions::DefinitionEntry;

/// A grant about which a certificate and the store disagree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantDifference {
    /// The change that makes the certificate agree.
    pub request: RegrantRequest,
    /// The version in the store.
    pub version: Arc<DefinitionEntry>,
    /// The time at which the version was written or its trial lapsed, in Unix milliseconds.
    pub in_force_since_ms: u64,
    /// The time at which the certificate was signed, in Unix seconds.
    pub signed_at: u64,
}

/// The issuer that has signed a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateSigner {
    /// It has no version that this host could still get: it is this host, has just been consulted, or is no longer an issuer.
    Consulted,
    /// It does not respond, and may have a newer version.
    Unreachable,
}

/// The way to end a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantRemedy {
    /// Have an issuer carry out [`GrantDifference::request`].
    Reissue,
    /// Change nothing yet.
    Wait,
}

impl GrantDifference {
    /// Returns the way to end it. Hold the write lock, so that the store has the versions of all reachable members.
    #[must_use]
    pub fn remedy(&self, signer: CertificateSigner) -> GrantRemedy {
        if self.signed_at < self.in_force_since_ms / 1000 {
            return GrantRemedy::Reissue;
        }

        match signer {
            CertificateSigner::Consulted => GrantRemedy::Reissue,
            CertificateSigner::Unreachable => GrantRemedy::Wait,
        }
    }
}
