//! `overlayctl kubernetes check`: gathers what the checks need, and prints their findings. It only reads.

mod api;
mod cluster;
mod distribution;
mod ingresses;
mod model;
mod named;
mod neighbours;
mod print;
mod ranges;
#[cfg(test)]
mod tests;
mod yaml;

use overlay_control::api::{ApiError, GATEWAY_CONTROLLER};
use overlay_control::codes::{Code, exit};
use overlay_routes::kubernetes::ingress::GENERAL_DIFFERENCES;
use serde_json::{Value, json};

use super::kubectl::Kubectl;
use super::objects::{NAMESPACE, items};
use crate::args::ClusterCheckArgs;
use crate::output::{CliError, CliResult, Output};
use ingresses::MigrationReport;
use model::{CheckFinding, CheckSeverity, ClusterAnswers, ClusterObjects, KubectlAnswer};
use named::NamedReference;

const INGRESSES: &[&str] = &["ingresses.networking.k8s.io", "--all-namespaces"];
const OTHER_NETWORK_HINT: &str =
    "this cluster has another network plugin; to keep it and install only the gateway, add --gateway-only";

/// The parts of the chart that are to be installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChartParts {
    All,
    GatewayOnly,
}

pub(super) fn run(output: &mut Output, args: &ClusterCheckArgs) -> CliResult {
    let kubectl = Kubectl::new(&args.access);
    let requested = if args.gateway_only { ChartParts::GatewayOnly } else { ChartParts::All };
    let mut cluster = ClusterObjects::read(&gather(&kubectl, requested)?);
    let mut report = assess(&mut cluster, |references| named::fetch(&kubectl, references));
    let findings = judge(&cluster, requested, &mut report);

    if args.print_values
        && let Some(why) = &report.incomplete
    {
        let next = "use an administrator's kubeconfig; without --print-values, the check shows what it could read";
        return Err(ApiError::new(Code::Io, "the values would be incomplete", why, next).into());
    }

    let bad = findings.iter().filter(|finding| finding.status == CheckSeverity::Bad).count();
    let fails_strictly = args.strict && !report.is_all_same();
    if output.json {
        print_json(output, &findings, &report)?;
    } else if args.print_values {
        print::values_file(output, &report)?;
    } else {
        print::findings(output, &findings)?;
        if !report.is_empty() || args.gateway_only {
            print::report_lines(&report).iter().try_for_each(|line| output.line(line))?;
        }
        output.note(&conclusion(&findings, bad, &report))?;
    }

    if fails_strictly {
        output.remark("--strict fails, because something is different, refused, not compared or not verified");
    }
    Ok(if fails_strictly || bad > 0 && !args.print_values { exit::FAILED } else { exit::OK })
}

fn print_json(output: &mut Output, findings: &[CheckFinding], report: &MigrationReport) -> Result<(), CliError> {
    let findings = [findings, &report.verdict_findings()].concat();
    let object = json!({
        "findings": findings,
        "values": report.values,
        "classes": report.classes,
        "general_differences": GENERAL_DIFFERENCES,
        "ingresses": report.ingresses,
    });
    output.object("kubernetes-check", &object)
}

fn conclusion(findings: &[CheckFinding], bad: usize, report: &MigrationReport) -> String {
    if bad > 0 {
        format!("{bad} of {} checks are bad; fix them before you install", findings.len())
    } else if !report.is_all_same() || findings.iter().any(|finding| finding.status == CheckSeverity::Warning) {
        "the overlay can be installed; read the warnings first".to_owned()
    } else {
        "nothing was found that blocks installing the overlay".to_owned()
    }
}

/// Asks the cluster. The nodes are indispensable, or for the gateway alone the Ingresses. A check that lacks anything else says so.
fn gather(kubectl: &Kubectl, parts: ChartParts) -> Result<ClusterAnswers, ApiError> {
    let (nodes, ingresses) = match parts {
        ChartParts::All => (kubectl.get(&["nodes"])?, kubectl.get(INGRESSES)),
        ChartParts::GatewayOnly => (kubectl.get(&["nodes"]).unwrap_or_default(), Ok(kubectl.get(INGRESSES)?)),
    };

    let get = |what: &[&str]| kubectl.get(what).map_err(|error| error.why);
    let for_network = |what: &[&str]| if parts == ChartParts::All { get(what) } else { Ok(Value::Null) };
    Ok(ClusterAnswers {
        nodes: items(&nodes).to_vec(),
        daemon_sets: get(&["daemonsets", "--all-namespaces"]),
        kube_proxy: for_network(&["configmap", "kube-proxy", "--namespace", "kube-system"]),
        network_policies: get(&["networkpolicies.networking.k8s.io", "--all-namespaces"]),
        service_cidrs: for_network(&["servicecidrs"]),
        kubeadm: for_network(&["configmap", "kubeadm-config", "--namespace", "kube-system"]),
        namespace: for_network(&["namespace", NAMESPACE]),
        config_maps: get(&["configmaps", "--namespace", NAMESPACE]),
        webhooks: for_network(&["validatingwebhookconfigurations,mutatingwebhookconfigurations"]),
        api_servers: for_network(&["endpointslice", "kubernetes", "--namespace", "default"]),
        ingresses: ingresses.map_err(|error| error.why),
        ingress_classes: get(&["ingressclasses.networking.k8s.io"]),
        deployments: get(&["deployments", "--all-namespaces"]),
        services: get(&["services", "--all-namespaces"]),
        gateway_controller: get(&["deployment", GATEWAY_CONTROLLER, "--namespace", NAMESPACE]),
        local_mtus: overlay_plugins::host_links::address_mtus().unwrap_or_default(),
    })
}

/// Checks the Ingresses. Each round reads the ConfigMaps and Secrets that the one before has asked for.
fn assess(cluster: &mut ClusterObjects, read: impl Fn(&[NamedReference]) -> Vec<KubectlAnswer>) -> MigrationReport {
    loop {
        let report = ingresses::check(cluster);
        if !cluster.named.read_requested(&read) {
            return report;
        }
    }
}

/// Returns all findings but those about single Ingresses, and settles whether the values leave the network out.
fn judge(cluster: &ClusterObjects, requested: ChartParts, report: &mut MigrationReport) -> Vec<CheckFinding> {
    let check = "gateway-only";
    let mut findings = Vec::new();

    if requested == ChartParts::All && !cluster.has_only_gateway() {
        findings.extend(ranges::check(cluster));
        findings.extend(cluster::check(cluster));
        findings.extend(distribution::for_network(cluster, &mut report.values));
        findings.extend(neighbours::check(cluster));
        if cluster::has_other_network(cluster) {
            let next = "see docs/guide/kubernetes-gateway.md";
            report.findings.insert(0, CheckSeverity::Skipped.because(check, OTHER_NETWORK_HINT, next));
        }
    } else if cluster.own_pod().is_some() {
        let why = "the overlay is this cluster's network, so the values do not switch that off";
        report.findings.insert(0, CheckSeverity::Warning.because(check, why, "leave --gateway-only out"));
    } else if let Err(why) = &cluster.daemon_sets {
        // The overlay may be the network, and the value would remove it.
        report.findings.insert(0, CheckFinding::unreadable(check, why));
        report.incomplete = Some(why.clone());
    } else {
        report.values["network"] = json!({ "enabled": false });
        report.findings.insert(0, CheckFinding::ok(check, "the cluster keeps its network plugin"));
    }

    if requested == ChartParts::GatewayOnly || !report.is_empty() || cluster.has_only_gateway() {
        report.findings.extend(distribution::for_gateway(cluster, &mut report.values));
    }
    findings.extend(report.findings.iter().cloned());
    findings
}
