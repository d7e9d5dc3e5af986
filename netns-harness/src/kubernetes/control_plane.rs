//! etcd, the API server, the controller manager and the scheduler: as static pods of kubeadm, or as plain programs on a host apart.

use anyhow::{Context as _, Result};
use serde_json::Value;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use super::api::{Api, PROXY_PORT};
use super::host::Host;
use super::images::TOOLS_IMAGE;
use super::kubeadm::{AUDIT, AUDIT_POLICY, COMPONENTS, CONFIG, Kubeadm};
use super::programs::KUBERNETES;
use super::spec::{POD_RANGES, SERVICE_RANGES, Spec};
use crate::wait::wait_slowly;

/// How long the API server may take to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The API server's static pod, and where it is kept while that is stopped.
const MANIFESTS: [&str; 2] = ["/etc/kubernetes/manifests/kube-apiserver.yaml", "/etc/kubernetes/stopped.yaml"];
const PKI: &str = "/etc/kubernetes/pki";

/// The control plane of a cluster.
#[derive(Debug)]
pub struct ControlPlane<'a> {
    pub(super) host: Host<'a>,
    pub(super) api: Api,
    pub(super) address: Ipv4Addr,
    pub(super) spec: Spec,
    /// The nodes that run it, with their addresses.
    pub(super) nodes: Vec<(Host<'a>, Ipv4Addr)>,
    /// The directory of its programs.
    pub(super) programs: PathBuf,
}

impl ControlPlane<'_> {
    /// Boots the host and makes the certificates.
    pub(super) fn prepare(&self) -> Result<()> {
        self.kubeadm().configure(&self.host, self.address)?;
        self.host.power_on()?;
        self.host.run(&["kubeadm", "init", "phase", "certs", "all", "--config", CONFIG]).map(drop)
    }

    /// Starts what runs on the administrator's machine.
    pub(super) fn start(&self) -> Result<()> {
        let url = format!("http://{}:2379", self.address);
        // The data is lost with the cluster anyway.
        let etcd = "etcd --data-dir /run/etcd --unsafe-no-fsync --logger zap --log-level warn --heartbeat-interval 500";
        self.start_line(
            "etcd",
            &format!("{etcd} --election-timeout 2500 --listen-client-urls {url} --advertise-client-urls {url}"),
        )?;
        self.host.write("/etc/kubernetes/admin.conf", self.kubeconfig("lab-admin", Some("system:masters"))?)?;
        self.start_line("kubectl-proxy", &format!("kubectl proxy --port {PROXY_PORT}"))?;
        match self.nodes.len() {
            0 => self.start_apart(),
            1 => Ok(()),
            _ => self.start_balancer(),
        }
    }

    /// Runs `kubeadm init` on the first node and `kubeadm join` on any other. Its kubelet must have been started.
    pub(super) fn admit(&self, node: &Host<'_>) -> Result<()> {
        let Some(place) = self.nodes.iter().position(|(host, _)| host.name() == node.name()) else {
            return self.kubeadm().join(node, None);
        };
        self.copy_to(node, &["ca.crt", "ca.key", "front-proxy-ca.crt", "front-proxy-ca.key", "sa.key", "sa.pub"])?;
        node.write(&format!("{AUDIT}/policy.yaml"), AUDIT_POLICY)?;
        let images = COMPONENTS.map(|name| format!("localhost/{name}:v{KUBERNETES}"));
        let tag = ["ctr", "--namespace", "k8s.io", "images", "tag", TOOLS_IMAGE];
        node.run(&[&tag[..], &images.each_ref().map(String::as_str)].concat())?;
        let address = self.nodes[place].1;
        if place == 0 { self.kubeadm().init(node, address) } else { self.kubeadm().join(node, Some(address)) }
    }

    fn kubeadm(&self) -> Kubeadm<'_> {
        let endpoint = if let [(_, only)] = self.nodes[..] { only } else { self.address };
        Kubeadm { spec: self.spec, endpoint, etcd: self.address, programs: &self.programs }
    }

    fn start_balancer(&self) -> Result<()> {
        let server = |(host, address): &(Host<'_>, _)| {
            format!("  server {} {address}:6443 check inter 500 rise 1\n", host.name())
        };
        let head = "global\n  maxconn 900\nlisten api\n  bind :6443\n  option redispatch\n  timeout connect 2s\n  timeout client 1h\n  \
                    timeout server 1h\n";
        self.host
            .write("/var/lib/haproxy.cfg", head.to_owned() + &self.nodes.iter().map(server).collect::<String>())?;
        self.start_line("haproxy", "haproxy -db -f /var/lib/haproxy.cfg")
    }

    fn start_apart(&self) -> Result<()> {
        self.spawn_api_server()?;
        for name in ["scheduler", "controller-manager"] {
            let config = self.kubeconfig(&format!("system:kube-{name}"), None)?;
            self.host.write(&format!("/etc/kubernetes/{name}.conf"), config)?;
        }
        self.wait_for_api_server()?;
        let (pods, services) = (self.spec.per_family(POD_RANGES), self.services());
        self.start_line(
            "kube-controller-manager",
            &format!(
                "kube-controller-manager --kubeconfig /etc/kubernetes/controller-manager.conf --leader-elect=false \
                 --secure-port 0 --use-service-account-credentials --kube-api-qps 200 --kube-api-burst 300 \
                 --allocate-node-cidrs --cluster-cidr {pods} --service-cluster-ip-range {services} \
                 --node-monitor-grace-period 30s --flex-volume-plugin-dir /var/lib/volume-plugins \
                 --root-ca-file {PKI}/ca.crt --service-account-private-key-file {PKI}/sa.key \
                 --cluster-signing-cert-file {PKI}/ca.crt --cluster-signing-key-file {PKI}/ca.key"
            ),
        )?;
        let scheduler =
            "kube-scheduler --kubeconfig /etc/kubernetes/scheduler.conf --leader-elect=false --secure-port 0";
        self.start_line("kube-scheduler", scheduler)?;
        let upload = "kubeadm init phase upload-config kubeadm --kubeconfig /etc/kubernetes/admin.conf --config";
        self.host.run(&upload.split(' ').chain([CONFIG]).collect::<Vec<_>>()).map(drop)
    }

    /// Kills every API server. Connections to it are reset, and new ones are refused.
    pub fn stop_api_server(&self) -> Result<()> {
        if self.nodes.is_empty() {
            return self.host.kill("kube-apiserver");
        }
        self.signal_api_server("KILL")?;
        self.nodes
            .iter()
            .try_for_each(|(node, _)| Ok(fs::rename(node.on_disk(MANIFESTS[0]), node.on_disk(MANIFESTS[1]))?))
    }

    /// Starts them again and waits until one is ready.
    pub fn start_api_server(&self) -> Result<()> {
        if self.nodes.is_empty() {
            self.spawn_api_server()?;
        }
        self.nodes
            .iter()
            .try_for_each(|(node, _)| fs::rename(node.on_disk(MANIFESTS[1]), node.on_disk(MANIFESTS[0])))?;
        self.wait_for_api_server()
    }

    /// Stops the API server by a signal. The kernel still accepts connections, and nothing is answered.
    pub fn freeze_api_server(&self) -> Result<()> {
        self.signal_api_server("STOP")
    }

    /// Lets a frozen API server go on.
    pub fn thaw_api_server(&self) -> Result<()> {
        self.signal_api_server("CONT")
    }

    /// The lists and watches of our agents that the API servers on nodes have received, as events of their audit logs.
    pub fn requests_of_agents(&self) -> Result<Vec<Value>> {
        let read = |(node, _): &(Host<'_>, _)| fs::read_to_string(node.on_disk(&format!("{AUDIT}/log")));
        let logs = self.nodes.iter().map(read).collect::<Result<String, _>>()?;
        Ok(logs.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }

    fn signal_api_server(&self, signal: &str) -> Result<()> {
        if self.nodes.is_empty() {
            return self.host.signal("kube-apiserver", signal);
        }
        // A node sees only its own processes.
        let script = format!("kill -s {signal} $(busybox pidof kube-apiserver)");
        self.nodes.iter().try_for_each(|(node, _)| node.run(&["sh", "-c", &script]).map(drop))
    }

    /// A kubeconfig with a new client certificate.
    pub(super) fn kubeconfig(&self, user: &str, group: Option<&str>) -> Result<String> {
        let mut words = vec!["kubeadm", "kubeconfig", "user", "--config", CONFIG, "--client-name", user];
        words.extend(group.into_iter().flat_map(|group| ["--org", group]));
        self.host.run(&words)
    }

    /// Gives a node some of the cluster's certificates and keys.
    pub(super) fn copy_to(&self, node: &Host<'_>, files: &[&str]) -> Result<()> {
        let paths = files.iter().map(|file| format!("{PKI}/{file}"));
        paths.into_iter().try_for_each(|path| node.write(&path, fs::read(self.host.on_disk(&path))?))
    }

    fn spawn_api_server(&self) -> Result<()> {
        let (address, services) = (self.address, self.services());
        self.start_line(
            "kube-apiserver",
            &format!(
                "kube-apiserver --advertise-address {address} --etcd-servers http://{address}:2379 --allow-privileged \
                 --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction \
                 --service-cluster-ip-range {services} --client-ca-file {PKI}/ca.crt \
                 --tls-cert-file {PKI}/apiserver.crt --tls-private-key-file {PKI}/apiserver.key \
                 --kubelet-client-certificate {PKI}/apiserver-kubelet-client.crt \
                 --kubelet-client-key {PKI}/apiserver-kubelet-client.key --kubelet-preferred-address-types InternalIP \
                 --service-account-issuer https://kubernetes.default.svc.cluster.local \
                 --service-account-key-file {PKI}/sa.pub --service-account-signing-key-file {PKI}/sa.key"
            ),
        )
    }

    fn wait_for_api_server(&self) -> Result<()> {
        let is_ready = || self.api.request("GET", "/readyz", None).ok().filter(|(status, _)| *status == 200);
        wait_slowly("the API server to be ready", START_TIMEOUT, is_ready)
            .with_context(|| self.host.log_tail("kube-apiserver"))?;
        Ok(())
    }

    fn services(&self) -> String {
        self.spec.per_family(SERVICE_RANGES)
    }

    fn start_line(&self, name: &str, line: &str) -> Result<()> {
        self.host.start(name, &line.split_whitespace().collect::<Vec<_>>())
    }
}
