//! The reason for a revocation, which decides whether proxies replace the keys that the host has had.
//!
//! A reason is a *mark*: a further id in the authority's list of revoked hosts, derived from the host's. So only an issuer can give
//! one, it arrives with the revocation and lasts as long. No host has such an id, because ids are hashes.

use std::collections::BTreeSet;

use overlay_wire::HostId;

/// An issuer's statement about a revoked host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevocationReason {
    /// Its keys are in no stranger's hands.
    Retired,
    /// They may be. This holds without a mark too, and its mark overrules the other.
    Compromised,
}

impl RevocationReason {
    /// The id that states this reason for a host.
    #[must_use]
    pub fn mark(self, host: HostId) -> HostId {
        let mask = match self {
            Self::Retired => b"overlay: retired",
            Self::Compromised => b"overlay: exposed",
        };
        HostId(std::array::from_fn(|index| host.0[index] ^ mask[index]))
    }

    /// The reason that a list of revoked ids gives for a host.
    #[must_use]
    pub fn of(host: HostId, revoked: &BTreeSet<HostId>) -> Self {
        let is_marked = |reason: Self| revoked.contains(&reason.mark(host));
        if is_marked(Self::Retired) && !is_marked(Self::Compromised) { Self::Retired } else { Self::Compromised }
    }
}

/// The revoked ids that a host's proxy is told. Its own is always among them, so that it stops ordering.
pub(crate) fn distrusted(revoked: &BTreeSet<HostId>, own: HostId) -> BTreeSet<String> {
    let is_distrusted =
        |host: &&HostId| **host == own || RevocationReason::of(**host, revoked) == RevocationReason::Compromised;
    revoked.iter().filter(is_distrusted).map(ToString::to_string).collect()
}
