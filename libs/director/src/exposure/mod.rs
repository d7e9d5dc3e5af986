//! The exposure report: every entry point into the cluster, all that one source can reach, and what a change opens or closes.
//! Each row of it is an [`EntryPoint`], also one that describes outbound traffic or a refusal.
//!
//! Nothing here matches rules itself. A survey divides addresses and ports into ranges that no rule tells apart, and gives one sample
//! flow of each to the packet filter. Sites are judged by the functions that their proxies' tables come from.
//!
//! A host knows the cluster's definitions, containers and routes from gossip, but not the other hosts' ports and peers. Those come
//! in a [`HostExposure`] from each.

mod change;
mod cluster;
mod own_host;
mod ranges;
mod report;
mod survey;
mod watch;

use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::{EdgeReport, EntryPoint, ExposureReport, INGRESSES_ELSEWHERE};
use overlay_control::first_names;
use overlay_routing::definitions::Definitions;
use overlay_services::DnsZone;
use overlay_wire::policy::PolicySet;

pub use self::change::{ReviewedChange, assess};
use self::cluster::ClusterModel;
pub use self::report::{ExposureReports, HostExposure, KernelPorts};
use self::survey::ExposureSurvey;
pub use self::watch::ExposureWatcher;
use crate::HostKind;
use crate::coordinator::HostState;
use crate::sites::SitesPlan;

/// The cluster as one host knows it at one moment.
#[derive(Debug, Clone)]
pub struct ExposureContext {
    /// The host, its filter, the members and the services.
    pub host: HostState,
    /// The names of containers.
    pub zone: Arc<DnsZone>,
    /// The sites.
    pub plan: Arc<SitesPlan>,
    /// The definitions.
    pub definitions: Definitions,
    /// The active policy, without the rules that are added for proxies.
    pub policy: Arc<PolicySet>,
    /// The announcers of public addresses.
    pub edge: Arc<EdgeReport>,
    /// The time, in Unix milliseconds.
    pub now_ms: u64,
}

/// Lists every entry point into the cluster.
#[must_use]
pub fn list(context: &ExposureContext, reports: &ExposureReports) -> ExposureReport {
    let cluster = ClusterModel::active(context, reports);
    let survey = ExposureSurvey::of(&cluster);

    // Each host has judged its own ports, with its own policy and its own pods' network policies.
    let mut entry_points: Vec<EntryPoint> = reports.answered.values().flat_map(|report| report.ways.clone()).collect();
    entry_points.extend(survey.public_entry_points());
    entry_points.extend(survey.site_entry_points());
    entry_points.extend(survey.external_entry_points());

    let has_tunnels = cluster.external_sources().next().is_some();
    let mut notes = if has_tunnels { active_accuracy_notes(context, reports) } else { Vec::new() };
    notes.extend(ingress_note(context));
    ExposureReport { ways: EntryPoint::joined(entry_points), unanswered: reports.unanswered.clone(), notes }
}

/// Lists all that these addresses can reach.
#[must_use]
pub fn reach(context: &ExposureContext, reports: &ExposureReports, sources: &[IpAddr]) -> ExposureReport {
    let cluster = ClusterModel::active(context, reports);
    let ways = ExposureSurvey::of(&cluster).entry_points_from(sources);
    let notes = active_accuracy_notes(context, reports).into_iter().chain(ingress_note(context)).collect();
    ExposureReport { ways, unanswered: reports.unanswered.clone(), notes }
}

fn ingress_note(context: &ExposureContext) -> Option<String> {
    let view = &context.host.view;
    let mut kinds =
        view.members.iter().map(|member| HostKind::of(member.authority.certificate().map(|it| &it.certificate)));
    (view.kind == HostKind::Node || kinds.any(|kind| kind == HostKind::Node)).then(|| INGRESSES_ELSEWHERE.to_owned())
}

fn active_accuracy_notes(context: &ExposureContext, reports: &ExposureReports) -> Vec<String> {
    accuracy_notes(&context.host.config.node.name, &[report::fingerprint(&context.policy)], reports)
}

/// Names the hosts for which the report may be wrong, because they have a policy or pod policies that this host has not evaluated.
fn accuracy_notes(own_host: &str, evaluated_policies: &[u64], reports: &ExposureReports) -> Vec<String> {
    let hosts_with = |has: &dyn Fn(&HostExposure) -> bool| {
        let others = reports.answered.iter().filter(|(host, _)| *host != own_host);
        first_names(others.filter(|(_, report)| has(report)).map(|(host, _)| host))
    };

    let mut notes = Vec::new();
    let differing = hosts_with(&|report| !evaluated_policies.contains(&report.policy));
    if !differing.is_empty() {
        notes.push(format!("another policy is active on {differing}, and this host has evaluated its own"));
    }
    let with_pod_policy = hosts_with(&|report| report.has_network_policies);
    if !with_pod_policy.is_empty() {
        notes.push(format!(
            "the network policies of the pods on {with_pod_policy} are known only there, and may close more"
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_whose_policy_was_not_evaluated_is_in_doubt() {
        let mut reports = ExposureReports::default();
        for (host, policy) in [("h1", 1), ("h2", 2), ("h3", 3)] {
            reports.answered.insert(host.to_owned(), HostExposure { policy, ..HostExposure::default() });
        }

        let notes = accuracy_notes("h1", &[1, 2], &reports);
        assert_eq!(notes, ["another policy is active on h3, and this host has evaluated its own"]);
    }
}
