//! The results of a recomputation, which the driver applies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::{EdgeReport, Problem, Severity};
use overlay_dataplane::HostPolicy;
use overlay_dataplane::service::ServiceTable;
use overlay_forwarder::snapshot::Snapshot;
use overlay_plumbing::DesiredState;
use overlay_routing::gossip::GossipEvent;
use overlay_routing::peering::ServiceGateway;
use overlay_routing::policy::{PolicyRules, PolicyTracker};
use overlay_services::{DnsZone, IndexedCatalogue};
use overlay_wire::HostId;
use overlay_wire::membership::PolicyStatus;
use overlay_wire::policy::PolicySet;

use crate::elections::ElectionOrders;
use crate::{ClusterView, DirectorStep};

/// Everything that has changed; `None` stands for "as before". Tables for packets should be applied before the names and reports
/// that lead clients to them.
#[derive(Debug, Default)]
pub struct DirectorOutputs {
    /// The steps that have run.
    pub steps: BTreeSet<DirectorStep>,
    /// The events that were taken from gossip.
    pub gossip: Vec<GossipEvent>,
    /// Lines for the event log.
    pub events: Vec<LogEvent>,
    /// The names of peers that get no tunnel because their key is a low-order point.
    pub low_order_keys: Vec<String>,
    /// The cluster's policy. It has to be saved.
    pub policy: Option<PolicyState>,
    /// The members' progress with it.
    pub policy_statuses: Option<Arc<PolicyStatuses>>,
    /// The load balancer's table.
    pub services: Option<ServiceTable>,
    /// The packet path's other tables.
    pub snapshot: Option<Arc<Snapshot>>,
    /// The kernel's routes and rules. The host policy is another `Arc` only if the kernel has to be given it again.
    pub plumbing: Option<DesiredState>,
    /// Rules to try in the kernel after that.
    pub trial: Option<PolicyValidation>,
    /// The state of gossip that goes with the snapshot.
    pub view: Option<Arc<ClusterView>>,
    /// The catalogue.
    pub catalogue: Option<IndexedCatalogue>,
    /// The problems of services.
    pub service_problems: Option<Vec<Problem>>,
    /// The DNS zone.
    pub zone: Option<DnsZone>,
    /// The gateway, if any, whose certificate names the DNS server of Kubernetes.
    pub dns_gateway: Option<Option<ServiceGateway>>,
    /// The pods that the pod policies know.
    pub census: Option<PodStats>,
    /// The orders for the elections on this host's links.
    pub elections: Option<ElectionOrders>,
    /// The egress addresses with a new gateway, to which containers have to show their connections.
    pub prompts: BTreeSet<IpAddr>,
    /// The locations of edge addresses, and their problems.
    pub edge: Option<(EdgeReport, Vec<Problem>)>,
    /// How many addresses this host has begun to announce.
    pub takeovers: u64,
}

/// A line for the event log: its severity, kind, subject and cause.
#[derive(Debug)]
pub struct LogEvent(pub Severity, pub &'static str, pub Option<String>, pub String);

impl DirectorOutputs {
    pub(crate) fn info(&mut self, kind: &'static str, subject: Option<&str>, cause: impl Into<String>) {
        self.events.push(LogEvent(Severity::Info, kind, subject.map(str::to_owned), cause.into()));
    }

    pub(crate) fn warn(&mut self, kind: &'static str, subject: Option<&str>, cause: impl Into<String>) {
        self.events.push(LogEvent(Severity::Warn, kind, subject.map(str::to_owned), cause.into()));
    }
}

/// Each host's progress with the newest policies, and when that was first heard.
pub type PolicyStatuses = BTreeMap<HostId, (PolicyStatus, Instant)>;

/// The cluster's policy on this host.
#[derive(Debug, Clone, Default)]
pub struct PolicyState {
    /// The revisions that are newest, in effect, on trial and past.
    pub tracker: PolicyTracker,
    /// The active rules, if they are the cluster's.
    pub rules: Option<Arc<PolicySet>>,
}

/// A revision that the kernel has to accept before the packet path gets it.
#[derive(Debug)]
pub struct PolicyValidation {
    /// The kernel's part of it.
    pub host_policy: Arc<HostPolicy>,
    pub(crate) rules: PolicyRules,
    pub(crate) parsed: Option<Arc<PolicySet>>,
}

/// The pods that the pod policies know, and those that they cannot serve.
#[derive(Debug, Clone, Default)]
pub struct PodStats {
    /// How many pods of this node have labels and a link.
    pub own: usize,
    /// How many pods of other nodes are known.
    pub remote: usize,
    /// The pods that are cut off until their labels are known, and since when.
    pub awaited: BTreeMap<String, Instant>,
    /// The pods whose labels are too large to tell other nodes.
    pub too_large: Vec<String>,
}
