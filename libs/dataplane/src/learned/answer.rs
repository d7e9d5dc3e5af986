//! Reads a DNS response's answer for the name in its question (RFC 1034, section 3.6.2; RFC 1035, section 4.1).
//!
//! Only the answer section counts, and in it only the chain of CNAME records from the question to its addresses.

use std::net::IpAddr;

use domain::base::Message;
use domain::base::iana::{Class, Opcode, Rtype};
use domain::base::name::{ParsedName, ToLabelIter as _};
use domain::rdata::{A, Aaaa, Cname};

/// The longest chain that is followed. Resolvers give up at about a dozen.
const MAX_ALIASES: usize = 16;
/// The most records that are read of one answer.
pub(super) const MAX_RECORDS: usize = 512;
/// The cap on TTLs, in seconds: a day, as in most resolvers.
const MAX_TTL: u32 = 86_400;
/// The longest name, in bytes of text without a final dot.
const MAX_NAME_BYTES: usize = 253;

/// Names that all lead to the same addresses. TTLs are in seconds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ParsedAnswer {
    /// The question's name and those in its chain, each with the lowest TTL of the CNAME records after it.
    pub(super) names: Vec<(String, u32)>,
    /// The question's name.
    pub(super) asked: Option<String>,
    pub(super) addresses: Vec<(IpAddr, u32)>,
    /// The longest TTL of a CNAME record.
    pub(super) alias_ttl: u32,
}

type DnsName<'a> = ParsedName<&'a [u8]>;

impl ParsedAnswer {
    /// Parses a successful response to one question. A truncated message yields its complete records.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let message = Message::from_slice(bytes).ok()?;
        let (header, question) = (message.header(), message.sole_question().ok()?);
        if !header.qr() || header.opcode() != Opcode::QUERY || !message.no_error() || question.qclass() != Class::IN {
            return None;
        }
        let (mut aliases, mut addresses) = (Vec::new(), Vec::new());
        let records = message.answer().ok()?.map_while(Result::ok).take(MAX_RECORDS);
        for record in records.filter(|record| record.class() == Class::IN) {
            let ttl = checked_ttl(record.ttl().as_secs());
            match record.rtype() {
                Rtype::CNAME => {
                    let (owner, alias) = record.into_record::<Cname<DnsName<'_>>>().ok()??.into_owner_and_data();
                    aliases.push((owner, alias.into_cname(), ttl));
                }
                Rtype::A => {
                    let (owner, data) = record.into_record::<A>().ok()??.into_owner_and_data();
                    addresses.push((owner, IpAddr::V4(data.addr()), ttl));
                }
                Rtype::AAAA => {
                    let (owner, data) = record.into_record::<Aaaa>().ok()??.into_owner_and_data();
                    // A client reaches an IPv4-mapped address over IPv4.
                    addresses.push((owner, data.addr().to_canonical(), ttl));
                }
                _ => {}
            }
        }
        let mut last = question.into_qname();
        let asked = text(&last);
        let mut names = Vec::from_iter(asked.clone().map(|name| (name, MAX_TTL)));
        for _ in 0..=MAX_ALIASES {
            let Some((_, target, ttl)) = aliases.iter().find(|(owner, ..)| *owner == last) else {
                let own = addresses.iter().filter(|(owner, ..)| *owner == last);
                let addresses = own.map(|(_, address, ttl)| (*address, *ttl)).collect();
                return Some(Self {
                    names,
                    asked,
                    addresses,
                    alias_ttl: aliases.iter().map(|it| it.2).max().unwrap_or(0),
                });
            };
            names.iter_mut().for_each(|(_, lowest)| *lowest = (*lowest).min(*ttl));
            last = *target;
            names.extend(text(&last).map(|name| (name, MAX_TTL)));
        }
        None
    }
}

/// Whether a text is a name in the form that the table keeps.
pub(super) fn is_name(text: &str) -> bool {
    let is_lower_case = !text.bytes().any(|byte| byte.is_ascii_uppercase());
    text.len() <= MAX_NAME_BYTES && is_lower_case && text.split('.').all(|label| is_label(label.as_bytes()))
}

/// Whether a label is acceptable. A dot inside it would be mistaken for a separator.
fn is_label(label: &[u8]) -> bool {
    !label.is_empty() && label.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'.')
}

/// A name in lower case and without the final dot, if it can be written without escapes.
fn text(name: &DnsName<'_>) -> Option<String> {
    let mut text = String::with_capacity(name.compose_len().into());
    for label in name.iter_labels().filter(|label| !label.is_root()) {
        if !is_label(label.as_slice()) {
            return None;
        }
        text.extend(label.as_slice().iter().map(|byte| char::from(byte.to_ascii_lowercase())));
        text.push('.');
    }
    text.pop().map(|_| text)
}

/// A TTL with its highest bit set counts as zero (RFC 2181, section 8).
fn checked_ttl(ttl: u32) -> u32 {
    if ttl >> 31 == 1 { 0 } else { ttl.min(MAX_TTL) }
}
