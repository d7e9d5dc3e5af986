//! The EDNS option (RFC 6891) with which a program of this host asks its DNS server on behalf of a container.
//!
//! That program is the *relay*.
//! The option lists the container's links, best first. Each is an address and the engine's name for its network.

use std::net::IpAddr;

use crate::codec::{DecodeError, Reader, put_ip};

/// The option's code, from the range for local use (RFC 6891, section 9).
pub const OPTION_CODE: u16 = 65_042;
/// The size of a message's header.
const HEADER_BYTES: usize = 12;
/// The size of a response to a client that advertises none (RFC 1035).
const DEFAULT_UDP_BYTES: u16 = 512;
/// The start of an OPT record: the root name and the type.
const OPT: [u8; 3] = [0, 0, 41];
/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;

/// One link of the container that asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RelayedLink<'a> {
    /// An address of the link.
    pub address: IpAddr,
    /// The engine's name for the link's network.
    pub network: &'a [u8],
}

impl<'a> RelayedLink<'a> {
    /// Appends the link to an option's data.
    pub fn emit(&self, data: &mut Vec<u8>) {
        let length = u8::try_from(self.network.len()).unwrap_or(0);
        put_ip(data, self.address);
        data.push(length);
        data.extend(&self.network[..length.into()]);
    }

    /// Reads an option's data.
    ///
    /// # Errors
    /// When it ends inside a link.
    pub fn parse_all(data: &'a [u8]) -> Result<Vec<Self>, DecodeError> {
        let mut reader = Reader::new(data);
        let mut links = Vec::new();
        while !reader.rest().is_empty() {
            let address = reader.ip("address of a link")?;
            let length = reader.u8("network of a link")?;
            links.push(Self { address, network: reader.bytes("network of a link", length.into())? });
        }
        Ok(links)
    }
}

/// The relay's action on a response of the daemon.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DnsRelayAction {
    /// It passes the response on, also if that is an outside server's failure.
    PassOn,
    /// It repeats the query, because the daemon cannot answer yet.
    Repeat,
    /// It asks the engine's resolver.
    AskEngine,
    /// The name must not leave the host, but the engine may know it as a neighbour's.
    AskForNeighbour,
}

impl DnsRelayAction {
    /// The header's reserved bit (RFC 1035, section 4.1.1) tells apart the two meanings of a code.
    const RESERVED_BIT: u8 = 0x40;
    const SERVFAIL: u8 = 2;
    const REFUSED: u8 = 5;

    /// Writes it into a response.
    pub fn emit(self, response: &mut [u8]) {
        let Some(flags) = response.get_mut(3) else { return };
        let code = match (self, *flags & 15) {
            // An outside server's refusal would be taken for the daemon's.
            (Self::PassOn, Self::SERVFAIL | Self::REFUSED) => Self::RESERVED_BIT | Self::SERVFAIL,
            (Self::PassOn, code) => code,
            (Self::Repeat, _) => Self::SERVFAIL,
            (Self::AskEngine, _) => Self::REFUSED,
            (Self::AskForNeighbour, _) => Self::RESERVED_BIT | Self::REFUSED,
        };
        *flags = *flags & !(Self::RESERVED_BIT | 15) | code;
    }

    /// Reads it from a response, and removes its mark.
    pub fn take(response: &mut [u8]) -> Self {
        let Some(flags) = response.get_mut(3) else { return Self::Repeat };
        let is_marked = *flags & Self::RESERVED_BIT != 0;
        *flags &= !Self::RESERVED_BIT;
        match (*flags & 15, is_marked) {
            (Self::SERVFAIL, false) => Self::Repeat,
            (Self::REFUSED, false) => Self::AskEngine,
            (Self::REFUSED, true) => Self::AskForNeighbour,
            _ => Self::PassOn,
        }
    }
}

/// Makes the datagram that tells the server of a response which a container has got elsewhere. The links follow the response.
#[must_use]
pub fn report(response: &[u8], links: &[u8]) -> Vec<u8> {
    let length = u16::try_from(links.len()).unwrap_or(u16::MAX);
    [response, links, &length.to_be_bytes(), &OPTION_CODE.to_be_bytes()].concat()
}

/// Reads such a datagram: the response, and the address of the container's best link.
#[must_use]
pub fn parse_report(datagram: &[u8]) -> Option<(&[u8], IpAddr)> {
    let (rest, length) = datagram.strip_suffix(&OPTION_CODE.to_be_bytes())?.split_last_chunk()?;
    let (response, links) = rest.split_at(rest.len().checked_sub(u16::from_be_bytes(*length).into())?);
    Some((response, RelayedLink::parse_all(links).ok()?.first()?.address))
}

/// A standard query with one question, and at most an OPT record behind it.
#[derive(Clone, Copy, Debug)]
pub struct PlainQuery<'a> {
    /// The header and the question.
    head: &'a [u8],
    /// The type of record that it asks for.
    pub record_type: u16,
    /// The response size that its OPT record advertises.
    edns_bytes: Option<u16>,
}

impl<'a> PlainQuery<'a> {
    /// Returns `None` for any other message.
    #[must_use]
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(message);
        let [_, _, 0..8, _, 0, 1, 0, 0, 0, 0, 0, additional @ 0..=1] = reader.array::<HEADER_BYTES>("header").ok()?
        else {
            return None;
        };
        while let length @ 1.. = reader.count("label", 63).ok()? {
            reader.bytes("label", length).ok()?;
        }
        let record_type = reader.u16("type").ok()?;
        reader.u16("class").ok()?;

        let head = &message[..message.len() - reader.rest().len()];
        let edns_bytes = match additional {
            0 => None,
            _ => Some(u16::from_be_bytes(*reader.rest().strip_prefix(&OPT)?.first_chunk()?)),
        };
        Some(Self { head, record_type, edns_bytes })
    }

    /// Returns the query with the option in place of the client's own options.
    #[must_use]
    pub fn relayed(&self, links: &[u8]) -> Vec<u8> {
        let length = u16::try_from(links.len()).unwrap_or(u16::MAX);
        self.with_options(&[&OPTION_CODE.to_be_bytes(), &length.to_be_bytes(), links].concat())
    }

    /// Returns the query with these EDNS options in place of the client's own.
    #[must_use]
    pub fn with_options(&self, options: &[u8]) -> Vec<u8> {
        let mut message = self.head.to_vec();
        message[HEADER_BYTES - 1] = 1;
        message.extend(OPT);
        for word in
            [self.edns_bytes.unwrap_or(DEFAULT_UDP_BYTES), 0, 0, u16::try_from(options.len()).unwrap_or(u16::MAX)]
        {
            message.extend(word.to_be_bytes());
        }
        message.extend(options);
        message
    }

    /// Removes the last record of a response if it is an OPT record that the client has not asked for.
    pub fn adapt_response(&self, response: &mut Vec<u8>) {
        let Some(opt_at) = response.len().checked_sub(OPT_BYTES).filter(|at| *at >= self.head.len()) else { return };
        let additional = u16::from_be_bytes([response[HEADER_BYTES - 2], response[HEADER_BYTES - 1]]);
        if self.edns_bytes.is_none() && additional > 0 && response[opt_at..].starts_with(&OPT) {
            response.truncate(opt_at);
            response[HEADER_BYTES - 2..HEADER_BYTES].copy_from_slice(&(additional - 1).to_be_bytes());
        }
    }

    /// Returns the TTL of a response's first answer.
    #[must_use]
    pub fn first_ttl(&self, response: &[u8]) -> Option<u32> {
        response.get(6..8).filter(|answers| *answers != [0, 0])?;
        let record = response.get(self.head.len()..)?;
        let is_compressed = *record.first()? >= 0xc0;
        let name_bytes = if is_compressed { 2 } else { self.head.len() - HEADER_BYTES - 4 };
        Some(u32::from_be_bytes(*record.get(name_bytes + 4..)?.first_chunk()?))
    }

    /// Returns a response that has only this code.
    #[must_use]
    pub fn failure(&self, code: u8) -> Vec<u8> {
        let mut response = self.head.to_vec();
        response[2] |= 0x80;
        response[3] = 0x80 | code;
        response[HEADER_BYTES - 1] = 0;
        response
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01\0\x01";

    #[test]
    fn outside_failure_is_not_taken_for_the_daemons_own_state() {
        let read = |handling: DnsRelayAction, code| {
            let mut response = PlainQuery::parse(QUERY).unwrap().failure(code);
            handling.emit(&mut response);
            (DnsRelayAction::take(&mut response), response[3])
        };
        assert_eq!(
            [0, 2, 3, 5].map(|code| read(DnsRelayAction::PassOn, code)),
            [0, 2, 3, 2].map(|it| (DnsRelayAction::PassOn, 0x80 | it))
        );
        for handling in [DnsRelayAction::Repeat, DnsRelayAction::AskEngine, DnsRelayAction::AskForNeighbour] {
            assert_eq!(read(handling, 0).0, handling);
        }
    }

    proptest! {
        #[test]
        fn damaged_query_is_refused_or_relayed_with_its_question(at in 0..QUERY.len(), byte: u8, mut other: Vec<u8>) {
            let mut message = [QUERY, &other].concat();
            message[at] = byte;
            if let Some(query) = PlainQuery::parse(&message) {
                let relayed = query.relayed(&other);
                prop_assert_eq!(&PlainQuery::parse(&relayed).unwrap().head[HEADER_BYTES..], &query.head[HEADER_BYTES..]);
                prop_assert_eq!(query.first_ttl(&query.failure(2)), None);
                query.adapt_response(&mut other);
                let _ = query.first_ttl(&other);
            }
            let _ = RelayedLink::parse_all(&other);
        }
    }
}
