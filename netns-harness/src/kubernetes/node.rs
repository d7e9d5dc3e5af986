//! A node: containerd, the kubelet and perhaps kube-proxy, with their files where kubeadm puts them.

use anyhow::{Context as _, Result};
use std::fs;
use std::path::Path;
use std::time::Duration;

use super::control_plane::ControlPlane;
use super::host::Host;
use super::images::PAUSE_IMAGE;
use super::programs::REFERENCE_PLUGINS;
use super::spec::{DNS_ADDRESS, KubeProxy, POD_RANGES, Spec};
use crate::{wait_for, wait_slowly};

const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(60);
const KUBE_PROXY_TIMEOUT: Duration = Duration::from_secs(90);
/// A node runs kube-proxy while this file exists, also after a boot.
const KUBE_PROXY_CONFIG: &str = "/var/lib/kube-proxy/config.conf";

/// One node of a cluster.
#[derive(Debug)]
pub struct Node<'a> {
    pub(super) host: Host<'a>,
    /// Its addresses, as the kubelet's `--node-ip` takes them.
    pub(super) addresses: String,
    pub(super) spec: Spec,
}

impl Node<'_> {
    /// Writes the files that an administrator and `kubeadm join` would.
    pub(super) fn install(&self, control_plane: &ControlPlane<'_>) -> Result<()> {
        let host = &self.host;
        let user = format!("system:node:{}", host.name());
        host.write("/etc/kubernetes/kubelet.conf", control_plane.kubeconfig(&user, Some("system:nodes"))?)?;
        host.write("/etc/kubernetes/pki/ca.crt", control_plane.ca_certificate()?)?;
        host.write("/var/lib/kubelet/config.yaml", kubelet_config())?;
        host.write("/etc/containerd/config.toml", containerd_config())?;
        fs::create_dir_all(host.on_disk("/opt/cni/bin"))?;
        // containerd calls it for every pod, whatever the network list says.
        fs::copy(Path::new(REFERENCE_PLUGINS).join("loopback"), host.on_disk("/opt/cni/bin/loopback"))?;
        self.configure_kube_proxy(control_plane, self.spec.kube_proxy)
    }

    /// Switches the host on and starts containerd.
    pub(super) fn power_on(&self) -> Result<()> {
        self.host.power_on()?;
        self.host.start("containerd", &["containerd"])?;
        let socket = self.host.path("/run/containerd/containerd.sock")?;
        wait_for("containerd to listen", CONTAINERD_TIMEOUT, || socket.exists().then_some(()))
            .with_context(|| self.host.log_tail("containerd"))?;
        Ok(())
    }

    /// Imports an image archive. An image with the same name is replaced.
    pub fn import(&self, archive: &Path) -> Result<()> {
        let words = ["ctr", "--connect-timeout", "60s", "--namespace", "k8s.io", "images", "import"];
        self.host.run(&[&words[..], &[&archive.to_string_lossy()]].concat()).map(drop)
    }

    /// Starts the kubelet and, if the node has it, kube-proxy.
    pub(super) fn start(&self) -> Result<()> {
        self.start_kubelet()?;
        if self.has_kube_proxy() {
            self.host.start("kube-proxy", &["kube-proxy", "--config", KUBE_PROXY_CONFIG])?;
        }
        Ok(())
    }

    /// Stops kube-proxy and removes its rules if it runs, then starts it in a mode and waits for its rules.
    pub fn switch_kube_proxy(&self, control_plane: &ControlPlane<'_>, mode: KubeProxy) -> Result<()> {
        if self.has_kube_proxy() {
            self.stop_kube_proxy()?;
            self.host.run(&["kube-proxy", "--cleanup"])?;
        }
        // kube-proxy writes the rules of a family at once, and those for NodePorts with all others.
        let listings = match mode {
            KubeProxy::None => return Ok(()),
            KubeProxy::Iptables => ["iptables -t nat -S KUBE-SERVICES", "ip6tables -t nat -S KUBE-SERVICES"],
            KubeProxy::Nftables => ["nft list chain ip kube-proxy services", "nft list chain ip6 kube-proxy services"],
        };
        self.configure_kube_proxy(control_plane, mode)?;
        self.host.start("kube-proxy", &["kube-proxy", "--config", KUBE_PROXY_CONFIG])?;
        for listing in self.spec.per_family(listings).split(',') {
            let rules = || self.host.run(&listing.split(' ').collect::<Vec<_>>()).ok();
            let is_written = || rules().filter(|rules| rules.to_lowercase().contains("nodeports"));
            wait_slowly("the rules of kube-proxy", KUBE_PROXY_TIMEOUT, is_written)
                .with_context(|| self.host.log_tail("kube-proxy"))?;
        }
        Ok(())
    }

    /// Ends kube-proxy for good and leaves its rules, as deleting its DaemonSet does.
    pub fn stop_kube_proxy(&self) -> Result<()> {
        self.host.kill("kube-proxy")?;
        Ok(fs::remove_file(self.host.on_disk(KUBE_PROXY_CONFIG))?)
    }

    fn has_kube_proxy(&self) -> bool {
        self.host.on_disk(KUBE_PROXY_CONFIG).exists()
    }

    fn configure_kube_proxy(&self, control_plane: &ControlPlane<'_>, mode: KubeProxy) -> Result<()> {
        let mode = match mode {
            KubeProxy::None => return Ok(()),
            KubeProxy::Iptables => "iptables",
            KubeProxy::Nftables => "nftables",
        };
        let kubeconfig = "/var/lib/kube-proxy/kubeconfig.conf";
        if !self.host.on_disk(kubeconfig).exists() {
            self.host.write(kubeconfig, control_plane.kubeconfig("system:kube-proxy", None)?)?;
        }
        self.host.write(KUBE_PROXY_CONFIG, kube_proxy_config(mode, &self.spec.per_family(POD_RANGES)))
    }

    /// Kills and restarts the kubelet, which registers the node again if its Node object was deleted.
    pub fn restart_kubelet(&self) -> Result<()> {
        self.host.kill("kubelet")?;
        self.start_kubelet()
    }

    /// Pulls the plug. Processes, links, rules and `/run` are gone, and the disk stays.
    pub fn crash(&self) -> Result<()> {
        self.host.cut_power()
    }

    /// Starts the node after a crash.
    pub fn boot(&self) -> Result<()> {
        self.power_on()?;
        self.start()
    }

    fn start_kubelet(&self) -> Result<()> {
        let words = "kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf --node-ip";
        self.host.start("kubelet", &words.split(' ').chain([self.addresses.as_str()]).collect::<Vec<_>>())
    }
}

fn containerd_config() -> String {
    format!(
        r#"version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
# Without it no pod starts on a machine that lacks CAP_SYS_RESOURCE.
restrict_oom_score_adj = true
# Loading a profile would change the real machine.
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"
conf_dir = "/etc/cni/net.d"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
"#
    )
}

/// The disk is the real machine's and may be nearly full, which must neither evict pods nor remove images.
fn kubelet_config() -> String {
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
volumePluginDir: /var/lib/volume-plugins
"
    )
}

/// The size of the conntrack table is the whole machine's, so kube-proxy leaves it alone.
fn kube_proxy_config(mode: &str, pod_ranges: &str) -> String {
    format!(
        "apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: {mode}
clusterCIDR: '{pod_ranges}'
clientConnection: {{ kubeconfig: /var/lib/kube-proxy/kubeconfig.conf }}
conntrack: {{ maxPerCore: 0, min: 0 }}
"
    )
}
