//! `overlayctl kubernetes check`: gathers what the checks need, and prints their findings. It only reads.

mod cluster;
mod facts;
mod ingresses;
mod neighbours;
mod ranges;
#[cfg(test)]
mod tests;

use overlay_control::api::ApiError;
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_control::codes::exit;
use serde_json::json;

use super::kubectl::Kubectl;
use super::objects::{NAMESPACE, items};
use crate::output::{Outcome, Output};
use facts::{Facts, Finding, Status};

pub(super) fn run(output: &mut Output, kubectl: &Kubectl) -> Outcome {
    let findings = judge(&gather(kubectl)?);
    let count = |status: Status| findings.iter().filter(|finding| finding.status == status).count();
    if output.json {
        output.object("kubernetes-check", &json!({ "findings": findings }))?;
    } else {
        let width = findings.iter().map(|finding| finding.check.len()).max().unwrap_or(0);
        for Finding { check, status, why, next } in &findings {
            output.line(&format!("{check:<width$}  {:<7}  {why}", status.word()))?;
            if let Some(next) = next {
                output.line(&format!("{:<width$}  next:    {next}", ""))?;
            }
        }
        output.note(&match (count(Status::Bad), count(Status::Warning)) {
            (0, 0) => "nothing was found that stands in the overlay's way".to_owned(),
            (0, _) => "the overlay can be installed; read the warnings first".to_owned(),
            (bad, _) => format!("{bad} of {} checks are bad; put them right before you install", findings.len()),
        })?;
    }
    Ok(if count(Status::Bad) > 0 { exit::FAILED } else { exit::OK })
}

/// Asks the cluster. Only the nodes are indispensable; a check that lacks anything else says so.
fn gather(kubectl: &Kubectl) -> Result<Facts, ApiError> {
    let get = |what: &[&str]| kubectl.get(what).map_err(|error| error.why);
    Ok(Facts {
        nodes: items(&kubectl.get(&["nodes"])?).to_vec(),
        daemon_sets: get(&["daemonsets", "--all-namespaces"]),
        kube_proxy: get(&["configmap", "kube-proxy", "--namespace", "kube-system"]),
        network_policies: get(&["networkpolicies.networking.k8s.io", "--all-namespaces"]),
        service_cidrs: get(&["servicecidrs"]),
        kubeadm: get(&["configmap", "kubeadm-config", "--namespace", "kube-system"]),
        namespace: get(&["namespace", NAMESPACE]),
        config_maps: get(&["configmaps", "--namespace", NAMESPACE]),
        webhooks: get(&["validatingwebhookconfigurations,mutatingwebhookconfigurations"]),
        api_servers: get(&["endpointslice", "kubernetes", "--namespace", "default"]),
        ingresses: get(&["ingresses.networking.k8s.io", "--all-namespaces"]),
        services: get(&["services", "--all-namespaces"]),
        gateway_controller: get(&["deployment", GATEWAY_CONTROLLER, "--namespace", NAMESPACE]),
        local_mtus: overlay_plugins::host_links::address_mtus().unwrap_or_default(),
    })
}

fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings = ranges::check(facts);
    findings.extend(cluster::check(facts));
    findings.extend(neighbours::check(facts));
    findings.extend(ingresses::check(facts));
    findings
}
