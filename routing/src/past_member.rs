//! A host as it was at an earlier time. Gossip remembers that, and a recovery goes back to it.

use std::net::SocketAddr;

use overlay_wire::gossip::{Grant, GrantKind};
use overlay_wire::membership::SignedCertificate;
use overlay_wire::{HostId, Prefix};

/// The means to reach a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastContact {
    /// Its addresses.
    pub endpoints: Vec<SocketAddr>,
}

/// A host that has been a member at some time since a given moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastMember {
    /// Its id.
    pub host: HostId,
    /// Its certificate at that moment, or else its first one afterwards.
    pub certificate: SignedCertificate,
    /// The time of its admission in Unix seconds, if it was not a member at that moment.
    pub admitted_at: Option<u64>,
    /// The time at which it was cut off, if it is not a member now.
    pub cut_off_at: Option<u64>,
    /// The means to reach it.
    pub contact: LastContact,
}

impl PastMember {
    /// Its subnets at that moment.
    pub fn subnets(&self) -> impl Iterator<Item = Prefix> {
        let grants = self.certificate.certificate.grants.iter();
        grants.filter(|grant| grant.kind() == GrantKind::Explicit).map(Grant::prefix)
    }

    /// Its name at that moment.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.certificate.certificate.name
    }
}
