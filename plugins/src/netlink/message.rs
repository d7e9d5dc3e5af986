//! The framing of netlink messages and their attributes (netlink(7); RFC 3549, section 2.3.2).
//!
//! Numbers are in the machine's byte order, and every part is padded to four bytes.

use std::io;
use std::net::IpAddr;

/// The length of `nlmsghdr`.
const HEADER: usize = 16;
/// The attribute of an error that explains it in words.
const NLMSGERR_ATTR_MSG: u16 = 1;
/// The bits of an attribute's type that are not flags.
const ATTRIBUTE_KIND: u16 = 0x3fff;

/// A request that is being put together.
#[derive(Debug)]
pub(super) struct Request {
    kind: u16,
    flags: u16,
    body: Vec<u8>,
}

impl Request {
    /// Begins a request. The kernel acknowledges it, or ends its listing, so every reply has a last message.
    pub(super) fn new(kind: u16, flags: i32, header: &[u8]) -> Self {
        Self { kind, flags: (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16, body: header.to_vec() }
    }

    /// Adds an attribute, whose value is a name or shorter.
    pub(super) fn put(mut self, kind: u16, value: &[u8]) -> Self {
        self.body.extend(u16::try_from(4 + value.len()).unwrap_or(u16::MAX).to_ne_bytes());
        self.body.extend(kind.to_ne_bytes());
        self.body.extend(value);
        self.body.resize(self.body.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn number(self, kind: u16, value: u32) -> Self {
        self.put(kind, &value.to_ne_bytes())
    }

    pub(super) fn number_if(self, kind: u16, value: Option<u32>) -> Self {
        match value {
            Some(value) => self.number(kind, value),
            None => self,
        }
    }

    pub(super) fn text(self, kind: u16, value: &str) -> Self {
        self.put(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(super) fn address(self, kind: u16, value: IpAddr) -> Self {
        match value {
            IpAddr::V4(v4) => self.put(kind, &v4.octets()),
            IpAddr::V6(v6) => self.put(kind, &v6.octets()),
        }
    }

    /// The bytes to send. A socket has one request at a time, so it needs no sequence number.
    pub(super) fn emit(&self) -> Vec<u8> {
        let length = u32::try_from(HEADER + self.body.len()).unwrap_or(u32::MAX);
        [&length.to_ne_bytes()[..], &self.kind.to_ne_bytes(), &self.flags.to_ne_bytes(), &[0; 8], &self.body].concat()
    }
}

/// The kernel's reply, as far as it has arrived.
#[derive(Debug, Default)]
pub(super) struct Reply {
    /// The messages, without their `nlmsghdr`.
    pub(super) messages: Vec<Vec<u8>>,
    /// Whether the subject of a listing changed while it was listed.
    pub(super) is_interrupted: bool,
    pub(super) is_complete: bool,
}

impl Reply {
    /// Takes in the messages of one datagram.
    ///
    /// # Errors
    /// When the kernel refused the request, or a message is cut off.
    pub(super) fn handle_datagram(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let cut_off = || io::Error::new(io::ErrorKind::InvalidData, "the kernel's reply is cut off");
        while !bytes.is_empty() {
            let header = bytes.first_chunk::<HEADER>().ok_or_else(cut_off)?;
            let length = number(header).ok_or_else(cut_off)? as usize;
            let [kind, flags] = [4, 6].map(|at| i32::from(u16::from_ne_bytes([header[at], header[at + 1]])));
            let body = bytes.get(HEADER..length).ok_or_else(cut_off)?;
            self.is_interrupted |= flags & libc::NLM_F_DUMP_INTR != 0;
            if kind == libc::NLMSG_ERROR || kind == libc::NLMSG_DONE {
                self.is_complete = true;
                return match number(body).unwrap_or_default().cast_signed() {
                    0 => Ok(()),
                    code => Err(refusal(code.saturating_neg(), body)),
                };
            }
            self.messages.push(body.to_vec());
            bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        Ok(())
    }
}

/// The error in an `nlmsgerr`, which holds its number, the refused request, and perhaps an explanation. "No such device"
/// needs none, and keeps its number for callers that expect it.
fn refusal(code: i32, body: &[u8]) -> io::Error {
    let error = io::Error::from_raw_os_error(code);
    let request_length = body.get(4..).and_then(number).unwrap_or_default() as usize;
    let attributes = Attributes(body.get(4 + request_length.next_multiple_of(4)..).unwrap_or_default());
    match attributes.get(NLMSGERR_ATTR_MSG).filter(|_| code != libc::ENODEV) {
        Some(explanation) => io::Error::new(error.kind(), format!("{}: {error}", text(explanation))),
        None => error,
    }
}

/// The attributes behind a message's fixed header.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attributes<'a>(pub(super) &'a [u8]);

impl<'a> Attributes<'a> {
    /// The value of the first attribute of a kind.
    pub(super) fn get(self, wanted: u16) -> Option<&'a [u8]> {
        let mut rest = self.0;
        loop {
            let &[length_0, length_1, kind_0, kind_1] = rest.first_chunk::<4>()?;
            let length = usize::from(u16::from_ne_bytes([length_0, length_1]));
            let value = rest.get(4..length)?;
            if u16::from_ne_bytes([kind_0, kind_1]) & ATTRIBUTE_KIND == wanted {
                return Some(value);
            }
            rest = rest.get(length.next_multiple_of(4)..)?;
        }
    }
}

/// The 32-bit number that the bytes begin with.
pub(super) fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

pub(super) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// The kernel's number for the family of an address.
pub(super) fn family(address: IpAddr) -> u8 {
    (if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_padded_and_found_again() {
        let bytes = Request::new(16, 0, &[]).text(3, "eth0").number(4, 1420).emit();
        assert_eq!((bytes.len(), number(&bytes)), (36, Some(36)));
        let attributes = Attributes(&bytes[HEADER..]);
        assert_eq!(attributes.get(3).map(text).as_deref(), Some("eth0"));
        assert_eq!((attributes.get(4).and_then(number), attributes.get(5)), (Some(1420), None));
        assert_eq!(Attributes(&[0; 8]).get(1), None, "an attribute of length 0 ends the search");
    }

    #[test]
    fn refusal_has_the_kernels_explanation_and_a_short_message_is_an_error() {
        let refused = Request::new(24, 0, &[0; 12]).emit();
        let start = [&(-libc::EEXIST).to_ne_bytes()[..], &refused].concat();
        let bytes = Request::new(libc::NLMSG_ERROR as u16, 0, &start).text(NLMSGERR_ATTR_MSG, "Name is taken").emit();
        let error = Reply::default().handle_datagram(&bytes).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert!(error.to_string().starts_with("Name is taken: "), "{error}");
        for length in 1..bytes.len() {
            let error = Reply::default().handle_datagram(&bytes[..length]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
