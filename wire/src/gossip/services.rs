//! The bodies of the SERVICES and DEFINITIONS records: the instances that run on a host, and its service definitions.
//!
//! The version is followed by the list, in ascending order and in `postcard` encoding (variable-length integers,
//! length-prefixed strings); decoding accepts exactly what encoding emits. The reader must check that the record's
//! signer owns an instance's address, unless the instance is marked as external.
//!
//! A DEFINITIONS body has three formats, all in use: a host writes the lowest that can express the body. Format 2 appends the
//! names of the definitions that are copies of other hosts'. Format 3 also appends the names of the services that keep the
//! connections of failed instances.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::DecodeError;
use crate::gossip::body::BodyError;
use crate::gossip::chunks::{self, ChunkLimits, ChunkPlacement};
use crate::gossip::document::ShardLimits;
use crate::gossip::record::{MAX_BODY_BYTES, RecordKind};
use crate::service::{Instance, OnFail, ServiceDefinition, TimeSpan, is_service_name};

/// The basic body format version.
const VERSION: u8 = 1;
/// The format version for definitions that include copies.
const WITH_COPIES: u8 = 2;
/// The format version for definitions that say what happens to the connections of failed instances.
const WITH_ON_FAIL: u8 = 3;
const SERVICE_SHARDS: ShardLimits = ShardLimits::known(RecordKind::SERVICES);
const DEFINITION_SHARDS: ShardLimits = ShardLimits::known(RecordKind::DEFINITIONS);
/// The bytes available for entries, after the version and the count.
const ENTRY_BYTES: usize = MAX_BODY_BYTES - 3;

/// How long a removal is remembered. A host that was away for longer may bring the definition back.
pub const REMOVAL_LASTS_MS: u64 = 90 * 24 * 3600 * 1000;

/// One version of a cluster-wide definition, which outlives its author. The greatest is active, so hosts agree even on a tie.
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

impl TimedDefinition {
    /// Whether the service keeps the connections of failed instances, which only format 3 can express.
    fn keeps_connections(&self) -> bool {
        self.definition.as_ref().is_some_and(|definition| definition.on_fail == OnFail::Keep)
    }
}

/// Where a host is, for services that prefer near instances.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostZone {
    /// Its zone; empty: none.
    pub zone: String,
    /// The region of that zone; empty: none.
    pub region: String,
}

/// A host's service definitions and its location.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DefinitionsBody {
    /// Where the host is; in the first chunk only.
    pub place: HostZone,
    /// Services by name.
    pub services: BTreeMap<String, TimedDefinition>,
    /// The definitions that originated on another host. Copies are kept here so that they outlive that host.
    #[serde(skip)]
    pub copies: BTreeSet<String>,
}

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

impl DefinitionsBody {
    /// The body's bytes.
    ///
    /// # Errors
    /// When it is too long.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        match self.version() {
            VERSION => encode(VERSION, self),
            WITH_COPIES => encode(WITH_COPIES, &(self, &self.copies)),
            version => {
                let keeping = self.services.iter().filter(|(_, said)| said.keeps_connections()).map(|(name, _)| name);
                encode(version, &(self, &self.copies, keeping.collect::<BTreeSet<_>>()))
            }
        }
    }

    /// The lowest format that can express the body.
    fn version(&self) -> u8 {
        match () {
            () if self.services.values().any(TimedDefinition::keeps_connections) => WITH_ON_FAIL,
            () if !self.copies.is_empty() => WITH_COPIES,
            () => VERSION,
        }
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits, or a definition is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (mut body, copies, keeping): (Self, BTreeSet<String>, BTreeSet<String>) = match bytes.first() {
            Some(&WITH_ON_FAIL) => decode(WITH_ON_FAIL, bytes)?,
            Some(&WITH_COPIES) => {
                let (body, copies) = decode(WITH_COPIES, bytes)?;
                (body, copies, BTreeSet::new())
            }
            _ => (decode(VERSION, bytes)?, BTreeSet::new(), BTreeSet::new()),
        };
        for name in keeping {
            let definition = body.services.get_mut(&name).and_then(|said| said.definition.as_mut());
            definition.ok_or(DecodeError::Value { field: "on_fail" })?.on_fail = OnFail::Keep;
        }
        body.copies = copies;
        if bytes.first() != Some(&body.version()) || body.copies.iter().any(|name| !body.services.contains_key(name)) {
            return Err(DecodeError::Value { field: "copies" });
        }
        let is_fine = |(name, said): (&String, &TimedDefinition)| {
            is_service_name(name) && said.definition.as_ref().is_none_or(|definition| definition.check().is_ok())
        };
        let is_place = |text: &str| text.is_empty() || is_service_name(text);
        if !body.services.iter().all(is_fine) || !is_place(&body.place.zone) || !is_place(&body.place.region) {
            return Err(DecodeError::Value { field: "definition" });
        }
        Ok(body)
    }

    /// Splits a host's definitions into chunks, given the `previous` chunks published. `copies` lists the
    /// definitions that originated on another host.
    pub fn place(
        previous: Vec<Self>,
        place: &HostZone,
        desired: &BTreeMap<String, TimedDefinition>,
        copies: &BTreeSet<String>,
    ) -> ChunkPlacement<Self> {
        let limits = ChunkLimits { bytes: ENTRY_BYTES - 132, entries: usize::MAX, pieces: DEFINITION_SHARDS };
        let previous = previous.into_iter().map(|chunk| chunk.services);
        // The name is stored again for a copy, and again for a service that keeps connections.
        let times = |name: &str, said: &TimedDefinition| {
            1 + usize::from(copies.contains(name)) + usize::from(said.keeps_connections())
        };
        let len = |name: &String, said: &TimedDefinition| times(name, said) * len_of(name) + len_of(said);
        let ChunkPlacement { pieces, left_out } = chunks::place(previous, desired, limits, len);
        let whole = |services: BTreeMap<String, TimedDefinition>| Self {
            place: HostZone::default(),
            copies: services.keys().filter(|name| copies.contains(*name)).cloned().collect(),
            services,
        };
        let mut bodies: Vec<Self> = pieces.into_iter().map(whole).collect();
        if bodies.is_empty() && *place != HostZone::default() {
            bodies.push(Self::default());
        }
        if let Some(first) = bodies.first_mut() {
            first.place = place.clone();
        }
        ChunkPlacement { pieces: bodies, left_out }
    }

    /// Whether the body is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.place == HostZone::default()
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

    fn said(at_ms: u64) -> TimedDefinition {
        let definition =
            ServiceDefinition { ports: vec!["http=80:8080".parse().unwrap()], ..ServiceDefinition::default() };
        TimedDefinition { at_ms, definition: Some(definition) }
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
    fn definitions_come_back_and_the_place_stands_in_the_first_piece() {
        let services: BTreeMap<String, TimedDefinition> = (0..100).map(|n| (format!("s{n}"), said(n))).collect();
        let place = HostZone { zone: "a".into(), region: "west".into() };
        let copies = (0..50).map(|n| format!("s{n}")).collect();
        let ChunkPlacement { pieces, left_out } = DefinitionsBody::place(Vec::new(), &place, &services, &copies);
        assert!(left_out == 0 && pieces.len() > 1);
        for chunk in &pieces {
            let bytes = chunk.encode().unwrap();
            assert_eq!(DefinitionsBody::decode(&bytes).unwrap(), *chunk);
            (0..bytes.len()).for_each(|cut| assert!(DefinitionsBody::decode(&bytes[..cut]).is_err()));
        }
        assert_eq!(pieces.iter().flat_map(|chunk| chunk.copies.clone()).collect::<BTreeSet<_>>(), copies);
        assert_eq!((&pieces[0].place, &pieces[1].place), (&place, &HostZone::default()));
        let none = |place: &HostZone| DefinitionsBody::place(Vec::new(), place, &BTreeMap::new(), &copies).pieces.len();
        assert_eq!((none(&HostZone::default()), none(&place)), (0, 1));
    }

    #[test]
    fn service_that_keeps_connections_is_named_behind_the_definitions() {
        let keeping = |said: &TimedDefinition| {
            let definition = said.definition.clone().map(|it| ServiceDefinition { on_fail: OnFail::Keep, ..it });
            TimedDefinition { definition, ..said.clone() }
        };
        let (plain, kept) = (said(1), keeping(&said(1)));
        let body = |names: &[(&str, &TimedDefinition)], copies: &[&str]| DefinitionsBody {
            services: names.iter().map(|(name, it)| ((*name).to_owned(), TimedDefinition::clone(it))).collect(),
            copies: copies.iter().map(|name| (*name).to_owned()).collect(),
            ..DefinitionsBody::default()
        };
        for copies in [&[][..], &["db"], &["web"]] {
            let body = body(&[("db", &plain), ("web", &kept)], copies);
            let bytes = body.encode().unwrap();
            assert_eq!((bytes[0], DefinitionsBody::decode(&bytes).unwrap()), (WITH_ON_FAIL, body), "{copies:?}");
        }
        // The definition itself has the same bytes either way.
        assert_eq!(postcard::to_vec(&kept).unwrap(), postcard::to_vec(&plain).unwrap());
        let named = |names: &[&str]| {
            let names: BTreeSet<&str> = names.iter().copied().collect();
            let bytes = encode(WITH_ON_FAIL, &(body(&[("web", &plain)], &[]), BTreeSet::<&str>::new(), names)).unwrap();
            DefinitionsBody::decode(&bytes).is_ok()
        };
        assert_eq!([named(&["web"]), named(&["db"]), named(&[])], [true, false, false], "the same in two forms");
        // Full chunks have room for it.
        let many = (0..100).map(|n| (format!("{n:0>63}"), kept.clone())).collect::<BTreeMap<_, _>>();
        let copies = many.keys().cloned().collect();
        let place = HostZone { zone: "z".repeat(63), region: "r".repeat(63) };
        let ChunkPlacement { pieces, left_out } = DefinitionsBody::place(Vec::new(), &place, &many, &copies);
        assert!(left_out == 0 && pieces.iter().all(|chunk| chunk.encode().is_ok()));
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
        let name = |name: &str| DefinitionsBody { services: [(name.to_owned(), said(1))].into(), ..Default::default() };
        assert!(DefinitionsBody::decode(&name("web").encode().unwrap()).is_ok());
        assert!(DefinitionsBody::decode(&name("WEB").encode().unwrap()).is_err());
        let copy = |copy: &str| DefinitionsBody { copies: [copy.to_owned()].into(), ..name("web") }.encode().unwrap();
        assert!(DefinitionsBody::decode(&copy("web")).is_ok() && DefinitionsBody::decode(&copy("db")).is_err());
        let none = encode(WITH_COPIES, &(name("web"), BTreeSet::<String>::new())).unwrap();
        assert!(DefinitionsBody::decode(&none).is_err(), "the same in two forms");
        assert!(matches!(ServicesBody::decode(&[2]), Err(DecodeError::Version { .. })));
        // A length of one written with two bytes.
        assert!(ServicesBody::decode(&[VERSION, 0x80, 0]).is_err() && ServicesBody::decode(&[VERSION, 0]).is_ok());
    }

    proptest! {
        #[test]
        fn decoded_body_encodes_to_the_same_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(body) = ServicesBody::decode(&bytes) {
                prop_assert_eq!(body.encode().unwrap(), bytes.clone());
            }
            if let Ok(body) = DefinitionsBody::decode(&bytes) {
                prop_assert_eq!(body.encode().unwrap(), bytes);
            }
        }
    }
}
