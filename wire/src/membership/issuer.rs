//! The body of ISSUER records: the part of the pool that an issuer can still allocate.
//!
//! The members' copies also serve the owner: an issuer whose ledger was rolled back finds that they have a higher
//! version than it does.

use crate::Prefix;
use crate::codec::{BODY_VERSION, BodyError, DecodeError, Reader, put_prefix};
use crate::membership::certificate::CaId;

/// The maximum number of free blocks in one record. Any more are left out.
pub const MAX_FREE_BLOCKS: usize = 48;

/// An issuer's description of itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IssuerBody {
    /// The authority whose key it signs with.
    pub ca: CaId,
    /// Its slot; no two issuers should have the same.
    pub slot: u8,
    /// The largest free blocks of its slice, ascending.
    pub free: Vec<Prefix>,
}

impl IssuerBody {
    /// The body's bytes.
    ///
    /// # Errors
    /// When there are too many blocks, or they are out of order.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        let mut out = vec![BODY_VERSION];
        out.extend_from_slice(&self.ca.0);
        out.push(self.slot);
        out.push(self.free.len().min(255) as u8);
        self.free.iter().for_each(|block| put_prefix(&mut out, block));
        Self::decode(&out)?;
        Ok(out)
    }

    /// Reads a body. Trailing bytes added by a newer version are ignored.
    ///
    /// # Errors
    /// When the bytes do not begin with what [`Self::encode`] emits.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        match reader.u8("ISSUER body")? {
            BODY_VERSION => {}
            version => return Err(DecodeError::Version { what: "ISSUER body", version }),
        }
        let (ca, slot) = (CaId(reader.array("authority")?), reader.u8("slot")?);
        let mut free: Vec<Prefix> = Vec::new();
        for _ in 0..reader.count("free blocks", MAX_FREE_BLOCKS)? {
            let block = reader.prefix("free block")?;
            if free.last().is_some_and(|last| *last >= block) {
                return Err(DecodeError::Value { field: "free blocks" });
            }
            free.push(block);
        }
        Ok(Self { ca, slot, free })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuer_body_decodes_to_what_was_encoded_and_tolerates_what_follows() {
        let free: Vec<Prefix> =
            ["10.42.0.0/17", "10.42.192.0/18", "fd42::/49"].map(|text| text.parse().expect("a prefix")).to_vec();
        let body = IssuerBody { ca: CaId([7; 16]), slot: 3, free: free.clone() };
        let mut bytes = body.encode().expect("few blocks");
        assert_eq!(IssuerBody::decode(&bytes).as_ref(), Ok(&body));
        bytes.push(1);
        assert_eq!(IssuerBody::decode(&bytes).as_ref(), Ok(&body), "a newer version may say more");
        assert!((0..bytes.len() - 1).all(|cut| IssuerBody::decode(&bytes[..cut]).is_err()));
        let reversed = IssuerBody { free: free.into_iter().rev().collect(), ..body.clone() };
        assert!(reversed.encode().is_err());
        let many = (0..=MAX_FREE_BLOCKS as u128).map(|n| Prefix::truncating(std::net::Ipv6Addr::from(n).into(), 128));
        let many = IssuerBody { free: many.collect::<Result<_, _>>().expect("prefixes"), ..body };
        assert!(many.encode().is_err());
    }
}
