//! The identity and ids of this host. They do not change during a run, so all parts of gossip share them.

use overlay_wire::HostId;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};

use crate::definitions::SigningKey;
use crate::identity::IdentityKey;

pub(super) struct LocalHost {
    pub(super) identity: IdentityKey,
    pub(super) host: HostId,
    pub(super) cluster: [u8; 32],
    pub(super) boot_epoch: u64,
}

impl LocalHost {
    pub(super) fn new(identity: IdentityKey, cluster: [u8; 32], boot_epoch: u64) -> Self {
        Self { host: identity.host_id(), identity, cluster, boot_epoch }
    }

    /// The key of this host's first record of a kind.
    pub(super) fn key(&self, kind: RecordKind) -> RecordKey {
        RecordKey { owner: self.host, kind, shard: 0 }
    }

    pub(super) fn signing_key(&self) -> SigningKey<'_> {
        SigningKey { host: self.host, identity: &self.identity, cluster: &self.cluster }
    }

    /// Makes a record with this host's signature.
    pub(super) fn sign(&self, key: RecordKey, version: u64, body: Vec<u8>) -> Record {
        let mut record = Record { key, version, body, signature: [0; 64] };
        record.signature = self.identity.sign(&record.signed_bytes(&self.cluster));
        record
    }
}
