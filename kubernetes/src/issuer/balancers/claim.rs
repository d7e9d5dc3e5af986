//! A Service's request to the address pools, and reading and writing its status.
//!
//! A condition in the status names the addresses that the issuer assigned. That tells them from another controller's, also after
//! a restart and once their pool is gone.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::refusal::{AllocationRefusal, ServiceIpFamily};
use crate::edge::{created, texts};
use crate::problems::printable;
use crate::tables::reduce::{MAX_QUOTED_BYTES, PROXY_NAME_LABEL};

/// The `loadBalancerClass` that asks for the overlay by name.
const CLASS: &str = "overlay.internal/edge";
/// The annotation that asks for certain addresses. It replaces `spec.loadBalancerIP`.
const ADDRESSES_ANNOTATION: &str = "overlay/addresses";
/// The annotation that asks for a certain pool.
const POOL_ANNOTATION: &str = "overlay/pool";
/// The annotation by which Services of different namespaces agree to share an address.
const SHARE_ANNOTATION: &str = "overlay/share";
/// The type of the condition. Its message is the addresses, separated by commas. `overlayctl kubernetes remove` reads it too.
const CONDITION: &str = "overlay.internal/AddressAssigned";

/// A Service that wants an address or stands in the way of one. The others are not kept.
#[derive(Debug, Clone)]
pub(super) struct AddressClaim {
    namespace: String,
    name: String,
    uid: String,
    /// Its `resourceVersion`.
    pub(super) version: String,
    /// When it was created, in a form that sorts by time.
    pub(super) created: String,
    /// Its request; `None` unless it is a load balancer of ours.
    pub(super) request: Option<BalancerRequest>,
    /// The addresses in its status.
    pub(super) ingress: Vec<IpAddr>,
    /// Whether its status also has an entry that is not an address, such as a host name.
    pub(super) has_other_ingress: bool,
    /// The addresses that its condition names.
    pub(super) assigned: Vec<IpAddr>,
    /// Its `externalIPs`.
    pub(super) external: Vec<IpAddr>,
}

/// A load balancer's request for addresses.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct BalancerRequest {
    /// Its families, the primary one first.
    pub(super) families: Vec<ServiceIpFamily>,
    /// Whether it names the overlay's class or has one of its annotations.
    pub(super) is_explicit: bool,
    /// Whether one of its two families is enough.
    pub(super) is_flexible: bool,
    /// The addresses that it asks for, at most one of each of its families.
    pub(super) addresses: Result<Vec<IpAddr>, AllocationRefusal>,
    /// The pool that it asks for.
    pub(super) pool: Option<String>,
    /// The protocol and number of each of its ports.
    ports: Vec<(String, u64)>,
    share_key: Option<String>,
    /// With `externalTrafficPolicy: Local`, its selector, which decides the nodes that can announce its address.
    local_selector: Option<String>,
}

impl AddressClaim {
    /// Reads a Service; `None` if it is of no concern.
    pub(super) fn of(object: &Value) -> Option<Self> {
        let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
        let class = &spec["loadBalancerClass"];
        // The nodes do not serve a Service with that label, so its address would lead nowhere.
        let is_served = metadata["labels"][PROXY_NAME_LABEL].is_null();
        let is_ours = spec["type"] == "LoadBalancer" && (class.is_null() || class == CLASS) && is_served;
        let entries = || status["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        let ingress: Vec<IpAddr> = entries().filter_map(|entry| entry["ip"].as_str()?.parse().ok()).collect();
        let condition = status["conditions"].as_array().into_iter().flatten().find(|it| it["type"] == CONDITION);
        let assigned = condition.and_then(|it| it["message"].as_str()).unwrap_or_default();
        let text = |field: &str| metadata[field].as_str().unwrap_or_default().to_owned();
        let claim = Self {
            namespace: text("namespace"),
            name: text("name"),
            uid: text("uid"),
            version: text("resourceVersion"),
            created: created(object),
            request: is_ours.then(|| BalancerRequest::of(&metadata["annotations"], spec)),
            has_other_ingress: entries().count() > ingress.len(),
            ingress,
            assigned: assigned.split(',').filter_map(|text| text.trim().parse().ok()).collect(),
            external: texts(&spec["externalIPs"]).filter_map(|text| text.parse().ok()).collect(),
        };
        (is_ours || [&claim.ingress, &claim.assigned, &claim.external].iter().any(|it| !it.is_empty())).then_some(claim)
    }

    /// Checks that it can have an address together with the Service `key`. The answer is the same the other way round.
    pub(super) fn may_share(&self, address: IpAddr, (key, other): (&str, &Self)) -> Result<(), AllocationRefusal> {
        let requests = self.request.as_ref().zip(other.request.as_ref());
        let Some((own, theirs)) = requests.filter(|(own, theirs)| !own.ports.is_empty() && !theirs.ports.is_empty())
        else {
            return Err(AllocationRefusal::Taken(address, "Service", key.to_owned()));
        };
        let is_neighbour = self.namespace == other.namespace;
        let has_same_pods =
            own.local_selector.is_none() || is_neighbour && own.local_selector.as_deref() != Some("null");
        let why = if let Some((protocol, port)) = own.ports.iter().find(|port| theirs.ports.contains(port)) {
            format!("both use {protocol} port {port}")
        } else if !is_neighbour && (own.share_key.is_none() || own.share_key != theirs.share_key) {
            format!("they are in different namespaces and lack a common value of the annotation {SHARE_ANNOTATION}")
        } else if own.local_selector != theirs.local_selector || !has_same_pods {
            "externalTrafficPolicy Local must be set on both, with the same pods".to_owned()
        } else {
            return Ok(());
        };
        Err(AllocationRefusal::Unshared(address, key.to_owned(), why))
    }

    /// A reference to this version of the Service.
    pub(super) fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Service".to_owned()),
            namespace: Some(self.namespace.clone()),
            name: Some(self.name.clone()),
            uid: Some(self.uid.clone()),
            resource_version: Some(self.version.clone()),
            field_path: None,
        }
    }
}

impl BalancerRequest {
    fn of(annotations: &Value, spec: &Value) -> Self {
        let given = |value: &Value| value.as_str().map(str::trim).filter(|text| !text.is_empty()).map(str::to_owned);
        let family =
            |name| [ServiceIpFamily::Ipv4, ServiceIpFamily::Ipv6].into_iter().find(|family| family.name() == name);
        let families: Vec<_> = texts(&spec["ipFamilies"]).filter_map(family).collect();
        let port = |port: &Value| Some((port["protocol"].as_str().unwrap_or("TCP").to_owned(), port["port"].as_u64()?));
        let requested = given(&annotations[ADDRESSES_ANNOTATION]).or_else(|| given(&spec["loadBalancerIP"]));
        Self {
            is_explicit: spec["loadBalancerClass"] == CLASS
                || [ADDRESSES_ANNOTATION, POOL_ANNOTATION].iter().any(|name| given(&annotations[name]).is_some()),
            is_flexible: spec["ipFamilyPolicy"] == "PreferDualStack",
            addresses: requested.map_or(Ok(Vec::new()), |text| parse_request(&text, &families)),
            pool: given(&annotations[POOL_ANNOTATION]).map(|name| printable(&name, MAX_QUOTED_BYTES)),
            ports: spec["ports"].as_array().into_iter().flatten().filter_map(port).collect(),
            share_key: given(&annotations[SHARE_ANNOTATION]),
            local_selector: (spec["externalTrafficPolicy"] == "Local").then(|| spec["selector"].to_string()),
            families,
        }
    }
}

fn parse_request(text: &str, families: &[ServiceIpFamily]) -> Result<Vec<IpAddr>, AllocationRefusal> {
    let malformed = || AllocationRefusal::Malformed(printable(text, MAX_QUOTED_BYTES));
    let mut addresses: Vec<IpAddr> = Vec::new();
    for part in text.split(',') {
        let address = part.trim().parse().map_err(|_| malformed())?;
        if addresses.iter().any(|other| ServiceIpFamily::of(*other) == ServiceIpFamily::of(address)) {
            return Err(malformed());
        }
        if !families.contains(&ServiceIpFamily::of(address)) {
            return Err(AllocationRefusal::OtherFamily(address));
        }
        addresses.push(address);
    }
    Ok(addresses)
}

/// The strategic merge patch that gives one version of a Service these addresses. It leaves other conditions alone.
pub(super) fn patch(version: &str, addresses: &[IpAddr], now: &Time) -> Value {
    let (ingress, condition) = if addresses.is_empty() {
        (Value::Null, json!({"type": CONDITION, "$patch": "delete"}))
    } else {
        let condition = json!({
            "type": CONDITION, "status": "True", "reason": "Assigned", "message": list(addresses), "lastTransitionTime": now,
        });
        (addresses.iter().map(|address| json!({"ip": address, "ipMode": "VIP"})).collect(), condition)
    };
    json!({
        "metadata": {"resourceVersion": version},
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": [condition]},
    })
}

/// Addresses separated by commas.
pub(super) fn list(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
