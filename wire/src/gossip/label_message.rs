//! The messages in which a member asks another for the labels of single addresses, and is notified when they change.
//!
//! They go directly between the two members and are never passed on, so the sealed channel is all the proof they need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::envelope::MAX_MESSAGE_BYTES;
use super::identities::{LabelSet, address_len, labels, labels_len, put_labels};
use crate::codec::{DecodeError, Reader, put_ip};

/// The most addresses in one message: as many IPv6 addresses as fit.
pub const MAX_ADDRESSES: usize = 64;
/// The bytes of an update before its entries: message kind, label message kind, version and count.
const UPDATE_HEAD_BYTES: usize = 11;

/// A message about the labels of single addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LabelMessage {
    /// Subscribes to the labels of these addresses.
    Request(BTreeSet<IpAddr>),
    /// Subscribes to the addresses that carry all these labels.
    Search(LabelSet),
    /// The labels of some of the sender's addresses.
    Update {
        /// Goes up with every change to the sender's labels in this run.
        version: u64,
        /// `None` for an address whose labels are not known, which also ends the subscription.
        entries: BTreeMap<IpAddr, Option<LabelSet>>,
    },
    /// Acknowledges an update.
    Ack {
        /// The update's version.
        version: u64,
        /// The update's addresses.
        addresses: BTreeSet<IpAddr>,
    },
}

impl LabelMessage {
    /// Packs entries into as few updates as fit a datagram each.
    pub fn updates(version: u64, entries: impl IntoIterator<Item = (IpAddr, Option<LabelSet>)>) -> Vec<Self> {
        let mut parts: Vec<BTreeMap<IpAddr, Option<LabelSet>>> = Vec::new();
        let mut space_left = 0;
        for (address, labels) in entries {
            let len = address_len(&address) + 1 + labels.as_ref().map_or(0, |labels| 1 + labels_len(labels));
            match parts.last_mut().filter(|part| len <= space_left && part.len() < MAX_ADDRESSES) {
                Some(part) => drop(part.insert(address, labels)),
                None => {
                    parts.push(BTreeMap::from([(address, labels)]));
                    space_left = MAX_MESSAGE_BYTES - UPDATE_HEAD_BYTES;
                }
            }
            space_left = space_left.saturating_sub(len);
        }
        parts.into_iter().map(|entries| Self::Update { version, entries }).collect()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Request(addresses) => {
                out.push(1);
                put_addresses(out, addresses);
            }
            Self::Search(labels) => {
                out.push(2);
                put_labels(out, labels);
            }
            Self::Update { version, entries } => {
                out.push(3);
                out.extend_from_slice(&version.to_be_bytes());
                out.push(entries.len().min(255) as u8);
                for (address, labels) in entries {
                    put_ip(out, *address);
                    out.push(labels.is_some().into());
                    labels.iter().for_each(|labels| put_labels(out, labels));
                }
            }
            Self::Ack { version, addresses } => {
                out.push(4);
                out.extend_from_slice(&version.to_be_bytes());
                put_addresses(out, addresses);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let known = |reader: &mut Reader<'_>| match reader.u8("whether labels are known")? {
            0 => Ok(None),
            1 => labels(reader).map(Some),
            _ => Err(DecodeError::Value { field: "whether labels are known" }),
        };
        match reader.u8("label message kind")? {
            1 => addresses(reader).map(Self::Request),
            2 => labels(reader).map(Self::Search),
            3 => Ok(Self::Update { version: reader.u64("labels version")?, entries: by_address(reader, known)? }),
            4 => Ok(Self::Ack { version: reader.u64("labels version")?, addresses: addresses(reader)? }),
            _ => Err(DecodeError::Value { field: "label message kind" }),
        }
    }
}

pub(super) fn addresses(reader: &mut Reader<'_>) -> Result<BTreeSet<IpAddr>, DecodeError> {
    Ok(by_address(reader, |_| Ok(()))?.into_keys().collect())
}

pub(super) fn put_addresses(out: &mut Vec<u8>, addresses: &BTreeSet<IpAddr>) {
    out.push(addresses.len().min(255) as u8);
    addresses.iter().for_each(|address| put_ip(out, *address));
}

/// Reads a count and that many ascending addresses, each followed by its value.
fn by_address<T>(
    reader: &mut Reader<'_>,
    value: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<BTreeMap<IpAddr, T>, DecodeError> {
    let mut entries = BTreeMap::new();
    for _ in 0..reader.count("labelled addresses", MAX_ADDRESSES)? {
        let address = reader.ip("labelled address")?;
        if entries.last_key_value().is_some_and(|(last, _)| *last >= address) {
            return Err(DecodeError::Value { field: "labelled address" });
        }
        entries.insert(address, value(reader)?);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::GossipMessage;

    fn address(number: u16) -> IpAddr {
        IpAddr::from([0xfd42, 0, 0, 0, 0, 0, 0, number])
    }

    fn assert_fits_and_comes_back(message: LabelMessage) {
        let (message, mut bytes) = (GossipMessage::Labels(message), Vec::new());
        message.encode(&mut bytes);
        assert!(bytes.len() <= MAX_MESSAGE_BYTES, "{} bytes", bytes.len());
        assert_eq!(GossipMessage::decode(&bytes), Ok(message));
        assert!((0..bytes.len()).all(|length| GossipMessage::decode(&bytes[..length]).is_err()));
    }

    #[test]
    fn largest_messages_fit_a_datagram_and_come_back() {
        let addresses: BTreeSet<IpAddr> = (0..MAX_ADDRESSES as u16).map(address).collect();
        assert_fits_and_comes_back(LabelMessage::Request(addresses.clone()));
        assert_fits_and_comes_back(LabelMessage::Ack { version: u64::MAX, addresses });
        assert_fits_and_comes_back(LabelMessage::Search([("role".to_owned(), "web".to_owned())].into()));
    }

    #[test]
    fn updates_of_any_size_lose_no_entry() {
        for count in 0..8 {
            let labels: LabelSet = (0..count).map(|key| (format!("k{key}"), "v".repeat(63))).collect();
            let all: BTreeMap<_, _> = (0..200).map(|at| (address(at), (at % 3 > 0).then(|| labels.clone()))).collect();
            let mut found = BTreeMap::new();
            for update in LabelMessage::updates(7, all.clone()) {
                let LabelMessage::Update { version: 7, entries } = &update else { panic!("{update:?}") };
                found.extend(entries.clone());
                assert_fits_and_comes_back(update);
            }
            assert_eq!(found, all);
        }
    }
}
