//! The body of the IDENTITIES record: the labels of the containers on the owner's host, by address.
//! Despite its name, the record has nothing to do with a host's identity key.
//!
//! Every container is listed, even one without labels: a missing address means that its labels are not known yet, not
//! that it has none. Addresses with the same labels are grouped. The reader must check that the record's signer owns an
//! address before accepting it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::codec::{DecodeError, Reader, put_ip, put_name};
use crate::gossip::body::BodyError;
use crate::gossip::chunks::ChunkPlacement;
use crate::gossip::document::ShardLimits;
use crate::gossip::record::{MAX_BODY_BYTES, RecordKind};
pub use crate::policy::{LabelSet, MAX_LABELS, MAX_LABELS_BYTES};
use crate::policy::{MAX_NAME_BYTES, is_label};

const VERSION: u8 = 1;
/// The most labels of one container in a record, and their size. Further labels travel in a document.
const RECORD_LABEL_LIMITS: (usize, usize) = (16, 512);
const SHARDS: ShardLimits = ShardLimits::known(RecordKind::IDENTITIES);
/// The most groups in one record: what fits with the shortest entries.
const MAX_GROUPS: usize = 128;
/// The most addresses of one group.
const MAX_ADDRESSES: usize = 255;

/// The labels of containers, by address.
pub type LabelsByAddress = BTreeMap<IpAddr, LabelSet>;

/// Why labels are not acceptable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// A key or value is too long or contains invalid characters.
    #[error(
        "`{0}` is not a label: key and value have letters, digits, `.`, `_`, `-` and `/`, begin with a letter or digit, and \
         have at most 63 characters each"
    )]
    Word(String),
    /// There are too many.
    #[error("{0} labels; an endpoint has at most {MAX_LABELS}")]
    TooMany(usize),
    /// Their combined size is too large.
    #[error("the labels take {0} bytes; the limit per endpoint is {MAX_LABELS_BYTES}")]
    TooLong(usize),
}

/// Checks the labels of one container.
///
/// # Errors
/// When a key or value is invalid, or the labels are too many or too long.
pub fn check_labels(labels: &LabelSet) -> Result<(), LabelError> {
    for (key, value) in labels {
        if !is_label(key) || !is_label(value) {
            let shown = |text: &str| text.chars().take(64).flat_map(char::escape_debug).collect::<String>();
            return Err(LabelError::Word(format!("{}={}", shown(key), shown(value))));
        }
    }
    if labels.len() > MAX_LABELS {
        return Err(LabelError::TooMany(labels.len()));
    }
    match labels_len(labels) {
        len if len > MAX_LABELS_BYTES => Err(LabelError::TooLong(len)),
        _ => Ok(()),
    }
}

/// Whether a record or a message can carry all these labels of one container.
#[must_use]
pub fn fits_record(labels: &LabelSet) -> bool {
    labels.len() <= RECORD_LABEL_LIMITS.0 && labels_len(labels) <= RECORD_LABEL_LIMITS.1
}

pub(super) fn labels_len(labels: &LabelSet) -> usize {
    labels.iter().map(|(key, value)| 2 + key.len() + value.len()).sum()
}

/// One chunk of a host's container labels.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IdentitiesBody {
    /// Addresses grouped by their labels, in ascending order.
    groups: BTreeMap<LabelSet, BTreeSet<IpAddr>>,
}

impl IdentitiesBody {
    /// Every address in this chunk with its labels.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, &LabelSet)> {
        self.groups.iter().flat_map(|(labels, addresses)| addresses.iter().map(move |address| (*address, labels)))
    }

    /// Addresses grouped by their labels.
    pub fn groups(&self) -> impl Iterator<Item = (&LabelSet, &BTreeSet<IpAddr>)> {
        self.groups.iter()
    }

    /// Whether this chunk is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Whether the address is in this chunk.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.groups.values().any(|addresses| addresses.contains(&address))
    }

    /// The body's bytes.
    ///
    /// # Errors
    /// When it is too long, or labels are not acceptable.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        let mut out = vec![VERSION, self.groups.len().min(255) as u8];
        for (labels, addresses) in &self.groups {
            put_labels(&mut out, labels);
            out.push(addresses.len().min(255) as u8);
            addresses.iter().for_each(|address| put_ip(&mut out, *address));
        }
        if out.len() > MAX_BODY_BYTES {
            return Err(BodyError::TooLarge { bytes: out.len(), max: MAX_BODY_BYTES });
        }
        self.groups.keys().try_for_each(check_group)?;
        Ok(out)
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const NOT_CANONICAL: DecodeError = DecodeError::Value { field: "identities" };
        if bytes.len() > MAX_BODY_BYTES {
            return Err(DecodeError::TooLong { field: "identities", max: MAX_BODY_BYTES });
        }
        let mut reader = Reader::new(bytes);
        match reader.u8("identities format")? {
            VERSION => {}
            version => return Err(DecodeError::Version { what: "identities", version }),
        }
        let mut groups: BTreeMap<LabelSet, BTreeSet<IpAddr>> = BTreeMap::new();
        let mut all: BTreeSet<IpAddr> = BTreeSet::new();
        for _ in 0..reader.count("identity groups", MAX_GROUPS)? {
            let labels = labels(&mut reader)?;
            let mut addresses: BTreeSet<IpAddr> = BTreeSet::new();
            for _ in 0..reader.count("addresses of a group", MAX_ADDRESSES)? {
                let address = reader.ip("address of a container")?;
                if addresses.last().is_some_and(|last| *last >= address) || !all.insert(address) {
                    return Err(NOT_CANONICAL);
                }
                addresses.insert(address);
            }
            if addresses.is_empty() || groups.last_key_value().is_some_and(|(last, _)| *last >= labels) {
                return Err(NOT_CANONICAL);
            }
            groups.insert(labels, addresses);
        }
        reader.finish()?;
        Ok(Self { groups })
    }

    fn len(&self) -> usize {
        let group = |(labels, addresses): (&LabelSet, &BTreeSet<IpAddr>)| {
            2 + labels_len(labels) + addresses.iter().map(address_len).sum::<usize>()
        };
        2 + self.groups.iter().map(group).sum::<usize>()
    }

    fn has_space_for(&self, address: &IpAddr, labels: &LabelSet) -> bool {
        let (group, is_free) = match self.groups.get(labels) {
            Some(addresses) => (0, addresses.len() < MAX_ADDRESSES),
            None => (2 + labels_len(labels), self.groups.len() < MAX_GROUPS),
        };
        is_free && self.len() + group + address_len(address) <= MAX_BODY_BYTES
    }

    fn insert(&mut self, address: IpAddr, labels: &LabelSet) {
        match self.groups.get_mut(labels) {
            Some(addresses) => drop(addresses.insert(address)),
            None => drop(self.groups.insert(labels.clone(), BTreeSet::from([address]))),
        }
    }
}

pub(super) fn put_labels(out: &mut Vec<u8>, labels: &LabelSet) {
    out.push(labels.len().min(255) as u8);
    for (key, value) in labels {
        put_name(out, key);
        put_name(out, value);
    }
}

pub(super) fn labels(reader: &mut Reader<'_>) -> Result<LabelSet, DecodeError> {
    let mut labels = LabelSet::new();
    for _ in 0..reader.count("labels of a group", RECORD_LABEL_LIMITS.0)? {
        let key = reader.name("label key", MAX_NAME_BYTES)?;
        let value = reader.name("label value", MAX_NAME_BYTES)?;
        if labels.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(DecodeError::Value { field: "label key" });
        }
        labels.insert(key, value);
    }
    check_group(&labels)?;
    Ok(labels)
}

fn check_group(labels: &LabelSet) -> Result<(), DecodeError> {
    let is_valid = check_labels(labels).is_ok() && fits_record(labels);
    is_valid.then_some(()).ok_or(DecodeError::Value { field: "labels of a group" })
}

pub(super) fn address_len(address: &IpAddr) -> usize {
    if address.is_ipv4() { 5 } else { 17 }
}

/// Splits a host's container labels into chunks. Unchanged entries stay in their chunk, so a change affects few
/// records, unless they are in the document and a record has space again. All labels must [fit a record](fits_record).
pub fn place(previous: Vec<IdentitiesBody>, desired: &LabelsByAddress) -> ChunkPlacement<IdentitiesBody> {
    let mut left: Vec<_> = desired.iter().map(|(address, labels)| (*address, Some(labels))).collect();
    let mut previous_chunks: BTreeMap<IpAddr, usize> = BTreeMap::new();
    let mut pieces: Vec<IdentitiesBody> = Vec::with_capacity(previous.len());
    for (at, mut chunk) in previous.into_iter().take(SHARDS.in_all).enumerate() {
        let records = if at >= SHARDS.in_records { &mut pieces[..SHARDS.in_records] } else { &mut [] };
        let mut stays = |address: &IpAddr, labels: &LabelSet| {
            let Ok(entry) = left.binary_search_by_key(address, |(address, _)| *address) else { return false };
            if left[entry].1.take_if(|desired| *desired == labels).is_none() {
                previous_chunks.entry(*address).or_insert(at);
                return false;
            }
            let record = records.iter_mut().find(|record| record.has_space_for(address, labels));
            record.map(|record| record.insert(*address, labels)).is_none()
        };
        chunk.groups.retain(|labels, addresses| {
            addresses.retain(|address| stays(address, labels));
            !addresses.is_empty()
        });
        pieces.push(chunk);
    }
    let mut left_out = 0;
    for (address, labels) in left.into_iter().filter_map(|(address, labels)| Some((address, labels?))) {
        // Prefer its previous chunk, then one that already has its labels, then any with space.
        let previous_chunk = previous_chunks.get(&address).copied();
        let with_same_labels = pieces.iter().position(|chunk| chunk.groups.contains_key(labels));
        let at = previous_chunk.into_iter().chain(with_same_labels).chain(0..pieces.len());
        let at = at.into_iter().find(|at| pieces[*at].has_space_for(&address, labels));
        match at {
            Some(at) => pieces[at].insert(address, labels),
            None if pieces.len() < SHARDS.in_all => {
                let mut chunk = IdentitiesBody::default();
                chunk.insert(address, labels);
                pieces.push(chunk);
            }
            None => left_out += 1,
        }
    }
    ChunkPlacement { pieces, left_out }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn labels(list: &[(&str, &str)]) -> LabelSet {
        list.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn ip(n: u16) -> IpAddr {
        IpAddr::from([10, 42, (n >> 8) as u8, n as u8])
    }

    fn own(count: u16) -> LabelsByAddress {
        (0..count).map(|n| (ip(n), labels(&[("name", &format!("container-{n}")), ("role", "web")]))).collect()
    }

    fn all(chunks: &[IdentitiesBody]) -> LabelsByAddress {
        chunks.iter().flat_map(|chunk| chunk.iter().map(|(ip, labels)| (ip, labels.clone()))).collect()
    }

    #[test]
    fn labels_are_words_few_and_short() {
        assert_eq!(check_labels(&labels(&[("app.kubernetes.io/name", "web-1_a")])), Ok(()));
        assert_eq!(check_labels(&LabelSet::new()), Ok(()));
        for (key, value) in [("", "a"), ("a", ""), ("a b", "c"), ("-a", "b"), ("a", "b=c"), (&"k".repeat(64), "v")] {
            assert!(matches!(check_labels(&labels(&[(key, value)])), Err(LabelError::Word(_))), "{key}={value}");
        }
        let many = |count, value: &str| (100..100 + count).map(|n| (format!("{n:030}"), value.to_owned())).collect();
        let longest = "v".repeat(32);
        assert_eq!(check_labels(&many(128, &longest)), Ok(()));
        assert_eq!(check_labels(&many(129, "v")), Err(LabelError::TooMany(129)));
        assert_eq!(check_labels(&many(128, &(longest.clone() + "v"))), Err(LabelError::TooLong(128 * 65)));
        assert!(fits_record(&many(8, &longest)) && !fits_record(&many(9, &longest)));
    }

    #[test]
    fn one_label_or_byte_beyond_a_limit_does_not_fit() {
        // Each label counts 64 bytes, and the first one `extra` more.
        let sized = |count: usize, extra: usize| -> LabelSet {
            (0..count).map(|n| (format!("{n:030}"), "v".repeat(if n == 0 { 32 + extra } else { 32 }))).collect()
        };
        assert_eq!([0, 1].map(|extra| check_labels(&sized(128, extra))), [Ok(()), Err(LabelError::TooLong(8193))]);
        assert_eq!([0, 1].map(|extra| fits_record(&sized(8, extra))), [true, false]);
        let short = |count: u8| (0..count).map(|n| (format!("k{n}"), "v".to_owned())).collect();
        assert_eq!([16, 17].map(|count| fits_record(&short(count))), [true, false]);
        let is_valid =
            |(key, value): (usize, usize)| check_labels(&[("k".repeat(key), "v".repeat(value))].into()).is_ok();
        assert_eq!([(63, 63), (64, 63), (63, 64)].map(is_valid), [true, false, false]);
    }

    #[test]
    fn containers_without_labels_are_listed_and_take_little() {
        let desired: LabelsByAddress = (0..200).map(|n| (ip(n), LabelSet::new())).collect();
        let ChunkPlacement { pieces, left_out } = place(Vec::new(), &desired);
        assert_eq!((pieces.len(), left_out), (1, 0));
        assert_eq!(pieces[0].encode().unwrap().len(), pieces[0].len());
        assert_eq!(all(&pieces), desired);
        assert!(pieces[0].contains(ip(7)) && !pieces[0].contains(ip(777)));
    }

    #[test]
    fn one_change_touches_one_piece_and_pieces_fit_their_records() {
        let ChunkPlacement { pieces: before, .. } = place(Vec::new(), &own(150));
        assert!(before.len() > 1 && all(&before) == own(150));
        assert!(before.iter().all(|chunk| chunk.encode().is_ok()));
        let mut desired = own(150);
        desired.insert(ip(77), labels(&[("role", "db")]));
        let ChunkPlacement { pieces: after, .. } = place(before.clone(), &desired);
        assert_eq!(all(&after), desired);
        let changed = before.iter().zip(&after).filter(|(old, new)| old != new).count();
        assert_eq!((changed, before.len()), (1, after.len()));
        assert!(all(&place(after.clone(), &LabelsByAddress::new()).pieces).is_empty());
    }

    #[test]
    fn too_many_fill_the_pieces_and_the_rest_is_counted() {
        let large = |n: u16| (0..8).map(|at| (format!("{n:030}-{at}"), "v".repeat(30))).collect();
        let ChunkPlacement { pieces, left_out } = place(Vec::new(), &(0..1025).map(|n| (ip(n), large(n))).collect());
        assert_eq!((pieces.len(), left_out), (SHARDS.in_all, 1));
        assert!(pieces.iter().all(|chunk| chunk.encode().is_ok()));
    }

    #[test]
    fn what_no_host_would_write_is_refused() {
        type Group<'a> = (&'a [(&'a str, &'a str)], &'a [u16]);
        let body = |groups: &[Group<'_>]| {
            let mut out = vec![VERSION, groups.len() as u8];
            for (list, addresses) in groups {
                out.push(list.len() as u8);
                for (key, value) in *list {
                    put_name(&mut out, key);
                    put_name(&mut out, value);
                }
                out.push(addresses.len() as u8);
                addresses.iter().for_each(|n| put_ip(&mut out, ip(*n)));
            }
            IdentitiesBody::decode(&out).is_ok()
        };
        assert!(body(&[(&[], &[1, 2]), (&[("a", "b")], &[3])]));
        assert!(!body(&[(&[("a", "b")], &[3]), (&[], &[1])]), "groups out of order");
        assert!(!body(&[(&[("a", "b")], &[2, 1])]), "addresses out of order");
        assert!(!body(&[(&[], &[1]), (&[("a", "b")], &[1])]), "an address twice");
        assert!(!body(&[(&[("a", "b")], &[])]), "a group without addresses");
        assert!(!body(&[(&[("b", "b"), ("a", "b")], &[1])]), "keys out of order");
        assert!(!body(&[(&[("a", "b=c")], &[1])]), "a value that is none");
    }

    proptest! {
        #[test]
        fn decoded_body_encodes_to_the_same_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(body) = IdentitiesBody::decode(&bytes) {
                prop_assert_eq!(body.encode().unwrap(), bytes);
            }
        }

        #[test]
        fn body_survives_being_written(count in 0u16..20, six in any::<bool>()) {
            let mut desired = own(count);
            if six {
                desired.insert("fd42::9".parse().unwrap(), LabelSet::new());
            }
            let ChunkPlacement { pieces, .. } = place(Vec::new(), &desired);
            for chunk in &pieces {
                let bytes = chunk.encode().unwrap();
                prop_assert_eq!(bytes.len(), chunk.len());
                prop_assert_eq!(&IdentitiesBody::decode(&bytes).unwrap(), chunk);
                for cut in 0..bytes.len() {
                    prop_assert!(IdentitiesBody::decode(&bytes[..cut]).is_err());
                }
            }
            prop_assert_eq!(all(&pieces), desired);
        }
    }
}
