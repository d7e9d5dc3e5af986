//! The framing of netlink messages and their attributes (netlink(7); RFC 3549, section 2.3.2).
//!
//! Numbers are in the machine's byte order, and every part is padded to four bytes.

use std::io;
use std::net::IpAddr;

/// The length of `nlmsghdr`.
const HEADER: usize = 16;
/// The bits of an attribute's type that are not flags.
const ATTRIBUTE_KIND: u16 = 0x3fff;

/// A request that is being put together.
#[derive(Debug)]
pub struct NetlinkRequest {
    kind: u16,
    flags: u16,
    body: Vec<u8>,
}

impl NetlinkRequest {
    /// Begins a request. The kernel acknowledges it, or ends its listing, so every reply has a last message.
    pub fn new(kind: u16, flags: i32, header: &[u8]) -> Self {
        Self { kind, flags: (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16, body: header.to_vec() }
    }

    pub(crate) fn unacknowledged(self) -> Self {
        Self { flags: self.flags & !(libc::NLM_F_ACK as u16), ..self }
    }

    /// Adds an attribute, whose value is a name or shorter.
    pub fn put(mut self, kind: u16, value: &[u8]) -> Self {
        put(&mut self.body, kind, value);
        self
    }

    /// Adds a 32-bit attribute.
    pub fn number(self, kind: u16, value: u32) -> Self {
        self.put(kind, &value.to_ne_bytes())
    }

    /// Adds a NUL-terminated attribute.
    pub fn text(self, kind: u16, value: &str) -> Self {
        self.put(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Adds an IP address as an attribute.
    pub fn address(self, kind: u16, value: IpAddr) -> Self {
        match value {
            IpAddr::V4(v4) => self.put(kind, &v4.octets()),
            IpAddr::V6(v6) => self.put(kind, &v6.octets()),
        }
    }

    /// The bytes to send. A socket has one request at a time, so it needs no sequence number.
    pub fn emit(&self) -> Vec<u8> {
        let length = u32::try_from(HEADER + self.body.len()).unwrap_or(u32::MAX);
        [&length.to_ne_bytes()[..], &self.kind.to_ne_bytes(), &self.flags.to_ne_bytes(), &[0; 8], &self.body].concat()
    }
}

/// A received message, with a borrowed or an owned body.
#[derive(Debug)]
pub struct NetlinkMessage<Body> {
    /// Its type, such as `RTM_NEWLINK`.
    pub kind: u16,
    /// Its flags, such as `NLM_F_REPLACE`.
    pub flags: u16,
    /// The port of the socket whose request caused it.
    pub port: u32,
    /// The bytes after the `nlmsghdr`.
    pub body: Body,
}

/// Splits a datagram into its messages. One that is cut off ends them with an error.
pub fn messages(mut rest: &[u8]) -> impl Iterator<Item = io::Result<NetlinkMessage<&[u8]>>> {
    std::iter::from_fn(move || {
        let bytes = Some(std::mem::take(&mut rest)).filter(|bytes| !bytes.is_empty())?;
        let length = number(bytes).unwrap_or_default() as usize;
        let Some(body) = bytes.get(HEADER..length) else {
            return Some(Err(io::Error::new(io::ErrorKind::InvalidData, "the kernel's reply is truncated")));
        };
        rest = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        let [kind, flags] = [4, 6].map(|at| u16::from_ne_bytes([bytes[at], bytes[at + 1]]));
        Some(Ok(NetlinkMessage { kind, flags, port: number(&bytes[12..])?, body }))
    })
}

/// Appends an attribute, which must be shorter than 64 KiB.
pub fn put(attributes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    attributes.extend(u16::try_from(4 + value.len()).unwrap_or(u16::MAX).to_ne_bytes());
    attributes.extend(kind.to_ne_bytes());
    attributes.extend(value);
    attributes.resize(attributes.len().next_multiple_of(4), 0);
}

/// The value of the first attribute of a kind.
pub fn attribute(attributes: &[u8], requested: u16) -> Option<&[u8]> {
    each_attribute(attributes).find(|(kind, _)| *kind == requested).map(|(_, value)| value)
}

/// The kind and value of each attribute, up to the first that is cut short.
pub fn each_attribute(mut attributes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let &[length_0, length_1, kind_0, kind_1] = attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([length_0, length_1]));
        let value = attributes.get(4..length)?;
        attributes = attributes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([kind_0, kind_1]) & ATTRIBUTE_KIND, value))
    })
}

/// The 32-bit number that the bytes begin with.
pub fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

/// The text before the first NUL.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_padded_and_found_again() {
        let bytes = NetlinkRequest::new(16, 0, &[]).text(3, "eth0").number(4, 1420).emit();
        assert_eq!((bytes.len(), number(&bytes)), (36, Some(36)));
        let attributes = &bytes[HEADER..];
        assert_eq!(attribute(attributes, 3).map(text).as_deref(), Some("eth0"));
        assert_eq!((attribute(attributes, 4).and_then(number), attribute(attributes, 5)), (Some(1420), None));
        assert_eq!(attribute(&[0; 8], 1), None, "an attribute of length 0 ends the search");
    }

    #[test]
    fn cut_datagram_has_no_message() {
        let datagram = NetlinkRequest::new(7, 0, &[0; 28]).emit();
        let kinds = |bytes| messages(bytes).flatten().map(|message| message.kind).collect::<Vec<_>>();
        assert_eq!(kinds(&datagram), [7]);
        for length in 0..datagram.len() {
            assert!(kinds(&datagram[..length]).is_empty(), "{length}");
        }
        assert!(kinds(&[0; 32]).is_empty(), "a message of length 0 ends the datagram");
    }
}
