//! Routes, policy, flows, ping, doctor and events.

use std::net::IpAddr;

use overlay_wire::policy::{PolicySet, RequestCheck};
use overlay_wire::{Encapsulation, Prefix};
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// One known prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteEntry {
    /// The prefix.
    pub prefix: Prefix,
    /// The owner: a peer's name, or this host's.
    pub owner: String,
    /// `local`, `member` or `foreign`.
    pub kind: String,
    /// The owner's preference; lower wins among paths of the same owner.
    pub metric: u32,
    /// Whether it decides where packets go.
    pub best: bool,
    /// Why it is best, or why not.
    pub reason: String,
    /// The purpose of the prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<RouteRole>,
}

/// The purpose of a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteRole {
    /// A member's own subnet, with its overlay address and its containers.
    Subnet,
    /// A network that is reached through its owner.
    Network,
    /// The Services of a Kubernetes cluster.
    Services,
    /// A purpose that only a newer daemon knows.
    #[serde(other)]
    Unknown,
}

impl RouteEntry {
    /// Whether it is a member's own subnet, and in use.
    #[must_use]
    pub fn is_subnet_in_use(&self) -> bool {
        self.best && self.role == Some(RouteRole::Subnet)
    }
}

/// A refused claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedRoute {
    /// The prefix claimed.
    pub prefix: Prefix,
    /// The claimant.
    pub owner: String,
    /// The reason for the refusal.
    pub why: String,
    /// The configuration line that would get it accepted, if any.
    pub missing_line: Option<String>,
}

/// Everything known about one prefix or address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteDetail {
    /// The query, as a prefix.
    pub query: Prefix,
    /// Accepted claims, the best path first.
    pub candidates: Vec<RouteEntry>,
    /// Refused claims.
    pub refused: Vec<RefusedRoute>,
}

/// A host that refuses an announcement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusingMember {
    /// The member.
    pub member: String,
    /// Why it does not accept it.
    pub why: String,
    /// The line missing in its configuration.
    pub missing_line: Option<String>,
}

/// The outcome of announcing a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteAdded {
    /// The prefix.
    pub prefix: Prefix,
    /// Whether anything changed here.
    pub changed: bool,
    /// Members that accept it.
    pub accepted_by: Vec<String>,
    /// Members that do not.
    pub refused_by: Vec<RefusingMember>,
    /// Members that have not answered yet.
    pub unanswered: Vec<String>,
    /// The command that grants the prefix, where this host's certificate does not cover it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant_command: Option<String>,
    /// Why the prefix cannot be granted, where it would need a grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant_refusal: Option<String>,
}

/// The active policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyView {
    /// Default action and rules.
    #[serde(flatten)]
    pub policy: PolicySet,
    /// Counts up with every change.
    pub revision: u64,
    /// `default`, `membership`, `file`, `cli`, or `cluster`, which overrides the host's own policy.
    pub origin: String,
    /// The revision of the cluster's policy, where that is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<u64>,
    /// Hits per rule, in the order of the rules; empty when not counted.
    pub hits: Vec<u64>,
    /// The numbers of the rules, from 1, that name an address of this host. Their hits in the kernel are not in `hits`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_kernel: Vec<u32>,
}

/// A connection to a domain, which is to be judged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainTest {
    /// A container of this host, by any name that a trace accepts.
    pub from: String,
    /// The name. With `domain:` before it, it need not exist.
    pub to: String,
    /// The protocol number.
    pub protocol: u8,
    /// The destination port, or 0.
    pub port: u16,
}

/// A packet to be judged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTest {
    /// The source address.
    pub from: IpAddr,
    /// The destination address.
    pub to: IpAddr,
    /// The protocol number.
    pub protocol: u8,
    /// The destination port, for TCP, UDP and SCTP.
    pub port: Option<u16>,
    /// The source port, for TCP, UDP and SCTP.
    pub source_port: Option<u16>,
}

/// The policy's decision about a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyTestVerdict {
    /// Passed.
    Allow,
    /// Dropped silently.
    Deny,
    /// Dropped, with an error to the sender.
    Reject,
}

/// The rule that decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleMatch {
    /// Its number, from 1.
    pub number: u32,
    /// The rule.
    pub rule: String,
}

/// The outcome of a policy test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTestResult {
    /// The verdict that the packet would get.
    pub verdict: PolicyTestVerdict,
    /// The rule that decided; absent: the default did.
    pub rule: Option<RuleMatch>,
    /// Why, in one sentence.
    pub reason: String,
    /// The owner of the source, where known.
    pub from_owner: Option<String>,
    /// The owner of the destination, where known.
    pub to_owner: Option<String>,
    /// The steps of the decision, in order.
    pub steps: Vec<String>,
    /// The rules for the requests of an allowed connection, if any rule is about them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<RequestCheck>,
}

/// One tracked flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowInfo {
    /// `tcp`, `udp`, `icmp`, `icmpv6` or a number.
    pub protocol: String,
    /// The initiator, with the port where there is one.
    pub source: String,
    /// The responder, with the port where there is one.
    pub destination: String,
    /// The state, as in `established`.
    pub state: String,
    /// The peer it crosses to or from; absent for flows within the host.
    pub peer: Option<String>,
    /// Packets in the original direction.
    pub packets: u64,
    /// Packets in the reply direction.
    pub reply_packets: u64,
    /// Bytes in the original direction.
    pub bytes: u64,
    /// Bytes in the reply direction.
    pub reply_bytes: u64,
    /// The time since the last packet, in milliseconds.
    pub idle_ms: u64,
    /// Whether the kernel's fast path carries it.
    #[serde(default)]
    pub in_kernel: bool,
    /// The pods and the Service at its ends.
    #[serde(flatten)]
    pub names: KubernetesNames,
    /// The containers at its ends.
    #[serde(flatten)]
    pub containers: super::ContainerEnds,
}

/// The Kubernetes names of the ends of a flow or a packet. Each name is `NAMESPACE/NAME`, and is absent where there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesNames {
    /// The pod that has the source address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_pod: Option<String>,
    /// The pod that has the destination address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_pod: Option<String>,
    /// A Service that has one of the two addresses and ports as its own or as an endpoint's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// A selection of flows; every field given must match.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FlowSelector {
    /// Source prefix.
    pub from: Option<Prefix>,
    /// Destination prefix.
    pub to: Option<Prefix>,
    /// The protocol number.
    pub protocol: Option<u8>,
    /// The destination port.
    pub port: Option<u16>,
    /// The peer's name.
    pub peer: Option<String>,
}

/// The outcome of one probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingReply {
    /// The probe's number, from 1.
    pub sequence: u32,
    /// The round trip in microseconds; absent: lost.
    pub rtt_us: Option<u64>,
}

/// The progress of a ping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingProgress {
    /// The peer that is pinged.
    pub peer: String,
    /// The address that is pinged.
    pub address: Option<IpAddr>,
    /// The encapsulation in use.
    pub encapsulation: Encapsulation,
    /// The underlay address in use.
    pub endpoint: Option<String>,
    /// Outcomes so far, in order.
    pub replies: Vec<PingReply>,
    /// Whether it is over.
    pub done: bool,
}

/// The mode of `doctor`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DoctorMode {
    /// Look only.
    Check,
    /// Apply the available fixes.
    Fix,
    /// Undo earlier fixes.
    Undo,
}

/// The outcome of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingStatus {
    /// The check passed.
    Ok,
    /// The check failed.
    Bad,
    /// Was bad, is fixed now.
    Fixed,
    /// An earlier fix was undone.
    Undone,
    /// Could not be checked.
    Skipped,
}

/// One check of `doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The check's name.
    pub check: String,
    /// Its outcome.
    pub status: FindingStatus,
    /// The observation and its consequences.
    pub why: String,
    /// The exact command that fixes it.
    pub fix: Option<String>,
    /// The exact command that undoes the fix.
    pub undo: Option<String>,
}

/// How much an event matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A change of state.
    Info,
    /// Something is wrong.
    Warn,
    /// Someone must act.
    Error,
}

/// One change of state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The time of the change.
    pub time: Timestamp,
    /// How much it matters.
    pub severity: Severity,
    /// The kind, as in `peer-up`.
    pub kind: String,
    /// The subject: a peer, prefix or endpoint.
    pub subject: Option<String>,
    /// The change and its cause.
    pub cause: String,
}
