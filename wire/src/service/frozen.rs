//! A service's definition as gossip's DEFINITIONS record has it. Its fields are encoded by position, so this copy never changes.

use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    BalancingAlgorithm, LocalityPolicy, OutlierPolicy, ServiceDefinition, ServiceLimits, ServiceMode, ServicePort,
    SessionAffinity, TimeSpan,
};

/// Declares the record with these fields of [`ServiceDefinition`], and its conversions. Later fields get their defaults.
macro_rules! record {
    ($($field:ident: $type:ty,)+) => {
        #[derive(Serialize, Deserialize)]
        struct Record {
            $($field: $type,)+
        }

        impl From<ServiceDefinition> for Record {
            fn from(definition: ServiceDefinition) -> Self {
                Self { $($field: definition.$field,)+ }
            }
        }

        impl From<Record> for ServiceDefinition {
            fn from(record: Record) -> Self {
                Self { $($field: record.$field,)+ ..Self::default() }
            }
        }
    };
}

record! {
    ports: Vec<ServicePort>,
    mode: ServiceMode,
    vip: Vec<IpAddr>,
    lb: BalancingAlgorithm,
    affinity: SessionAffinity,
    locality: LocalityPolicy,
    drain: TimeSpan,
    slow_start: TimeSpan,
    connect_retries: u8,
    limits: ServiceLimits,
    outlier: OutlierPolicy,
    panic_threshold: u8,
}

// In both, `Self::` is the inherent function that serde has derived, which has all fields by name.

impl Serialize for ServiceDefinition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return Self::serialize(self, serializer);
        }
        Record::from(self.clone()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ServiceDefinition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Self::deserialize(deserializer);
        }
        Record::deserialize(deserializer).map(Self::from)
    }
}
