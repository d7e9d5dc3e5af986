//! The body of AUTHORITY records: which keys are trusted, and which hosts are revoked.
//!
//! These records are owned by the authority itself. Shard 0 is about keys. Each issuer lists the hosts it revoked in
//! its own shards, so two issuers that sign at the same time never overwrite each other's revocations.

use crate::HostId;
use crate::codec::{BODY_VERSION, BodyError, DecodeError, Reader};
use crate::membership::certificate::CaId;
use crate::membership::ephemeral::{FIRST_RANGE_CHUNK, SerialRanges};

/// The most revoked hosts in one record.
pub const REVOKED_PER_RECORD: usize = 63;
/// The most retired authorities one authority names.
pub const MAX_RETIRED: usize = 8;
/// The shard that holds the statement about keys.
pub const KEYS_SHARD: u16 = 0;

/// The shard of an issuer's revocation chunk: the slot in the high bits, and the chunk number (from 1) in the low bits.
#[must_use]
pub fn authority_shard(slot: u8, chunk: u8) -> u16 {
    u16::from(slot) << 8 | u16::from(chunk)
}

/// An authority's statement about keys or revoked hosts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthorityBody {
    /// About keys.
    Keys {
        /// Its own Ed25519 key; its hash is the owner of the record.
        key: [u8; 32],
        /// Its successor, which is trusted alongside it from now on.
        successor: Option<[u8; 32]>,
        /// Its predecessors that are no longer trusted, ascending.
        retired: Vec<CaId>,
    },
    /// Permanently revoked hosts, ascending; 1 to 63 of them.
    Revoked(Vec<HostId>),
    /// Short-lived hosts that were removed; 1 to 32 ranges.
    Removed(SerialRanges),
    /// A recovery key's statement about the authority. Each new version that names one replaces all trust.
    Recovery {
        /// The recovery key; its hash is the owner of the record.
        key: [u8; 32],
        /// The authority's key after the last recovery; `None` before the first.
        authority: Option<[u8; 32]>,
    },
}

impl AuthorityBody {
    /// The body's bytes.
    ///
    /// # Errors
    /// When a list is too long or out of order.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        let mut out = vec![BODY_VERSION];
        match self {
            Self::Keys { key, successor, retired } => {
                out.push(1);
                out.extend_from_slice(key);
                put_optional_key(&mut out, successor.as_ref());
                out.push(retired.len().min(255) as u8);
                retired.iter().for_each(|ca| out.extend_from_slice(&ca.0));
            }
            Self::Revoked(hosts) => {
                out.push(2);
                out.push(hosts.len().min(255) as u8);
                hosts.iter().for_each(|host| out.extend_from_slice(&host.0));
            }
            Self::Removed(ranges) => {
                out.push(3);
                ranges.encode(&mut out);
            }
            Self::Recovery { key, authority } => {
                out.push(4);
                out.extend_from_slice(key);
                put_optional_key(&mut out, authority.as_ref());
            }
        }
        Self::decode(&out)?;
        Ok(out)
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        match reader.u8("AUTHORITY body")? {
            BODY_VERSION => {}
            version => return Err(DecodeError::Version { what: "AUTHORITY body", version }),
        }
        let value = match reader.u8("statement")? {
            1 => {
                let key = reader.array("authority key")?;
                let successor = optional_key(&mut reader, "successor")?;
                let mut retired = Vec::new();
                for _ in 0..reader.count("retired authorities", MAX_RETIRED)? {
                    let ca = CaId(reader.array("retired authority")?);
                    if retired.last().is_some_and(|last| *last >= ca) {
                        return Err(DecodeError::Value { field: "retired authorities" });
                    }
                    retired.push(ca);
                }
                Self::Keys { key, successor, retired }
            }
            2 => {
                let mut hosts: Vec<HostId> = Vec::new();
                let count = reader.count("revoked hosts", REVOKED_PER_RECORD)?;
                for _ in 0..count {
                    let host = reader.host_id("revoked host")?;
                    if hosts.last().is_some_and(|last| *last >= host) {
                        return Err(DecodeError::Value { field: "revoked hosts" });
                    }
                    hosts.push(host);
                }
                if hosts.is_empty() {
                    return Err(DecodeError::Value { field: "revoked hosts" });
                }
                Self::Revoked(hosts)
            }
            3 => Self::Removed(SerialRanges::decode(&mut reader)?),
            4 => Self::Recovery {
                key: reader.array("recovery key")?,
                authority: optional_key(&mut reader, "authority")?,
            },
            _ => return Err(DecodeError::Value { field: "statement" }),
        };
        reader.finish()?;
        Ok(value)
    }

    /// Whether the body is allowed in this shard.
    #[must_use]
    pub fn fits_shard(&self, shard: u16) -> bool {
        match self {
            Self::Keys { .. } | Self::Recovery { .. } => shard == KEYS_SHARD,
            Self::Revoked(_) => shard & 0xff != 0,
            Self::Removed(_) => shard & 0xff >= FIRST_RANGE_CHUNK.into(),
        }
    }
}

fn put_optional_key(out: &mut Vec<u8>, key: Option<&[u8; 32]>) {
    out.push(key.is_some().into());
    out.extend(key.into_iter().flatten());
}

fn optional_key(reader: &mut Reader<'_>, field: &'static str) -> Result<Option<[u8; 32]>, DecodeError> {
    match reader.u8(field)? {
        0 => Ok(None),
        1 => reader.array(field).map(Some),
        _ => Err(DecodeError::Value { field }),
    }
}
