//! The recovery key, and the recovery of a stolen authority. The key's secret half is in no request: the client signs with it.

use overlay_wire::membership::CaId;
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};

use super::secret::SecretText;
use crate::time::Timestamp;

/// A host's recovery key, with all that a client needs to sign in its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKeyInfo {
    /// The cluster's name.
    pub cluster: String,
    /// The fingerprint of the pinned key.
    pub key: Option<CaId>,
    /// That key's newest statement: an encoded record.
    pub statement: Option<Vec<u8>>,
}

/// A request to replace the authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// A time before the theft. The members of that time are kept.
    pub since: Timestamp,
    /// Names or ids of hosts that are kept although they were issuers or joined later.
    pub keep: Vec<String>,
    /// Names or ids of hosts that are left out.
    pub without: Vec<String>,
    /// The new authority; absent: only say what would happen.
    pub authority: Option<RecoveredAuthority>,
}

/// A new authority, as the recovery key has named it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredAuthority {
    /// Its secret key, in base64.
    pub key: SecretText,
    /// The recovery key's statement: an encoded record.
    pub statement: Vec<u8>,
}

/// The effect of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// All hosts that have been members since the given time, kept ones first.
    pub hosts: Vec<RecoveryHost>,
    /// Notes for the user.
    pub notes: Vec<String>,
}

/// One host in a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryHost {
    /// Its name.
    pub name: String,
    /// Its host id.
    pub id: HostId,
    /// The prefixes of its grants.
    pub subnets: Vec<Prefix>,
    /// Whether it gets a certificate of the new authority. All others are revoked.
    pub kept: bool,
    /// Whether it was an issuer.
    pub was_issuer: bool,
    /// The time of its admission, if that is after the given one.
    pub admitted: Option<Timestamp>,
    /// The time at which it was cut off, if it is not a member now.
    pub cut_off: Option<Timestamp>,
    /// Whether its release cannot follow a recovery.
    pub too_old: bool,
}
