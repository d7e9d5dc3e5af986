//! Signed records: the only thing gossip spreads. Each belongs to one owner, who alone can write or withdraw it.
//!
//! Bodies of kinds this version does not know stay opaque and are relayed unchanged.

use crate::HostId;
use crate::codec::{DecodeError, Reader};

/// The current record format version.
pub(crate) const RECORD_VERSION: u8 = 1;
/// The largest body, so that every record fits one datagram; more data means more shards.
pub const MAX_BODY_BYTES: usize = 1024;
/// The domain tag at the start of the bytes that the owner signs.
pub(crate) const RECORD_DOMAIN: &[u8] = b"overlay gossip record v1\0";
/// The size of a record without its body, in bytes.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = 1 + 16 + 2 + 2 + 8 + 2 + 64;

/// The kind of a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordKind(pub u16);

impl RecordKind {
    /// The head of a [document](super::document). It has the lowest number, because an owner with too many records loses its highest.
    pub const DOCUMENT: Self = Self(0);
    /// The host itself: keys, endpoints, prefixes.
    pub const HOST: Self = Self(1);
    /// Prefixes behind the host.
    pub const ROUTES: Self = Self(2);
    /// The owner's certificate; the only record by which an unknown owner becomes a member.
    pub const CERTIFICATE: Self = Self(3);
    /// Trusted authority keys and revoked hosts; the owner is the authority (the cluster's CA) itself.
    pub const AUTHORITY: Self = Self(4);
    /// The status of the cluster's policy on the host.
    pub const POLICY_STATUS: Self = Self(6);
    /// The networks the host takes part in, and its blocks of them.
    pub const NETWORKS: Self = Self(7);
    /// Names of containers on the host.
    pub const NAMES: Self = Self(8);
    /// Labels of containers on the host, by address.
    pub const IDENTITIES: Self = Self(9);
    /// Instances of services on the host.
    pub const SERVICES: Self = Self(10);
    /// The host's zone: see [`super::zone`].
    pub const ZONE: Self = Self(11);
    /// The host's remaining capacity as an issuer. The record's version is that of its ledger.
    pub const ISSUER: Self = Self(12);
    /// Another member's certificate, which the owner reissued with different grants or rights. It applies whether or
    /// not that member publishes it.
    pub const REISSUED: Self = Self(13);
    /// The workload at one address of a Kubernetes node. These records are sent on request and never gossiped: see [`super::pods`].
    pub const PODS: Self = Self(14);
    /// The edge addresses that the host could announce, and its part in each.
    pub const EDGE_STANCES: Self = Self(15);
    /// The host's containers that leave through a gateway.
    pub const EGRESS_SOURCES: Self = Self(16);
    /// The labels of containers that have too many for an IDENTITIES record. They are only ever in a document.
    pub const MORE_LABELS: Self = Self(18);
    /// The tags and metadata of instances that have too many for a SERVICES record. They are only ever in a document.
    pub const MORE_TAGS: Self = Self(19);
    /// How the host is reached without a direct path: see [`super::reach`].
    pub const REACH: Self = Self(20);
    /// Sites and their proxies: see [`super::sites`]. They are only ever in a document.
    pub const SITES: Self = Self(21);
    /// The names of containers that have dots, which a NAMES record cannot hold. They are only ever in a document.
    pub const DOTTED_NAMES: Self = Self(22);
    /// The DNS names at which the host is reached: see [`super::endpoint_names`].
    pub const ENDPOINT_NAMES: Self = Self(23);
    /// The recovery key that an issuer has pinned. The body is a sequence of records which that key and its predecessors signed.
    pub const RECOVERY: Self = Self(24);
    /// A host's final decisions about trust. These records are unsigned and never sent: they are only saved with the others.
    pub const DECISIONS: Self = Self(25);
    /// The host's addresses outside the overlay: see [`super::underlay`].
    pub const UNDERLAY: Self = Self(26);

    /// The kinds in which 0.6.0 may still repeat the policy and the edge addresses. They are passed on unread.
    pub const RETIRED: [Self; 2] = [Self(5), Self(17)];
}

/// Identifies a record. Versions with the same key replace each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordKey {
    /// The host that signed it.
    pub owner: HostId,
    /// The record's kind.
    pub kind: RecordKind,
    /// The part number, for data that spans several records.
    pub shard: u16,
}

/// A signed, versioned record. An empty body withdraws what the key said before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The record's key.
    pub key: RecordKey,
    /// Strictly increasing per key.
    pub version: u64,
    /// The content, at most [`MAX_BODY_BYTES`].
    pub body: Vec<u8>,
    /// Ed25519 by the owner over [`Self::signed_bytes`].
    pub signature: [u8; 64],
}

impl Record {
    /// The bytes the owner signs: domain tag, cluster id, then every field before the signature.
    #[must_use]
    pub fn signed_bytes(&self, cluster: &[u8; 32]) -> Vec<u8> {
        let mut out = Vec::with_capacity(RECORD_DOMAIN.len() + 32 + self.encoded_len());
        out.extend_from_slice(RECORD_DOMAIN);
        out.extend_from_slice(cluster);
        self.put_unsigned(&mut out);
        out
    }

    /// Whether the record withdraws its key.
    #[must_use]
    pub fn is_withdrawal(&self) -> bool {
        self.body.is_empty()
    }

    /// The size [`Self::encode`] appends.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.body.len()
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.put_unsigned(out);
        out.extend_from_slice(&self.signature);
    }

    /// Reads one record.
    ///
    /// # Errors
    /// When cut short, of another format version, or with a body beyond the limit.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let version = reader.u8("record format")?;
        if version != RECORD_VERSION {
            return Err(DecodeError::Version { what: "record", version });
        }
        let key = RecordKey::decode(reader)?;
        let version = reader.u64("record version")?;
        let len = usize::from(reader.u16("record body length")?);
        if len > MAX_BODY_BYTES {
            return Err(DecodeError::TooLong { field: "record body", max: MAX_BODY_BYTES });
        }
        let body = reader.bytes("record body", len)?.to_vec();
        Ok(Self { key, version, body, signature: reader.array("record signature")? })
    }

    fn put_unsigned(&self, out: &mut Vec<u8>) {
        out.push(RECORD_VERSION);
        self.key.encode(out);
        out.extend_from_slice(&self.version.to_be_bytes());
        out.extend_from_slice(&(self.body.len() as u16).to_be_bytes());
        out.extend_from_slice(&self.body);
    }
}

impl RecordKey {
    /// Bytes of an encoded key.
    pub const LEN: usize = 20;

    /// Appends the key.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.owner.0);
        out.extend_from_slice(&self.kind.0.to_be_bytes());
        out.extend_from_slice(&self.shard.to_be_bytes());
    }

    /// Reads a key.
    ///
    /// # Errors
    /// When cut short.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            owner: reader.host_id("record owner")?,
            kind: RecordKind(reader.u16("record kind")?),
            shard: reader.u16("record shard")?,
        })
    }
}
