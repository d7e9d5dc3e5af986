//! The query by which a host finds out whether another daemon is running with its identity key, and the answers.
//! All are encrypted like an INTRODUCE, the message of gossip's handshake.
//!
//! A query begins with zeros where an INTRODUCE has its sender's key, which tells the two apart.

use std::net::SocketAddr;

use crate::codec::{DecodeError, Reader, put_optional_socket_addr};
use crate::gossip::record::Record;

const ZERO_PREFIX: [u8; 32] = [0; 32];
/// The size of a query that encloses another. The padding keeps its answer from amplifying a replay.
const PADDED_BYTES: usize = 1100;

/// A host's query about its own identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PresenceQuery {
    /// The identity key.
    pub identity: [u8; 32],
    /// The boot epoch of the run that asks; 0 before its start.
    pub boot_epoch: u64,
    /// The datagram that a member should pass to the running host; empty in that datagram itself.
    pub enclosed: Vec<u8>,
    /// The identity's signature.
    pub signature: [u8; 64],
}

impl PresenceQuery {
    /// Returns the bytes before the signature.
    #[must_use]
    pub fn unsigned_bytes(&self) -> Vec<u8> {
        let length = self.enclosed.len() as u16;
        [&ZERO_PREFIX[..], &self.identity, &self.boot_epoch.to_be_bytes(), &length.to_be_bytes(), &self.enclosed]
            .concat()
    }

    /// Returns the query's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.unsigned_bytes();
        out.extend(self.signature);
        if !self.enclosed.is_empty() {
            out.resize(PADDED_BYTES.max(out.len()), 0);
        }
        out
    }

    /// Reads a query.
    ///
    /// # Errors
    /// When the bytes are something else, or too few.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes.strip_prefix(&ZERO_PREFIX).ok_or(DecodeError::Value { field: "mark" })?);
        let identity = reader.array("identity")?;
        let boot_epoch = reader.u64("boot epoch")?;
        let length = reader.u16("enclosed question")?;
        let enclosed = reader.bytes("enclosed question", length.into())?.to_vec();
        Ok(Self { identity, boot_epoch, enclosed, signature: reader.array("signature")? })
    }
}

/// An answer to a [`PresenceQuery`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PresenceAnswer {
    /// The answer of the running host, with its first address.
    Running(Option<SocketAddr>),
    /// The answer of another member.
    Known {
        /// Whether it takes the host to be up.
        is_up: bool,
        /// The newest HOST record that it has of the identity.
        record: Option<Record>,
    },
}

impl PresenceAnswer {
    /// Returns the answer's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Running(address) => {
                out.push(1);
                put_optional_socket_addr(&mut out, *address);
            }
            Self::Known { is_up, record } => {
                out.extend([2, u8::from(*is_up)]);
                if let Some(record) = record {
                    record.encode(&mut out);
                }
            }
        }
        out
    }

    /// Reads an answer.
    ///
    /// # Errors
    /// When the bytes are something else, or too few.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.u8("kind of answer")? {
            1 => Ok(Self::Running(reader.optional_socket_addr("address")?)),
            2 => {
                let is_up = reader.u8("state")? != 0;
                let record = (!reader.rest().is_empty()).then(|| Record::decode(&mut reader)).transpose()?;
                Ok(Self::Known { is_up, record })
            }
            _ => Err(DecodeError::Value { field: "kind of answer" }),
        }
    }
}
