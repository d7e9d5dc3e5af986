//! Short-lived hosts: the label that marks their certificates, and the set of those that were removed.
//!
//! The set holds ranges of the serials at which hosts were admitted. It applies only to certificates with the label, so a range may span
//! all other serials, and its size depends on the hosts that remain and not on those that have gone.

use std::time::Duration;

use super::certificate::{Certificate, SerialNumber};
use crate::codec::{DecodeError, Reader};

/// The label of a short-lived host. Its value is the seconds of silence after which the host is removed.
pub const EPHEMERAL_LABEL: &str = "overlay.ephemeral";
/// The most ranges in one record. A record then is no longer than the first contact that it may answer.
pub(crate) const RANGES_PER_RECORD: usize = 32;
/// The first chunk of an issuer's shards that holds ranges. Its revocations fill at most 159.
pub const FIRST_RANGE_CHUNK: u8 = 192;

impl Certificate {
    /// The silence after which its host is removed, if that is short-lived.
    #[must_use]
    pub fn ephemeral_timeout(&self) -> Option<Duration> {
        self.labels.get(EPHEMERAL_LABEL)?.parse().ok().map(Duration::from_secs)
    }
}

/// A set of serials, as inclusive ranges that ascend and do not touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SerialRanges(Vec<(u64, u64)>);

impl SerialRanges {
    /// Whether this set says that a certificate's host was removed.
    #[must_use]
    pub fn removes(&self, certificate: &Certificate) -> bool {
        let admitted = certificate.admitted.0;
        self.has_range(admitted, admitted) && certificate.ephemeral_timeout().is_some()
    }

    /// Whether it has every serial of another set.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|&(first, last)| self.has_range(first, last))
    }

    /// Its highest serial of an issuer's slot.
    #[must_use]
    pub fn last_of_slot(&self, slot: u16) -> Option<SerialNumber> {
        self.0.iter().rev().map(|&(_, last)| SerialNumber(last)).find(|last| last.slot() == slot)
    }

    /// Adds the serials from `first` to `last`, if there are any.
    pub fn insert(&mut self, SerialNumber(mut first): SerialNumber, SerialNumber(mut last): SerialNumber) {
        if first > last {
            return;
        }

        let start = self.0.partition_point(|range| range.1.saturating_add(1) < first);
        let end = self.0.partition_point(|range| range.0 <= last.saturating_add(1));
        for merged in self.0.drain(start..end) {
            (first, last) = (first.min(merged.0), last.max(merged.1));
        }
        self.0.insert(start, (first, last));
    }

    /// Adds all serials of another set.
    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|&(first, last)| self.insert(SerialNumber(first), SerialNumber(last)));
    }

    /// Splits it into sets that fit one record each.
    pub fn records(&self) -> impl Iterator<Item = Self> {
        self.0.chunks(RANGES_PER_RECORD).map(|ranges| Self(ranges.to_vec()))
    }

    fn has_range(&self, first: u64, last: u64) -> bool {
        let at = self.0.partition_point(|range| range.1 < last);
        self.0.get(at).is_some_and(|range| range.0 <= first)
    }

    /// Appends a set that fits one record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.0.len().min(255) as u8);
        for (first, last) in &self.0 {
            out.extend_from_slice(&first.to_be_bytes());
            out.extend_from_slice(&last.to_be_bytes());
        }
    }

    /// Reads such a set.
    ///
    /// # Errors
    /// When it is empty, too large or out of order.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let field = "removed serials";
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for _ in 0..reader.count(field, RANGES_PER_RECORD)? {
            let (first, last) = (reader.u64(field)?, reader.u64(field)?);
            if first > last || ranges.last().is_some_and(|before| before.1.saturating_add(1) >= first) {
                return Err(DecodeError::Value { field });
            }
            ranges.push((first, last));
        }
        if ranges.is_empty() { Err(DecodeError::Value { field }) } else { Ok(Self(ranges)) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::membership::AuthorityBody;

    proptest! {
        #[test]
        fn ranges_are_the_set_of_their_serials_and_survive_a_record(inserted in prop::collection::vec((0..300_u64, 0..4_u64), 0..80)) {
            let mut ranges = SerialRanges::default();
            let mut plain = BTreeSet::new();
            for (first, more) in inserted {
                ranges.insert(SerialNumber(first), SerialNumber(first + more));
                plain.extend(first..=first + more);
            }
            prop_assert!((0..310).all(|serial| ranges.has_range(serial, serial) == plain.contains(&serial)));

            for body in ranges.records().map(AuthorityBody::Removed) {
                prop_assert_eq!(AuthorityBody::decode(&body.encode().unwrap()), Ok(body));
            }
        }
    }
}
