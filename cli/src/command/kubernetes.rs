//! `overlayctl kubernetes`. The cluster is reached through `kubectl`, which knows every way of logging in.

mod check;
mod ingress_exposure;
mod installed;
mod kubectl;
mod node_listeners;
mod nodes;
mod objects;
mod policy;
mod remove;
mod selftest;
mod workstation;

use overlay_control::api::{ApiError, NetworkPolicyStatus, call};
use overlay_control::codes::{Code, exit};

use super::status::handler;
use super::{Context, trace};
use crate::args::{Command, FlowCommand, KubernetesCommand, KubernetesPolicyCommand, TapArgs, TopArgs};
use crate::output::{CliError, CliResult};
use crate::units;
use workstation::RemoteCluster;

/// Runs a command on a cluster's nodes if it is meant for them, and returns its exit code.
pub(super) fn run_on_nodes(context: &mut Context<'_>, command: Option<&Command>) -> Result<Option<u8>, CliError> {
    match command {
        Some(Command::Kubernetes(KubernetesCommand::Status(choice))) => {
            RemoteCluster::meant_by(context, choice)?.map(|cluster| cluster.status(context.output))
        }
        Some(Command::Trace(args) | Command::Kubernetes(KubernetesCommand::Trace(args))) => {
            RemoteCluster::meant_by(context, &args.choice)?.map(|cluster| cluster.trace(context.output, args))
        }
        Some(Command::Tap(TapArgs { access, mesh, .. }) | Command::Top(TopArgs { access, mesh, .. })) => {
            let cluster = RemoteCluster::with_access(context, access)?;
            cluster.map(|cluster| if *mesh { cluster.mesh_is_by_node() } else { cluster.run_at_gateways() })
        }
        Some(Command::Exposure(args)) => {
            RemoteCluster::with_access(context, &args.access)?.map(|cluster| cluster.exposure(context.output, args))
        }
        Some(Command::Flow(FlowCommand::List { choice, .. })) => {
            RemoteCluster::meant_by(context, choice)?.map(|cluster| cluster.flows(context.output))
        }
        Some(Command::Flow(FlowCommand::Watch(args))) => {
            RemoteCluster::meant_by(context, &args.choice)?.map(|cluster| cluster.watch(args))
        }
        _ => None,
    }
    .transpose()
}

pub(super) fn run(context: &mut Context<'_>, verb: KubernetesCommand) -> CliResult {
    match verb {
        KubernetesCommand::Check(args) => check::run(context.output, &args),
        KubernetesCommand::Status(_) => status(context),
        KubernetesCommand::Trace(args) => trace::run(context, &args),
        KubernetesCommand::Selftest { access, timeout } => selftest::run(context.output, &access, timeout),
        KubernetesCommand::SelftestPod => selftest::pod::serve(),
        KubernetesCommand::SelftestHere => selftest::pod::probe(context.output),
        KubernetesCommand::GatewayHere => gateway_report(context),
        KubernetesCommand::ExposureHere => ingress_exposure::run_here(context),
        KubernetesCommand::Remove(removal) => remove::run(context.output, &removal),
        KubernetesCommand::Policy(KubernetesPolicyCommand::Try(args)) => policy::run(context.output, &args),
        KubernetesCommand::Policy(KubernetesPolicyCommand::TryHere) => policy::run_here(context),
    }
}

fn gateway_report(context: &mut Context<'_>) -> CliResult {
    let report = context.call(call::site::Report)?.ok_or_else(|| {
        let next = "use `overlayctl kubernetes status`";
        ApiError::new(Code::NotFound, "there is no report on the gateway", "only its controller has one", next)
    })?;
    context.output.stream("kubernetes-gateway-report", &report)?;
    Ok(exit::OK)
}

fn status(context: &mut Context<'_>) -> CliResult {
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
