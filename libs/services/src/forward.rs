//! The parts of a DNS message that a forwarder needs to understand.

use domain::base::Message;
use domain::base::name::ToLabelIter as _;

/// A question as it is compared: name in lower case, type and class, in wire form.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DnsQuestion(Vec<u8>);

impl DnsQuestion {
    /// Whether the name is a single label.
    #[must_use]
    pub fn is_bare(&self) -> bool {
        self.0.first().is_some_and(|length| *length > 0 && self.0.get(usize::from(*length) + 1) == Some(&0))
    }

    /// Returns a query for the IPv4 address of the name's first label in a domain, which may be empty.
    #[must_use]
    pub fn searched_in(&self, domain: &str) -> Option<Vec<u8>> {
        let first = self.0.get(1..=usize::from(*self.0.first()?))?;
        query_of(0, [first].into_iter().chain(domain.split('.').map(str::as_bytes)), A)
    }

    /// Whether the name is a domain, or lies below it.
    #[must_use]
    pub fn is_within(&self, domain: &str) -> bool {
        let mut labels = self.labels();
        domain
            .rsplit('.')
            .all(|expected| labels.pop().is_some_and(|label| label.eq_ignore_ascii_case(expected.as_bytes())))
    }

    /// The name without its final dot. An odd byte, such as a dot inside a label, becomes `?`.
    #[must_use]
    pub fn name(&self) -> String {
        let plain =
            |byte: &u8| if byte.is_ascii_alphanumeric() || b"-_".contains(byte) { char::from(*byte) } else { '?' };
        Vec::from_iter(self.labels().into_iter().map(|label| String::from_iter(label.iter().map(plain)))).join(".")
    }

    /// The type of record that it asks for.
    #[must_use]
    pub fn record_type(&self) -> u16 {
        self.0.last_chunk().map_or(0, |&[high, low, _, _]| u16::from_be_bytes([high, low]))
    }

    fn labels(&self) -> Vec<&[u8]> {
        let (mut labels, mut rest) = (Vec::new(), self.0.as_slice());
        while let Some((label, behind)) =
            rest.split_first().and_then(|(length, rest)| rest.split_at_checked((*length).into()))
            && !label.is_empty()
        {
            labels.push(label);
            rest = behind;
        }
        labels
    }
}

/// Returns a query for a name's IPv4 addresses, or else those of IPv6.
#[must_use]
pub fn address_query(id: u16, name: &str, is_ipv4: bool) -> Option<Vec<u8>> {
    query_of(id, name.split('.').map(str::as_bytes), if is_ipv4 { A } else { AAAA })
}

fn query_of<'a>(id: u16, labels: impl Iterator<Item = &'a [u8]>, record_type: u8) -> Option<Vec<u8>> {
    let mut query = with_id(&[0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], id);
    for label in labels.filter(|label| !label.is_empty()) {
        query.push(u8::try_from(label.len()).ok()?);
        query.extend(label);
    }
    query.extend([0, 0, record_type, 0, 1]);
    Some(query)
}

/// The types of address records.
const A: u8 = 1;
const AAAA: u8 = 28;
/// The length of a message's header, in bytes (RFC 1035, section 4.1.1).
const HEADER_BYTES: usize = 12;
/// The bits that make a length byte a pointer (RFC 1035, section 4.1.4).
const POINTER: u8 = 0xc0;

/// The id and the question of a query or answer with exactly one question. The name must be uncompressed: a pointer
/// could only refer to the header, which changes in transit.
#[must_use]
pub fn question(bytes: &[u8]) -> Option<(u16, DnsQuestion)> {
    if !is_spelled_out(bytes.get(HEADER_BYTES..)?) {
        return None;
    }
    let message = Message::from_slice(bytes).ok()?;
    let question = message.sole_question().ok()?;
    let mut text = Vec::with_capacity(64);
    for label in question.qname().iter_labels() {
        text.push(label.len() as u8);
        text.extend(label.as_slice().iter().map(u8::to_ascii_lowercase));
    }
    text.extend(question.qtype().to_int().to_be_bytes());
    text.extend(question.qclass().to_int().to_be_bytes());
    Some((message.header().id(), DnsQuestion(text)))
}

/// Whether a name that begins here has no pointer.
fn is_spelled_out(mut rest: &[u8]) -> bool {
    while let Some((length, behind)) = rest.split_first() {
        match *length {
            0 => return true,
            length if length & POINTER != 0 => return false,
            length => rest = behind.get(usize::from(length)..).unwrap_or_default(),
        }
    }
    false
}

/// Whether these bytes answer a question that was asked under an id.
#[must_use]
pub fn is_answer(bytes: &[u8], id: u16, asked: &DnsQuestion) -> bool {
    let is_response = Message::from_slice(bytes).is_ok_and(|message| message.header().qr());
    is_response && question(bytes).is_some_and(|(found, question)| found == id && question == *asked)
}

/// The same message under another id.
#[must_use]
pub fn with_id(bytes: &[u8], id: u16) -> Vec<u8> {
    let mut copy = bytes.to_vec();
    if let Some(place) = copy.first_chunk_mut() {
        *place = id.to_be_bytes();
    }
    copy
}

/// The same query with randomised letter case in its name. A server echoes the name as it was sent, so a forger has to
/// guess the case too (draft-vixie-dnsext-dns0x20). Each bit of `dice` decides one letter.
#[must_use]
pub fn with_case(query: &[u8], dice: &[u8; NAME_BITS_BYTES]) -> Vec<u8> {
    let mut copy = query.to_vec();
    for (number, byte) in letters(&mut copy).enumerate() {
        if dice[number / 8 % NAME_BITS_BYTES] >> (number % 8) & 1 == 1 {
            *byte ^= b' ';
        }
    }
    copy
}

/// Bytes with one bit for each letter that a name can have.
pub const NAME_BITS_BYTES: usize = 32;

/// Whether two messages about one question spell its name alike.
#[must_use]
pub fn is_spelled_alike(one: &[u8], other: &[u8]) -> bool {
    let name = |bytes: &[u8]| name_end(bytes).and_then(|end| bytes.get(HEADER_BYTES..end).map(<[u8]>::to_vec));
    name(one).is_some_and(|name_of_one| Some(name_of_one) == name(other))
}

/// Rewrites an answer with the client's id and the client's spelling of the name. Labels that the server copied from
/// the question to other places, such as a record's owner, are respelled too, because some programs compare them
/// case-sensitively.
#[must_use]
pub fn as_asked(answer: &[u8], query: &[u8]) -> Vec<u8> {
    let mut copy = answer.to_vec();
    if let (Some(end), Some(same)) = (name_end(query), name_end(answer))
        && end == same
    {
        let mut spellings = Vec::new();
        let mut at = HEADER_BYTES;
        while let Some(length) = query.get(at).map(|length| usize::from(*length)).filter(|length| *length != 0) {
            let label = at + 1..at + 1 + length;
            if let (Some(sent), Some(own)) = (answer.get(label.clone()), query.get(label.clone()))
                && sent != own
                && sent.eq_ignore_ascii_case(own)
            {
                spellings.push((sent, own));
            }
            at = label.end;
        }
        copy[HEADER_BYTES..end].copy_from_slice(&query[HEADER_BYTES..end]);
        // The records start after the question's type and class.
        if !spellings.is_empty() && answer.get(4..6) == Some(&[0, 1]) {
            let _ = spell_records(&mut copy, end + 4, &spellings);
        }
    }
    match query.first_chunk::<2>() {
        Some(id) => with_id(&copy, u16::from_be_bytes(*id)),
        None => copy,
    }
}

/// Restores the client's letter case in the names of all records; `None` if the message is truncated.
fn spell_records(message: &mut [u8], mut at: usize, spellings: &[(&[u8], &[u8])]) -> Option<()> {
    let count =
        |message: &[u8], at: usize| Some(usize::from(u16::from_be_bytes([*message.get(at)?, *message.get(at + 1)?])));
    let records = count(message, 6)? + count(message, 8)? + count(message, 10)?;
    for _ in 0..records {
        at = spell_name(message, at, spellings)?;
        let (kind, length) = (count(message, at)?, count(message, at + 8)?);
        let data = at + 10;
        at = data + length;
        // Where names begin in the data (RFC 1035, section 3.3, RFC 2782, RFC 6672).
        let name = match kind {
            // NS, CNAME, SOA, PTR, DNAME.
            2 | 5 | 6 | 12 | 39 => data,
            // MX.
            15 => data + 2,
            // SRV.
            33 => data + 6,
            _ => continue,
        };
        let end = spell_name(message.get_mut(..at)?, name, spellings)?;
        if kind == 6 {
            spell_name(message.get_mut(..at)?, end, spellings)?;
        }
    }
    Some(())
}

/// Restores the letter case of a name's uncompressed labels, and returns the offset after the name.
fn spell_name(message: &mut [u8], mut at: usize, spellings: &[(&[u8], &[u8])]) -> Option<usize> {
    loop {
        let length = *message.get(at)?;
        match length {
            0 => return Some(at + 1),
            length if length & POINTER != 0 => return Some(at + 2),
            length => {
                let end = at + 1 + usize::from(length);
                let label = message.get_mut(at + 1..end)?;
                if let Some((_, own)) = spellings.iter().find(|(sent, _)| *sent == label) {
                    label.copy_from_slice(own);
                }
                at = end;
            }
        }
    }
}

/// The parts of a query that determine its answer: everything but the id and the spelling of the name.
#[must_use]
pub fn query_key(query: &[u8]) -> Vec<u8> {
    let mut copy = with_id(query, 0);
    letters(&mut copy).for_each(|byte| byte.make_ascii_lowercase());
    copy
}

/// The letters of the question's name; none if it is compressed.
fn letters(message: &mut [u8]) -> impl Iterator<Item = &mut u8> {
    let end = name_end(message).unwrap_or(HEADER_BYTES).min(message.len());
    // A length byte is at most 63, which is not a letter.
    message.get_mut(HEADER_BYTES..end).unwrap_or_default().iter_mut().filter(|byte| byte.is_ascii_alphabetic())
}

/// Where the name of the first question ends.
fn name_end(message: &[u8]) -> Option<usize> {
    let mut at = HEADER_BYTES;
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            length if length & POINTER != 0 => return None,
            length => at += 1 + usize::from(length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03wWw\x05x-7yz\x03org\x00\x00\x01\x00\x01";

    #[test]
    fn case_is_thrown_for_letters_alone_and_the_question_stays() {
        let all = with_case(QUERY, &[0xff; NAME_BITS_BYTES]);
        assert_eq!(&all[13..16], b"WwW");
        assert_eq!(&all[17..22], b"X-7YZ");
        assert_eq!((all[12], &all[26..]), (3, &QUERY[26..]));
        assert_eq!(question(&all), question(QUERY));
        assert!(!is_spelled_alike(&all, QUERY) && is_spelled_alike(&all, &with_id(&all, 7)));
        assert_eq!(with_case(QUERY, &[0; NAME_BITS_BYTES]), QUERY);
        assert_eq!(with_case(&all, &[0xff; NAME_BITS_BYTES]), QUERY);
    }

    #[test]
    fn answer_goes_back_as_it_was_asked() {
        let all = with_case(&with_id(QUERY, 99), &[0xff; NAME_BITS_BYTES]);
        assert_eq!(as_asked(&all, QUERY), QUERY);
        assert_eq!(query_key(&all), query_key(QUERY));
        let other = [QUERY, &[0][..]].concat();
        assert_ne!(query_key(&other), query_key(QUERY));
    }

    #[test]
    fn names_that_a_server_copied_come_back_as_they_were_asked_for() {
        // Spelled out as CoreDNS does, with an alias below the same name, and an address of the alias.
        let record = |owner: &[u8], kind: u8, data: &[u8]| {
            [owner, &[0, kind, 0, 1, 0, 0, 0, 9, 0, data.len() as u8], data].concat()
        };
        let answer = |name: &[u8], alias: &[u8]| {
            let mut head = [&b"\x12\x34\x81\x80\x00\x01\x00\x02\x00\x01\x00\x00"[..], name, &[0, 1, 0, 1]].concat();
            head.extend(record(name, 5, alias));
            head.extend(record(alias, 1, b"\x03ABC"));
            // A pointer to the question, and names that are the zone's own.
            head.extend(record(b"\xc0\x0c", 6, &[b"\x02NS\xc0\x0c", b"\x04Host\x00".as_slice(), &[0; 20]].concat()));
            head
        };
        let asked = answer(b"\x02ok\x04test\x00", b"\x01a\x04test\x00");
        let sent = answer(b"\x02oK\x04teST\x00", b"\x01a\x04teST\x00");
        assert_eq!(as_asked(&sent, &asked), asked);
        for end in 0..sent.len() {
            assert_eq!(as_asked(&sent[..end], &asked).len(), end);
        }
    }

    #[test]
    fn messages_cut_anywhere_and_pointers_are_left_alone() {
        for end in 0..QUERY.len() {
            let cut = &QUERY[..end];
            assert_eq!(with_case(cut, &[0xff; NAME_BITS_BYTES]).len(), end);
            assert_eq!(query_key(cut).len(), end);
            assert!(end >= 26 || !is_spelled_alike(cut, cut), "{end}");
        }
        let pointed = [&QUERY[..12], b"\xc0\x0c\x00\x01\x00\x01"].concat();
        assert_eq!(with_case(&pointed, &[0xff; NAME_BITS_BYTES]), pointed);
        assert_eq!(as_asked(&pointed, QUERY)[2..], pointed[2..]);
    }
}
