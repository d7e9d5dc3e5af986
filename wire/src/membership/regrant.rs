//! A request to grant a member a network behind it, or to end that grant.

use crate::codec::{DecodeError, Reader, put_prefix};
use crate::membership::SerialNumber;
use crate::{HostId, Prefix};

/// The change to a grant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GrantAction {
    /// The member may announce the prefix from now on.
    Give,
    /// The member may no longer announce it.
    End,
}

/// One change to the grants in a member's certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RegrantRequest {
    /// The member.
    pub member: HostId,
    /// The serial of the certificate that the requester saw, so that a late copy of the request cannot undo a newer
    /// change.
    pub serial: SerialNumber,
    /// The network.
    pub prefix: Prefix,
    /// Whether the grant begins or ends.
    pub action: GrantAction,
}

impl RegrantRequest {
    /// Appends the request.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.member.0);
        out.extend_from_slice(&self.serial.0.to_be_bytes());
        put_prefix(out, &self.prefix);
        out.push(match self.action {
            GrantAction::Give => 1,
            GrantAction::End => 2,
        });
    }

    /// Reads a request.
    ///
    /// # Errors
    /// When the bytes are not what [`Self::encode`] emits.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            member: reader.host_id("member")?,
            serial: SerialNumber(reader.u64("serial")?),
            prefix: reader.prefix("granted prefix")?,
            action: match reader.u8("grant action")? {
                1 => GrantAction::Give,
                2 => GrantAction::End,
                _ => return Err(DecodeError::Value { field: "grant action" }),
            },
        })
    }
}
