//! A node in a virtual machine, with Debian's own kernel, systemd, cgroup v2 and AppArmor.

use anyhow::{Context as _, Result};
use overlay_packaging::platform::Architecture;
use std::fs;
use std::path::{Path, PathBuf};

use super::images::{LabImages, PAUSE_IMAGE};
use super::{API_HOST, Kubernetes, OUTSIDE_HOST, REFERENCE_PLUGINS};
use crate::qemu::{DebianImage, GUEST_V4, Guest};

/// The name of its Node.
pub const GUEST_NODE: &str = "guest";

/// Sets the machine up as kubeadm's manual does. Debian's own configuration of containerd, which has other paths, is replaced.
/// Arguments: IMAGE ADDRESS.
const PREPARE: &str = r#"
systemctl stop docker.socket docker.service
install -D -t /opt/cni/bin loopback
install -t /usr/bin kubeadm kubelet
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$1"
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { SystemdCgroup = true }
END
cat >/etc/systemd/system/kubelet.service <<END
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/bin/kubelet --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf --kubeconfig /etc/kubernetes/kubelet.conf \
    --config /var/lib/kubelet/config.yaml --cgroup-driver systemd --node-ip $2 \$KUBELET_KUBEADM_ARGS
Restart=always
END
systemctl daemon-reload
systemctl restart containerd
sysctl -q net.ipv4.ip_forward=1
ctr --namespace k8s.io images import pause.tar
"#;

impl Kubernetes {
    /// Boots a guest behind [`OUTSIDE_HOST`] with copies of these files in `/root`, and joins it as [`GUEST_NODE`].
    pub fn add_guest(&self, files: &[PathBuf]) -> Result<Guest> {
        let directory = tempfile::tempdir()?;
        let script = directory.path().join("prepare");
        fs::write(&script, PREPARE)?;

        let mut copies = [files, &[script, Path::new(REFERENCE_PLUGINS).join("loopback")]].concat();
        copies.extend(LabImages::provide()?.for_node(GUEST_NODE));
        for program in ["kubeadm", "kubelet"] {
            let mut paths = std::env::split_paths(&self.state.search_path).map(|directory| directory.join(program));
            copies.push(paths.find(|path| path.exists()).with_context(|| format!("the lab has no {program}"))?);
        }

        let image = DebianImage::prepare(Architecture::OWN)?;
        let mut guest = Guest::boot_debian(&self.lab, OUTSIDE_HOST, &image, &copies)?;
        guest.run(&format!("sh -e prepare {PAUSE_IMAGE} {GUEST_V4}"))?;

        let join = self.host(API_HOST).run(&["kubeadm", "token", "create", "--print-join-command"])?;
        guest.run(&format!("{} --node-name {GUEST_NODE}", join.trim()))?;
        self.wait_registered(GUEST_NODE)?;
        Ok(guest)
    }
}
