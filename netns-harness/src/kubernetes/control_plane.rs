//! etcd, the API server, the controller manager and the scheduler, with the certificates and the ConfigMap that kubeadm makes.

use anyhow::{Context as _, Result};
use std::net::Ipv4Addr;
use std::time::Duration;

use super::api::{Api, PROXY_PORT};
use super::host::Host;
use super::programs::KUBERNETES;
use super::spec::{API_HOST, POD_RANGES, SERVICE_RANGES, Spec};
use crate::wait::wait_slowly;

/// How long the API server may take to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const KUBEADM_CONFIG: &str = "/etc/kubernetes/kubeadm.yaml";
const PKI: &str = "/etc/kubernetes/pki";

/// The control plane of a cluster.
#[derive(Debug)]
pub struct ControlPlane<'a> {
    pub(super) host: Host<'a>,
    pub(super) api: Api,
    pub(super) address: Ipv4Addr,
    pub(super) spec: Spec,
}

impl ControlPlane<'_> {
    /// Boots the host and makes the certificates.
    pub(super) fn prepare(&self) -> Result<()> {
        let (address, pods, services) = (self.address, self.spec.per_family(POD_RANGES), self.services());
        // Elliptic keys are made in a fraction of the time of RSA keys.
        let config = format!(
            "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{ advertiseAddress: {address}, bindPort: 6443 }}
nodeRegistration: {{ name: {API_HOST}, criSocket: 'unix:///run/containerd/containerd.sock' }}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{KUBERNETES}
controlPlaneEndpoint: {address}:6443
encryptionAlgorithm: ECDSA-P256
networking: {{ podSubnet: '{pods}', serviceSubnet: '{services}' }}
"
        );
        self.host.write(KUBEADM_CONFIG, config)?;
        self.host.power_on()?;
        self.host.run(&["kubeadm", "init", "phase", "certs", "all", "--config", KUBEADM_CONFIG]).map(drop)
    }

    /// Starts all programs and waits until the API server answers.
    pub(super) fn start(&self) -> Result<()> {
        // The data is lost with the cluster anyway.
        self.start_line(
            "etcd",
            "etcd --data-dir /run/etcd --unsafe-no-fsync --logger zap --log-level warn --heartbeat-interval 500 \
             --election-timeout 2500 --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379",
        )?;
        self.spawn_api_server()?;
        self.host.write("/etc/kubernetes/admin.conf", self.kubeconfig("lab-admin", Some("system:masters"))?)?;
        for name in ["scheduler", "controller-manager"] {
            let config = self.kubeconfig(&format!("system:kube-{name}"), None)?;
            self.host.write(&format!("/etc/kubernetes/{name}.conf"), config)?;
        }
        self.start_line("kubectl-proxy", &format!("kubectl proxy --port {PROXY_PORT}"))?;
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
        self.host.run(&upload.split(' ').chain([KUBEADM_CONFIG]).collect::<Vec<_>>()).map(drop)
    }

    /// Kills the API server. Connections to it are reset, and new ones are refused.
    pub fn stop_api_server(&self) -> Result<()> {
        self.host.kill("kube-apiserver")
    }

    /// Starts the API server again and waits until it is ready.
    pub fn start_api_server(&self) -> Result<()> {
        self.spawn_api_server()?;
        self.wait_for_api_server()
    }

    /// Stops the API server by a signal. The kernel still accepts connections, and nothing is answered.
    pub fn freeze_api_server(&self) -> Result<()> {
        self.host.signal("kube-apiserver", "STOP")
    }

    /// Lets a frozen API server go on.
    pub fn thaw_api_server(&self) -> Result<()> {
        self.host.signal("kube-apiserver", "CONT")
    }

    /// A kubeconfig with a new client certificate.
    pub(super) fn kubeconfig(&self, user: &str, group: Option<&str>) -> Result<String> {
        let mut words = vec!["kubeadm", "kubeconfig", "user", "--config", KUBEADM_CONFIG, "--client-name", user];
        words.extend(group.into_iter().flat_map(|group| ["--org", group]));
        self.host.run(&words)
    }

    /// The certificate of the cluster's CA.
    pub(super) fn ca_certificate(&self) -> Result<Vec<u8>> {
        Ok(std::fs::read(self.host.on_disk(&format!("{PKI}/ca.crt")))?)
    }

    fn spawn_api_server(&self) -> Result<()> {
        let (address, services) = (self.address, self.services());
        self.start_line(
            "kube-apiserver",
            &format!(
                "kube-apiserver --advertise-address {address} --etcd-servers http://127.0.0.1:2379 --allow-privileged \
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
