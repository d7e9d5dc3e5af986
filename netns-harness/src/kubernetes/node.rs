//! A node: containerd, the kubelet and perhaps kube-proxy, with their files where kubeadm puts them.

use anyhow::{Context as _, Result};
use std::fs;
use std::path::Path;
use std::time::Duration;

use super::control_plane::ControlPlane;
use super::host::Host;
use super::images::PAUSE_IMAGE;
use super::kubeadm::kubelet_config;
use super::programs::REFERENCE_PLUGINS;
use super::spec::{KubeProxy, POD_RANGES, Spec};
use crate::{wait_for, wait_slowly};

const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(60);
const KUBE_PROXY_TIMEOUT: Duration = Duration::from_secs(90);
/// A node runs kube-proxy while this file exists, also after a boot.
const KUBE_PROXY_CONFIG: &str = "/var/lib/kube-proxy/config.conf";

/// Does what the kubelet's unit does: it starts once kubeadm has written its files. Argument: the node's addresses.
const KUBELET: &str = r#"
mkdir -p /var/lib/kubelet && cd /var/lib/kubelet || exit
until [ -s config.yaml ] && [ -s kubeadm-flags.env ] && ls /etc/kubernetes/*kubelet.conf >/dev/null 2>&1; do sleep 0.2; done
. ./kubeadm-flags.env
exec kubelet --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf --kubeconfig /etc/kubernetes/kubelet.conf \
    --config config.yaml --node-ip "$0" $KUBELET_KUBEADM_ARGS
"#;

/// One node of a cluster.
#[derive(Debug)]
pub struct Node<'a> {
    pub(super) host: Host<'a>,
    /// Its addresses, as the kubelet's `--node-ip` takes them.
    pub(super) addresses: String,
    pub(super) spec: Spec,
}

impl Node<'_> {
    /// Writes the files that `kubeadm join` would, for a control plane that is apart.
    pub(super) fn enrol(&self, control_plane: &ControlPlane<'_>) -> Result<()> {
        let host = &self.host;
        let user = format!("system:node:{}", host.name());
        host.write("/etc/kubernetes/kubelet.conf", control_plane.kubeconfig(&user, Some("system:nodes"))?)?;
        control_plane.copy_to(host, &["ca.crt"])?;
        host.write("/var/lib/kubelet/config.yaml", kubelet_config())?;
        host.write("/var/lib/kubelet/kubeadm-flags.env", "KUBELET_KUBEADM_ARGS=\n")
    }

    /// Writes the files that an administrator would.
    pub(super) fn install(&self, control_plane: &ControlPlane<'_>) -> Result<()> {
        let host = &self.host;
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
        self.host.start("kubelet", &["sh", "-c", KUBELET, &self.addresses])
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
