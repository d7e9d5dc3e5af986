//! References from one object to another.

use std::ops::Deref;

use overlay_routes::kubernetes::service::PortRef;
use overlay_routes::kubernetes::{ObjectKey, lenient};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::gateway::kind::Kind;

/// A reference to a parent, a backend, a policy's target or a Secret.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
}

impl ObjectRef {
    pub(crate) fn to(kind: Kind, key: &ObjectKey) -> Self {
        Self { namespace: Some(key.namespace.clone()), name: Some(key.name.clone()), ..Self::to_kind(kind) }
    }

    pub(crate) fn to_kind(kind: Kind) -> Self {
        Self { group: Some(kind.group().to_owned()), kind: Some(kind.name().to_owned()), ..Self::default() }
    }

    /// The kind that it names, if it is in [`Kind::ALL`]. `default` supplies a missing group or kind.
    pub(crate) fn kind_or(&self, default: Kind) -> Option<Kind> {
        let group = self.group.as_deref().unwrap_or(default.group());
        let name = self.kind.as_deref().unwrap_or(default.name());
        Kind::ALL.iter().copied().find(|kind| kind.name() == name && kind.group() == group)
    }

    /// Whether it names this kind, or none.
    pub(crate) fn is(&self, kind: Kind) -> bool {
        self.kind_or(kind) == Some(kind)
    }

    /// The kind as it is written, for messages.
    pub(crate) fn kind_name(&self) -> &str {
        self.kind.as_deref().unwrap_or_default()
    }

    /// The object that it names when it is written in this namespace.
    pub(crate) fn key(&self, namespace: &str) -> ObjectKey {
        self.local_key(self.namespace.as_deref().unwrap_or(namespace))
    }

    /// The same for a reference that cannot leave its namespace.
    pub(crate) fn local_key(&self, namespace: &str) -> ObjectKey {
        ObjectKey::new(namespace, self.name.as_deref().unwrap_or_default())
    }

    pub(crate) fn port_ref(&self) -> PortRef {
        self.port.map_or(PortRef::Missing, PortRef::Number)
    }

    /// Whether its `sectionName` and `port` fit a listener, or a port of a Service.
    pub(crate) fn selects(&self, name: &str, port: u16) -> bool {
        self.section_name.as_ref().is_none_or(|section| section == name) && self.port.is_none_or(|own| own == port)
    }
}

/// A value that is written back exactly as it was read, including the fields that we do not know.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VerbatimValue<T> {
    parsed: T,
    original: Value,
}

impl<T: Serialize> VerbatimValue<T> {
    pub(crate) fn new(parsed: T) -> Self {
        Self { original: serde_json::to_value(&parsed).expect("all keys are strings"), parsed }
    }
}

impl<T> Deref for VerbatimValue<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.parsed
    }
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for VerbatimValue<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let original = Value::deserialize(deserializer)?;
        Ok(Self { parsed: lenient::read(&original), original })
    }
}

impl<T> Serialize for VerbatimValue<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.original.serialize(serializer)
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct ReferenceGrantSpec {
    pub(crate) from: Vec<ObjectRef>,
    pub(crate) to: Vec<ObjectRef>,
}
