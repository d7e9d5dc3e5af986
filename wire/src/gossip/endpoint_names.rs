//! The ENDPOINT_NAMES record: the DNS names at which members look for a host whose address has changed.

use crate::codec::{BODY_VERSION, DecodeError, Reader, put_name};
use crate::dns_label::MAX_DOMAIN_NAME_BYTES;

/// The most names of one host: as many of the longest as fit in a record.
pub const MAX_ENDPOINT_NAMES: usize = 3;

/// A DNS name with a UDP port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointName {
    /// Printable ASCII. Whoever resolves it must check that it is a host name.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// Encodes the first [`MAX_ENDPOINT_NAMES`] names as a record's body.
#[must_use]
pub fn encode(names: &[EndpointName]) -> Vec<u8> {
    let names = &names[..names.len().min(MAX_ENDPOINT_NAMES)];
    let mut out = vec![BODY_VERSION, names.len() as u8];
    for name in names {
        put_name(&mut out, &name.host);
        out.extend_from_slice(&name.port.to_be_bytes());
    }
    out
}

/// Reads a body. Bytes that a newer version adds are ignored.
///
/// # Errors
/// When it is cut short, of another version, or beyond a limit.
pub fn decode(body: &[u8]) -> Result<Vec<EndpointName>, DecodeError> {
    let what = "ENDPOINT_NAMES body";
    let mut reader = Reader::new(body);
    let version = reader.u8(what)?;
    if version != BODY_VERSION {
        return Err(DecodeError::Version { what, version });
    }

    let mut names = Vec::new();
    for _ in 0..reader.count("endpoint names", MAX_ENDPOINT_NAMES)? {
        // A name may end with a dot.
        let host = reader.name("endpoint name", MAX_DOMAIN_NAME_BYTES + 1)?;
        names.push(EndpointName { host, port: reader.u16("port")? });
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::record::MAX_BODY_BYTES;

    #[test]
    fn longest_names_fit_a_record_and_a_cut_body_is_refused() {
        let names = vec![EndpointName { host: "a".repeat(254), port: 51821 }; MAX_ENDPOINT_NAMES];
        let body = encode(&names);
        assert!(body.len() <= MAX_BODY_BYTES);
        assert!((0..body.len()).all(|length| decode(&body[..length]).is_err()));
        assert_eq!(decode(&[body, vec![7]].concat()), Ok(names));
    }
}
