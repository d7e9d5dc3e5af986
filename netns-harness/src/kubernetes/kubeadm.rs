//! The configuration files of kubeadm, and its commands `init` and `join`.

use anyhow::{Context as _, Result};
use std::net::Ipv4Addr;
use std::path::Path;

use super::host::Host;
use super::programs::KUBERNETES;
use super::spec::{DNS_ADDRESS, POD_RANGES, SERVICE_RANGES, Spec};

/// Where a host has its file.
pub(super) const CONFIG: &str = "/etc/kubernetes/kubeadm.yaml";
/// The programs that run as static pods.
pub(super) const COMPONENTS: [&str; 3] = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"];
/// The directory of a control plane node with the policy and the log of the API server's audit.
pub(super) const AUDIT: &str = "/var/lib/audit";
/// Logs the lists and watches of our agents.
pub(super) const AUDIT_POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [ResponseStarted, ResponseComplete, Panic]
rules: [{ level: Metadata, verbs: [list, watch], users: ['system:serviceaccount:overlay-system:overlayd'] }]
";
const TOKEN: &str = "labtok.0123456789abcdef";

/// The disk is the real machine's and may be nearly full, which must neither evict pods nor remove images.
pub(super) fn kubelet_config() -> String {
    format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {{ x509: {{ clientCAFile: /etc/kubernetes/pki/ca.crt }} }}
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
clusterDomain: cluster.local
clusterDNS: [{DNS_ADDRESS}]
evictionHard: {{ memory.available: 100Mi }}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
nodeStatusUpdateFrequency: 4s
resolvConf: /etc/resolv.conf
volumePluginDir: /var/lib/volume-plugins
"
    )
}

/// A cluster as kubeadm is told about it.
#[derive(Debug)]
pub(super) struct Kubeadm<'a> {
    pub(super) spec: Spec,
    /// The address at which kubelets and clients reach an API server.
    pub(super) endpoint: Ipv4Addr,
    pub(super) etcd: Ipv4Addr,
    /// The directory of the control plane's programs. No registry has their images, so the static pods mount it.
    pub(super) programs: &'a Path,
}

impl Kubeadm<'_> {
    /// Writes the file of `kubeadm init` on a host with this address.
    pub(super) fn configure(&self, host: &Host<'_>, address: Ipv4Addr) -> Result<()> {
        let Self { spec, endpoint, etcd, programs } = self;
        let (pods, services) = (spec.per_family(POD_RANGES), spec.per_family(SERVICE_RANGES));
        let programs =
            format!("{{ name: programs, hostPath: '{}', mountPath: /bin, readOnly: true }}", programs.display());
        // A busy machine would lose the default lease of 15 s.
        let election = format!(
            "{{ name: leader-elect, value: '{}' }}, {{ name: leader-elect-lease-duration, value: 60s }}, \
             {{ name: leader-elect-renew-deadline, value: 50s }}",
            spec.control_planes > 1
        );
        // Elliptic keys are made in a fraction of the time of RSA keys.
        let text = format!(
            "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{{ token: {TOKEN} }}]
localAPIEndpoint: {{ advertiseAddress: {address} }}
{}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{KUBERNETES}
imageRepository: localhost
controlPlaneEndpoint: {endpoint}:6443
encryptionAlgorithm: ECDSA-P256
etcd: {{ external: {{ endpoints: ['http://{etcd}:2379'] }} }}
networking: {{ podSubnet: '{pods}', serviceSubnet: '{services}' }}
apiServer:
  extraEnvs: [{{ name: GOGC, value: '400' }}]
  extraVolumes: [{programs}, {{ name: audit, hostPath: {AUDIT}, mountPath: {AUDIT} }}]
  extraArgs: [{{ name: audit-policy-file, value: {AUDIT}/policy.yaml }}, {{ name: audit-log-path, value: {AUDIT}/log }}]
controllerManager:
  extraVolumes: [{programs}]
  extraArgs: [{election}, {{ name: kube-api-qps, value: '200' }}, {{ name: kube-api-burst, value: '300' }},
    {{ name: node-monitor-grace-period, value: 30s }}, {{ name: flex-volume-plugin-dir, value: /var/lib/volume-plugins }}]
scheduler: {{ extraVolumes: [{programs}], extraArgs: [{election}] }}
---
{}",
            registration(host),
            kubelet_config()
        );
        host.write(CONFIG, text)
    }

    /// Makes a host the first node of the control plane.
    pub(super) fn init(&self, host: &Host<'_>, address: Ipv4Addr) -> Result<()> {
        self.configure(host, address)?;
        run(host, "init", "preflight,addon")
    }

    /// Makes a host a node. With an address for its API server, it joins the control plane.
    pub(super) fn join(&self, host: &Host<'_>, api_server: Option<Ipv4Addr>) -> Result<()> {
        let role = api_server
            .map(|address| format!("controlPlane: {{ localAPIEndpoint: {{ advertiseAddress: {address} }} }}"));
        let text = format!(
            "apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery: {{ bootstrapToken: {{ apiServerEndpoint: '{}:6443', token: {TOKEN}, unsafeSkipCAVerification: true }} }}
{}
{}
",
            self.endpoint,
            registration(host),
            role.unwrap_or_default()
        );
        host.write(CONFIG, text)?;
        run(host, "join", "preflight")
    }
}

/// Pods run on the control plane too, which saves a node.
fn registration(host: &Host<'_>) -> String {
    let runtime = "criSocket: 'unix:///run/containerd/containerd.sock', imagePullPolicy: Never";
    format!("nodeRegistration: {{ name: {}, taints: [], {runtime} }}", host.name())
}

/// The preflight checks are about the real machine.
fn run(host: &Host<'_>, verb: &str, skipped: &str) -> Result<()> {
    host.run(&["kubeadm", verb, "--config", CONFIG, "--skip-phases", skipped])
        .with_context(|| host.log_tail("kubelet"))?;
    Ok(())
}
