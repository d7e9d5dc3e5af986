//! The kinds that Kubernetes has without any CRD.

use std::collections::BTreeMap;

use k8s_openapi::api::discovery::v1::EndpointConditions;
use overlay_routes::kubernetes::maps::DataMap;
use serde::Deserialize;
use serde_json::Value;

use crate::tables::reduce::mesh::{ROUTES_KEY, SETTINGS_KEY};

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct IngressClassSpec {
    pub(crate) controller: String,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct DisruptionBudgetSpec {
    pub(crate) selector: Value,
}

/// The only part of a Node's status that is kept.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct NodeAddresses {
    addresses: Vec<NodeAddress>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct NodeAddress {
    r#type: String,
    address: String,
}

impl NodeAddresses {
    /// The external addresses, or else the internal ones.
    pub(crate) fn outermost(&self) -> impl Iterator<Item = &String> {
        let has_external = self.addresses.iter().any(|entry| entry.r#type == "ExternalIP");
        let address_type = if has_external { "ExternalIP" } else { "InternalIP" };
        self.addresses.iter().filter(move |entry| entry.r#type == address_type).map(|entry| &entry.address)
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct DeploymentSpec {
    pub(crate) replicas: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeploymentStatus {
    pub(crate) ready_replicas: u32,
}

/// The keys of Secrets and ConfigMaps that anything refers to. Others are kept in memory only in [`ObjectData::map`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DataKey {
    Parameters,
    Certificate,
    PrivateKey,
    Authorities,
    Revocations,
    Passwords,
    MeshRoutes,
    MeshSettings,
}

impl DataKey {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Parameters => "proxies.yaml",
            Self::Certificate => "tls.crt",
            Self::PrivateKey => "tls.key",
            Self::Authorities => "ca.crt",
            Self::Revocations => "ca.crl",
            Self::Passwords => "auth",
            Self::MeshRoutes => ROUTES_KEY,
            Self::MeshSettings => SETTINGS_KEY,
        }
    }
}

/// The `data` of a Secret or a ConfigMap. It has no `Debug`, so that it cannot end up in a log.
#[derive(PartialEq)]
pub(crate) struct ObjectData {
    values: BTreeMap<DataKey, String>,
    /// The whole data, if it has the shape of users or of headers. An Ingress may refer to those.
    pub(crate) map: DataMap,
}

impl ObjectData {
    /// Keeps only these keys.
    pub(crate) fn select(mut all: DataMap, keys: &[DataKey]) -> Self {
        let values = keys.iter().filter_map(|key| Some((*key, all.remove(key.name())??))).collect();
        Self { values, map: DataMap::new() }
    }

    pub(crate) fn get(&self, key: DataKey) -> Option<&str> {
        self.values.get(&key).map(String::as_str)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.map.is_empty()
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct EndpointSlice {
    pub(crate) ports: Vec<EndpointPort>,
    pub(crate) endpoints: Vec<Endpoint>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct EndpointPort {
    pub(crate) name: String,
    pub(crate) port: Option<u16>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Endpoint {
    pub(crate) addresses: Vec<String>,
    pub(crate) conditions: EndpointConditions,
    pub(crate) target_ref: EndpointTarget,
    pub(crate) node_name: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct EndpointTarget {
    pub(crate) name: Option<String>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct Crd {
    pub(crate) spec: CrdSpec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct CrdSpec {
    pub(crate) versions: Vec<CrdVersion>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct CrdVersion {
    pub(crate) name: String,
    pub(crate) served: bool,
}
