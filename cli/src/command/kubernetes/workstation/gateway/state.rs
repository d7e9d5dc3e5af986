//! Reads the gateway's workloads, and asks a controller for its report.

use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{ApiError, GATEWAY_CONTROLLER, GatewayReport};
use serde_json::Value;

use super::findings::{FaultCause, GatewayFindings};
use super::workload::DeploymentPods;
use crate::command::kubernetes::installed::{self, PROXY_LABEL};
use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::nodes;
use crate::command::kubernetes::objects::{NAMESPACE, items, list, name, text};

const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// Each is `None` if it could not be read.
pub(super) struct ObservedGateway {
    pub(super) controllers: Option<ControllerObjects>,
    /// The Deployments, Services and pods of all proxies.
    pub(super) proxies: Option<Value>,
    pub(super) report: Option<GatewayReport>,
}

pub(super) struct ControllerObjects {
    /// It is `null` if the gateway is not installed.
    pub(super) deployment: Value,
    pub(super) lease: Result<Value, ApiError>,
    pods: Value,
}

impl ObservedGateway {
    /// Returns `None` for a cluster without controllers and proxies.
    pub(super) fn read(kubectl: &Kubectl, findings: &mut GatewayFindings) -> Option<Self> {
        let controllers = ControllerObjects::read(kubectl);
        let proxies = kubectl.get(&["deployments,services,pods", "--all-namespaces", "--selector", PROXY_LABEL]);
        let has_proxies = proxies.iter().flat_map(items).any(|object| object["kind"] == "Deployment");
        if !has_proxies && controllers.as_ref().is_ok_and(|objects| objects.deployment.is_null()) {
            return None;
        }

        let answer = controllers.as_ref().ok().map(|objects| objects.ask(kubectl));
        let report = answer.transpose().unwrap_or_else(|cause| {
            findings.not_checked("certificates and the proxies' connections to a controller", cause);
            None
        });
        if let Some(report) = &report {
            findings.report = report.clone();
        }

        let controllers = findings.known("the controllers", controllers);
        Some(Self { controllers, proxies: findings.known("the proxies", proxies), report })
    }
}

impl ControllerObjects {
    pub(super) fn read(kubectl: &Kubectl) -> Result<Self, ApiError> {
        let deployment = installed::controller(kubectl)?;
        if deployment.is_null() {
            return Ok(Self { deployment, lease: Ok(Value::Null), pods: Value::Null });
        }

        let pods = kubectl.get(&["pods", &format!("--selector=app={GATEWAY_CONTROLLER}"), "--namespace", NAMESPACE])?;
        let lease = kubectl.get(&["leases.coordination.k8s.io", GATEWAY_CONTROLLER, "--namespace", NAMESPACE]);
        Ok(Self { deployment, lease, pods })
    }

    pub(super) fn workload(&self) -> DeploymentPods<'_> {
        DeploymentPods::new(&self.deployment, items(&self.pods).iter())
    }

    pub(super) fn lease_holder(&self) -> Option<&str> {
        self.lease.as_ref().ok()?["spec"]["holderIdentity"].as_str().filter(|holder| !holder.is_empty())
    }

    /// A ready pod, if possible the leader. Another may count as ready for a while after its node is lost.
    pub(super) fn best_pod(&self) -> Option<&str> {
        self.workload().ready_pods().map(name).max_by_key(|pod| Some(*pod) == self.lease_holder())
    }

    /// Whether controllers are installed, and not just for the mesh.
    pub(super) fn serve_proxies(&self) -> bool {
        let variables = list(&self.deployment["spec"]["template"]["spec"]["containers"][0]["env"]);
        let variable = variables.iter().find(|variable| variable["name"] == "OVERLAY_GATEWAY");
        let settings = variable.and_then(|variable| serde_json::from_str::<Value>(text(&variable["value"])).ok());
        !self.deployment.is_null() && settings.is_none_or(|settings| settings["isMeshOnly"] != true)
    }

    fn ask(&self, kubectl: &Kubectl) -> Result<GatewayReport, FaultCause> {
        let pod =
            self.best_pod().ok_or_else(|| FaultCause::new("no controller is ready", "run this again once one is"))?;
        let no_report = |why: &str| {
            let next = format!("this needs `kubectl exec` in the namespace {NAMESPACE}");
            FaultCause::new(format!("the controller {pod} gave no report: {why}"), next)
        };

        let args = ["exec", pod, "--namespace", NAMESPACE, "--", "overlayctl", "--json", "kubernetes", "gateway-here"];
        let printed = kubectl.attempt(&args, &Arc::from([]), REPORT_TIMEOUT).map_err(|error| no_report(&error.why))?;
        let printed = printed.map_err(|stderr| no_report(&nodes::reason(&stderr)))?;
        serde_json::from_slice(&printed).map_err(|error| no_report(&error.to_string()))
    }
}
