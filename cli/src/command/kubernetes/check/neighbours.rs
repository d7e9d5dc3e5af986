//! Checks what works with other networks as it is, and needs a setting or an exemption with the overlay.

use super::api::{KeyValues, Node, Webhook, WebhookRule};
use super::model::{CheckFinding, CheckSeverity, ClusterObjects, known};
use crate::command::kubernetes::objects::{DAEMON_SET, NAMESPACE, some_of};

pub(super) fn check(cluster: &ClusterObjects) -> Vec<CheckFinding> {
    let always = [webhooks(cluster), routing(cluster), link_local(cluster), masquerading(cluster)];
    always.into_iter().chain(conditions(cluster)).collect()
}

fn setting_advice(key: &str, example: &str) -> String {
    format!("add `--set 'config.plumbing.{key}={{{example}}}'` to `helm install`; see docs/reference/kubernetes.md")
}

/// A webhook that runs in pods cannot approve the pod that its own network needs.
fn webhooks(cluster: &ClusterObjects) -> CheckFinding {
    let check = "webhooks";
    let configurations = match &cluster.webhooks {
        Ok(found) => found,
        Err(why) => return CheckFinding::unreadable(check, why),
    };
    let label = |key: &str, value: &str| KeyValues::from([(key.to_owned(), value.to_owned())]);
    let of_namespace =
        known(&cluster.namespace).first().map(|it| it.metadata.labels.clone()).filter(|it| !it.is_empty());
    let of_namespace = of_namespace.unwrap_or_else(|| label("kubernetes.io/metadata.name", NAMESPACE));

    let has =
        |values: &[String], needed: &str| values.iter().any(|value| [needed, "*", "*/*"].contains(&value.as_str()));
    let covers_pods = |rule: &WebhookRule| {
        has(&rule.api_groups, "") && has(&rule.resources, "pods") && has(&rule.operations, "CREATE")
    };
    let can_lock = |hook: &Webhook| {
        hook.failure_policy != "Ignore"
            && hook.client_config.service.is_some()
            && hook.rules.iter().any(covers_pods)
            && hook.namespace_selector.selects(&of_namespace)
            && hook.object_selector.selects(&label("app", DAEMON_SET))
    };
    let locking = configurations.iter().filter(|configuration| configuration.webhooks.iter().any(can_lock));
    let names: Vec<&str> = locking.map(|configuration| configuration.metadata.name.as_str()).collect();
    if names.is_empty() {
        return CheckFinding::ok(check, "no webhook that fails closed has to approve the overlay's pods");
    }
    let why = format!(
        "these fail closed and have to approve the overlay's pods: {}; upgrades work, but a first or deleted pod of the \
         control plane cannot be created",
        some_of(&names)
    );
    CheckSeverity::Warning.because(check, why, format!("exempt the namespace {NAMESPACE} in their namespaceSelector"))
}

fn routing(cluster: &ClusterObjects) -> CheckFinding {
    let check = "routing";
    let endpoints = known(&cluster.api_servers).iter().flat_map(|slice| &slice.endpoints);
    let servers = endpoints.flat_map(|endpoint| &endpoint.addresses).filter_map(|it| it.parse().ok());
    let apart: Vec<std::net::IpAddr> =
        servers.filter(|server| !cluster.nodes.iter().flat_map(Node::ip_addresses).any(|own| own == *server)).collect();
    let Some(first) = apart.first().filter(|_| !cluster.configures("trusted_sources")) else {
        let why = "machines that route to pods or ClusterIPs through a node need plumbing.trusted_sources or trusted_interfaces";
        return CheckFinding::ok(check, why);
    };
    let why = format!(
        "the API server at {} is on no node; if it routes to webhooks through one, it is dropped",
        some_of(&apart)
    );
    CheckSeverity::Warning.because(check, why, setting_advice("trusted_sources", &first.to_string()))
}

fn link_local(cluster: &ClusterObjects) -> CheckFinding {
    let check = "link-local";
    let cloud = cluster.nodes.iter().filter_map(Node::provider).find(|name| !["k3s", "rke2", "kind"].contains(name));
    let Some(cloud) = cloud.filter(|_| !cluster.configures("link_local")) else {
        return CheckFinding::ok(
            check,
            "pods reach their node's own link-local addresses, and others in plumbing.link_local",
        );
    };
    let why = format!("the nodes run on {cloud}, and pods will not reach its metadata service");
    CheckSeverity::Warning.because(
        check,
        why,
        format!("if they need it, {}", setting_advice("link_local", "169.254.169.254")),
    )
}

fn masquerading(cluster: &ClusterObjects) -> CheckFinding {
    let check = "masquerading";
    let has_agent = known(&cluster.daemon_sets).iter().any(|set| set.name().contains("ip-masq-agent"));
    if !has_agent || cluster.configures("masquerade_except") {
        return CheckFinding::ok(check, "pods leave with their node's address, except to plumbing.masquerade_except");
    }
    let why = "ip-masq-agent runs, and the overlay also masquerades towards its nonMasqueradeCIDRs";
    CheckSeverity::Warning.because(check, why, setting_advice("masquerade_except", "RANGE"))
}

fn conditions(cluster: &ClusterObjects) -> Option<CheckFinding> {
    let shown = |node: &Node| Some(format!("{} ({})", node.name(), node.true_condition("NetworkUnavailable")?.reason));
    let nodes: Vec<String> = cluster.linux_nodes().filter_map(shown).collect();
    (!nodes.is_empty()).then(|| {
        let why =
            format!("these nodes have the condition NetworkUnavailable, and get no ordinary pods: {}", some_of(&nodes));
        let next = "the overlay clears it once it works there; if it stays, see `overlayctl kubernetes status`";
        CheckSeverity::Warning.because("conditions", why, next)
    })
}
