//! Judges the controllers: their pods, their rollout and their Lease.

use std::time::{Duration, SystemTime};

use overlay_control::Timestamp;
use overlay_control::api::{ApiError, GATEWAY_CONTROLLER};
use overlay_control::codes::Code;
use serde::Serialize;

use super::findings::{FaultCause, GatewayFindings};
use super::state::{ControllerObjects, ObservedGateway};
use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{NAMESPACE, name, text};

/// Four times the Lease's duration, because this machine's clock may differ from the holder's.
const MAX_LEASE_AGE: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
pub(super) struct ControllerSummary {
    pub(super) ready: usize,
    pub(super) wanted: usize,
    pub(super) leader: Option<String>,
}

/// The pod in which `trace`, `tap` and `top` run.
pub(in crate::command::kubernetes) fn pod_to_ask(kubectl: &Kubectl) -> Result<String, ApiError> {
    let objects = ControllerObjects::read(kubectl)?;
    if objects.deployment.is_null() {
        let why = "the chart's value gateway.enabled is off";
        return Err(ApiError::new(
            Code::NotFound,
            "the cluster has no HTTP gateway",
            why,
            "see docs/guide/kubernetes-gateway.md",
        ));
    }

    objects.best_pod().map(str::to_owned).ok_or_else(|| {
        let next = "`overlayctl kubernetes status` shows why";
        ApiError::new(Code::Io, "the gateway cannot be queried", "none of its controllers is ready", next)
    })
}

pub(super) fn examine(state: &ObservedGateway, findings: &mut GatewayFindings) -> Option<ControllerSummary> {
    let objects = state.controllers.as_ref().filter(|objects| !objects.deployment.is_null())?;
    let workload = objects.workload();
    let ready = workload.ready_pods().count();
    let wanted = workload.desired_replicas();

    if ready == 0 {
        let what = "no controller is ready, so proxies receive no updates and new ones cannot start";
        findings.outage("CONTROLLER_DOWN", what, workload.shortage_cause());
    } else if ready < wanted {
        findings.problem(
            "PODS_MISSING",
            &format!("only {ready} of {wanted} controllers are ready"),
            workload.shortage_cause(),
        );
    } else if let Some(cause) = workload.blocker() {
        findings.problem("ROLLOUT_STUCK", "the rollout of the controllers is stuck; the old pods carry on", cause);
    }

    let leader = if ready > 0 { leader(state, objects, findings) } else { None };
    Some(ControllerSummary { ready, wanted, leader })
}

fn leader(state: &ObservedGateway, objects: &ControllerObjects, findings: &mut GatewayFindings) -> Option<String> {
    let lease = findings.known("the Lease and its holder", objects.lease.clone())?;
    // The report is newer than the Lease that was read, and depends on no clock.
    if state.report.as_ref().is_some_and(|report| report.is_leader) {
        return objects.lease_holder().map(str::to_owned);
    }

    let renewed = text(&lease["spec"]["renewTime"]);
    let why = match objects.lease_holder() {
        None => format!("nobody holds the Lease {GATEWAY_CONTROLLER}"),
        Some(holder) if !objects.workload().ready_pods().any(|pod| name(pod) == holder) => {
            format!("the Lease {GATEWAY_CONTROLLER} is held by {holder}, which is not a ready pod")
        }
        // Times in UTC sort as text.
        Some(holder) if *renewed < *Timestamp::from(SystemTime::now() - MAX_LEASE_AGE).to_string() => {
            format!("{holder} has not renewed the Lease {GATEWAY_CONTROLLER} since {renewed}")
        }
        Some(holder) => return Some(holder.to_owned()),
    };

    let next = format!("if this lasts for a minute, see `kubectl -n {NAMESPACE} logs -l app={GATEWAY_CONTROLLER}`");
    findings.problem(
        "NO_LEADER",
        "no controller is the leader, so none writes statuses or starts proxies",
        FaultCause::new(why, next),
    );
    None
}
