//! The overlay's two custom resources, AddressPool and EgressAddress, as the agent and the issuer read them.
//!
//! The API server checks most of their fields. What it cannot check becomes a diagnostic here.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as SelectorObject;
use overlay_wire::Prefix;
use overlay_wire::edge::{AddressRange, EgressSpec, MAX_HOSTS, MAX_RANGES};
use overlay_wire::kubernetes::PodEgress;
use overlay_wire::kubernetes::policy::{LabelOperator, LabelRequirement, LabelSelector, NamespaceSelector, PodSet};
use serde::Deserialize as _;
use serde::de::Error as _;
use serde_json::Value;

use crate::admission::node::host_name;
use crate::api::parse_cidr;
use crate::problems::printable;
use crate::tables::ObjectDiagnostic;
use crate::tables::limits::MAX_POOLS;
use crate::tables::reduce::MAX_QUOTED_BYTES;

/// The API group and version of both kinds.
pub(crate) const API_VERSION: &str = "overlay.internal/v1";
/// The resource of AddressPools.
pub(crate) const POOLS: &str = "addresspools";
/// The resource of EgressAddresses.
pub(crate) const EGRESS_ADDRESSES: &str = "egressaddresses";

/// An AddressPool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AddressPool {
    /// When it was created, in a form that sorts by time.
    pub(crate) created: String,
    /// Its well-formed ranges.
    pub(crate) ranges: Vec<AddressRange>,
    /// Whether Services get its addresses without asking for them.
    pub(crate) is_automatic: bool,
}

impl AddressPool {
    /// Reads an object, and adds the ranges that are left out to `diagnostics`.
    pub(crate) fn of(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> Self {
        let spec = &object["spec"];
        if texts(&spec["addresses"]).count() > MAX_RANGES {
            diagnostics.push(ObjectDiagnostic::Range(format!("a pool has at most {MAX_RANGES} ranges")));
        }
        let parse = |text: &str| {
            text.parse::<AddressRange>().map_err(|error| diagnostics.push(ObjectDiagnostic::Range(error.why))).ok()
        };
        let ranges = texts(&spec["addresses"]).take(MAX_RANGES).filter_map(parse).collect();
        Self { created: created(object), ranges, is_automatic: spec["autoAssign"] != false }
    }

    /// Whether it has an address.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }
}

/// Divides pools into those in effect and those beyond the limit, each with its name and the oldest first.
pub(crate) fn split_active_pools<'a>(
    pools: impl Iterator<Item = (&'a str, &'a AddressPool)>,
) -> [Vec<(&'a str, &'a AddressPool)>; 2] {
    let mut pools: Vec<_> = pools.collect();
    pools.sort_by_key(|(name, pool)| (&pool.created, *name));
    let beyond = pools.split_off(pools.len().min(MAX_POOLS));
    [pools, beyond]
}

/// An EgressAddress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EgressRule {
    /// When it was created, in a form that sorts by time.
    pub(crate) created: String,
    /// The entry that is sent to overlayd.
    pub(crate) entry: PodEgress,
}

impl EgressRule {
    /// Reads an object. An invalid one has no address and no gateway, so its pods cannot leave with another address.
    ///
    /// # Errors
    /// When its selectors are malformed, so that its pods are not known.
    pub(crate) fn of(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Self> {
        let spec = &object["spec"];
        let namespaces = selector(&spec["namespaceSelector"])?;
        let namespaces = namespaces.ok_or_else(|| serde_json::Error::missing_field("namespaceSelector"))?;
        let pods = selector(&spec["podSelector"])?.unwrap_or_default();
        let (to, except) = (ranges(spec, "destinations"), ranges(spec, "except"));
        // Dropping an unreadable list can only widen the rule's destinations, never narrow them.
        let closed = EgressSpec {
            to: to.clone().unwrap_or_default(),
            except: except.clone().unwrap_or_default(),
            ..EgressSpec::default()
        };
        let exit = to.and(except).and_then(|_| open(spec, closed.clone())).unwrap_or_else(|why| {
            diagnostics.push(ObjectDiagnostic::NoGateway(why));
            closed
        });
        let pods = PodSet { namespaces: NamespaceSelector::Selected(namespaces), pods };
        Ok(Self { created: created(object), entry: PodEgress { pods, exit } })
    }
}

/// The well-formed addresses that an EgressAddress names, even if it is invalid.
pub(crate) fn egress_addresses(object: &Value) -> Vec<IpAddr> {
    texts(&object["spec"]["addresses"]).filter_map(|text| text.parse().ok()).collect()
}

/// The strings of a list. An item of another type is empty.
pub(crate) fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().map(|item| item.as_str().unwrap_or_default())
}

/// When an object was created, in a form that sorts by time.
pub(crate) fn created(object: &Value) -> String {
    object["metadata"]["creationTimestamp"].as_str().unwrap_or_default().to_owned()
}

/// Gives an exit its addresses and gateways.
fn open(spec: &Value, mut exit: EgressSpec) -> Result<EgressSpec, String> {
    let parse = |text: &str| text.parse().map_err(|_| malformed("addresses", text, "an address"));
    exit.addresses = texts(&spec["addresses"]).map(parse).collect::<Result<_, _>>()?;
    exit.gateways = texts(&spec["gateways"]).map(host_name).collect();
    match exit.check() {
        Ok(()) => Ok(exit),
        Err(error) if error.field == "address" => Err(format!("spec.addresses is wrong: {}", error.why)),
        Err(_) => Err(format!("spec.gateways must have the names of 1 to {MAX_HOSTS} Nodes")),
    }
}

fn ranges(spec: &Value, field: &str) -> Result<Vec<Prefix>, String> {
    if texts(&spec[field]).count() > MAX_RANGES {
        return Err(format!("spec.{field} has more than {MAX_RANGES} ranges"));
    }
    let parse = |text| parse_cidr(text).ok_or_else(|| malformed(field, text, "a range like 192.0.2.0/24"));
    texts(&spec[field]).map(parse).collect()
}

fn malformed(field: &str, text: &str, expected: &str) -> String {
    format!("{:?} in spec.{field} is not {expected}", printable(text, MAX_QUOTED_BYTES))
}

/// Reads a label selector; `None` if there is none.
pub(crate) fn selector(value: &Value) -> serde_json::Result<Option<LabelSelector>> {
    let Some(given) = Option::<SelectorObject>::deserialize(value)? else { return Ok(None) };
    let labels = given.match_labels.into_iter().flatten();
    let mut all: Vec<_> = labels
        .map(|(key, value)| LabelRequirement { key, operator: LabelOperator::In, values: [value].into() })
        .collect();
    for expression in given.match_expressions.into_iter().flatten() {
        let values: BTreeSet<String> = expression.values.into_iter().flatten().collect();
        let operator = LabelOperator::deserialize(Value::String(expression.operator))?;
        if matches!(operator, LabelOperator::In | LabelOperator::NotIn) == values.is_empty() {
            return Err(serde_json::Error::custom("the operators In and NotIn need values, and the others take none"));
        }
        all.push(LabelRequirement { key: expression.key, operator, values });
    }
    Ok(Some(LabelSelector(all)))
}
