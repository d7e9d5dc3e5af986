//! A host's recording of flows, as it is saved, and as other hosts and `overlayctl` get it.
//!
//! A flow's source and destination are its *ends*. Each end is stored once, and flows refer to it by index.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::DefaultPolicy;
use crate::Prefix;
use crate::policy::weak_labels::WeakLabels;

type LabelMap = BTreeMap<String, String>;

/// The longest recording, in seconds.
pub const MAX_SECONDS: u64 = 7 * 86_400;
/// The protocol of a needed flow that stands for all protocols.
pub const ANY_PROTOCOL: u8 = 0;

/// The kind of thing at one end of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedEndKind {
    /// Containers that no rule but one with an address tells apart.
    Container,
    /// A host, at one of its addresses.
    Host,
    /// A device.
    Device,
    /// Another machine, at an address that a domain does not open.
    Machine,
    /// A server at a public address.
    Server,
    /// The clients of a published port that have public addresses, or all servers that a proxy may need.
    Anyone,
    /// A name that was only looked up.
    Name,
}

/// A source or destination of recorded flows, with every property that a policy's selector can match.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecordedEnd {
    /// Its kind.
    pub role: RecordedEndKind,
    /// Its address, or that of the first that was seen.
    pub address: IpAddr,
    /// The name of the container, host or device.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The member that owns the address.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// A container's network. For a caller from outside the cluster, the prefix that a rule for many like it may name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub network: String,
    /// Its labels that can allow a flow.
    #[serde(default, skip_serializing_if = "LabelMap::is_empty")]
    pub labels: LabelMap,
    /// Those that can only refuse one. Over GRE or IPIP, all its labels are here.
    #[serde(default, skip_serializing_if = "WeakLabels::is_empty")]
    pub weak_labels: WeakLabels,
    /// The services that have an instance at the address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The names that the source had looked up for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The aliases through which those names led to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The same container's other links on this host, each with its network. Together they decide which names it may look up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<(IpAddr, String)>,
    /// A special case that affects its flows and that no selector can match, such as an expired DNS answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub circumstance: Option<EndAttribute>,
    /// In the history of a Kubernetes node, the pods that it stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Box<RecordedPod>>,
}

/// The properties of some pods that network policies can use.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecordedPod {
    /// Their namespace.
    pub namespace: String,
    /// Its labels.
    pub namespace_labels: LabelMap,
    /// Their name, or a pattern such as `web-*`.
    pub name: String,
    /// Their labels.
    pub labels: LabelMap,
    /// Their named ports, each with its protocol's number and its own.
    pub ports: Vec<(String, u8, u16)>,
}

/// An attribute of an end that no selector names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndAttribute {
    /// The source called it after the answers for its names had expired.
    Expired,
    /// It is one of the host's DNS servers, which Docker's resolver has asked from the container's address.
    HostResolver,
    /// It is another DNS server that a Docker container has asked, as when it is named in `dns:`.
    OwnResolver,
    /// It is a DNS server that a program in a Docker container has asked itself, as a DNS forwarder does.
    DirectQuery,
    /// It stands in for containers that call a published port, and that were not recorded. Only release 0.6.0 writes it.
    StandIn,
    /// It calls a published port.
    Visitor,
    /// An attribute from a later release.
    #[serde(other)]
    Other,
}

impl RecordedEnd {
    /// An end of which nothing more is known.
    #[must_use]
    pub fn at(role: RecordedEndKind, address: IpAddr) -> Self {
        let (name, host, network, labels, services, domains, aliases, siblings) = Default::default();
        Self {
            role,
            address,
            name,
            host,
            network,
            labels,
            weak_labels: WeakLabels::default(),
            services,
            domains,
            aliases,
            siblings,
            circumstance: None,
            pod: None,
        }
    }

    /// Whether it may stand for several addresses, as the replicas of a container or the servers of a domain do.
    #[must_use]
    pub fn is_one_of_many(&self) -> bool {
        match self.role {
            RecordedEndKind::Container => !self.labels.is_empty() || !self.services.is_empty() || self.pod.is_some(),
            RecordedEndKind::Server => !self.domains.is_empty(),
            RecordedEndKind::Anyone | RecordedEndKind::Name => true,
            RecordedEndKind::Host | RecordedEndKind::Device | RecordedEndKind::Machine => false,
        }
    }
}

/// The outcome of a recorded flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedOutcome {
    /// It passed, and was answered or needed no answer.
    Answered,
    /// A check, a proxy or a device is set up to make it, whether or not it has.
    Needed,
    /// It passed, and nobody answered.
    Unanswered,
    /// The policy refused it.
    Refused,
}

impl RecordedOutcome {
    /// Whether a suggested policy allows such a flow.
    #[must_use]
    pub fn should_be_allowed(self) -> bool {
        self <= Self::Needed
    }
}

/// A kind of flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecordedFlow {
    /// The place of its source among the recording's ends.
    pub from: u32,
    /// The place of its destination.
    pub to: u32,
    /// The protocol's number.
    pub protocol: u8,
    /// The destination port, or 0.
    pub port: u16,
    /// Its outcome.
    pub fate: RecordedOutcome,
    /// Whether it passes without a rule, for each of [`DefaultPolicy::ALL`].
    pub defaults: [bool; 3],
    /// The connections that were counted. One between two hosts counts at its source.
    pub count: u64,
    /// The addresses of its source and its destination, unless they are those of its ends. Many pairs are joined into prefixes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub between: Option<[Prefix; 2]>,
    /// Among the findings of a shadow policy, the place of the rule that would refuse it; absent for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_by: Option<u32>,
}

impl RecordedFlow {
    /// A kind of flow between the first ends, which has not been counted and which no default passes.
    #[must_use]
    pub fn new(protocol: u8, port: u16, fate: RecordedOutcome) -> Self {
        Self { from: 0, to: 0, protocol, port, fate, defaults: [false; 3], count: 0, between: None, refused_by: None }
    }

    /// Whether it passes without a rule.
    #[must_use]
    pub fn passes_under(&self, default: DefaultPolicy) -> bool {
        DefaultPolicy::ALL.into_iter().zip(self.defaults).any(|(its, passes)| its == default && passes)
    }
}

/// The times and the losses of a recording. Times are in seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordingCoverage {
    /// Its start.
    pub since: u64,
    /// Its end, which may lie ahead.
    pub until: u64,
    /// The times at which the daemon did not run.
    pub gaps: Vec<(u64, u64)>,
    /// The time at which an answered flow first found no room.
    pub full_since: Option<u64>,
    /// Whether refused or unanswered flows found no room.
    pub lacks_failures: bool,
    /// The connections that came too fast, or whose container was gone before it was known.
    pub missed: u64,
    /// The kinds of flow that it has.
    pub kinds: usize,
    /// Whether it has all lookups, aliases and addresses. Those that release 0.5.0 has begun or continued do not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_detailed: bool,
    /// For the findings of a shadow policy, its revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<u64>,
}

/// A recording, or a part of one that continues an earlier part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingData {
    /// Its times and losses.
    pub coverage: RecordingCoverage,
    /// Its ends.
    pub ends: Vec<RecordedEnd>,
    /// Its flows. They refer only to ends of this part or an earlier one.
    pub flows: Vec<RecordedFlow>,
}
