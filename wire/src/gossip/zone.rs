//! The body of the ZONE record, which says where a host is.
//!
//! The version is followed by the zone and the region in `postcard` encoding, and by an empty list. A host on 0.6.0 fills that list
//! with services that the store of definitions has too, and may use versions 2 and 3 and further shards for them. They are skipped.

use serde::{Deserialize, Serialize};

use super::body::BodyError;
use crate::codec::DecodeError;
use crate::service::is_service_name;

const VERSION: u8 = 1;
const NEWEST_VERSION: u8 = 3;
const EMPTY_LIST: [u8; 0] = [];

/// Where a host is, for services that prefer near instances.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostZone {
    /// Its zone; empty: none.
    pub zone: String,
    /// The region of that zone; empty: none.
    pub region: String,
}

impl HostZone {
    /// The body's bytes.
    ///
    /// # Errors
    /// When it is too long.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        super::services::encode(VERSION, &(self, EMPTY_LIST.as_slice()))
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the version is unknown, or the names are cut off or invalid.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let invalid = DecodeError::Value { field: "zone" };
        let (&version, rest) = body.split_first().ok_or(invalid)?;
        if !(VERSION..=NEWEST_VERSION).contains(&version) {
            return Err(DecodeError::Version { what: "ZONE body", version });
        }

        let (place, _services): (Self, _) = postcard::take_from_bytes(rest).map_err(|_| invalid)?;
        let is_valid = |name: &str| name.is_empty() || is_service_name(name);
        if is_valid(&place.zone) && is_valid(&place.region) { Ok(place) } else { Err(invalid) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_is_sent_without_services_and_read_in_front_of_any() {
        let place = HostZone { zone: "a".into(), region: "west".into() };
        assert_eq!(place.encode().unwrap(), b"\x01\x01a\x04west\x00");

        for body in [&b"\x01\x01a\x04west\x00"[..], b"\x03\x01a\x04west\x01\x03web\x07\x00\x00\x00"] {
            assert_eq!(HostZone::decode(body).unwrap(), place);
        }
    }

    #[test]
    fn malformed_zone_is_refused() {
        for body in [&b""[..], b"\x01\x01a\x04we", b"\x01\x01A\x00\x00", b"\x04\x01a\x00\x00"] {
            assert!(HostZone::decode(body).is_err(), "{body:?}");
        }
    }
}
