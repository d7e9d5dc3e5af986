//! Checks what works with other networks as it is, and needs a setting or an exemption with the overlay.

use serde_json::{Value, json};

use super::facts::{Facts, Finding, Status};
use crate::command::kubernetes::objects::{
    DAEMON_SET, NAMESPACE, addresses, items, list, name, network_unavailable, some_of, text,
};

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let always = [webhooks(facts), routing(facts), link_local(facts), masquerading(facts)];
    always.into_iter().chain(conditions(facts)).collect()
}

fn set_it(key: &str, example: &str) -> String {
    format!("add `--set 'config.plumbing.{key}={{{example}}}'` to `helm install`; see docs/guide/kubernetes-add-ons.md")
}

/// A webhook that runs in pods cannot approve the pod that its own network needs.
fn webhooks(facts: &Facts) -> Finding {
    let check = "webhooks";
    let configurations = match &facts.webhooks {
        Ok(found) => items(found),
        Err(why) => return Finding::unreadable(check, why),
    };
    let namespace =
        facts.namespace.as_ref().ok().map(|it| &it["metadata"]["labels"]).filter(|labels| labels.is_object());
    let namespace = namespace.cloned().unwrap_or_else(|| json!({ "kubernetes.io/metadata.name": NAMESPACE }));
    let has = |values: &Value, wanted: &str| {
        list(values).iter().any(|value| value == wanted || value == "*" || value == "*/*")
    };
    let covers_pods = |rule: &Value| {
        has(&rule["apiGroups"], "") && has(&rule["resources"], "pods") && has(&rule["operations"], "CREATE")
    };
    let can_lock = |hook: &Value| {
        hook["failurePolicy"] != "Ignore"
            && hook["clientConfig"]["service"].is_object()
            && list(&hook["rules"]).iter().any(covers_pods)
            && selects(&hook["namespaceSelector"], &namespace)
            && selects(&hook["objectSelector"], &json!({ "app": DAEMON_SET }))
    };
    let names: Vec<&str> =
        configurations.iter().filter(|it| list(&it["webhooks"]).iter().any(can_lock)).map(name).collect();
    if names.is_empty() {
        return Finding::ok(check, "no webhook that fails closed has to approve the overlay's pods");
    }
    let why = format!(
        "these fail closed and have to approve the overlay's pods: {}; upgrades work, but a first or deleted pod of the \
         control plane cannot be created",
        some_of(&names)
    );
    Status::Warning.because(check, why, format!("exempt the namespace {NAMESPACE} in their namespaceSelector"))
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let meets = |requirement: &Value| {
        let value = &labels[text(&requirement["key"])];
        match text(&requirement["operator"]) {
            "In" => list(&requirement["values"]).contains(value),
            "NotIn" => !list(&requirement["values"]).contains(value),
            "Exists" => !value.is_null(),
            _ => value.is_null(),
        }
    };
    selector["matchLabels"].as_object().into_iter().flatten().all(|(key, value)| labels[key] == *value)
        && list(&selector["matchExpressions"]).iter().all(meets)
}

fn routing(facts: &Facts) -> Finding {
    let check = "routing";
    let endpoints = facts.api_servers.iter().flat_map(|slice| list(&slice["endpoints"]));
    let servers = endpoints.flat_map(|endpoint| list(&endpoint["addresses"])).filter_map(|it| text(it).parse().ok());
    let apart: Vec<std::net::IpAddr> =
        servers.filter(|server| !facts.nodes.iter().flat_map(addresses).any(|own| own == *server)).collect();
    let Some(first) = apart.first().filter(|_| !facts.configures("trusted_sources")) else {
        let why = "machines that route to pods or ClusterIPs through a node need plumbing.trusted_sources or trusted_interfaces";
        return Finding::ok(check, why);
    };
    let why = format!(
        "the API server at {} is on no node; if it routes to webhooks through one, it is dropped",
        some_of(&apart)
    );
    Status::Warning.because(check, why, set_it("trusted_sources", &first.to_string()))
}

fn link_local(facts: &Facts) -> Finding {
    let check = "link-local";
    let provider = |node: &Value| Some(text(&node["spec"]["providerID"]).split_once("://")?.0.to_owned());
    let cloud = facts.nodes.iter().filter_map(provider).find(|name| !["k3s", "rke2", "kind"].contains(&name.as_str()));
    let Some(cloud) = cloud.filter(|_| !facts.configures("link_local")) else {
        return Finding::ok(
            check,
            "pods reach their node's own link-local addresses, and others in plumbing.link_local",
        );
    };
    let why = format!("the nodes run on {cloud}, and pods will not reach its metadata service");
    Status::Warning.because(check, why, format!("if they need it, {}", set_it("link_local", "169.254.169.254")))
}

fn masquerading(facts: &Facts) -> Finding {
    let check = "masquerading";
    let has_agent = facts.daemon_sets.iter().flat_map(items).any(|set| name(set).contains("ip-masq-agent"));
    if !has_agent || facts.configures("masquerade_except") {
        return Finding::ok(check, "pods leave with their node's address, except to plumbing.masquerade_except");
    }
    let why = "ip-masq-agent runs, and the overlay also masquerades towards its nonMasqueradeCIDRs";
    Status::Warning.because(check, why, set_it("masquerade_except", "RANGE"))
}

fn conditions(facts: &Facts) -> Option<Finding> {
    let shown = |node| Some(format!("{} ({})", name(node), text(&network_unavailable(node)?["reason"])));
    let nodes: Vec<String> = facts.linux_nodes().filter_map(shown).collect();
    (!nodes.is_empty()).then(|| {
        let why =
            format!("these nodes have the condition NetworkUnavailable, and get no ordinary pods: {}", some_of(&nodes));
        let next = "the overlay clears it once it works there; if it stays, see `overlayctl kubernetes status`";
        Status::Warning.because("conditions", why, next)
    })
}
