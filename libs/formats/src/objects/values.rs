//! The values that NetworkPolicies and ClusterNetworkPolicies share: selectors, ranges of addresses and ranges of ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::PolicyFault;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{
    LabelOperator, LabelRequirement, LabelSelector, ObjectLabels, PolicyPorts, PolicyProtocol,
};

/// A value that may be malformed without failing the object that contains it.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
pub(super) enum LenientValue<T> {
    Read(T),
    Unreadable(IgnoredAny),
}

impl<T> LenientValue<T> {
    pub(super) fn get(&self) -> Result<&T, PolicyFault> {
        match self {
            Self::Read(value) => Ok(value),
            Self::Unreadable(_) => Err(PolicyFault::Unreadable),
        }
    }
}

/// The items of a list. The API makes no difference between a list that is missing, null or empty.
pub(super) fn items<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RawSelector {
    match_labels: Option<ObjectLabels>,
    match_expressions: Option<Vec<MatchExpression>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct MatchExpression {
    key: String,
    operator: String,
    values: Option<BTreeSet<String>>,
}

impl RawSelector {
    pub(super) fn reduce(&self) -> Result<LabelSelector, PolicyFault> {
        let mut fault = None;
        let selector = self.reduce_leniently(&mut fault);
        fault.map_or(Ok(selector), Err)
    }

    /// Drops invalid expressions, so the result selects at least what was meant. Equal selectors give equal results.
    pub(super) fn reduce_leniently(&self, fault: &mut Option<PolicyFault>) -> LabelSelector {
        let labels = self.match_labels.iter().flatten().map(|(key, value)| LabelRequirement {
            key: key.clone(),
            operator: LabelOperator::In,
            values: BTreeSet::from([value.clone()]),
        });
        let expressions = items(&self.match_expressions).iter();
        let expressions = expressions.filter_map(|it| it.reduce().map_err(|found| *fault = Some(found)).ok());
        let mut all: Vec<LabelRequirement> = labels.chain(expressions).collect();
        all.sort_unstable();
        all.dedup();
        all.shrink_to_fit();
        LabelSelector(all)
    }
}

impl MatchExpression {
    fn reduce(&self) -> Result<LabelRequirement, PolicyFault> {
        let values = self.values.clone().unwrap_or_default();
        let operator = match (self.operator.as_str(), values.is_empty()) {
            ("In", false) => LabelOperator::In,
            ("NotIn", false) => LabelOperator::NotIn,
            ("Exists", true) => LabelOperator::Exists,
            ("DoesNotExist", true) => LabelOperator::DoesNotExist,
            ("In" | "NotIn", true) => return Err(PolicyFault::Has("the operator In or NotIn without values")),
            ("Exists" | "DoesNotExist", false) => {
                return Err(PolicyFault::Has("the operator Exists or DoesNotExist with values"));
            }
            (other, _) => return Err(PolicyFault::invalid("operator", other, "In, NotIn, Exists or DoesNotExist")),
        };
        Ok(LabelRequirement { key: self.key.clone(), operator, values })
    }
}

/// Parses a CIDR. Host bits are cleared, as Kubernetes does. Programs disagree about leading zeros and about IPv4 addresses that
/// are written as IPv6, so those are refused.
pub(super) fn parse_cidr(text: &str) -> Result<Prefix, PolicyFault> {
    let parse = || {
        let (address, length) = text.split_once('/')?;
        let address = address.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address)?;
        Prefix::truncating(address, length.parse().ok()?).ok()
    };
    parse().ok_or_else(|| PolicyFault::invalid("range", text, "one like 192.0.2.0/24"))
}

pub(super) fn all_ports(protocol: PolicyProtocol) -> PolicyPorts {
    PolicyPorts::Numbered { protocol, first: 0, last: u16::MAX }
}

pub(super) fn port_range(protocol: PolicyProtocol, first: i64, last: i64) -> Result<PolicyPorts, PolicyFault> {
    let port = |number: i64| {
        let port = u16::try_from(number).ok().filter(|port| *port != 0);
        port.ok_or_else(|| PolicyFault::invalid("port", &number.to_string(), "one from 1 to 65535"))
    };
    let (first, last) = (port(first)?, port(last)?);
    if first > last {
        return Err(PolicyFault::Has("a range of ports that ends before it starts"));
    }
    Ok(PolicyPorts::Numbered { protocol, first, last })
}
