//! The parts that the rows about Ingresses share.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, CHART, KubeProxy, Kubernetes, NAMESPACE, Spec};
use overlay_netns_harness::{packages, workspace};
use serde_json::{Value, json};
use std::net::SocketAddr;

use super::TWO_NODES;
use crate::figures::Run;
use crate::kubernetes::client::ask;
use crate::kubernetes::load::Way;
use crate::kubernetes::objects::SERVICE_PORT;
use crate::kubernetes::site::eventually;
use crate::lab_name;

pub(super) const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";

/// A cluster on the bridge plugin with kube-proxy, which has our image and nothing else of ours.
pub(in crate::kubernetes) fn bridge_cluster(name: &str, nodes: usize, run: &Run) -> Result<Kubernetes> {
    let spec = Spec { nodes, kube_proxy: KubeProxy::Iptables, ..TWO_NODES };
    let cluster = Kubernetes::create(&lab_name(name), spec, run.binaries.clone())?;
    cluster.install_bridge_plugin()?;
    cluster.load_image()?;
    Ok(cluster)
}

/// Installs a Debian package unless the machine has it.
pub(super) fn provide(package: &str) -> Result<()> {
    if packages::installed(package) { Ok(()) } else { packages::install(&[package]) }
}

/// The path of the Service of a class.
pub(in crate::kubernetes) fn service_path(class: &str) -> String {
    let suffix = if class == "overlay" { String::new() } else { format!("-{class}") };
    format!("/api/v1/namespaces/{NAMESPACE}/services/overlay-ingress{suffix}")
}

/// The node port of a port of a Service.
pub(in crate::kubernetes) fn node_port(service: &Value, port: u16) -> Result<u16> {
    let found = service["spec"]["ports"].as_array().into_iter().flatten().find(|entry| entry["port"] == port);
    let number =
        found.and_then(|entry| entry["nodePort"].as_u64()).with_context(|| format!("no node port in {service}"))?;
    Ok(number.try_into()?)
}

/// Creates an Ingress that leads a host, after which it is named, to the Service `rolling`.
pub(in crate::kubernetes) fn create_ingress(cluster: &Kubernetes, host: &str, class: &str) -> Result<()> {
    let backend = json!({ "service": { "name": "rolling", "port": { "number": SERVICE_PORT } } });
    let rule =
        json!({ "host": host, "http": { "paths": [{ "path": "/", "pathType": "Prefix", "backend": backend }] } });
    let ingress = json!({ "metadata": { "name": host }, "spec": { "ingressClassName": class, "rules": [rule] } });
    cluster.api().create(INGRESSES, &ingress).map(drop)
}

/// The addresses in the status of an Ingress.
pub(in crate::kubernetes) fn addresses(cluster: &Kubernetes, name: &str) -> Result<Value> {
    Ok(cluster.api().get(&format!("{INGRESSES}/{name}"))?["status"]["loadBalancer"]["ingress"].take())
}

/// The way from the administrator's machine to an address, once it works.
pub(in crate::kubernetes) fn working_way(cluster: &Kubernetes, to: SocketAddr) -> Result<Way> {
    let network = cluster.lab().host(API_HOST)?.view().namespace().to_owned();
    eventually(&format!("{to} to answer"), || (0..20).try_for_each(|_| ask(&network, to).map(drop)))?;
    Ok(Way { client: API_HOST.to_owned(), network, to })
}

/// Runs `helm upgrade` with the release's values and further options, without waiting for anything.
pub(super) fn upgrade_chart(cluster: &Kubernetes, options: &[&str]) -> Result<()> {
    let chart = workspace().join(CHART);
    let helm =
        ["helm", "upgrade", "overlay", &chart.to_string_lossy(), "-n", "kube-system", "--reset-then-reuse-values"];
    cluster.host(API_HOST).run(&[&helm[..], options].concat()).map(drop)
}

/// Waits until every Deployment has only ready pods of its latest template, and no pod is still shutting down.
pub(super) fn wait_settled(cluster: &Kubernetes) -> Result<()> {
    eventually("all rollouts to end", || {
        for deployment in cluster.api().list("/apis/apps/v1/deployments")? {
            let status = &deployment["status"];
            let is_complete = ["replicas", "updatedReplicas", "readyReplicas"]
                .iter()
                .all(|count| status[count] == deployment["spec"]["replicas"]);
            let is_current = status["observedGeneration"] == deployment["metadata"]["generation"];
            ensure!(is_current && is_complete, "{} has {status}", deployment["metadata"]["name"]);
        }
        for pod in cluster.api().list("/api/v1/pods")? {
            ensure!(pod["metadata"]["deletionTimestamp"].is_null(), "{} is shutting down", pod["metadata"]["name"]);
        }
        Ok(())
    })
}
