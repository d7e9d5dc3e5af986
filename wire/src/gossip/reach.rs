//! How a host is reached when no direct path exists: the REACH record, and the messages for NAT hole punching
//! and for joining through a member.

use std::net::SocketAddr;

use crate::HostId;
use crate::codec::{BODY_VERSION, DecodeError, Reader, put_socket_addr};
use crate::gossip::body::MAX_ENDPOINTS;

/// The most relays that a host publishes.
pub const MAX_RELAYS: usize = 3;
/// The most tokens that an issuer publishes.
pub const MAX_TOKENS: usize = 100;
/// The largest [`PayloadHalf`]: half of a datagram of the join exchange with a certificate.
pub(crate) const MAX_HALF_BYTES: usize = 1000;

/// The body of a REACH record. Bytes that a newer version adds are ignored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReachBody {
    /// Whether the host needs a relay for some member, which makes it a poor relay itself.
    pub is_relayed: bool,
    /// The TCP port at which it accepts streams; 0 for none.
    pub stream_port: u16,
    /// Members that reach it without a relay, and relay for others.
    pub relays: Vec<HostId>,
    /// The ids of an issuer's newest tokens. Members pass on the requests to join that name one.
    pub tokens: Vec<[u8; 8]>,
}

impl ReachBody {
    /// Encodes the body; empty, which withdraws the record, if it says nothing. Lists are cut at their limits.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if *self == Self::default() {
            return Vec::new();
        }
        let mut out = vec![BODY_VERSION, self.is_relayed.into()];
        out.extend_from_slice(&self.stream_port.to_be_bytes());
        out.push(self.relays.len().min(MAX_RELAYS) as u8);
        out.extend(self.relays.iter().take(MAX_RELAYS).flat_map(|relay| relay.0));
        out.push(self.tokens.len().min(MAX_TOKENS) as u8);
        out.extend(self.tokens.iter().take(MAX_TOKENS).flatten());
        out
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When it is cut short, of another version, or a list is too long.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let version = reader.u8("REACH body")?;
        if version != BODY_VERSION {
            return Err(DecodeError::Version { what: "REACH body", version });
        }
        let (is_relayed, stream_port) = (reader.u8("flags")? & 1 == 1, reader.u16("stream port")?);
        let relays = (0..reader.count("relays", MAX_RELAYS)?).map(|_| reader.host_id("relay"));
        let relays = relays.collect::<Result<_, _>>()?;
        let tokens = (0..reader.count("tokens", MAX_TOKENS)?).map(|_| reader.array("token id"));
        Ok(Self { is_relayed, stream_port, relays, tokens: tokens.collect::<Result<_, _>>()? })
    }
}

/// A message that is sent only to hosts that know relays.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReachMessage {
    /// Asks the receiver to send path probes now, as the sender does.
    Punch {
        /// Their time to live; 0 for the usual one.
        ttl: u8,
        /// The addresses at which members have seen the sender lately.
        endpoints: Vec<SocketAddr>,
    },
    /// To an issuer: the joiner's address, followed by its JOIN.
    Join(PayloadHalf),
    /// From an issuer: the length of its answer (2 bytes), the answer, and the joiner's certificate if it was admitted.
    JoinAnswer(PayloadHalf),
}

/// One half of a payload that is too large for a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PayloadHalf {
    /// Random, and the same in a request and its answer.
    pub ticket: u64,
    /// Whether it is the second.
    pub is_second: bool,
    /// Its bytes.
    pub bytes: Vec<u8>,
}

impl PayloadHalf {
    /// Cuts a payload in two.
    #[must_use]
    pub fn split(ticket: u64, payload: &[u8]) -> [Self; 2] {
        let (first, second) = payload.split_at(payload.len() / 2);
        [(false, first), (true, second)].map(|(is_second, bytes)| Self { ticket, is_second, bytes: bytes.to_vec() })
    }
}

impl ReachMessage {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Punch { ttl, endpoints } => {
                out.extend([1, *ttl, endpoints.len().min(MAX_ENDPOINTS) as u8]);
                endpoints.iter().take(MAX_ENDPOINTS).for_each(|endpoint| put_socket_addr(out, *endpoint));
            }
            Self::Join(decode_half) | Self::JoinAnswer(decode_half) => {
                out.push(if matches!(self, Self::Join(_)) { 2 } else { 3 });
                out.extend_from_slice(&decode_half.ticket.to_be_bytes());
                out.push(decode_half.is_second.into());
                out.extend_from_slice(&(decode_half.bytes.len() as u16).to_be_bytes());
                out.extend_from_slice(&decode_half.bytes);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u8("reach message")? {
            1 => {
                let ttl = reader.u8("time to live")?;
                let endpoints = (0..reader.count("endpoints", MAX_ENDPOINTS)?).map(|_| reader.socket_addr("endpoint"));
                Ok(Self::Punch { ttl, endpoints: endpoints.collect::<Result<_, _>>()? })
            }
            2 => decode_half(reader).map(Self::Join),
            3 => decode_half(reader).map(Self::JoinAnswer),
            _ => Err(DecodeError::Value { field: "reach message" }),
        }
    }
}

fn decode_half(reader: &mut Reader<'_>) -> Result<PayloadHalf, DecodeError> {
    let (ticket, is_second) = (reader.u64("ticket")?, reader.count("half", 1)? == 1);
    let len = usize::from(reader.u16("half's length")?);
    if len > MAX_HALF_BYTES {
        return Err(DecodeError::TooLong { field: "half", max: MAX_HALF_BYTES });
    }
    Ok(PayloadHalf { ticket, is_second, bytes: reader.bytes("half", len)?.to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::GossipMessage;
    use crate::gossip::envelope::MAX_MESSAGE_BYTES;
    use crate::gossip::record::MAX_BODY_BYTES;

    #[test]
    fn fullest_body_fits_a_record_and_an_empty_one_withdraws_it() {
        let (relays, tokens) = (vec![HostId([1; 16]); MAX_RELAYS], vec![[2; 8]; MAX_TOKENS]);
        let body = ReachBody { is_relayed: true, stream_port: 443, relays, tokens };
        let bytes = body.encode();
        assert!(bytes.len() <= MAX_BODY_BYTES && ReachBody::default().encode().is_empty());
        assert!((0..bytes.len()).all(|len| ReachBody::decode(&bytes[..len]).is_err()));
        assert_eq!(ReachBody::decode(&[bytes, vec![9]].concat()), Ok(body));
    }

    #[test]
    fn messages_read_back_and_fit_a_datagram() {
        let [first, second] = PayloadHalf::split(7, &[3; 2 * MAX_HALF_BYTES]);
        let punch = ReachMessage::Punch { ttl: 2, endpoints: vec![([192, 0, 2, 1], 9).into()] };
        for message in [punch, ReachMessage::Join(first), ReachMessage::JoinAnswer(second)].map(GossipMessage::Reach) {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert!(bytes.len() <= MAX_MESSAGE_BYTES);
            assert_eq!(GossipMessage::decode(&bytes), Ok(message));
        }
    }
}
