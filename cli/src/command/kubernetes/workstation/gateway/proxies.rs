//! Judges the proxies of each class and Gateway: their pods, their address and their connection to a controller.

use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_wire::ShellWord;
use serde::Serialize;
use serde_json::Value;

use super::findings::{FaultCause, GatewayFindings};
use super::state::ObservedGateway;
use super::workload::{DeploymentPods, command};
use crate::command::kubernetes::installed::PROXY_LABEL;
use crate::command::kubernetes::objects::{NAMESPACE, full_name, items, list, name, some_of, text};

#[derive(Debug, Default, Serialize)]
pub(super) struct ProxySet {
    /// The `NAMESPACE/NAME` of its Deployment and Service.
    name: String,
    pub(super) owner: String,
    pub(super) ready: usize,
    pub(super) wanted: usize,
    /// Absent without a controller's report.
    pub(super) connected: Option<usize>,
    pub(super) addresses: Vec<String>,
}

pub(super) fn examine(state: &ObservedGateway, findings: &mut GatewayFindings) -> Vec<ProxySet> {
    let Some(objects) = state.proxies.as_ref().map(items) else { return Vec::new() };
    let deployments = objects.iter().filter(|object| object["kind"] == "Deployment");
    let mut sets: Vec<_> = deployments.map(|deployment| examine_set(state, deployment, objects, findings)).collect();

    for (name, reported) in state.report.iter().flat_map(|report| &report.proxies) {
        if sets.iter().all(|set| set.name != *name) {
            let cause = FaultCause::new(format!("the Deployment {name} does not exist"), see_controller());
            findings.outage("PROXIES_DOWN", &format!("{} has no proxies", reported.owner), cause);
            sets.push(ProxySet { name: name.clone(), owner: reported.owner.clone(), ..ProxySet::default() });
        }
    }

    if !sets.is_empty() && state.controllers.as_ref().is_some_and(|controllers| !controllers.serve_proxies()) {
        let owners: Vec<&str> = sets.iter().map(|set| set.owner.as_str()).collect();
        let why = "the gateway is switched off or uninstalled; they serve their last routes, and cannot restart";
        let next = format!(
            "set gateway.enabled=true, or give up their addresses with `kubectl delete deploy,svc,sa,pdb -A -l {PROXY_LABEL}`"
        );
        let what = format!("the proxies of {} have no controller", some_of(&owners));
        findings.problem("PROXIES_ORPHANED", &what, FaultCause::new(why, next));
    }
    sets
}

fn examine_set(
    state: &ObservedGateway,
    deployment: &Value,
    objects: &[Value],
    findings: &mut GatewayFindings,
) -> ProxySet {
    let own = |kind: &'static str| {
        objects.iter().filter(move |object| {
            object["kind"] == kind
                && object["metadata"]["namespace"] == deployment["metadata"]["namespace"]
                && object["metadata"]["labels"][PROXY_LABEL] == name(deployment)
        })
    };
    let workload = DeploymentPods::new(deployment, own("Pod"));
    let service = own("Service").find(|service| name(service) == name(deployment));
    let reported = state.report.as_ref().and_then(|report| report.proxies.get(&full_name(deployment)));

    let set = ProxySet {
        name: full_name(deployment),
        owner: reported.map_or_else(|| owner(deployment), |reported| reported.owner.clone()),
        ready: workload.ready_pods().count(),
        wanted: workload.desired_replicas(),
        connected: reported.map(|reported| reported.connected),
        addresses: match reported {
            Some(reported) => reported.addresses.clone(),
            None => service.map(|service| addresses(service, &workload)).unwrap_or_default(),
        },
    };
    set.check_pods(state, &workload, findings);
    set.check_connections(deployment, findings);
    set.check_address(service, findings);
    set
}

impl ProxySet {
    fn check_pods(&self, state: &ObservedGateway, workload: &DeploymentPods<'_>, findings: &mut GatewayFindings) {
        let Self { owner, ready, wanted, .. } = self;
        let lacks_controller =
            state.controllers.as_ref().is_some_and(|objects| !objects.serve_proxies() || objects.best_pod().is_none());
        let shortage = if lacks_controller && workload.has_waiting_program() {
            FaultCause::new(
                "new proxies wait for their routes, and no controller is ready",
                "bring a controller back first",
            )
        } else {
            workload.shortage_cause()
        };

        if *ready == 0 {
            findings.outage("PROXIES_DOWN", &format!("no proxy of {owner} is ready"), shortage);
        } else if ready < wanted {
            findings.problem(
                "PODS_MISSING",
                &format!("only {ready} of {wanted} proxies of {owner} are ready"),
                shortage,
            );
        } else if workload.blocker().is_some() {
            let what = format!("the rollout of the proxies of {owner} is stuck; the old pods carry on");
            findings.problem("ROLLOUT_STUCK", &what, shortage);
        }
    }

    fn check_connections(&self, deployment: &Value, findings: &mut GatewayFindings) {
        let Some(connected) = self.connected.filter(|connected| *connected < self.ready) else { return };

        let what = format!("{} of {} proxies of {} receive no updates", self.ready - connected, self.ready, self.owner);
        let why = "they are not connected to a controller; a NetworkPolicy may forbid its TCP port 9823";
        let namespace = text(&deployment["metadata"]["namespace"]);
        let next =
            format!("kubectl -n {} logs -l {PROXY_LABEL}={}", ShellWord(&namespace), ShellWord(name(deployment)));
        findings.problem("PROXIES_DISCONNECTED", &what, FaultCause::new(why, next));
    }

    fn check_address(&self, service: Option<&Value>, findings: &mut GatewayFindings) {
        let cause = match service {
            None => FaultCause::new(format!("the Service {} does not exist", self.name), see_controller()),
            Some(service) if self.addresses.is_empty() && service["spec"]["type"] == "LoadBalancer" => {
                let describe = command("describe service", service);
                let next = format!("see `{describe}`; without a load balancer, set gateway.service.type=NodePort");
                FaultCause::new("no load balancer or AddressPool has given its Service one", next)
            }
            Some(_) => return,
        };
        findings.problem("NO_ADDRESS", &format!("{} has no address", self.owner), cause);
    }
}

fn see_controller() -> String {
    format!("the leading controller creates it; see `kubectl -n {NAMESPACE} logs -l app={GATEWAY_CONTROLLER}`")
}

/// A class does not own its proxies, so that they outlast it. Without an annotation, they are those of the shared class.
fn owner(deployment: &Value) -> String {
    let metadata = &deployment["metadata"];
    match list(&metadata["ownerReferences"]).iter().find(|owner| owner["kind"] == "Gateway") {
        Some(gateway) => format!("Gateway {}/{}", text(&metadata["namespace"]), text(&gateway["name"])),
        None if metadata["namespace"] != NAMESPACE => format!("Deployment {}", full_name(deployment)),
        None => {
            format!("IngressClass {}", metadata["annotations"]["overlay/ingress-class"].as_str().unwrap_or("overlay"))
        }
    }
}

/// The addresses of a set of proxies when no controller names them.
fn addresses(service: &Value, workload: &DeploymentPods<'_>) -> Vec<String> {
    let spec = &service["spec"];
    let is_at_node = |pod: &&Value| {
        let ports = list(&pod["spec"]["containers"][0]["ports"]);
        spec["type"] == "NodePort" || ports.iter().any(|port| port["hostPort"].is_number())
    };
    let balancers = list(&service["status"]["loadBalancer"]["ingress"]).iter();
    let choices: [Vec<&str>; 4] = [
        balancers.filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str())).collect(),
        list(&spec["externalIPs"]).iter().map(text).collect(),
        workload.ready_pods().filter(is_at_node).map(|pod| text(&pod["status"]["hostIP"])).collect(),
        spec["clusterIP"].as_str().filter(|_| spec["type"] == "ClusterIP").into_iter().collect(),
    ];

    let mut addresses = choices.into_iter().find(|choice| !choice.is_empty()).unwrap_or_default();
    addresses.sort_unstable();
    addresses.dedup();
    addresses.into_iter().map(str::to_owned).collect()
}
