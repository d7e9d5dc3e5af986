//! The body of the NAMES record: names of containers on the owner's host, with their addresses.
//!
//! A name is a single lower-case DNS label. Names of several labels have the same layout under the kind DOTTED_NAMES.
//! The reader must check that the record's signer owns an address before accepting it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::codec::{DecodeError, Reader, put_ip};
pub(crate) use crate::dns_label::MAX_DOMAIN_NAME_BYTES;
pub use crate::dns_label::{MAX_LABEL_BYTES, is_domain_name, is_label};
use crate::gossip::body::BodyError;
use crate::gossip::chunks::{self, ChunkLimits, ChunkPlacement};
use crate::gossip::document::ShardLimits;
use crate::gossip::record::{MAX_BODY_BYTES, RecordKind};

const VERSION: u8 = 1;
/// The maximum number of addresses per name in one record. A name with more is spread over several records.
pub(crate) const MAX_NAME_ADDRESSES: usize = 8;
/// The kinds of records that carry names. Both have the same capacity.
pub const NAME_KINDS: [RecordKind; 2] = [RecordKind::NAMES, RecordKind::DOTTED_NAMES];
const SHARDS: ShardLimits = ShardLimits::known(RecordKind::NAMES);
/// The most names in one record: what fits with the shortest entries.
const MAX_NAMES: usize = 200;

/// Names of containers with their addresses, the addresses ascending.
pub type ContainerNames = BTreeMap<String, Vec<IpAddr>>;

/// One chunk of a host's container names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NamesBody {
    /// The names in this chunk.
    pub names: ContainerNames,
}

impl NamesBody {
    /// The body's bytes.
    ///
    /// # Errors
    /// When it is too long, or a name or its addresses are not acceptable.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        self.encode_as(RecordKind::NAMES)
    }

    /// The same for one of [`NAME_KINDS`].
    ///
    /// # Errors
    /// As [`Self::encode`].
    pub fn encode_as(&self, kind: RecordKind) -> Result<Vec<u8>, BodyError> {
        let mut out = vec![VERSION, self.names.len().min(255) as u8];
        for (name, addresses) in &self.names {
            out.push(name.len().min(255) as u8);
            out.extend(name.bytes());
            out.push(addresses.len().min(255) as u8);
            addresses.iter().for_each(|address| put_ip(&mut out, *address));
        }
        if out.len() > MAX_BODY_BYTES {
            return Err(BodyError::TooLarge { bytes: out.len(), max: MAX_BODY_BYTES });
        }
        self.names.iter().try_for_each(|(name, addresses)| check_entry(kind, name, addresses))?;
        Ok(out)
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_as(RecordKind::NAMES, bytes)
    }

    /// The same for one of [`NAME_KINDS`].
    ///
    /// # Errors
    /// As [`Self::decode`].
    pub fn decode_as(kind: RecordKind, bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let version = reader.u8("names format")?;
        if version != VERSION {
            return Err(DecodeError::Version { what: "names", version });
        }
        let count = reader.count("names", MAX_NAMES)?;
        let mut names = ContainerNames::new();
        for _ in 0..count {
            let length = reader.count("container name", MAX_DOMAIN_NAME_BYTES)?;
            let name = String::from_utf8_lossy(reader.bytes("container name", length)?).into_owned();
            let addresses = reader.count("addresses of a name", MAX_NAME_ADDRESSES)?;
            let addresses: Vec<IpAddr> =
                (0..addresses).map(|_| reader.ip("address of a name")).collect::<Result<_, _>>()?;
            check_entry(kind, &name, &addresses)?;
            if names.last_key_value().is_some_and(|(last, _)| *last >= name) {
                return Err(DecodeError::Value { field: "container name" });
            }
            names.insert(name, addresses);
        }
        reader.finish()?;
        Ok(Self { names })
    }
}

/// Returns the kind of record that carries a name.
#[must_use]
pub fn kind_of(name: &str) -> RecordKind {
    if name.contains('.') { RecordKind::DOTTED_NAMES } else { RecordKind::NAMES }
}

fn check_entry(kind: RecordKind, name: &str, addresses: &[IpAddr]) -> Result<(), DecodeError> {
    let are_valid = (1..=MAX_NAME_ADDRESSES).contains(&addresses.len()) && addresses.is_sorted_by(|a, b| a < b);
    (is_domain_name(name) && kind_of(name) == kind && are_valid)
        .then_some(())
        .ok_or(DecodeError::Value { field: "container name" })
}

fn entry_len(name: &str, addresses: &[IpAddr]) -> usize {
    let address = |ip: &IpAddr| if ip.is_ipv4() { 5 } else { 17 };
    2 + name.len() + addresses.iter().map(address).sum::<usize>()
}

/// Splits a host's container names into chunks.
pub fn place(mut previous: Vec<NamesBody>, desired: &ContainerNames) -> ChunkPlacement<NamesBody> {
    let limits = ChunkLimits { bytes: MAX_BODY_BYTES - 2, entries: MAX_NAMES, pieces: SHARDS };
    let (mut first, mut further) = (Cow::Borrowed(desired), Vec::new());
    for (name, addresses) in desired.iter().filter(|(_, all)| !(1..=MAX_NAME_ADDRESSES).contains(&all.len())) {
        let mut parts = addresses.chunks(MAX_NAME_ADDRESSES).map(<[IpAddr]>::to_vec);
        first.to_mut().remove(name);
        first.to_mut().extend(parts.next().map(|part| (name.clone(), part)));
        for part in parts {
            // Taken out, so that it is not mistaken for a changed first part.
            let previous_index = previous.iter().position(|chunk| chunk.names.get(name) == Some(&part));
            if let Some(at) = previous_index {
                previous[at].names.remove(name);
            }
            further.push((name, part, previous_index));
        }
    }
    let before = previous.into_iter().map(|chunk| chunk.names);
    let ChunkPlacement { mut pieces, mut left_out } =
        chunks::place(before, &first, limits, |name, addresses| entry_len(name, addresses));
    for &(name, ref addresses, previous_index) in &further {
        let fits = |chunk: &ContainerNames| {
            let used: usize = chunk.iter().map(|(name, addresses)| entry_len(name, addresses)).sum();
            let has_space = used + entry_len(name, addresses) <= limits.bytes && chunk.len() < limits.entries;
            has_space && !chunk.contains_key(name)
        };
        let previous_index = previous_index.filter(|at| pieces.get(*at).is_some_and(fits));
        let at = previous_index.or_else(|| pieces.iter().position(fits)).unwrap_or(pieces.len());
        if at == pieces.len() && at < SHARDS.in_all {
            pieces.push(ContainerNames::new());
        }
        match pieces.get_mut(at) {
            Some(chunk) => drop(chunk.insert(name.clone(), addresses.clone())),
            None => left_out += 1,
        }
    }
    ChunkPlacement { pieces, left_out }.map(|names| NamesBody { names })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(previous: &[NamesBody], desired: &ContainerNames) -> Vec<NamesBody> {
        super::place(previous.to_vec(), desired).pieces
    }
    use proptest::prelude::*;

    fn names(count: u16) -> ContainerNames {
        let ip = |n: u16| IpAddr::from([10, 42, (n >> 8) as u8, n as u8]);
        (0..count).map(|n| (format!("container-{n}"), vec![ip(n)])).collect()
    }

    fn all(chunks: &[NamesBody]) -> ContainerNames {
        chunks.iter().flat_map(|chunk| chunk.names.clone()).collect()
    }

    #[test]
    fn labels_are_those_of_host_names_in_lower_case() {
        for good in ["a", "web", "web-1", "web_1", "0db", &"x".repeat(63)] {
            assert!(is_label(good), "{good}");
        }
        for bad in ["", "-a", "a-", "_a", "Web", "a.b", "a b", "ü", &"x".repeat(64)] {
            assert!(!is_label(bad), "{bad}");
        }
    }

    #[test]
    fn one_change_touches_one_piece_and_pieces_fit_their_records() {
        let before = place(&[], &names(150));
        assert!(before.len() > 1 && all(&before) == names(150));
        assert!(before.iter().all(|chunk| chunk.encode().is_ok()));
        let mut desired = names(150);
        desired.remove("container-77");
        desired.insert("another".into(), vec!["fd42::1".parse().unwrap()]);
        let after = place(&before, &desired);
        assert_eq!(all(&after), desired);
        let changed = before.iter().zip(&after).filter(|(old, new)| old != new).count();
        assert!(changed <= 2, "{changed} of {} pieces changed", before.len());
        assert!(all(&place(&after, &ContainerNames::new())).is_empty());
    }

    #[test]
    fn name_of_many_containers_stands_in_several_pieces_and_stays_there() {
        let many = |count: u8| (0..count).map(|last| IpAddr::from([10, 42, 7, last])).collect::<Vec<_>>();
        let mut desired = names(100);
        desired.insert("db".into(), many(20));
        let gathered = |chunks: &[NamesBody]| {
            let mut found: Vec<IpAddr> =
                chunks.iter().filter_map(|chunk| chunk.names.get("db")).flatten().copied().collect();
            found.sort_unstable();
            found
        };
        let before = place(&[], &desired);
        assert_eq!(gathered(&before), many(20));
        assert!(before.iter().all(|chunk| chunk.encode().is_ok()));
        assert_eq!(place(&before, &desired), before, "nothing moves without a cause");
        desired.insert("db".into(), many(3));
        assert_eq!(gathered(&place(&before, &desired)), many(3));
    }

    proptest! {
        #[test]
        fn decoded_body_encodes_to_the_same_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(body) = NamesBody::decode(&bytes) {
                prop_assert_eq!(body.encode().unwrap(), bytes);
            }
        }

        #[test]
        fn body_survives_being_written(count in 0u16..20, six in any::<bool>()) {
            let mut names = names(count);
            if six {
                names.insert("six".into(), vec!["10.1.2.3".parse().unwrap(), "fd42::9".parse().unwrap()]);
            }
            let body = NamesBody { names };
            let bytes = body.encode().unwrap();
            prop_assert_eq!(NamesBody::decode(&bytes).unwrap(), body);
            for cut in 0..bytes.len() {
                prop_assert!(NamesBody::decode(&bytes[..cut]).is_err());
            }
        }
    }

    #[test]
    fn name_with_dots_travels_only_under_its_own_kind() {
        let longest = [63, 63, 63, 61].map(|length| "a".repeat(length)).join(".");
        let body = NamesBody { names: [(longest, vec![IpAddr::from([10, 42, 1, 4])])].into() };
        let bytes = body.encode_as(RecordKind::DOTTED_NAMES).unwrap();

        assert!(body.encode().is_err() && NamesBody::decode(&bytes).is_err());
        assert_eq!(NamesBody::decode_as(RecordKind::DOTTED_NAMES, &bytes), Ok(body));
    }
}
