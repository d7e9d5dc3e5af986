//! One definition of any kind, as an administrator has written it.

mod tables;

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{DeviceDefinition, NetworkDefinition};
use overlay_control::{ApiError, Code};
use overlay_routes::ValidationError;
use overlay_routes::mesh;
use overlay_routes::names::site_name;
use overlay_routes::site::{self, KeyTable};
use overlay_routes::values::{quoted, read};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EgressDefinition, PublicAddresses};
use overlay_wire::gossip::networks::is_network_name;
use overlay_wire::service::{self, SpecError, is_service_name};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub(crate) use self::tables::{POLICY_RULES, grant_name, key_of_field};
use crate::http::HttpDefinition;

/// Definitions by their keys.
pub type DefinitionSet = BTreeMap<DefinitionId, Definition>;

/// A definition. The kinds of sites and the mesh keep their keys as they were written, because an absent key is inherited from elsewhere.
/// [`HttpDefinition`] has their values.
#[derive(Debug, Clone, PartialEq)]
pub enum Definition {
    /// The policy's rules, with their comments.
    Policy(String),
    /// A host's subnets and labels.
    Host(HostDefinition),
    /// A network's options.
    Network(NetworkDefinition),
    /// A service's ports and settings.
    Service(service::ServiceDefinition),
    /// The public addresses of a service.
    PublicAddress(PublicAddresses),
    /// An egress rule.
    Egress(EgressDefinition),
    /// A route grant, which has nothing but its name.
    Grant,
    /// A laptop or phone.
    Device(DeviceDefinition),
    /// A proxy.
    Proxy(KeyTable),
    /// A site.
    Site(KeyTable),
    /// The permission for labels to claim names.
    Delegation(KeyTable),
    /// The rules for requests to a service.
    ServiceRules(KeyTable),
    /// The settings of the mesh's proxies.
    Mesh(KeyTable),
    /// A set of keys that sites share.
    Settings(KeyTable),
}

/// The parts of a host's certificate that other definitions depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostDefinition {
    /// Its subnets, at most one of each family.
    pub subnets: BTreeSet<overlay_wire::Prefix>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

impl HostDefinition {
    /// Whether it has the labels of another, and those subnets that the other names.
    #[must_use]
    pub fn satisfies(&self, desired: &Self) -> bool {
        desired.subnets.is_subset(&self.subnets) && desired.labels == self.labels
    }
}

impl Definition {
    /// Parses the plain text of the control protocol. The values are not [checked](Self::check).
    ///
    /// # Errors
    /// When the text is not a definition of its kind, as one from a later release may be.
    pub fn parse(key: &DefinitionId, text: &str) -> Result<Self, ValidationError> {
        if key.kind == DefinitionKind::POLICY {
            return Ok(Self::Policy(text.to_owned()));
        }

        let table = site::table(text)?;
        Ok(match key.kind {
            DefinitionKind::HOST => Self::Host(read(table.into())?),
            DefinitionKind::NETWORK => Self::Network(tables::read_network(table)?),
            DefinitionKind::SERVICE => Self::Service(read(table.into())?),
            DefinitionKind::PUBLIC_ADDRESS => Self::PublicAddress(read(table.into())?),
            DefinitionKind::EGRESS => Self::Egress(read(table.into())?),
            DefinitionKind::GRANT => Self::Grant,
            DefinitionKind::DEVICE => Self::Device(tables::read_device(table)?),
            kind => Self::with_keys(kind, table)?,
        })
    }

    /// Creates a definition of sites or the mesh.
    fn with_keys(kind: DefinitionKind, table: KeyTable) -> Result<Self, ValidationError> {
        Ok(match kind {
            DefinitionKind::PROXY => Self::Proxy(table),
            DefinitionKind::SITE => Self::Site(table),
            DefinitionKind::DELEGATION => Self::Delegation(table),
            DefinitionKind::SERVICE_RULES => Self::ServiceRules(table),
            DefinitionKind::MESH => Self::Mesh(table),
            DefinitionKind::SETTINGS => Self::Settings(table),
            _ => return Err(ValidationError::new("", "this release does not know its kind")),
        })
    }

    /// Returns its plain text.
    #[must_use]
    pub fn to_text(&self) -> String {
        match self {
            Self::Policy(rules) => rules.clone(),
            Self::Host(host) => json!(host).to_string(),
            Self::Network(network) => json!(network).to_string(),
            // The default values of the most services would not fit into one request.
            Self::Service(service) => site::text(tables::without_defaults(service)),
            Self::PublicAddress(public) => json!(public).to_string(),
            Self::Egress(egress) => json!(egress).to_string(),
            Self::Device(device) => json!(device).to_string(),
            _ => site::text(self.keys().cloned().unwrap_or_default()),
        }
    }

    /// Returns its keys, if it is of sites or the mesh.
    #[must_use]
    pub fn keys(&self) -> Option<&KeyTable> {
        match self {
            Self::Proxy(table)
            | Self::Site(table)
            | Self::Delegation(table)
            | Self::ServiceRules(table)
            | Self::Mesh(table)
            | Self::Settings(table) => Some(table),
            _ => None,
        }
    }

    /// Checks the values that do not depend on the cluster.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn check(&self, key: &DefinitionId) -> Result<(), ValidationError> {
        match self.keys() {
            Some(_) => HttpDefinition::parse(key, &self.to_text()).map(drop),
            None => tables::check(key, self),
        }
    }

    /// Whether two definitions give the same table in a file, where numbers are rounded.
    #[must_use]
    pub fn is_same(&self, other: &Self, key: &DefinitionId) -> bool {
        self == other || self.to_table(key) == other.to_table(key)
    }
}

/// Validates a name that a user has written, and returns the ID of the definition with that name.
///
/// # Errors
/// When no definition of that kind can have the name.
pub fn key_named(kind: DefinitionKind, name: &str) -> Result<DefinitionId, ValidationError> {
    let why = match kind {
        DefinitionKind::SITE | DefinitionKind::DELEGATION => return Ok(DefinitionId::new(kind, site_name(name)?)),
        DefinitionKind::MESH => return Ok(DefinitionId::new(kind, mesh::NAME)),
        DefinitionKind::POLICY | DefinitionKind::GRANT => return Ok(DefinitionId::new(kind, name)),
        DefinitionKind::NETWORK if is_network_name(name) => return Ok(DefinitionId::new(kind, name)),
        DefinitionKind::NETWORK => {
            format!("{} cannot name a network: use letters, digits and `._-`, and not `default`", quoted(name))
        }
        _ if is_service_name(name) => return Ok(DefinitionId::new(kind, name)),
        _ if kind.is_http() => {
            format!("{} is not the name of a {}: use lower-case letters, digits and -", quoted(name), kind.noun())
        }
        _ => SpecError::name(name),
    };
    Err(ValidationError::new("", why))
}

/// Whether a definition is a grant that a wider one to the same member makes needless. The cluster does not keep such a grant.
#[must_use]
pub fn is_covered_grant(key: &DefinitionId, all: &DefinitionSet) -> bool {
    let Some((prefix, member)) = tables::split_grant(key) else { return false };
    let mut others = all.keys().filter(|other| *other != key).filter_map(tables::split_grant);
    others.any(|(wider, grantee)| grantee == member && wider.covers(&prefix))
}

/// Returns a key among a service's rules for requests that belongs to its definition instead.
#[must_use]
pub fn misplaced_key(rules: &KeyTable) -> Option<&'static str> {
    let own = service::ServiceDefinition::KEYS.iter().filter(|key| **key != "ports" && !site::is_key(key));
    own.copied().find(|key| rules.contains_key(*key))
}

/// Returns the refusal of a definition of sites or the mesh.
#[must_use]
pub fn refusal(key: &DefinitionId, fault: &ValidationError) -> ApiError {
    let what = format!("the {} {} was refused, and nothing was changed", key.kind.noun(), key.name);
    ApiError::new(Code::Invalid, what, fault.to_string(), "correct it; docs/reference/sites.md describes every key")
}
