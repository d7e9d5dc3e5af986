//! `overlayctl kubernetes`. The cluster is reached through `kubectl`, which knows every way of logging in.

mod check;
mod kubectl;
mod objects;
mod remove;

use overlay_control::api::{KubernetesRequest, Request, Response};
use overlay_control::codes::exit;

use super::Context;
use crate::args::Kubernetes;
use crate::output::{Outcome, unexpected};
use crate::units;
use kubectl::Kubectl;

pub(super) fn run(context: &mut Context<'_>, verb: Kubernetes) -> Outcome {
    match verb {
        Kubernetes::Check(access) => check::run(context.output, &Kubectl::new(&access)),
        Kubernetes::Status => status(context),
        Kubernetes::Remove(removal) => remove::run(context.output, &removal),
    }
}

fn status(context: &mut Context<'_>) -> Outcome {
    let status = match context.call(Request::Kubernetes(KubernetesRequest::Status))? {
        Response::Kubernetes(status) => status,
        other => return Err(unexpected(&other)),
    };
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
        ("changed", units::or_dash(status.changed)),
        ("service ranges", units::list(&status.service_ranges)),
        ("services", status.services.to_string()),
        ("endpoints", status.endpoints.to_string()),
        ("gateways", units::list(&status.gateways)),
    ] {
        output.line(&format!("{name:<15} {value}"))?;
    }
    Ok(exit::OK)
}
