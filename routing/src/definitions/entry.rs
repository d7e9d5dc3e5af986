//! A stored version with its id and signature, and the order of versions.

use blake2::{Blake2s256, Digest as _};
use overlay_wire::codec::DecodeError;
use overlay_wire::definition::{Key, Signature, Version, VersionId};

/// The memory that an entry takes beside its name, texts and history, with its place in the tables.
const OVERHEAD_BYTES: usize = 512;

/// A version as the store holds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    id: VersionId,
    version: Version,
    signature: Option<Signature>,
}

impl Entry {
    /// Creates an entry. The signature is not verified.
    #[must_use]
    pub fn new(version: Version, signature: Option<Signature>) -> Self {
        let key_hash = Blake2s256::new().chain_update([version.key.kind.0]).chain_update(&version.key.name).finalize();
        let hash = Blake2s256::new().chain_update(b"overlay version id v1\0").chain_update(version.identifying_bytes());

        // The versions of a key are listed together, so a member that lists them during a change cannot miss them all.
        let mut id = [0; 16];
        id[..2].copy_from_slice(&key_hash[..2]);
        id[2..].copy_from_slice(&hash.finalize()[..14]);
        Self { id: VersionId(id), version, signature }
    }

    /// Returns the version's id.
    #[must_use]
    pub fn id(&self) -> VersionId {
        self.id
    }

    /// Returns the version.
    #[must_use]
    pub fn version(&self) -> &Version {
        &self.version
    }

    /// Returns the definition's kind and name.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.version.key
    }

    /// Returns the signature. An imported version has none until a host with the right endorses it.
    #[must_use]
    pub fn signature(&self) -> Option<&Signature> {
        self.signature.as_ref()
    }

    /// Returns its text at a time, or `None` for a removal.
    #[must_use]
    pub fn text_at(&self, now_ms: u64) -> Option<&str> {
        self.version.content.text_at(now_ms)
    }

    /// Returns its timestamp in the older formats that have no trials. To those, the end of a trial must look like a new version.
    #[must_use]
    pub fn plain_timestamp(&self, now_ms: u64) -> u64 {
        let content = &self.version.content;
        let has_lapsed = content.trial.is_some() && content.trial_at(now_ms).is_none();
        self.version.at_ms.saturating_add(has_lapsed.into())
    }

    /// Whether this version was made with knowledge of another, and so replaces it without a loss.
    ///
    /// Older releases record no history. Where one of their versions is involved, the newer simply replaces the older.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        if self.precedence() <= other.precedence() {
            return false;
        }
        let Some(theirs) = other.version.history.last() else { return true };

        other.version.rank < self.version.imported_rank
            || self.version.history.iter().any(|branch| branch.id == theirs.id && branch.length >= theirs.length)
    }

    /// Returns the sort key of versions. The greatest is in force.
    pub(super) fn precedence(&self) -> impl Ord {
        let version = &self.version;
        (version.rank, &version.content, !version.is_imported(), version.is_dismissed, self.id)
    }

    /// Returns an estimate of the memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        let version = &self.version;
        OVERHEAD_BYTES + 2 * version.key.name.len() + version.content.bytes() + size_of_val(&version.history[..])
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.version.encode(self.signature())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (version, signature) = Version::decode(bytes)?;
        Ok(Self::new(version, signature))
    }
}
