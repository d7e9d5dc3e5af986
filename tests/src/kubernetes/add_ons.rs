//! The add-ons that most clusters run besides their network, and the rows that install them.
//!
//! The webhook, metrics-server and Multus are the real programs. `tests/add-ons/node.sh` plays NodeLocal DNSCache and a mesh's installer.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, KUBEADM, Kubernetes, NAMESPACE, Pod, Spec, coredns_program};
use overlay_netns_harness::{cache, packages, workspace};
use overlay_packaging::process::run;
use serde_json::json;
use std::path::PathBuf;
use std::time::Instant;

use super::checks;
use super::client::ask;
use super::fixture::Fixture;
use super::load::{Connections, under_load_of};
use super::objects::{POD_PORT, PODS, SERVICE_PORT, create_service, pod};
use super::restarts::{wait_rolled_out, ways_to_all_nodes};
use super::rollout::figures;
use super::site::{self, eventually, wait_connected, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// Makes the webhook's Secret, and prints its certificate in base64.
const WEBHOOK_KEY: &str = "cd /run
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out certificate -subj /CN=webhook \
    -addext subjectAltName=DNS:webhook.kube-system.svc
kubectl -n kube-system create secret tls webhook --cert certificate --key key >&2
base64 -w0 certificate";

/// Runs an action of `node.sh` on a node.
pub fn on_node(cluster: &Kubernetes, node: &str, words: &[&str]) -> Result<()> {
    cluster.host(node).run(&[&[script().as_str()], words].concat()).map(drop)
}

/// Starts a DNS cache on a node, as the program `dns-cache`. It knows the name `cached.test`, and forwards others to CoreDNS.
pub fn start_dns_cache(cluster: &Kubernetes, node: &str) -> Result<()> {
    let services = "/api/v1/namespaces/kube-system/services";
    let spec = json!({ "selector": { "k8s-app": "kube-dns" }, "ports": [{ "port": 53 }] });
    let create = |_| cluster.api().create(services, &json!({ "metadata": { "name": "upstream" }, "spec": spec }));
    let service = cluster.api().get(&format!("{services}/upstream")).or_else(create)?;
    let upstream = service["spec"]["clusterIP"].as_str().context("a Service has an address")?;
    cluster.host(node).start("dns-cache", &[&script(), "dns-cache", &coredns_program()?.to_string_lossy(), upstream])
}

/// Whether the plugin that `node.sh` chains has run for a pod.
pub fn has_chained_plugin(pod: &Pod) -> Result<bool> {
    let read = || Ok(std::fs::read_to_string("/proc/sys/net/core/somaxconn")?);
    Ok(overlay_netns_harness::netns::within(&pod.network, read)?.trim() == "777")
}

fn script() -> String {
    workspace().join("tests/add-ons/node.sh").to_string_lossy().into_owned()
}

/// The directory with the real programs. They are built once, without optimisation, which takes a few minutes.
fn programs() -> Result<String> {
    let built: PathBuf = cache::once("add-ons", include_str!("../../add-ons/go.sum"), |directory| {
        println!("building the add-ons (once)");
        let mut go = packages::go()?;
        go.args(["build", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", "-o"]).arg(directory).arg("tool");
        run(go.current_dir(workspace().join("tests/add-ons"))).map(drop)
    })?;
    Ok(built.to_string_lossy().into_owned())
}

/// Installs a webhook that fails closed, and has to approve every pod outside `kube-system`.
fn install_webhook(cluster: &Kubernetes) -> Result<()> {
    let certificate = cluster.host(API_HOST).run(&["sh", "-ec", WEBHOOK_KEY])?;
    cluster.apply(
        &include_str!("../../add-ons/webhook.yaml")
            .replace("PROGRAMS", &programs()?)
            .replace("AUTHORITY", &certificate),
    )?;
    cluster.wait_for_pods("kube-system", "app=webhook", 2)?;
    let check = cluster.host(API_HOST).run(&["overlayctl", "kubernetes", "check"])?;
    ensure!(check.contains("have to approve the overlay's pods: pod-security"), "{check}");
    eventually("the webhook to approve a pod", || {
        cluster.api().create(&format!("{PODS}?dryRun=All"), &pod("any", "n1"))
    })
    .map(drop)
}

fn install_others(cluster: &Kubernetes) -> Result<()> {
    for node in cluster.spec().node_names() {
        start_dns_cache(cluster, &node)?;
        [&["untrack-dns"][..], &["chain"]].into_iter().try_for_each(|words| on_node(cluster, &node, words))?;
        cluster.host(&node).run(&["cp", "/usr/lib/cni/ptp", "/usr/lib/cni/host-local", "/opt/cni/bin"])?;
    }
    cluster.apply(&include_str!("../../add-ons/others.yaml").replace("PROGRAMS", &programs()?))?;
    cluster.wait_for_pods("kube-system", "app=multus", cluster.spec().nodes)?;
    let second =
        json!({ "cniVersion": "1.0.0", "type": "ptp", "ipam": { "type": "host-local", "subnet": "198.18.5.0/24" } });
    let definition = json!({
        "apiVersion": "k8s.cni.cncf.io/v1", "kind": "NetworkAttachmentDefinition",
        "metadata": { "name": "second" }, "spec": { "config": second.to_string() },
    });
    cluster.apply(&definition.to_string())
}

/// Ensures that each add-on does its job.
fn ensure_add_ons_work(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let mut twofold = pod("twofold", "n2");
    twofold["metadata"]["annotations"] = json!({ "k8s.v1.cni.cncf.io/networks": "second" });
    cluster.api().create(PODS, &twofold)?;
    let [twofold] = fixture.pods("app=twofold")?;
    ensure!(has_chained_plugin(&twofold)?, "the mesh's plugin has not run");
    let links = fixture.kubectl("exec twofold -- ip -o address")?;
    ensure!(links.contains("198.18.5."), "Multus has added no network:\n{links}");
    ask(&fixture.who_on("n1")?.network, (twofold.addresses[0], POD_PORT))?;
    ensure!(
        fixture.kubectl("exec twofold -- nslookup -type=a cached.test.")?.contains("192.0.2.77"),
        "the cache is not asked"
    );
    eventually("metrics-server", || fixture.kubectl("top nodes"))?;
    cluster.api().delete(&format!("{PODS}/twofold"))?;
    wait_healthy(cluster)
}

/// Upgrades the chart with a new value, and then restarts the pods as `kubectl` does.
fn roll_out_twice(fixture: &Fixture) -> Result<Vec<Figure>> {
    let (cluster, mut all) = (&fixture.cluster, Vec::new());
    let ways = [fixture.working_ways("n1")?, ways_to_all_nodes(fixture, "n3")?].concat();
    let upgrade = || cluster.install_chart(&json!({ "config": { "limits": { "conntrack_entries": 100_000 } } }));
    let restart = || cluster.kubectl(&["-n", NAMESPACE, "rollout", "restart", "daemonset,deployment"]).map(drop);
    for (what, begin) in [("helm upgrade", &upgrade as &dyn Fn() -> Result<()>), ("rollout restart", &restart)] {
        let (start, old) = (Instant::now(), site::overlayd_pod(cluster, "n1")?.name);
        let outcome = under_load_of(&ways, Connections::BOTH, || begin().and_then(|()| wait_rolled_out(cluster)))?;
        ensure!(site::overlayd_pod(cluster, "n1")?.name != old, "{what} has not replaced the pods");
        all.extend(figures(what, &outcome));
        all.push(Figure::new(format!("{what}: finished after"), start.elapsed().as_secs_f64(), "s", Bound::None));
    }
    Ok(all)
}

pub(super) fn run_together(run: &Run) -> Result<Vec<Figure>> {
    programs()?;
    let cluster = site::install_chart(&lab_name("kaddons"), KUBEADM, run.binaries.clone())?;
    install_webhook(&cluster).and_then(|()| install_others(&cluster)).with_context(|| cluster.describe())?;
    let fixture = Fixture::new(cluster)?;
    for node in KUBEADM.node_names() {
        let own = fixture.cluster.wait_registered(&node)?.remove(0);
        on_node(&fixture.cluster, &node, &["mask-probes", &own])?;
    }
    ensure_add_ons_work(&fixture).with_context(|| fixture.cluster.describe())?;
    let mut all = vec![checks::count_passed(&fixture, "with all add-ons")?];
    all.extend(roll_out_twice(&fixture).with_context(|| fixture.cluster.describe())?);
    ensure_add_ons_work(&fixture).map(|()| all)
}

/// Three control plane nodes, each of whose API servers calls the webhook. The issuer's node is lost at the end.
pub(super) fn run_with_three_control_planes(run: &Run) -> Result<Vec<Figure>> {
    programs()?;
    let fixture = Fixture::new(site::install_chart(
        &lab_name("kthree"),
        Spec { control_planes: 3, ..KUBEADM },
        run.binaries.clone(),
    )?)?;
    let cluster = &fixture.cluster;
    install_webhook(cluster).with_context(|| cluster.describe())?;
    let mut all = roll_out_twice(&fixture).with_context(|| cluster.describe())?;
    let issuer = || cluster.wait_for_pods(NAMESPACE, "app=overlay-issuer", 1).map(|mut pods| pods.remove(0).node);
    let (lost, pods) = (issuer()?, fixture.who()?);
    cluster.node(&lost)?.crash()?;
    let start = Instant::now();
    let address = eventually("a new Service", || {
        create_service(&cluster.api(), "later", json!({ "selector": { "app": "who" } }))
    })?[0];
    for pod in pods.iter().filter(|pod| pod.node != lost) {
        eventually("the new Service to answer", || ask(&pod.network, (address, SERVICE_PORT)))?;
    }
    let since = |what: &str, limit| {
        Figure::new(format!("a control plane node lost: {what}"), start.elapsed().as_secs_f64(), "s", limit)
    };
    all.push(since("until a new Service works", Bound::AtMost(180.0)));
    ensure!(issuer()? != lost, "the issuer has not moved");
    all.push(since("until the issuer runs elsewhere", Bound::None));
    cluster.node(&lost)?.boot()?;
    wait_connected(cluster)?;
    wait_healthy(cluster).map(|()| all)
}
