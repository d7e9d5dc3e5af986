//! Each test changes one thing in a fresh cluster made by kubeadm, and looks at what is no longer fine.

use serde_json::{Value, json};

use super::*;

fn node(number: u8) -> Value {
    json!({
        "metadata": { "name": format!("n{number}"), "labels": {} },
        "spec": { "podCIDRs": [format!("10.244.{number}.0/24")] },
        "status": {
            "addresses": [{ "address": format!("192.0.2.{number}") }, { "address": "a-host-name" }],
            "conditions": [{ "type": "Ready", "status": "False" }],
            "nodeInfo": { "kernelVersion": "6.12.3-amd64", "kubeletVersion": "v1.34.3", "operatingSystem": "linux" },
        },
    })
}

fn one(namespace: &str, name: &str, spec: Value) -> model::KubectlAnswer {
    Ok(json!({ "items": [{ "metadata": { "namespace": namespace, "name": name }, "spec": spec }] }))
}

fn config_map(key: &str, value: &str) -> model::KubectlAnswer {
    Ok(json!({ "data": { key: value } }))
}

fn setting(key: &str, value: &str) -> model::KubectlAnswer {
    Ok(json!({ "items": [{ "metadata": { "name": "overlay-settings" }, "data": { key: value } }] }))
}

/// Our controller's Deployment, with these settings.
pub(super) fn controller_with(settings: &Value) -> KubectlAnswer {
    let env = json!([{ "name": "OVERLAY_GATEWAY", "value": settings.to_string() }]);
    Ok(json!({ "spec": { "template": { "spec": { "containers": [{ "env": env }] } } } }))
}

pub(super) fn fresh_cluster() -> ClusterAnswers {
    let mut cluster = ClusterAnswers {
        nodes: vec![node(1), node(2)],
        daemon_sets: Ok(Value::Null),
        kube_proxy: Ok(Value::Null),
        network_policies: Ok(Value::Null),
        service_cidrs: one("", "kubernetes", json!({ "cidrs": ["10.96.0.0/12"] })),
        kubeadm: config_map("ClusterConfiguration", "networking:\n  podSubnet: 10.244.0.0/16,fd00:10::/56\n"),
        namespace: Ok(Value::Null),
        config_maps: Ok(Value::Null),
        webhooks: Ok(Value::Null),
        api_servers: Ok(json!({ "endpoints": [{ "addresses": ["192.0.2.1"] }] })),
        ingresses: Ok(Value::Null),
        ingress_classes: Ok(Value::Null),
        deployments: Ok(Value::Null),
        services: one("a", "web", json!({ "ports": [{ "port": 80 }] })),
        gateway_controller: Ok(Value::Null),
        local_mtus: vec![("192.0.2.1".parse().unwrap(), 1300)],
    };
    cluster.nodes[0]["metadata"]["labels"]["node-role.kubernetes.io/control-plane"] = json!("");
    cluster.nodes[0]["spec"]["taints"] = json!([{ "key": "node.kubernetes.io/not-ready", "effect": "NoSchedule" }]);
    cluster
}

/// The findings that are not fine, each as `CHECK STATUS: WHY`.
fn after(change: impl FnOnce(&mut ClusterAnswers)) -> Vec<String> {
    let mut cluster = fresh_cluster();
    change(&mut cluster);
    let mut cluster = ClusterObjects::read(&cluster);
    let mut report = assess(&mut cluster, |references| vec![Ok(Value::Null); references.len()]);
    let findings = judge(&cluster, ChartParts::All, &mut report).into_iter().chain(report.verdict_findings());

    let findings = findings.filter(|finding| finding.status != CheckSeverity::Ok && finding.check != "gateway-only");
    let shown = |finding: CheckFinding| {
        assert!(finding.next.is_some(), "{finding:?}");
        format!("{} {}: {}", finding.check, finding.status.word(), finding.why)
    };
    findings.map(shown).collect()
}

#[track_caller]
fn finds(start: &str, expected: &str, change: impl FnOnce(&mut ClusterAnswers)) {
    let found = after(change);
    assert!(matches!(&found[..], [only] if only.starts_with(start) && only.contains(expected)), "{found:#?}");
}

#[test]
fn fresh_cluster_is_fine() {
    assert_eq!(after(|_| ()), [""; 0]);
}

#[test]
fn missing_shared_or_stray_pod_cidrs_are_bad() {
    finds("pod-cidrs bad", "no podCIDR: n2", |cluster| cluster.nodes[1]["spec"] = Value::Null);
    let give =
        |cidr: &'static str| move |cluster: &mut ClusterAnswers| cluster.nodes[1]["spec"]["podCIDRs"] = json!([cidr]);
    finds("pod-cidrs bad", "10.244.0.0/23 of n2 overlaps 10.244.1.0/24 of n1", give("10.244.0.0/23"));
    finds("pod-cidrs bad", "outside the pod range: 10.9.0.0/24 of n2", give("10.9.0.0/24"));
}

#[test]
fn unknown_or_malformed_ranges_are_bad_until_a_setting_names_them() {
    finds("pod-range bad", "nothing names", |cluster| cluster.kubeadm = Ok(Value::Null));
    finds("pod-range bad", "\"10.244/16\"", |cluster| cluster.config_maps = setting("OVERLAY_POD_RANGES", "10.244/16"));
    let too_old = || Err("the server doesn't have a resource type \"servicecidrs\"".to_owned());
    finds("service-ranges bad", "no ServiceCIDR", |cluster| cluster.service_cidrs = too_old());
    let named = |cluster: &mut ClusterAnswers| {
        cluster.service_cidrs = too_old();
        cluster.config_maps = setting("OVERLAY_SERVICE_RANGES", "10.96.0.0/12");
    };
    assert_eq!(after(named), [""; 0]);
}

#[test]
fn overlapping_ranges_are_bad_and_the_default_pool_avoids_them() {
    let set = |key, value| {
        move |cluster: &mut ClusterAnswers| {
            cluster.config_maps = setting(key, value);
            if key == "OVERLAY_SERVICE_RANGES" {
                cluster.service_cidrs = one("", "kubernetes", json!({ "cidrs": [value] }));
            }
        }
    };
    finds("overlaps bad", "the outside pool 10.244.128.0/17", set("OVERLAY_OUTSIDE_POOL", "10.244.128.0/17"));
    finds("overlaps bad", "overlaps node n2 at 192.0.2.2", set("OVERLAY_SERVICE_RANGES", "192.0.2.0/24"));
    finds("overlaps bad", "overlaps the Service range 10.96.0.0/12", set("OVERLAY_POD_RANGES", "10.0.0.0/8"));
    assert_eq!(after(set("OVERLAY_SERVICE_RANGES", "10.219.0.0/20")), [""; 0]);
}

#[test]
fn service_range_of_a_setting_is_compared_with_the_cluster() {
    let set =
        |value| move |cluster: &mut ClusterAnswers| cluster.config_maps = setting("OVERLAY_SERVICE_RANGES", value);
    finds("service-ranges bad", "ServiceCIDR objects have 10.96.0.0/12", set("10.43.0.0/16"));
    finds("service-ranges warning", "ServiceCIDR objects have 10.96.0.0/12", set("10.96.0.0/16"));
    finds("service-ranges bad", "a/web at 10.43.0.9", |cluster| {
        set("10.96.0.0/12")(cluster);
        cluster.service_cidrs = Ok(Value::Null);
        cluster.services = one("a", "web", json!({ "clusterIP": "10.43.0.9" }));
    });
}

#[test]
fn other_networks_are_named() {
    let runs = |name| move |cluster: &mut ClusterAnswers| cluster.daemon_sets = one("kube-system", name, Value::Null);
    finds("other-plugin bad", "kube-system/kube-flannel-ds", runs("kube-flannel-ds"));
    assert_eq!(after(runs("aws-node-termination-handler")), [""; 0]);
    let ready = |cluster: &mut ClusterAnswers| cluster.nodes[1]["status"]["conditions"][0]["status"] = json!("True");
    finds("other-plugin warning", "already: n2", ready);
    let installed = |cluster: &mut ClusterAnswers| {
        ready(cluster);
        cluster.daemon_sets = one("overlay-system", "overlayd", Value::Null);
    };
    assert_eq!(after(installed), [""; 0]);
}

#[test]
fn flannel_is_only_warned_of_once_every_node_is_labelled_for_the_move() {
    let labelled = |count| {
        move |cluster: &mut ClusterAnswers| {
            cluster.daemon_sets = one("kube-flannel", "kube-flannel-ds", Value::Null);
            for node in cluster.nodes.iter_mut().take(count) {
                node["metadata"]["labels"]["node-restriction.kubernetes.io/overlay-flannel"] = json!("pending");
            }
        }
    };
    finds("other-plugin bad", "flannel is installed", labelled(1));
    finds("other-plugin warning", "flannel is installed", labelled(2));
}

#[test]
fn kube_proxy_may_stay_unless_it_uses_ipvs() {
    let runs = |file: &'static str, argument: &'static str| {
        move |cluster: &mut ClusterAnswers| {
            let spec = json!({ "template": { "spec": { "containers": [{ "command": ["kube-proxy", argument] }] } } });
            cluster.daemon_sets = one("kube-system", "kube-proxy", spec);
            cluster.kube_proxy = config_map("config.conf", file);
        }
    };
    assert_eq!(after(runs("ipvs:\n  scheduler: rr\nmode: \"\"\n", "--v=2")), [""; 0]);
    assert_eq!(after(runs("mode: nftables\n", "--v=2")), [""; 0]);
    finds("kube-proxy bad", "IPVS", runs("kind: KubeProxyConfiguration\nmode: \"ipvs\"\n", "--v=2"));
    finds("kube-proxy bad", "IPVS", runs("", "--proxy-mode=ipvs"));
}

#[test]
fn node_port_ranges_must_be_usable_and_should_cover_every_node() {
    let set =
        |value| move |cluster: &mut ClusterAnswers| cluster.config_maps = setting("OVERLAY_NODE_PORT_RANGES", value);
    assert_eq!(after(set("0.0.0.0/0, ::/0")), [""; 0]);
    assert_eq!(after(set("192.0.2.0/24,127.0.0.0/8")), [""; 0]);
    finds("node-ports bad", "169.254.0.0/16", set("192.0.2.0/24,169.254.0.0/16"));
    finds("node-ports warning", ": n2", set("192.0.2.0/31"));
}

#[test]
fn k3s_has_its_default_range_and_is_told_its_preset() {
    finds("k3s warning", "API server", |cluster| {
        cluster.kubeadm = Ok(Value::Null);
        cluster.nodes.truncate(1);
        cluster.nodes[0]["spec"]["podCIDRs"] = json!(["10.42.0.0/24"]);
        cluster.nodes[0]["status"]["nodeInfo"]["kubeletVersion"] = json!("v1.34.1+k3s1");
    });
}

#[test]
fn narrow_links_and_old_kernels_are_warned_of() {
    finds("mtu warning", "n1 has an MTU of 1300", |cluster| {
        cluster.nodes[1]["spec"]["podCIDRs"] = json!(["fd00:10::/64"])
    });
    finds("mtu skipped", "does not report", |cluster| cluster.local_mtus.clear());
    for release in ["5.15.0-91-generic", ""] {
        let change =
            |cluster: &mut ClusterAnswers| cluster.nodes[1]["status"]["nodeInfo"]["kernelVersion"] = json!(release);
        finds("kernel warning", &format!(": n2 ({release})"), change);
    }
}

#[test]
fn issuer_needs_a_control_plane_node_that_takes_it() {
    finds("issuer-node bad", "there is none", |cluster| cluster.nodes[0]["metadata"]["labels"] = Value::Null);
    finds("issuer-node bad", "n1 has the taint mine", |cluster| {
        cluster.nodes[0]["spec"]["taints"][0]["key"] = json!("mine")
    });
    let manifest = include_str!("../../../../../dist/kubernetes/overlayd.yaml");
    for key in cluster::TOLERATED {
        assert!(manifest.contains(&format!("- {{ key: {key}, operator: Exists }}")), "{key}");
    }
}

#[test]
fn network_policies_are_warned_of_and_a_refusal_skips_the_check() {
    finds("network-policies warning", "shop/db", |cluster| cluster.network_policies = one("shop", "db", Value::Null));
    finds("network-policies skipped", "Forbidden", |cluster| cluster.network_policies = Err("Forbidden".into()));
}

#[test]
fn node_that_waits_for_its_cloud_is_told_to_name_its_address() {
    finds("node-addresses bad", "no address", |cluster| cluster.nodes[1]["status"]["addresses"] = json!([]));
}

#[test]
fn other_kinds_of_nodes_are_told_their_presets() {
    for (start, field, value) in [
        ("rke2 warning", "kubeletVersion", "v1.34.1+rke2r1"),
        ("talos warning", "osImage", "Talos (v1.11.2)"),
        ("crio warning", "containerRuntimeVersion", "cri-o://1.34.0"),
        ("debian warning", "containerRuntimeVersion", "containerd://1.7.24~ds1"),
    ] {
        finds(start, "", |cluster| cluster.nodes[1]["status"]["nodeInfo"][field] = json!(value));
    }
}

/// The findings that are not fine, and the values.
fn printed(parts: ChartParts, change: impl FnOnce(&mut ClusterAnswers)) -> (Vec<&'static str>, Value) {
    let mut answers = fresh_cluster();
    change(&mut answers);
    let cluster = ClusterObjects::read(&answers);
    let mut report = ingresses::check(&cluster);
    let findings =
        judge(&cluster, parts, &mut report).into_iter().filter(|finding| finding.status != CheckSeverity::Ok);
    (findings.map(|finding| finding.check).collect(), report.values)
}

#[test]
fn talos_and_kind_get_their_values() {
    let (checks, values) = printed(ChartParts::All, |cluster| {
        cluster.kubeadm = Ok(Value::Null);
        cluster.nodes[0]["status"]["nodeInfo"]["osImage"] = json!("Talos (v1.11.2)");
    });
    assert_eq!(checks, ["talos"]);
    assert_eq!([&values["preset"], &values["ranges"]["pods"][0]], ["talos", "10.244.0.0/16"]);

    let (checks, values) =
        printed(ChartParts::All, |cluster| cluster.nodes[0]["spec"]["providerID"] = json!("kind://docker/a/n1"));
    assert_eq!((checks, values["preset"].as_str()), (vec![], Some("kind")));
}

#[test]
fn gateway_alone_gets_the_values_of_its_distribution() {
    let relay = |name| {
        let containers = json!([{ "ports": [{ "hostPort": 443 }] }]);
        one("kube-system", name, json!({ "template": { "spec": { "containers": containers } } }))
    };
    let (checks, values) = printed(ChartParts::GatewayOnly, |cluster| cluster.daemon_sets = relay("svclb-traefik-1a"));
    assert_eq!((checks, values["gateway"]["service"]["type"].as_str()), (vec!["k3s-ports"], Some("NodePort")));
    let (checks, _) =
        printed(ChartParts::GatewayOnly, |cluster| cluster.daemon_sets = relay("svclb-overlay-ingress-1a"));
    assert_eq!(checks, [""; 0]);

    let labels = json!({ "node.openshift.io/os_id": "rhcos" });
    let (_, values) = printed(ChartParts::GatewayOnly, |cluster| cluster.nodes[0]["metadata"]["labels"] = labels);
    assert_eq!(values["gateway"]["assignedUserIds"], true);

    let (checks, _) =
        printed(ChartParts::GatewayOnly, |cluster| cluster.nodes[0]["metadata"]["name"] = json!("gk3-a-pool-1"));
    assert_eq!(checks, ["autopilot"]);
    assert_eq!(printed(ChartParts::GatewayOnly, |cluster| cluster.nodes.clear()).0, ["distribution"]);
}

#[test]
fn values_of_the_chart_override_the_settings() {
    finds("overlaps bad", "10.244.128.0/17", |cluster| {
        let containers = json!([{ "env": [{ "name": "OVERLAY_OUTSIDE_POOL", "value": "10.244.128.0/17" }] }]);
        cluster.daemon_sets =
            one("overlay-system", "overlayd", json!({ "template": { "spec": { "containers": containers } } }));
        cluster.config_maps = setting("OVERLAY_OUTSIDE_POOL", "10.9.0.0/16");
    });
}

#[test]
fn webhook_is_named_only_if_it_can_refuse_our_pods() {
    let with = |field: &'static str, value: Value| {
        move |cluster: &mut ClusterAnswers| {
            let rules = json!([{ "apiGroups": ["*"], "resources": ["pods"], "operations": ["CREATE"] }]);
            let mut hook = json!({ "clientConfig": { "service": {} }, "rules": rules });
            hook[field] = value;
            cluster.webhooks = Ok(json!({ "items": [{ "metadata": { "name": "engine" }, "webhooks": [hook] }] }));
        }
    };
    let except = |name| json!({ "matchExpressions": [{ "key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": [name] }] });
    finds("webhooks warning", "engine", with("namespaceSelector", except("kube-system")));
    for (field, value) in [
        ("namespaceSelector", except("overlay-system")),
        ("objectSelector", json!({ "matchLabels": { "inject": "yes" } })),
        ("failurePolicy", json!("Ignore")),
        ("clientConfig", json!({ "url": "https://example.com" })),
        ("rules", json!([{ "apiGroups": [""], "resources": ["pods/exec"], "operations": ["*"] }])),
    ] {
        assert_eq!(after(with(field, value)), [""; 0], "{field}");
    }
}

#[test]
fn what_needs_a_setting_is_named_until_it_has_one() {
    type Change = fn(&mut ClusterAnswers);
    let cases: [(&str, &str, Change); 3] = [
        ("routing", "trusted_sources", |it| {
            it.api_servers = Ok(json!({ "endpoints": [{ "addresses": ["198.51.100.7"] }] }))
        }),
        ("link-local", "link_local", |it| it.nodes[1]["spec"]["providerID"] = json!("aws:///zone/i-1")),
        ("masquerading", "masquerade_except", |it| it.daemon_sets = one("kube-system", "ip-masq-agent", Value::Null)),
    ];
    for (check, key, change) in cases {
        finds(&format!("{check} warning"), "", change);
        let configured = |cluster: &mut ClusterAnswers| {
            change(cluster);
            cluster.config_maps = setting("overlayd.toml", &format!("plumbing.{key} = []"));
        };
        assert_eq!(after(configured), [""; 0]);
    }
}

#[test]
fn condition_that_another_plugin_left_is_named() {
    finds("conditions warning", "n2 (CalicoIsDown)", |cluster| {
        cluster.nodes[1]["status"]["conditions"][0] =
            json!({ "type": "NetworkUnavailable", "status": "True", "reason": "CalicoIsDown" });
    });
}

/// Ingresses with their verdicts. The controller's tests expect the same verdicts for the same file.
fn shared_cases() -> Value {
    serde_json::from_str(include_str!("../../../../../tests/support/ingress-verdicts.json")).unwrap()
}

fn add_shared_cases(cluster: &mut ClusterAnswers) {
    let mut ingresses = shared_cases()["ingresses"].take();
    for ingress in ingresses.as_array_mut().unwrap() {
        ingress["spec"]["ingressClassName"] = json!("overlay");
    }

    cluster.gateway_controller = controller_with(&json!({}));
    cluster.ingresses = Ok(json!({ "items": ingresses }));
    cluster.services = Ok(json!({ "items": shared_cases()["services"] }));
}

#[test]
fn shared_ingresses_get_the_verdicts_of_the_controller() {
    let mut expected = Vec::new();
    for ingress in shared_cases()["ingresses"].as_array().unwrap() {
        let start = format!("ingresses warning: a/{} would be", ingress["metadata"]["name"].as_str().unwrap());
        expected.extend(ingress["refusal"].as_str().map(|why| format!("{start} refused: {why}")));
        expected.extend(ingress["warning"].as_str().map(|why| format!("{start} served, but {why}")));
    }

    let mut found = after(add_shared_cases);
    found.retain(|finding| finding.contains(" would be "));
    assert_eq!(found, expected);
}

#[test]
fn external_name_that_the_installed_controller_allows_is_fine() {
    let found = after(|cluster| {
        add_shared_cases(cluster);
        cluster.gateway_controller = controller_with(&json!({ "externalNames": ["*"] }));
    });
    assert!(!found.concat().contains("externalNames"), "{found:#?}");
}

#[test]
fn unreadable_services_are_reported_and_not_taken_for_missing() {
    let found = after(|cluster| {
        add_shared_cases(cluster);
        cluster.services = Err("forbidden".to_owned());
    });
    assert!(found.contains(&"ingresses skipped: forbidden".to_owned()), "{found:#?}");
    assert!(!found.concat().contains("the Service"), "{found:#?}");
}

#[test]
fn gateway_alone_skips_the_network_and_never_switches_a_running_one_off() {
    let outcome = |answers: &ClusterAnswers, parts| {
        let cluster = &ClusterObjects::read(answers);
        let mut report = ingresses::check(cluster);
        let mut findings = judge(cluster, parts, &mut report);
        findings.retain(|finding| finding.status != CheckSeverity::Ok);
        (Vec::from_iter(findings.iter().map(|finding| finding.check)), report.values["network"]["enabled"].as_bool())
    };

    let mut cluster = fresh_cluster();
    cluster.daemon_sets = one("kube-system", "cilium", Value::Null);
    assert_eq!(outcome(&cluster, ChartParts::All), (vec!["other-plugin", "gateway-only"], None));
    assert_eq!(outcome(&cluster, ChartParts::GatewayOnly), (vec![], Some(false)));

    cluster.gateway_controller = controller_with(&json!({}));
    assert_eq!(outcome(&cluster, ChartParts::All), (vec![], Some(false)));

    cluster.daemon_sets = one("overlay-system", "overlayd", Value::Null);
    assert_eq!(outcome(&cluster, ChartParts::GatewayOnly), (vec!["gateway-only"], None));
}
