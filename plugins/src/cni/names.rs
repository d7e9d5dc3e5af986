//! A container's DNS names, and the DNS settings that it is given.

use std::collections::BTreeSet;

use overlay_control::api::DnsStatus;
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL};
use serde_json::{Map, Value, json};

use super::config::NetworkConfig;
use super::environment::CniEnvironment;
use crate::dns_names;

/// The length of a short container id, as engines show it. The short id also serves as a name.
const SHORT_ID: usize = 12;
/// The number of digits in a random container id.
const LONG_ID: usize = 64;

/// The digits of a random id. nerdctl puts its namespace and a hyphen before them.
pub(super) fn random_id(container: &str) -> Option<&str> {
    let digits = container.rsplit_once('-').map(|(_, digits)| digits).filter(|digits| digits.len() == LONG_ID);
    Some(digits.unwrap_or(container)).filter(|digits| digits.chars().all(|digit| digit.is_ascii_hexdigit()))
}

/// A container's names: the pod's name (for podman the container's name, for nerdctl its host name), its aliases, and
/// its short id. An id that is not random, as with `ctr`, is used in full.
///
/// In a Kubernetes cluster a pod's name is `NAME_NAMESPACE`. Its name alone would answer for the pods of other namespaces too,
/// and for containers outside the cluster.
pub(super) fn of(config: &NetworkConfig, environment: &CniEnvironment) -> Vec<String> {
    let namespace = environment.argument(POD_NAMESPACE_LABEL).filter(|_| config.kubernetes);
    let pod = environment.argument(POD_NAME_LABEL).map(|name| match namespace {
        Some(namespace) => format!("{name}_{namespace}"),
        None => name.to_owned(),
    });
    let own = pod.as_deref().into_iter().chain(environment.argument("NERDCTL_CNI_DHCP_HOSTNAME"));
    // The convention is a list; podman and CRI-O send one for each network.
    let aliases = config.runtime("aliases").and_then(|value| value.get(&config.name).unwrap_or(value).as_array());
    let aliases = aliases.into_iter().flatten().filter_map(Value::as_str);
    let container = environment.container.as_str();
    let id = random_id(container).map_or(container, |digits| digits.get(..SHORT_ID).unwrap_or(digits));
    let sorted: BTreeSet<String> = own.chain(aliases).chain([id]).map(str::to_lowercase).collect();
    if config.kubernetes {
        // The cluster's own DNS names its pods, so nobody misses a name that does not fit.
        return dns_names::partition(sorted.iter().map(String::as_str).filter(|name| !name.contains('.'))).0;
    }
    sorted.into_iter().collect()
}

/// The container's DNS settings: those in the configuration, or else this host's server. Per-container settings
/// (`runtimeConfig.dns`) are left for the engine to write.
pub(super) fn dns(config: &NetworkConfig, status: &DnsStatus) -> Map<String, Value> {
    if let Some(dns) = &config.dns
        && !dns.is_empty()
    {
        return dns.clone();
    }
    if !status.enabled || status.servers.is_empty() {
        return Map::new();
    }
    let settings = json!({ "nameservers": status.servers, "search": [status.search_domain()] });
    settings.as_object().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> NetworkConfig {
        NetworkConfig::parse(format!(r#"{{"cniVersion":"1.0.0","name":"overlay"{text}}}"#).as_bytes()).unwrap()
    }

    #[test]
    fn names_are_pod_aliases_and_short_id() {
        let environment = CniEnvironment {
            container: "0123456789abcdef".into(),
            arguments: vec![("K8S_POD_NAME".into(), "Web-1".into())],
            ..CniEnvironment::default()
        };
        let config = config(r#","runtimeConfig":{"aliases":{"overlay":["db","not a label",7],"other":["x"]}}"#);
        assert_eq!(of(&config, &environment), ["0123456789ab", "db", "not a label", "web-1"]);
        assert_eq!(of(&self::config(r#","runtimeConfig":{"aliases":3}"#), &environment), ["0123456789ab", "web-1"]);
    }

    #[test]
    fn pod_of_a_cluster_is_named_with_its_namespace_or_by_its_id_alone() {
        let names = |keys: &str, name: &str| {
            let arguments = vec![("K8S_POD_NAME".into(), name.into()), ("K8S_POD_NAMESPACE".into(), "shop".into())];
            of(&config(keys), &CniEnvironment { container: "c1".into(), arguments, ..CniEnvironment::default() })
        };
        assert_eq!(names(r#","kubernetes":true"#, "db"), ["c1", "db_shop"]);
        assert_eq!(names(r#","kubernetes":true"#, &"x".repeat(253)), ["c1"]);
        assert_eq!(names("", "db"), ["c1", "db"]);
    }

    #[test]
    fn aliases_may_be_a_plain_list() {
        let environment = CniEnvironment { container: "c1".into(), ..CniEnvironment::default() };
        assert_eq!(of(&config(r#","runtimeConfig":{"aliases":["db","Main"]}"#), &environment), ["c1", "db", "main"]);
    }

    #[test]
    fn container_of_nerdctl_has_its_short_id_and_host_name() {
        let environment = CniEnvironment {
            container: format!("my-space-{}", "0123456789abcdef".repeat(4)),
            arguments: vec![("NERDCTL_CNI_DHCP_HOSTNAME".into(), "web".into())],
            ..CniEnvironment::default()
        };
        assert_eq!(of(&config(""), &environment), ["0123456789ab", "web"]);
    }

    #[test]
    fn id_that_somebody_chose_is_a_name_in_full() {
        let environment = CniEnvironment { container: "default-webserver".into(), ..CniEnvironment::default() };
        assert_eq!(of(&config(""), &environment), ["default-webserver"]);
        let long = CniEnvironment { container: "x".repeat(64), ..CniEnvironment::default() };
        assert_eq!(of(&config(""), &long), [long.container.as_str()], "so that it is reported as left out");
    }

    #[test]
    fn configuration_decides_what_a_container_is_told() {
        let mut status = DnsStatus {
            has_domain_rules: false,
            unjudged: Vec::new(),
            cluster_domain: None,
            enabled: true,
            domain: "overlay.internal".into(),
            servers: vec!["10.42.1.1".parse().unwrap()],
            forward: vec![],
            hosts: 0,
            containers: 0,
            answered: 0,
            forwarded: 0,
            refused: 0,
        };
        let settings = dns(&config(""), &status);
        assert_eq!(
            (&settings["nameservers"], &settings["search"]),
            (&json!(["10.42.1.1"]), &json!(["near.overlay.internal"]))
        );
        assert_eq!(dns(&config(r#","dns":{}"#), &status), settings);
        let own = dns(&config(r#","dns":{"nameservers":["192.0.2.53"]}"#), &status);
        assert_eq!(own["nameservers"], json!(["192.0.2.53"]));
        status.enabled = false;
        assert!(dns(&config(""), &status).is_empty());
    }
}
