//! The recovery key, which stays in a file away from all hosts.

use overlay_wire::gossip::Record;
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::membership::{AuthorityBody, CaId};
use rand_core::CryptoRng;

use super::export::{open_file, seal_file};
use super::{CaKey, ExportError, KdfCost, ca_id, is_signed_by};
use crate::identity::IdentityPublic;

const MAGIC: &[u8; 4] = b"OVRK";

/// The secret key that can replace the authority. It signs nothing else.
#[derive(Debug)]
pub struct RecoveryKey(CaKey);

impl RecoveryKey {
    /// Generates a new key.
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(CaKey::generate(rng))
    }

    /// The fingerprint by which hosts pin it.
    #[must_use]
    pub fn id(&self) -> CaId {
        self.0.id()
    }

    /// The key's file, sealed with a passphrase. `random` must come from the operating system's generator.
    ///
    /// # Errors
    /// When the passphrase or cost is not usable.
    pub fn seal(&self, passphrase: &[u8], cost: KdfCost, random: &[u8; 40]) -> Result<Vec<u8>, ExportError> {
        seal_file(MAGIC, &*self.0.to_bytes(), passphrase, cost, random)
    }

    /// Opens such a file.
    ///
    /// # Errors
    /// When the passphrase is wrong, or the file is damaged or of another kind.
    pub fn open(file: &[u8], passphrase: &[u8]) -> Result<Self, ExportError> {
        let seed = open_file(MAGIC, file, passphrase)?;
        Ok(Self(CaKey::from_bytes(seed[..].try_into().map_err(|_| ExportError::Malformed)?)))
    }

    /// The statement that announces this key. A replacement repeats its predecessor's `last` one, for hosts that have missed it.
    #[must_use]
    pub fn announce(&self, cluster: &[u8; 32], last: Option<&Record>) -> Record {
        let authority = last.and_then(|record| match AuthorityBody::decode(&record.body) {
            Ok(AuthorityBody::Recovery { authority, .. }) => authority,
            _ => None,
        });
        let body = AuthorityBody::Recovery { key: *self.0.public().as_bytes(), authority };
        self.sign(cluster, last.map_or(1, |record| record.version), &body)
    }

    /// The statement that moves the hosts' pins to another key.
    #[must_use]
    pub fn replace(&self, cluster: &[u8; 32], next: &Self) -> Record {
        let successor = Some(*next.0.public().as_bytes());
        self.sign(cluster, 1, &AuthorityBody::Keys { key: *self.0.public().as_bytes(), successor, retired: Vec::new() })
    }

    /// The statement that makes `authority` the only trusted key. The time ranks it above recoveries that `last` does not reflect.
    #[must_use]
    pub fn recover(
        &self,
        cluster: &[u8; 32],
        authority: &IdentityPublic,
        last: Option<&Record>,
        unix_ms: u64,
    ) -> Record {
        let version = last.map_or(1, |record| record.version).saturating_add(1).max(unix_ms);
        let body = AuthorityBody::Recovery { key: *self.0.public().as_bytes(), authority: Some(*authority.as_bytes()) };
        self.sign(cluster, version, &body)
    }

    /// The authority that a statement recovers, if the `pinned` key has signed it.
    #[must_use]
    pub fn recovered_by(statement: &Record, cluster: &[u8; 32], pinned: CaId) -> Option<IdentityPublic> {
        let Ok(AuthorityBody::Recovery { key, authority }) = AuthorityBody::decode(&statement.body) else {
            return None;
        };
        let key = IdentityPublic::from_bytes(&key).ok()?;
        let is_genuine = ca_id(&key) == pinned && is_signed_by(statement, &key, cluster);
        IdentityPublic::from_bytes(&authority?).ok().filter(|_| is_genuine)
    }

    fn sign(&self, cluster: &[u8; 32], version: u64, body: &AuthorityBody) -> Record {
        self.0.record(cluster, KEYS_SHARD, version, body).expect("two keys fit a record")
    }
}
