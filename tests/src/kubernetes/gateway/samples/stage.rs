//! The cluster around the samples: their backends and Secrets, the objects of two ingress-nginx, and a client.
//!
//! One nginx on the administrator's machine is every backend, and the login service too.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Api, Kubernetes};
use overlay_netns_harness::{netns, run, workspace};
use serde_json::{Deserializer, Value, json};
use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use crate::kubernetes::client::timeout;
use crate::kubernetes::gateway::ingresses::{INGRESSES, node_port, service_path};
use crate::kubernetes::guide::HOME;
use crate::kubernetes::objects::{DEPLOYMENTS, SERVICES, workload};
use crate::kubernetes::site::eventually;

/// curl's options for a client that every sample admits.
pub(super) const CREDENTIALS: [&str; 8] =
    ["--user", "user:secret", "--cookie", "session=valid", "--cert", "client.crt", "--key", "client.key"];
/// curl's options for a body that is twice the default limit.
pub(super) const UPLOAD: [&str; 2] = ["--data-binary", "@upload"];
/// nginx cannot speak both versions of HTTP at one plain port.
const HTTP2_PORT: u16 = 81;

const SECRETS: &str = r#"
issue() { name=$1; shift; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj "/CN=$name" -keyout "$name.key" -out "$name.crt" "$@"; }
leaf="-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
issue ca
issue client $leaf
issue server $leaf -addext 'subjectAltName=DNS:*.example.com'
for name in tls default-certificate; do kubectl create secret tls "$name" --cert server.crt --key server.key; done
kubectl create secret generic clients --from-file ca.crt
kubectl create secret generic users-apr1 --from-literal "auth=user:$(openssl passwd -apr1 secret)"
kubectl create secret generic users --from-literal "auth=user:$(perl -e 'print crypt("secret", q($2y$05$abcdefghijklmnopqrstuu))')"
head -c 2M /dev/zero >upload
mkdir nginx
"#;

const BACKEND: &str = r#"
daemon off;
events {}
http {
    access_log off;
    client_max_body_size 0;
    server {
        listen 80;
        listen 81 http2;
        listen 443 ssl;
        ssl_certificate server.crt;
        ssl_certificate_key server.key;
        location ~ /(verify|auth|validate)$ {
            if ($cookie_session != valid) { return 401; }
            return 204;
        }
        location / { return 200 "received $http_host$request_uri at $http_x_forwarded_proto $http_x_forwarded_port $http_authorization"; }
    }
}
"#;

/// Creates everything, and returns the samples.
pub(super) fn prepare(cluster: &Kubernetes) -> Result<Vec<Value>> {
    let api = cluster.api();
    let host = cluster.host(API_HOST);
    let backend = cluster.lab().host(API_HOST)?.underlay_v4();
    publish_login_host(cluster, backend)?;

    host.run(&["sh", "-ec", &format!("cd {HOME}\n{SECRETS}")])?;
    let config = format!("{HOME}/nginx.conf");
    fs::write(host.on_disk(&config), BACKEND)?;
    host.start("backend", &["nginx", "-e", "stderr", "-c", &config])?;

    api.create("/api/v1/namespaces", &json!({ "metadata": { "name": "sso" } }))?;
    create_backend(&api, "sso", "auth", backend)?;
    create_old_controller(&api, "nginx")?;
    create_old_controller(&api, "internal")?;
    cluster.wait_for_pods("kube-system", "k8s-app=kube-dns", 1)?;

    let samples = create_samples(cluster)?;
    for sample in &samples {
        let name = sample["metadata"]["name"].as_str().context("a sample has no name")?;
        create_backend(&api, "default", name, backend)?;
    }
    Ok(samples)
}

fn publish_login_host(cluster: &Kubernetes, address: Ipv4Addr) -> Result<()> {
    let path = "/api/v1/namespaces/kube-system/configmaps/coredns";
    let before = cluster.api().get(path)?["data"]["Corefile"].as_str().unwrap_or_default().to_owned();
    let corefile = format!("{before}example.com:53 {{\n hosts {{\n {address} login.example.com\n }}\n}}\n");
    cluster.api().patch(path, &json!({ "data": { "Corefile": corefile } }))?;
    cluster.kubectl(&["-n", "kube-system", "delete", "pods", "--selector=k8s-app=kube-dns"]).map(drop)
}

fn create_backend(api: &Api, namespace: &str, name: &str, address: Ipv4Addr) -> Result<()> {
    let ports = [80, HTTP2_PORT, 443].map(|port| json!({ "name": format!("port-{port}"), "port": port }));
    let service = json!({ "metadata": { "name": name }, "spec": { "ports": ports } });
    api.create(&format!("/api/v1/namespaces/{namespace}/services"), &service)?;

    let slice = json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/service-name": name } },
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": [{ "addresses": [address] }],
    });
    api.create(&format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"), &slice).map(drop)
}

/// The objects of one ingress-nginx. Its pod is never scheduled.
fn create_old_controller(api: &Api, class: &str) -> Result<()> {
    let metadata = json!({ "name": class });
    let controller = format!("k8s.io/ingress-{class}");
    api.create(
        "/apis/networking.k8s.io/v1/ingressclasses",
        &json!({ "metadata": metadata, "spec": { "controller": controller } }),
    )?;
    let settings = json!({ "proxy-body-size": "100m", "hsts-max-age": "600", "allow-snippet-annotations": "true", "annotations-risk-level": "Critical" });
    api.create("/api/v1/namespaces/default/configmaps", &json!({ "metadata": metadata, "data": settings }))?;

    let labels = json!({ "app": class });
    let ports = json!([{ "name": "http", "port": 80 }, { "name": "https", "port": 443 }]);
    api.create(
        SERVICES,
        &json!({ "metadata": metadata, "spec": { "type": "NodePort", "selector": labels, "ports": ports } }),
    )?;

    let container = json!({
        "name": "controller",
        "image": "localhost/ingress-nginx/controller:v1.12.1",
        "env": [{ "name": "POD_NAMESPACE", "valueFrom": { "fieldRef": { "fieldPath": "metadata.namespace" } } }],
        "args": [
            "/nginx-ingress-controller",
            format!("--controller-class={controller}"),
            format!("--ingress-class={class}"),
            format!("--configmap=$(POD_NAMESPACE)/{class}"),
            "--default-ssl-certificate=default/default-certificate",
            "--enable-ssl-passthrough",
        ],
    });
    let pod =
        json!({ "metadata": { "labels": labels }, "spec": { "schedulerName": "none", "containers": [container] } });
    api.create(DEPLOYMENTS, &workload(&pod)).map(drop)
}

fn create_samples(cluster: &Kubernetes) -> Result<Vec<Value>> {
    let file = workspace().join("tests/fixtures/ingresses.yaml");
    let text = cluster.kubectl(&[
        "create",
        "--dry-run=client",
        "--validate=false",
        "-o",
        "json",
        "-f",
        &file.to_string_lossy(),
    ])?;

    let mut samples = Vec::new();
    for sample in Deserializer::from_str(&text).into_iter::<Value>() {
        let mut sample = sample?;
        let is_private = sample["metadata"]["labels"]["class"] == "private";
        sample["spec"]["ingressClassName"] = json!(if is_private { "internal" } else { "nginx" });
        if sample["metadata"]["annotations"]["nginx.ingress.kubernetes.io/backend-protocol"] == "GRPC" {
            sample["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"] = json!(HTTP2_PORT);
        }
        samples.push(cluster.api().create(INGRESSES, &sample)?);
    }
    Ok(samples)
}

/// The node ports of a class.
pub(super) struct Entrance<'a> {
    pub(super) class: &'a str,
    cluster: &'a Kubernetes,
    service: Value,
}

/// A response.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    /// Its head and its body.
    pub(super) text: String,
}

impl<'a> Entrance<'a> {
    /// Waits until the proxies of a class answer.
    pub(super) fn wait_for(cluster: &'a Kubernetes, class: &'a str) -> Result<Self> {
        eventually(&format!("the class {class} to answer"), || {
            let entrance = Self { class, cluster, service: cluster.api().get(&service_path(class))? };
            let reply = entrance.fetch("https://unknown.example.com/", &[])?;
            ensure!(reply.status == 404, "an unknown host gets {reply:?}");
            Ok(entrance)
        })
    }

    /// Sends one request with curl, which verifies the certificate.
    pub(super) fn fetch(&self, url: &str, options: &[&str]) -> Result<Reply> {
        let lab = self.cluster.lab();
        let port = node_port(&self.service, if url.starts_with("https:") { 443 } else { 80 })?;
        let mut curl = Command::new("curl");
        curl.current_dir(self.cluster.host(API_HOST).on_disk(HOME));
        curl.args(["--disable", "--silent", "--show-error", "--include", "--noproxy", "*", "--cacert", "ca.crt"]);
        curl.args(["--max-time", &timeout().as_secs().to_string()]);
        curl.args(["--connect-to", &format!("::{}:{port}", lab.host("n1")?.underlay_v4())]);

        let text = netns::within(lab.host(API_HOST)?.view().namespace(), || run(curl.args(options).arg(url)))?;
        let status = text.split(' ').nth(1).context("a response without a status")?.parse()?;
        Ok(Reply { status, text })
    }
}
