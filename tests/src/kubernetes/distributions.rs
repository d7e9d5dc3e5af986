//! The values that `check` prints, on nodes that have been given the names, paths and rules of other distributions.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, CHART, Kubernetes, NAMESPACE};
use overlay_netns_harness::workspace;
use serde_json::json;

use super::gateway::TWO_NODES;
use super::gateway::ingresses::{addresses, bridge_cluster, create_ingress, node_port, service_path, working_way};
use super::objects::{POD_PORT, pod_template, workload};
use super::restarts::wait_rolled_out;
use super::rollout::deploy;
use super::site::{eventually, start_who, wait_connected, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const KUBEADM_FILE: &str = "/etc/kubernetes/kubelet.conf";
const TALOS_FILE: &str = "/etc/kubernetes/kubeconfig-kubelet";
const VALUES: &str = "/var/lib/values.yaml";

/// Refuses every Secret in `kube-system`, which is where Helm would keep the release.
const MANAGED_NAMESPACE: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: managed }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: ['*'], apiVersions: ['*'], operations: [CREATE], resources: [secrets, roles, rolebindings, configmaps] }]
  validations: [{ expression: \"request.namespace != 'kube-system'\" }]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: managed }
spec: { policyName: managed, validationActions: [Deny] }
";

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = Kubernetes::create(&lab_name("kdist"), TWO_NODES, run.binaries.clone())?;
    cluster.load_image()?;
    install_as_on_talos(&cluster).and_then(|()| upgrade_as_on_kind(&cluster)).with_context(|| cluster.describe())?;
    Ok(vec![Figure::new("distributions whose values work", 2.0, "distributions", Bound::AtLeast(2.0))])
}

pub(super) fn run_gateway(run: &Run) -> Result<Vec<Figure>> {
    let cluster = bridge_cluster("kgdist", 1, run)?;
    install_gateway_alone(&cluster).with_context(|| cluster.describe())?;
    cluster.check_logs();
    Ok(vec![Figure::new("distributions whose values work", 3.0, "distributions", Bound::AtLeast(3.0))])
}

/// Installs or upgrades the chart with the values that `check` prints, and returns those.
fn install_printed(cluster: &Kubernetes, check_options: &str, helm_options: &str) -> Result<String> {
    let chart = workspace().join(CHART);
    let script = format!(
        "overlayctl kubernetes check {check_options} --print-values >{VALUES}
         helm upgrade --install overlay '{}' -f {VALUES} {helm_options} >&2
         cat {VALUES}",
        chart.display()
    );
    cluster.host(API_HOST).run(&["sh", "-ec", &script])
}

/// Gives the nodes another operating system's name, and then runs a script on each.
fn become_system(cluster: &Kubernetes, name: &str, script: &str) -> Result<()> {
    for node in cluster.spec().node_names() {
        let rename = format!("rm /etc/os-release; echo 'PRETTY_NAME=\"{name}\"' >/etc/os-release");
        cluster.host(&node).run(&["sh", "-ec", &rename])?;
        cluster.node(&node)?.restart_kubelet()?;
        eventually("the Node to have the new name", || {
            let system = cluster.api().get(&format!("/api/v1/nodes/{node}"))?["status"]["nodeInfo"]["osImage"].take();
            ensure!(system == name, "it has {system}");
            Ok(())
        })?;
        cluster.host(&node).run(&["sh", "-ec", script])?;
    }
    Ok(())
}

fn install_as_on_talos(cluster: &Kubernetes) -> Result<()> {
    become_system(cluster, "Talos (v1.11.2)", &format!("mv {KUBEADM_FILE} {TALOS_FILE}"))?;
    let values = install_printed(cluster, "", "-n kube-system --set gateway.enabled=false")?;
    ensure!(values.contains("talos"), "{values}");

    cluster.wait_ready()?;
    start_who(cluster)?;
    wait_healthy(cluster)
}

/// The rule by which kind reaches Docker's resolver is among those of the comparison with kube-proxy.
fn upgrade_as_on_kind(cluster: &Kubernetes) -> Result<()> {
    for node in cluster.spec().node_names() {
        cluster.host(&node).run(&["cp", TALOS_FILE, KUBEADM_FILE])?;
        let provider = json!({ "spec": { "providerID": format!("kind://docker/kind/{node}") } });
        cluster.api().patch(&format!("/api/v1/nodes/{node}"), &provider)?;
    }
    become_system(cluster, "Debian GNU/Linux 12 (bookworm)", "true")?;
    let values = install_printed(cluster, "", "-n kube-system --set gateway.enabled=false")?;
    ensure!(values.contains("kind"), "{values}");

    wait_rolled_out(cluster)?;
    wait_connected(cluster)?;
    wait_healthy(cluster)
}

/// One cluster has the obstacles of all three: the ports are taken, `kube-system` is closed, and user ids are assigned.
fn install_gateway_alone(cluster: &Kubernetes) -> Result<()> {
    let api = cluster.api();
    let mut relay = pod_template("svclb-traefik-1a2b");
    relay["spec"]["containers"][0]["ports"] = json!([{ "containerPort": POD_PORT, "hostPort": 80 }]);
    api.create("/apis/apps/v1/namespaces/kube-system/daemonsets", &workload(&relay))?;
    api.patch("/api/v1/nodes/n1", &json!({ "metadata": { "labels": { "node.openshift.io/os_id": "rhcos" } } }))?;
    api.create("/api/v1/nodes", &json!({ "metadata": { "name": "gk3-pool-1" } }))?;
    cluster.apply(MANAGED_NAMESPACE)?;

    let advice = cluster.host(API_HOST).run(&["overlayctl", "kubernetes", "check", "--gateway-only"])?;
    let options = advice.split('`').find(|part| part.starts_with("-n ")).with_context(|| advice.clone())?;
    api.delete("/api/v1/nodes/gk3-pool-1")?;
    eventually("kube-system to be closed", || {
        let secret = json!({ "metadata": { "name": "any" } });
        api.create("/api/v1/namespaces/kube-system/secrets?dryRun=All", &secret).err().context("it is open")
    })?;
    install_printed(cluster, "--gateway-only", options)?;

    assign_user(cluster, "overlay-gateway")?;
    deploy(cluster, 1)?;
    create_ingress(cluster, "who", "overlay")?;
    assign_user(cluster, "overlay-ingress")?;

    let node = cluster.lab().host("n1")?.underlay_v4();
    let service = eventually("the Service", || api.get(&service_path("overlay")))?;
    working_way(cluster, (node, node_port(&service, 80)?).into())?;
    eventually("the Ingress to get the node's address", || {
        let published = addresses(cluster, "who")?;
        ensure!(published[0]["ip"] == node.to_string(), "it has {published}");
        Ok(())
    })
}

/// Does for a Deployment what OpenShift does for each pod: it refuses a user id of the pod's own, and assigns one.
fn assign_user(cluster: &Kubernetes, name: &str) -> Result<()> {
    let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments/{name}");
    let mut deployment = eventually(name, || cluster.api().get(&path))?;
    let context = deployment["spec"]["template"]["spec"]["securityContext"].take();
    ensure!(context["runAsUser"].is_null() && context["runAsGroup"].is_null(), "{name} has {context}");

    let assigned = json!({ "securityContext": { "runAsUser": 1_000_680_000, "fsGroup": 1_000_680_000 } });
    cluster.api().patch(&path, &json!({ "spec": { "template": { "spec": assigned } } })).map(drop)
}
