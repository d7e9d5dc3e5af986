//! The Node, as far as rules select it.

use std::net::IpAddr;

use serde::Deserialize;

use super::values::{items, parse_cidr};
use overlay_wire::kubernetes::policy::{ObjectLabels, SelectableNode};

/// A Node.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct NodeObject {
    metadata: RawNodeMetadata,
    spec: Option<RawNodeSpec>,
    status: Option<RawNodeStatus>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct RawNodeMetadata {
    name: String,
    labels: Option<ObjectLabels>,
}

#[derive(Debug, Clone, Deserialize)]
struct RawNodeSpec {
    #[serde(rename = "podCIDR")]
    first_pod_range: Option<String>,
    #[serde(rename = "podCIDRs")]
    pod_ranges: Option<Vec<String>>,
}

#[derive(Debug, Clone, Deserialize)]
struct RawNodeStatus {
    addresses: Option<Vec<RawNodeAddress>>,
}

#[derive(Debug, Clone, Deserialize)]
struct RawNodeAddress {
    address: Option<String>,
}

impl NodeObject {
    /// Its name, labels and addresses: those in its status that are not host names, and the first of each podCIDR.
    #[must_use]
    pub fn reduce(&self) -> (String, SelectableNode) {
        let listed = self.status.iter().flat_map(|status| items(&status.addresses));
        let listed = listed.filter_map(|entry| entry.address.as_ref()?.parse::<IpAddr>().ok());
        let ranges = self.spec.iter().flat_map(|spec| items(&spec.pod_ranges).iter().chain(&spec.first_pod_range));
        let mut addresses: Vec<IpAddr> =
            listed.chain(ranges.filter_map(|text| parse_cidr(text).ok()?.nth(1))).collect();
        addresses.sort_unstable();
        addresses.dedup();
        let labels = self.metadata.labels.clone().unwrap_or_default();
        (self.metadata.name.clone(), SelectableNode { labels, addresses })
    }
}
