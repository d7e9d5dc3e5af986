//! The body of the SERVICES record, with the instances that run on a host, and the dates of definitions.
//!
//! The version is followed by the list, in ascending order and in `postcard` encoding (variable-length integers,
//! length-prefixed strings); decoding accepts exactly what encoding emits. The reader must check that the record's
//! signer owns an instance's address, unless the instance is marked as external.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::DecodeError;
use crate::gossip::body::BodyError;
use crate::gossip::chunks::{self, ChunkLimits, ChunkPlacement};
use crate::gossip::document::ShardLimits;
use crate::gossip::record::{MAX_BODY_BYTES, RecordKind};
use crate::service::{Instance, ServiceDefinition, TimeSpan};

const VERSION: u8 = 1;
const SERVICE_SHARDS: ShardLimits = ShardLimits::known(RecordKind::SERVICES);
/// The bytes available for entries, after the version and the count.
const ENTRY_BYTES: usize = MAX_BODY_BYTES - 3;

/// How long a removal is remembered. A host that was away for longer may bring the definition back.
pub(crate) const REMOVAL_LASTS_MS: u64 = 90 * 24 * 3600 * 1000;

/// A definition or its removal, with the time of writing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct TimedVersion<T> {
    /// When it was written, Unix time in milliseconds.
    pub at_ms: u64,
    /// The definition; `None` for a removal.
    pub definition: Option<T>,
}

impl<T> TimedVersion<T> {
    /// Whether it is a removal that no host needs to remember any more.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.definition.is_none() && now_ms.saturating_sub(self.at_ms) > REMOVAL_LASTS_MS
    }
}

/// A version of a service's definition.
pub type TimedDefinition = TimedVersion<ServiceDefinition>;

/// The instances in one SERVICES record, by id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServicesBody {
    /// By id.
    pub instances: BTreeMap<String, Instance>,
}

pub(super) fn encode<T: Serialize>(version: u8, value: &T) -> Result<Vec<u8>, BodyError> {
    let failed = |_| DecodeError::Value { field: "services" };
    let mut out = vec![version];
    postcard::to_extend(value, &mut out).map_err(failed)?;
    if out.len() > MAX_BODY_BYTES {
        return Err(BodyError::TooLarge { bytes: out.len(), max: MAX_BODY_BYTES });
    }
    Ok(out)
}

pub(super) fn decode<T: Serialize + DeserializeOwned>(version: u8, bytes: &[u8]) -> Result<T, DecodeError> {
    let refused = DecodeError::Value { field: "services" };
    match bytes.split_first() {
        None => Err(DecodeError::Truncated { field: "services", needed: 1, available: 0 }),
        Some((&found, rest)) if found == version && bytes.len() <= MAX_BODY_BYTES => {
            let value: T = postcard::from_bytes(rest).map_err(|_| refused)?;
            // Reject non-canonical input: overlong numbers, or lists in a different order.
            if encode(version, &value).is_ok_and(|again| again == bytes) { Ok(value) } else { Err(refused) }
        }
        Some((&found, _)) if found == version => Err(DecodeError::TooLong { field: "services", max: MAX_BODY_BYTES }),
        Some((&version, _)) => Err(DecodeError::Version { what: "services", version }),
    }
}

/// The bytes that a value takes in a body.
pub(super) fn len_of<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).unwrap_or(usize::MAX / 2)
}

impl ServicesBody {
    /// The body's bytes.
    ///
    /// # Errors
    /// When it is too long.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        encode(VERSION, &self.instances.values().collect::<Vec<_>>())
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits, or an instance is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let list: Vec<Instance> = decode(VERSION, bytes)?;
        let in_order = list.windows(2).all(|pair| pair[0].id < pair[1].id);
        if !in_order || list.iter().any(|instance| instance.check().is_err() || !instance.fits_record()) {
            return Err(DecodeError::Value { field: "instance" });
        }
        Ok(Self { instances: list.into_iter().map(|instance| (instance.id.clone(), instance)).collect() })
    }

    /// Splits a host's instances into chunks, given the `previous` chunks published. Each must fit a record.
    pub fn place(previous: Vec<Self>, desired: &BTreeMap<String, Instance>) -> ChunkPlacement<Self> {
        let limits = ChunkLimits { bytes: ENTRY_BYTES, entries: usize::MAX, pieces: SERVICE_SHARDS };
        let previous = previous.into_iter().map(|chunk| chunk.instances);
        chunks::place(previous, desired, limits, |_, instance| len_of(instance)).map(|instances| Self { instances })
    }
}

/// How far ahead of this host's clock the time of a definition may be.
pub const MAX_SKEW: TimeSpan = TimeSpan::from_secs(60);

/// How long until a definition dated too far in the future takes effect; zero means immediately.
#[must_use]
pub fn takes_effect_in(at_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(at_ms.saturating_sub(now_ms.saturating_add(MAX_SKEW.as_millis().into())))
}

/// The timestamp for a definition that replaces one dated `newest_ms`, which may come from a fast clock. It is never so
/// far ahead that other hosts would ignore it.
#[must_use]
pub fn next_definition_time(newest_ms: u64, now_ms: u64) -> u64 {
    newest_ms.saturating_add(1).clamp(now_ms, now_ms.saturating_add(MAX_SKEW.as_millis().into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::test_instance;
    use proptest::prelude::*;

    fn instances(count: u16) -> BTreeMap<String, Instance> {
        (1..=count).map(|n| test_instance("web", n)).map(|instance| (instance.id.clone(), instance)).collect()
    }

    #[test]
    fn a_thousand_instances_come_back_from_their_records() {
        let ChunkPlacement { pieces, left_out } = ServicesBody::place(Vec::new(), &instances(1000));
        assert!(left_out == 0 && pieces.len() < 64, "{} pieces", pieces.len());
        let mut again = BTreeMap::new();
        for chunk in &pieces {
            let bytes = chunk.encode().unwrap();
            assert_eq!(ServicesBody::decode(&bytes).unwrap(), *chunk);
            (0..bytes.len()).for_each(|cut| assert!(ServicesBody::decode(&bytes[..cut]).is_err()));
            again.extend(chunk.instances.clone());
        }
        assert_eq!(again, instances(1000));
    }

    #[test]
    fn new_word_is_above_the_newest_and_never_further_ahead_than_others_believe() {
        let now = 1_000_000;
        assert_eq!(
            [5, now, now + 7, now + 90_000].map(|newest| next_definition_time(newest, now)),
            [0, 1, 8, 60_000].map(|ms| now + ms)
        );
        // Nor does one from a clock that is further ahead count before its time.
        let waits =
            [0, now, now + 60_000, now + 60_001, now + 3_600_000].map(|at_ms| takes_effect_in(at_ms, now).as_millis());
        assert_eq!(waits, [0, 0, 0, 1, 3_540_000]);
        assert!(takes_effect_in(u64::MAX, now) > takes_effect_in(u64::MAX, u64::MAX));
    }

    #[test]
    fn what_no_host_would_write_is_refused() {
        let body = |list: Vec<Instance>| ServicesBody::decode(&encode(VERSION, &list).unwrap()).is_ok();
        let (one, two) = (test_instance("web", 1), test_instance("web", 2));
        assert!(body(vec![one.clone(), two.clone()]));
        assert!(!body(vec![two, one.clone()]), "out of order");
        assert!(!body(vec![one.clone(), one.clone()]), "twice");
        assert!(!body(vec![Instance { weight: 300, ..one }]), "an instance that cannot be");
        assert!(matches!(ServicesBody::decode(&[2]), Err(DecodeError::Version { .. })));
        // A length of one written with two bytes.
        assert!(ServicesBody::decode(&[VERSION, 0x80, 0]).is_err() && ServicesBody::decode(&[VERSION, 0]).is_ok());
    }

    proptest! {
        #[test]
        fn decoded_body_encodes_to_the_same_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(body) = ServicesBody::decode(&bytes) {
                prop_assert_eq!(body.encode().unwrap(), bytes);
            }
        }
    }
}
