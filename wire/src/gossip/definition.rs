//! Versions of the cluster's definitions, as members store and exchange them.
//!
//! A definition is text under a [`DefinitionId`]. The store does not read the text, so hosts keep and pass on kinds and settings that they
//! do not know. Versions are encoded with `postcard`, and decoding accepts exactly what encoding emits.

mod key;
pub mod message;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::key::{DefinitionId, DefinitionKind};
use crate::HostId;
use crate::codec::{DecodeError, MAX_NAME_BYTES};
pub use crate::gossip::sites::{EntryTrial, EntryVersion as Content};

/// The most bytes of an encoded version. The largest text fits twice, as a trial needs.
pub const MAX_VERSION_BYTES: usize = 1100 * 1024;
/// The most bytes of a definition's name.
pub const MAX_KEY_BYTES: usize = 255;
/// The most branches in a version's history.
pub const MAX_BRANCHES: usize = 64;

/// The hash that names a version. Its first two bytes depend on the key alone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct VersionId(pub [u8; 16]);

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// The name of a trial, which all its versions share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct TrialId(pub u32);

impl TrialId {
    /// The trial of a command that had nothing to change. A script can confirm it like any other.
    pub const NONE: Self = Self(0);
}

impl fmt::Display for TrialId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE { f.write_str("none") } else { write!(f, "{:08x}", self.0) }
    }
}

impl FromStr for TrialId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "none" {
            return Ok(Self::NONE);
        }

        let is_complete = text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u32::from_str_radix(text, 16).ok().filter(|_| is_complete);
        number.map(Self).ok_or("a trial's id has eight hexadecimal digits; `overlayctl changes list` shows them")
    }
}

/// One component of a version vector.
///
/// A branch is a series of changes to one key by one run of a daemon, each made with knowledge of the one before. Its id is random,
/// so an author that has gone back to a snapshot cannot seem to know the changes that it has forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionBranch {
    /// The branch's id.
    pub id: u64,
    /// The number of its changes.
    pub length: u32,
}

/// One version of a definition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DefinitionVersion {
    /// The definition's kind and name.
    pub key: DefinitionId,
    /// The version with the highest rank is active. This is the revision for the policy, and otherwise close to `at_ms`.
    pub rank: u64,
    /// The text, and its trial.
    pub content: Content,
    /// The changes that it includes, with its own branch last. An imported version has none.
    pub history: Vec<VersionBranch>,
    /// The rank of the newest imported version that it includes. That one replaced everything before it.
    pub imported_rank: u64,
    /// Whether it repeats a version that was overwritten, to say that an administrator has accepted the loss.
    pub is_dismissed: bool,
    /// The time of writing, in Unix milliseconds.
    pub at_ms: u64,
    /// The host on which it was written.
    pub author: VersionAuthor,
}

/// The host on which a version was written.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionAuthor {
    /// Its id.
    #[serde(with = "RawHostId")]
    pub host: HostId,
    /// Its name at that time.
    pub name: String,
}

/// The signature of a version's author, or of a host that has endorsed it after the author lost the permission.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionSignature {
    /// The host that signed.
    #[serde(with = "RawHostId")]
    pub signer: HostId,
    /// The time of signing, in Unix milliseconds.
    pub at_ms: u64,
    /// The two halves of the Ed25519 signature.
    pub bytes: [[u8; 32]; 2],
}

/// Encodes a host id as 16 bytes instead of text.
#[derive(Serialize, Deserialize)]
#[serde(remote = "HostId")]
struct RawHostId([u8; 16]);

impl DefinitionVersion {
    /// Whether it was imported from a host's configuration or from migrated state. Neither has a history.
    #[must_use]
    pub fn is_imported(&self) -> bool {
        self.history.is_empty()
    }

    /// Whether its fields are within their limits.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        // The other fields take less than 2 KiB.
        self.content.bytes() <= MAX_VERSION_BYTES - 2048
            && self.key.name.len() <= MAX_KEY_BYTES
            && self.author.name.len() <= MAX_NAME_BYTES
            && self.history.len() <= MAX_BRANCHES
            && self.imported_rank <= self.rank
    }

    /// Returns the bytes that its id is the hash of. They lack the author and the time, so that all hosts import a version alike.
    #[must_use]
    pub fn identifying_bytes(&self) -> Vec<u8> {
        emit(&(&self.key, self.rank, &self.content, &self.history, self.imported_rank, self.is_dismissed))
    }

    /// Returns the bytes that a host signs at a time.
    #[must_use]
    pub fn signed_bytes(&self, cluster: &[u8; 32], at_ms: u64) -> Vec<u8> {
        [&b"overlay definition v1\0"[..], cluster, &at_ms.to_be_bytes(), &emit(self)].concat()
    }

    /// Encodes it together with its signature.
    #[must_use]
    pub fn encode(&self, signature: Option<&VersionSignature>) -> Vec<u8> {
        emit(&(self, signature))
    }

    /// Reads a version and its signature, which is not verified.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits, or a field is beyond its limit.
    pub fn decode(bytes: &[u8]) -> Result<(Self, Option<VersionSignature>), DecodeError> {
        let (version, signature): (Self, _) = parse(bytes)?;
        if version.is_well_formed() { Ok((version, signature)) } else { Err(MALFORMED) }
    }
}

const MALFORMED: DecodeError = DecodeError::Value { field: "definition" };

fn emit(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("every sequence knows its length")
}

fn parse<T: Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let value = postcard::from_bytes(bytes).map_err(|_| MALFORMED)?;
    if emit(&value) == bytes { Ok(value) } else { Err(MALFORMED) }
}
