//! `overlayctl kubernetes` on a cluster with the gateway, against a script that stands in for kubectl.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};

use crate::support::{code, stderr, stdout};

/// Prints the file that is named after the verb and its object, or fails with the one that ends in `.error`.
const KUBECTL: &str = r#"#!/bin/sh
cd "${0%/*}"
shift 2
echo "$*" >> calls
case "$*" in
    *app=overlayd*) name=overlayd ;;
    *) name="$1 ${2%%.*}" ;;
esac
if [ -f "$name.error" ]; then cat "$name.error" >&2; exit 1; fi
if [ -f "$name" ]; then cat "$name"; fi
"#;
const PROXIES: &str = "get deployments,services,pods";

/// A script cannot be run while another thread's new process still has it open for writing.
static SPAWNING: Mutex<()> = Mutex::new(());

fn object(kind: &str, name: &str, spec: Value, status: Value) -> Value {
    let labels = json!({ "overlay.internal/proxy": "overlay-ingress" });
    let metadata = json!({ "namespace": "overlay-system", "name": name, "uid": name, "labels": labels });
    json!({ "kind": kind, "metadata": metadata, "spec": spec, "status": status })
}

fn ready(name: &str) -> Value {
    object("Pod", name, json!({}), json!({ "conditions": [{ "type": "Ready", "status": "True" }] }))
}

fn unready(container: Value) -> Value {
    object("Pod", "new", json!({}), json!({ "containerStatuses": [container] }))
}

fn crashing() -> Value {
    let end = json!({ "terminated": { "exitCode": 1, "message": "error: the list is empty\u{1b}[2J\n" } });
    unready(json!({ "state": { "waiting": { "reason": "CrashLoopBackOff" } }, "lastState": end }))
}

fn proxies(pod: Value) -> [Value; 3] {
    let balancer = json!({ "loadBalancer": { "ingress": [{ "hostname": "lb.example" }] } });
    let service = object("Service", "overlay-ingress", json!({ "type": "LoadBalancer" }), balancer);
    [object("Deployment", "overlay-ingress", json!({ "replicas": 1 }), json!({})), service, pod]
}

fn report(connected: u8, addresses: &[&str]) -> Value {
    let set = json!({ "owner": "IngressClass overlay", "connected": connected, "addresses": addresses });
    json!({ "proxies": { "overlay-system/overlay-ingress": set } })
}

/// A healthy gateway without the network.
struct Cluster(tempfile::TempDir);

impl Cluster {
    fn new() -> Self {
        let cluster = Self(tempfile::tempdir().expect("a directory"));
        let _alone = SPAWNING.lock().unwrap_or_else(PoisonError::into_inner);
        cluster.put("kubectl", KUBECTL);
        let executable = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(cluster.0.path().join("kubectl"), executable).expect("own file");

        let mut deployment = object("Deployment", "overlay-gateway", json!({ "replicas": 2 }), json!({}));
        deployment["metadata"]["annotations"] =
            json!({ "meta.helm.sh/release-name": "edge", "meta.helm.sh/release-namespace": "kube-system" });
        cluster.put("get deployment", deployment);
        cluster.list("get pods", &[ready("c1"), ready("c2")]);
        cluster.lease("c1", 2999);
        cluster.list(PROXIES, &proxies(ready("p1")));
        cluster.put("exec c1", report(1, &["lb.example"]));
        cluster
    }

    fn put(&self, name: &str, content: impl ToString) {
        std::fs::write(self.0.path().join(name), content.to_string()).expect("written");
    }

    fn list(&self, name: &str, items: &[Value]) {
        self.put(name, json!({ "items": items }));
    }

    fn lease(&self, holder: &str, year: u16) {
        let renewed = format!("{year}-01-01T00:00:00.000000Z");
        self.put("get leases", json!({ "spec": { "holderIdentity": holder, "renewTime": renewed } }));
    }

    fn run(&self, args: &str) -> Output {
        let _alone = SPAWNING.lock().unwrap_or_else(PoisonError::into_inner);
        let mut command = Command::new(env!("CARGO_BIN_EXE_overlayctl"));
        command.env("PATH", format!("{}:/usr/bin:/bin", self.0.path().display()));
        command.args(args.split(' ')).arg("--context=test").output().expect("it runs")
    }

    /// Checks the exit code and the codes of all problems and warnings, and that the text has these parts.
    #[track_caller]
    fn expect(&self, exit: i32, codes: &[&str], parts: &[&str]) {
        let text = self.run("kubernetes status");
        let shown = stdout(&text).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(parts.iter().all(|part| shown.contains(part)) && !shown.contains('\u{1b}'), "{shown}{}", stderr(&text));

        let json = self.run("--json kubernetes status");
        let status: Value = serde_json::from_slice(&json.stdout).expect("JSON");
        let found = ["problems", "warnings"].into_iter().filter_map(|key| status["gateway"][key].as_array()).flatten();
        assert_eq!(found.filter_map(|problem| problem["code"].as_str()).collect::<Vec<_>>(), codes, "{shown}");
        assert_eq!([code(&text), code(&json)], [exit; 2], "{shown}");
    }
}

#[test]
fn ordinary_rollout_is_healthy() {
    let cluster = Cluster::new();
    let starting = unready(json!({ "state": { "waiting": { "reason": "ContainerCreating" } } }));
    let mut evicted = crashing();
    evicted["status"]["phase"] = json!("Failed");
    cluster.list("get pods", &[ready("c1"), ready("c2"), starting, evicted]);

    cluster.expect(0, &[], &["gateway healthy", "2 of 2 ready, led by c1", "IngressClass overlay 1 of 1 1 lb.example"]);
}

#[test]
fn stuck_rollout_names_its_cause() {
    let cluster = Cluster::new();
    let unscheduled = json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "message": "no cpu" }] });
    for (pod, cause) in [
        (crashing(), "the pod new exits with 1: error: the list is empty"),
        (unready(json!({ "image": "o:9", "state": { "waiting": { "reason": "ErrImagePull" } } })), "the image o:9"),
        (unready(json!({ "state": { "terminated": { "exitCode": 137, "reason": "OOMKilled" } } })), "out of memory"),
        (object("Pod", "new", json!({}), unscheduled), "cannot be scheduled: no cpu"),
    ] {
        cluster.list("get pods", &[ready("c1"), ready("c2"), pod]);
        cluster.expect(10, &["ROLLOUT_STUCK"], &[cause]);
    }
}

#[test]
fn proxies_that_wait_for_a_crashing_controller_blame_it() {
    let cluster = Cluster::new();
    cluster.list("get pods", &[crashing()]);
    cluster.list(PROXIES, &proxies(unready(json!({ "state": { "running": {} } }))));

    let parts = ["the list is empty", "wait for their routes", "0 of 1 - lb.example"];
    cluster.expect(11, &["CONTROLLER_DOWN", "PROXIES_DOWN", "NOT_CHECKED"], &parts);
    assert!(stderr(&cluster.run("tap")).contains("none of its controllers is ready"));
}

#[test]
fn lease_needs_a_ready_holder_that_renews_it() {
    let cluster = Cluster::new();
    cluster.put("exec c2", report(1, &["lb.example"]));
    for (holder, year, cause) in [("", 2999, "nobody"), ("gone", 2999, "not a ready pod"), ("c1", 2001, "not renewed")]
    {
        cluster.lease(holder, year);
        cluster.expect(10, &["NO_LEADER"], &[cause]);
    }
}

#[test]
fn proxies_need_an_address_and_a_controller() {
    let cluster = Cluster::new();
    cluster.put("exec c1", report(0, &[]));
    cluster.expect(10, &["PROXIES_DISCONNECTED", "NO_ADDRESS"], &[]);

    cluster.put("get deployment", "");
    cluster.expect(10, &["PROXIES_ORPHANED", "NOT_CHECKED"], &["IngressClass overlay have no controller"]);

    cluster.list(PROXIES, &[]);
    cluster.expect(0, &[], &[]);
}

#[test]
fn faults_of_tenants_are_only_warnings_without_a_report() {
    let cluster = Cluster::new();
    cluster.put("exec c1.error", "pods/exec is forbidden");

    let class = |name| object("IngressClass", name, json!({ "controller": "overlay.internal/ingress" }), json!({}));
    cluster.list("get ingressclasses", &["internal", "overlay"].map(class));
    let event = |uid| json!({ "involvedObject": { "uid": uid }, "message": "a snippet" });
    cluster.list("get events", &["bad", "mended", "deleted"].map(event));
    let mended = object("Ingress", "mended", json!({}), json!({ "loadBalancer": { "ingress": [{}] } }));
    cluster.list("get ingresses", &[object("Ingress", "bad", json!({}), json!({})), mended]);

    let refusal = json!([{ "type": "Accepted", "status": "False", "reason": "HostnameConflict" }]);
    let route = |controller| {
        let parents = json!([{ "controllerName": controller, "conditions": refusal }]);
        object("HTTPRoute", "shop", json!({}), json!({ "parents": parents }))
    };
    cluster.put("get crd", "customresourcedefinition.apiextensions.k8s.io/httproutes.gateway.networking.k8s.io\n");
    cluster.list("get httproutes", &["overlay.internal/gateway", "example.com/other"].map(route));

    let parts = ["HostnameConflict", "internal, overlay share an address", "overlay-system/bad", "a snippet"];
    cluster.expect(0, &["NOT_CHECKED", "NOT_ACCEPTED", "INGRESS_CLASS", "INGRESS_REFUSED"], &parts);
}

#[test]
fn account_with_few_rights_gets_neither_a_failure_nor_healthy() {
    let cluster = Cluster::new();
    cluster.put(&format!("{PROXIES}.error"), "Forbidden");
    cluster.expect(0, &["NOT_CHECKED"], &["gateway unknown", "Forbidden"]);
}

#[test]
fn without_the_network_requests_go_to_the_leader_and_packets_are_declined() {
    let cluster = Cluster::new();
    for args in ["trace 203.0.113.9 http://a.test/", "tap", "top"] {
        assert_eq!(code(&cluster.run(args)), 0);
        let calls = std::fs::read_to_string(cluster.0.path().join("calls")).unwrap();
        assert!(calls.ends_with(&format!(" c1 -- overlayctl {args}\n")), "{calls}");
    }

    for args in [
        "trace a/web b/db",
        "flow list",
        "flow watch",
        "top --mesh",
        "kubernetes status --node n1",
        "kubernetes selftest",
        "kubernetes policy try -",
        "kubernetes remove --yes --image o:1",
    ] {
        let message = stderr(&cluster.run(args));
        assert!(message.contains("network.enabled=false"), "{args}: {message}");
    }
}

#[test]
fn removal_without_the_network_leaves_the_nodes_alone() {
    let cluster = Cluster::new();
    cluster.list("get nodes", &[ready("n1")]);
    assert!(stderr(&cluster.run("kubernetes remove")).contains("pod network stays"));
    assert!(stdout(&cluster.run("kubernetes remove --yes")).contains("the gateway is removed"));

    let calls = std::fs::read_to_string(cluster.0.path().join("calls")).unwrap();
    assert!(calls.lines().all(|call| call.starts_with("get ") || call.starts_with("delete ")), "{calls}");
    assert!(calls.contains("owner=helm,name=edge"), "{calls}");
}
