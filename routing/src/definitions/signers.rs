//! The hosts whose signatures count, and this host's own signing.

use std::collections::BTreeMap;

use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionKind, DefinitionVersion, VersionSignature};

use super::entry::DefinitionEntry;
use crate::identity::{IdentityKey, IdentityPublic};

/// The source of a host's right to change definitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignerScope {
    /// A valid certificate with the `policy` permission, which covers every kind.
    Certified,
    /// An entry in the configuration, which does not cover the policy, grants and devices.
    Configured,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DefinitionSigner {
    pub(crate) identity: IdentityPublic,
    pub(crate) scope: SignerScope,
}

/// The members that may change definitions now, including this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DefinitionSigners(pub(crate) BTreeMap<HostId, DefinitionSigner>);

impl DefinitionSigners {
    pub(crate) fn contains(&self, host: HostId) -> bool {
        self.0.contains_key(&host)
    }

    pub(crate) fn may_sign(&self, host: HostId, kind: DefinitionKind) -> bool {
        let needs_certificate = matches!(
            kind,
            DefinitionKind::POLICY
                | DefinitionKind::SHADOW_POLICY
                | DefinitionKind::GRANT
                | DefinitionKind::DEVICE
                | DefinitionKind::DEVICE_BAN
        );
        self.0.get(&host).is_some_and(|signer| signer.scope == SignerScope::Certified || !needs_certificate)
    }

    /// Whether an entry bears the genuine signature of a host that has the permission.
    pub(crate) fn verify(&self, entry: &DefinitionEntry, cluster: &[u8; 32]) -> bool {
        let Some(signature) = entry.signature() else { return false };
        let Some(signer) = self.0.get(&signature.signer) else { return false };

        let message = entry.version().signed_bytes(cluster, signature.at_ms);
        let bytes = signature.bytes.as_flattened().try_into().expect("two halves have 64 bytes");
        self.may_sign(signature.signer, entry.key().kind) && signer.identity.verify(&message, bytes).is_ok()
    }
}

/// This host's key, for one cluster.
#[derive(Clone, Copy)]
pub(crate) struct SigningKey<'a> {
    pub(crate) host: HostId,
    pub(crate) identity: &'a IdentityKey,
    pub(crate) cluster: &'a [u8; 32],
}

impl SigningKey<'_> {
    pub(super) fn sign(self, version: DefinitionVersion, at_ms: u64) -> DefinitionEntry {
        let mut bytes = [[0; 32]; 2];
        bytes.as_flattened_mut().copy_from_slice(&self.identity.sign(&version.signed_bytes(self.cluster, at_ms)));
        DefinitionEntry::new(version, Some(VersionSignature { signer: self.host, at_ms, bytes }))
    }
}
