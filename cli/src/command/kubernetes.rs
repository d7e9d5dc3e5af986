//! `overlayctl kubernetes`. The cluster is reached through `kubectl`, which knows every way of logging in.

mod check;
mod kubectl;
mod objects;
mod policy;
mod remove;

use overlay_control::api::{Handler, KubeProxy, NetworkPolicyStatus, ServiceTraffic, call};
use overlay_control::codes::exit;

use super::Context;
use crate::args::{Kubernetes, KubernetesPolicy};
use crate::output::Outcome;
use crate::units;
use kubectl::Kubectl;

pub(super) fn run(context: &mut Context<'_>, verb: Kubernetes) -> Outcome {
    match verb {
        Kubernetes::Check(access) => check::run(context.output, &Kubectl::new(&access)),
        Kubernetes::Status => status(context),
        Kubernetes::Remove(removal) => remove::run(context.output, &removal),
        Kubernetes::Policy(KubernetesPolicy::Try(words)) => policy::run(context.output, &words),
        Kubernetes::Policy(KubernetesPolicy::TryHere) => policy::run_here(context),
    }
}

fn status(context: &mut Context<'_>) -> Outcome {
    let status = context.call(call::kubernetes::Status)?;
    let output = &mut *context.output;
    if output.json {
        output.object("kubernetes-status", &status)?;
        return Ok(exit::OK);
    }
    let tables = match (status.position, status.service_ranges.is_empty() && status.services == 0) {
        (Some(_), _) => "from this node's agent",
        (None, false) => "saved earlier; the agent has sent none since overlayd started",
        (None, true) => "none; this host is not a node, or its agent has sent none yet",
    };
    for (name, value) in [
        ("tables", tables.to_owned()),
        ("changed", units::or_dash(status.changed.map(overlay_control::Timestamp::to_short_string))),
        ("service ranges", units::list(&status.service_ranges)),
        ("services", status.services.to_string()),
        ("endpoints", status.endpoints.to_string()),
        ("gateways", units::list(&status.gateways)),
    ] {
        output.line(&format!("{name:<15} {value}"))?;
    }
    if let Some(traffic) = &status.service_traffic {
        for (name, by) in [
            ("from pods", traffic.pods),
            ("from the node", traffic.node),
            ("from outside", traffic.outside),
            ("health checks", traffic.health_checks),
        ] {
            output.line(&format!("{name:<15} {}", handler(by, traffic)))?;
        }
    }
    for (name, value) in status.policies.iter().flat_map(policy_lines) {
        output.line(&format!("{name:<15} {value}"))?;
    }
    Ok(exit::OK)
}

fn policy_lines(status: &NetworkPolicyStatus) -> Vec<(&'static str, String)> {
    let NetworkPolicyStatus { network_policies, cluster_network_policies, audited, .. } = status;
    let mut lines = Vec::new();
    if status.enforced {
        let counts = format!("{network_policies} NetworkPolicy, {cluster_network_policies} ClusterNetworkPolicy");
        lines.push(("policies", format!("enforced: {counts}, {audited} of them on audit")));
        lines.push(("pods", format!("{} on this node, {} known on other nodes", status.own_pods, status.remote_pods)));
    } else {
        lines.push(("policies", "not enforced".to_owned()));
    }
    if status.awaited_pods > 0 {
        lines.push(("pods cut off", format!("{}, until the agent sends their labels", status.awaited_pods)));
    }
    lines
}

/// The handler of each kind of Service traffic, in one line.
pub(super) fn traffic_summary(traffic: &ServiceTraffic) -> String {
    let (pods, others) = (handler(traffic.pods, traffic), handler(traffic.outside, traffic));
    if pods == others {
        return format!("{pods} for pods, the node and the outside");
    }
    format!("{pods} for pods; {others} for the node and the outside")
}

fn handler(handler: Handler, traffic: &ServiceTraffic) -> String {
    match (handler, traffic.kube_proxy) {
        (Handler::Overlayd, _) => "overlayd".to_owned(),
        (Handler::KubeProxy, Some(KubeProxy { mode, running: true, .. })) => format!("kube-proxy ({mode})"),
        (Handler::KubeProxy, Some(KubeProxy { mode, .. })) => format!("kube-proxy ({mode}, not running)"),
        (Handler::KubeProxy, None) => "kube-proxy".to_owned(),
    }
}
