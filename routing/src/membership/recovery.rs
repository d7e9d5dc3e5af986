//! The recovery key, which stays in a file away from all hosts, and the choice of the members that a recovery keeps.

use std::collections::BTreeSet;

use overlay_wire::HostId;
use overlay_wire::gossip::Record;
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::membership::{AuthorityBody, CaId, Rights};
use rand_core::CryptoRngCore;

use super::export::{open_file, seal_file};
use super::{CaKey, ExportError, KdfCost, ca_id, is_signed_by};
use crate::identity::IdentityPublic;
use crate::past_member::PastMember;

const MAGIC: &[u8; 4] = b"OVRK";

/// The secret key that can replace the authority. It signs nothing else.
#[derive(Debug)]
pub struct RecoveryKey(CaKey);

impl RecoveryKey {
    /// Generates a new key.
    pub fn generate(rng: &mut impl CryptoRngCore) -> Self {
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

/// The hosts that a recovery certifies anew, and those that it revokes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The recovering host.
    pub own: Option<PastMember>,
    /// The other hosts that stay or come back.
    pub kept: Vec<PastMember>,
    /// The hosts that are revoked.
    pub left_out: Vec<PastMember>,
}

/// Why the members of a recovery cannot be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// No host has this name or id.
    #[error("no host called {0} has been a member since that time")]
    Unknown(String),
    /// A name to keep belongs to several hosts, or two kept hosts have one name.
    #[error("{name} is the name of several hosts: {}", .hosts.iter().map(HostId::to_string).collect::<Vec<_>>().join(", "))]
    Ambiguous {
        /// The name.
        name: String,
        /// Their ids.
        hosts: Vec<HostId>,
    },
    /// The recovering host is to be left out.
    #[error("this host cannot be left out, because it becomes the issuer")]
    OwnHost,
}

impl RecoveryPlan {
    /// Keeps the hosts that were members before the theft, except for the other issuers, one of which has lost the key.
    ///
    /// `keep` and `without` have names or ids, and overrule that. `without` wins, and means every host of a name.
    ///
    /// # Errors
    /// When a name is unknown or ambiguous, or `without` has this host.
    pub fn new(
        own: HostId,
        members: Vec<PastMember>,
        keep: &[String],
        without: &[String],
    ) -> Result<Self, RecoveryError> {
        let find = |word: &String| {
            let is_meant = |member: &&PastMember| member.name() == word || member.host.to_string() == *word;
            let hosts: Vec<HostId> = members.iter().filter(is_meant).map(|member| member.host).collect();
            if hosts.is_empty() { Err(RecoveryError::Unknown(word.clone())) } else { Ok(hosts) }
        };
        let mut unwanted = BTreeSet::new();
        for word in without {
            unwanted.extend(find(word)?);
        }
        let mut wanted = BTreeSet::new();
        for word in keep {
            wanted.extend(find(word)?);
        }
        if unwanted.contains(&own) {
            return Err(RecoveryError::OwnHost);
        }

        let mut plan = Self::default();
        for member in members {
            let is_issuer = member.certificate.certificate.rights.contains(Rights::ISSUER);
            let is_kept = wanted.contains(&member.host) || member.admitted_at.is_none() && !is_issuer;
            if member.host == own {
                plan.own = Some(member);
            } else if is_kept && !unwanted.contains(&member.host) {
                plan.kept.push(member);
            } else {
                plan.left_out.push(member);
            }
        }

        // A thief may have admitted a host under a member's name.
        for name in plan.members().filter(|member| wanted.contains(&member.host)).map(PastMember::name) {
            let hosts: Vec<HostId> =
                plan.members().filter(|other| other.name() == name).map(|other| other.host).collect();
            if hosts.len() > 1 {
                return Err(RecoveryError::Ambiguous { name: name.to_owned(), hosts });
            }
        }
        Ok(plan)
    }

    /// The hosts that get a new certificate, the recovering one first.
    pub fn members(&self) -> impl Iterator<Item = &PastMember> {
        self.own.iter().chain(&self.kept)
    }
}
