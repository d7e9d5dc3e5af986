//! `overlayctl kubernetes policy try` against a script that stands in for kubectl. `UPDATE_GOLDEN=1` regenerates the files in
//! `tests/golden`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};

use crate::support::{code, stderr, stdout};

/// Prints the file that is named after the verb and its object, or fails with the one that ends in `.error`. It keeps what it was
/// asked and given.
const KUBECTL: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
shift
echo "$*" >> calls
case "$1 $2" in
    exec*) name=$7 ;;
    "get nodes" | "get pods") name=$2 ;;
    *) name=$1 ;;
esac
cat > "$name.input"
if [ -f "$name.error" ]; then cat "$name.error" >&2; exit 1; fi
cat "$name"
"#;

const ISOLATED: &str = "NetworkPolicy shop/db isolates the pod, and no ingress rule allows it";

/// A script cannot be run while another thread's new process still has it open for writing.
static SPAWNING: Mutex<()> = Mutex::new(());

/// Three nodes that have seen nothing, and a file with one policy.
struct Cluster(tempfile::TempDir);

impl Cluster {
    fn new() -> Self {
        let cluster = Self(tempfile::tempdir().expect("a directory"));
        let _alone = SPAWNING.lock().unwrap_or_else(PoisonError::into_inner);
        cluster.put("kubectl", KUBECTL);
        std::fs::set_permissions(cluster.0.path().join("kubectl"), std::fs::Permissions::from_mode(0o755))
            .expect("own file");
        let node = |name| json!({ "metadata": { "name": name, "labels": { "name": name, "zone": "a" } } });
        let pod = |node| json!({ "metadata": { "name": format!("on-{node}") }, "spec": { "nodeName": node }, "status": { "phase": "Running" } });
        let names = ["n1", "n2", "n3"];
        cluster.put("nodes", json!({ "items": names.map(node) }));
        cluster.put("pods", json!({ "items": names.map(pod) }));
        names.iter().for_each(|name| cluster.put(&format!("on-{name}"), answer(&[])));
        cluster.put("policy.yaml", "only kubectl reads this");
        cluster.holds(&json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "db", "namespace": "shop" },
            "spec": { "podSelector": {}, "policyTypes": ["Ingress", "Egress"] },
        }));
        cluster
    }

    fn holds(&self, object: &Value) {
        self.put("create", object);
        self.put("get", object);
        self.put("apply", json!({ "kind": "List", "items": [object] }));
    }

    fn put(&self, name: &str, content: impl ToString) {
        std::fs::write(self.0.path().join(name), content.to_string()).expect("written");
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap_or_default()
    }

    fn sent(&self) -> Value {
        serde_json::from_str(&self.read("on-n2.input")).expect("a request")
    }

    fn try_file(&self, options: &[&str]) -> Output {
        let _alone = SPAWNING.lock().unwrap_or_else(PoisonError::into_inner);
        Command::new(env!("CARGO_BIN_EXE_overlayctl"))
            .current_dir(self.0.path())
            .env("PATH", format!("{}:/usr/bin:/bin", self.0.path().display()))
            .args(["kubernetes", "policy", "try", "policy.yaml"])
            .args(options)
            .output()
            .expect("overlayctl runs")
    }
}

fn answer(flows: &[Value]) -> Value {
    json!({
        "watching_since": "2026-01-31T10:00:00.000Z", "watched_seconds": 3600, "flows": flows,
        "unchanged": 100, "decided_by_rules": 0, "unknown_pods": 0, "not_remembered": 0, "not_listed": 0,
    })
}

fn forbidden(from: &str, port: &str, (sent, received): (u64, u64)) -> Value {
    json!({
        "effect": "forbidden", "from": from, "to": "shop/db-*", "port": port, "addresses": ["10.244.1.5", "10.244.3.5"],
        "sent": sent, "received": received, "idle_seconds": 200 - 10 * sent, "why": ISOLATED,
    })
}

fn allowed() -> Value {
    json!({
        "effect": "allowed", "from": "shop/db-*", "to": "203.0.113.9", "port": "tcp/443", "names": ["backup.example.com"],
        "addresses": ["10.244.3.5", "203.0.113.9"], "sent": 3, "received": 0, "idle_seconds": 40,
        "why": "NetworkPolicy shop/db, egress rule 1 allows it",
    })
}

fn compare(file: &str, have: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, have).expect("written");
    }
    assert_eq!(have, std::fs::read_to_string(&path).expect("a golden file"), "UPDATE_GOLDEN=1 writes {file} anew");
}

#[test]
fn flow_that_several_nodes_saw_counts_once() {
    let cluster = Cluster::new();
    let web = |counts| forbidden("shop/web-*", "tcp/5432", counts);
    cluster.put("on-n1", answer(&[web((5, 0))]));
    cluster.put("on-n2", answer(&[web((7, 0))]));
    let mut third = answer(&[web((0, 12)), allowed()]);
    (third["watched_seconds"], third["unknown_pods"], third["decided_by_rules"]) = (json!(600), json!(2), json!(9));
    cluster.put("on-n3", third);
    for (file, options) in [("kubernetes-policy-try.txt", &[][..]), ("kubernetes-policy-try.json", &["--json"])] {
        let output = cluster.try_file(options);
        assert_eq!((code(&output), stderr(&output).as_str()), (20, ""));
        compare(file, &stdout(&output));
    }
}

#[test]
fn many_ports_and_addresses_are_folded_and_gaps_are_named() {
    let cluster = Cluster::new();
    let scan = (1..=50).map(|port| forbidden("shop/scanner", &format!("tcp/{port}"), (1, 1)));
    let crowd = (1..=20).map(|client| forbidden(&format!("198.51.100.{client}"), "tcp/5432", (0, client)));
    let mut first = answer(&scan.chain(crowd).collect::<Vec<_>>());
    (first["not_remembered"], first["not_listed"]) = (json!(4000), json!(1));
    cluster.put("on-n1", first);
    let old = json!({ "code": "USAGE", "what": "unrecognized subcommand 'policy'", "why": "", "next": "" });
    cluster.put("on-n2.error", format!("{old}\ncommand terminated with exit code 2\n"));
    cluster.put("on-n3.error", "Error from server: error dialing backend: no route to host\n");
    compare("kubernetes-policy-try-incomplete.txt", &stdout(&cluster.try_file(&[])));
}

#[test]
fn exit_code_tells_harmless_from_incomplete_and_from_no_answer() {
    let cluster = Cluster::new();
    cluster.put("on-n1", answer(&[allowed()]));
    assert_eq!(code(&cluster.try_file(&[])), 0);
    cluster.put("on-n1", "no JSON");
    assert_eq!(code(&cluster.try_file(&[])), 10);
    cluster.put("pods", "");
    let output = cluster.try_file(&[]);
    assert!(code(&output) == 1 && stderr(&output).contains("n1: no overlayd pod runs on it"), "{output:?}");
}

#[test]
fn file_is_only_ever_sent_as_a_dry_run_and_a_removal_names_the_key() {
    let cluster = Cluster::new();
    cluster.try_file(&["-n", "shop"]);
    assert_eq!(cluster.sent()["policies"]["shop/db"]["ingress"], json!([]));
    let calls = cluster.read("calls");
    assert!(calls.contains("apply --dry-run=server --filename=- --output=json --namespace=shop"), "{calls}");
    cluster.try_file(&["--delete"]);
    assert_eq!(cluster.sent(), json!({ "policies": { "shop/db": null } }));
    let is_harmless =
        |call: &str| call.contains(" --dry-run=") || call.starts_with("get ") || call.ends_with("try-here");
    assert!(cluster.read("calls").lines().all(is_harmless));
}

#[test]
fn rule_that_selects_nodes_takes_only_those_along() {
    let cluster = Cluster::new();
    cluster.holds(&json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": { "name": "guard" },
        "spec": {
            "tier": "Admin", "priority": 1, "subject": { "namespaces": {} },
            "egress": [{ "action": "Deny", "to": [{ "nodes": { "matchLabels": { "name": "n3" } } }] }],
        },
    }));
    cluster.try_file(&[]);
    assert_eq!(cluster.sent()["nodes"], json!({ "n3": { "labels": { "name": "n3" }, "addresses": [] } }));
}

#[test]
fn file_that_cannot_be_tried_is_refused_with_its_reason_before_any_node_is_asked() {
    let calico = json!({ "apiVersion": "projectcalico.org/v3", "kind": "NetworkPolicy", "metadata": { "name": "x" } });
    let no_crd = "error: resource mapping not found: no matches for kind \"ClusterNetworkPolicy\" in version \"v1alpha2\"\n\
                  ensure CRDs are installed first";
    let invalid = "The NetworkPolicy \"db\" is invalid:\n* spec.ingress[0]: first\n* spec.ingress[1]: second";
    let names: Vec<_> = (0..30_000).map(|number| format!("a-rather-long-value-of-a-label-{number}")).collect();
    let huge = json!({
        "kind": "NetworkPolicy", "metadata": { "name": "x" },
        "spec": { "podSelector": { "matchExpressions": [{ "key": "a", "operator": "In", "values": names }] } },
    });
    for (file, content, exit, expected) in [
        ("policy.yaml", " \n".to_owned(), 2, "policy.yaml holds no object"),
        ("create.error", "error: no objects passed to create".to_owned(), 2, "policy.yaml holds no object"),
        ("create", calico.to_string(), 2, "NetworkPolicy x (projectcalico.org/v3)"),
        ("create.error", no_crd.to_owned(), 4, "install the CRD"),
        ("apply.error", invalid.to_owned(), 2, "is invalid: spec.ingress[0]: first; spec.ingress[1]"),
        ("apply.error", "error when retrieving current configuration of: no name".to_owned(), 2, "correct the file"),
        ("apply.error", "Error from server (Forbidden): no".to_owned(), 6, "administrator"),
        ("apply", huge.to_string(), 2, "too large"),
    ] {
        let cluster = Cluster::new();
        cluster.put(file, content);
        let output = cluster.try_file(&[]);
        assert!(code(&output) == exit && stderr(&output).contains(expected), "{expected}: {output:?}");
        assert!(!cluster.read("calls").contains("exec"));
    }
}
