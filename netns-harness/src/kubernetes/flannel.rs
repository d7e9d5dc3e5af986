//! flannel as the network of a cluster: the real flanneld, installed by its own manifest.
//!
//! Both come from flannel's Go module. Its CNI plugin is a separate program that only passes the node's subnet to the reference plugin
//! `bridge`; a script does that here.

use anyhow::{Context as _, Result, ensure};
use overlay_packaging::image::write_archive;
use overlay_packaging::process::run;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Kubernetes;
use super::images::LabImages;
use super::programs::REFERENCE_PLUGINS;
use super::spec::{Families, POD_RANGES};
use crate::cache;
use crate::packages::go;

const MODULE: &str = "github.com/flannel-io/flannel@v0.27.4";
/// The image that stands for both of flannel's.
const IMAGE: &str = "localhost/flannel:lab";

/// Stands in for flannel's CNI plugin.
const PLUGIN: &str = r#"#!/bin/sh
[ "$CNI_COMMAND" != VERSION ] || exec /opt/cni/bin/bridge
. /run/flannel/subnet.env
list() { printf "$1," $2 $3 | sed 's/,$//'; }
subnets=$(list '[{"subnet":"%s"}]' $(echo $FLANNEL_SUBNET $FLANNEL_IPV6_SUBNET | sed 's|\.1/|.0/|; s|::1/|::/|'))
routes=$(list '{"dst":"%s"}' $FLANNEL_NETWORK $FLANNEL_IPV6_NETWORK)
exec /opt/cni/bin/bridge <<END
{ "cniVersion": "0.3.1", "name": "cbr0", "type": "bridge", "mtu": $FLANNEL_MTU, "hairpinMode": true, "isDefaultGateway": true,
  "ipam": { "type": "host-local", "ranges": [$subnets], "routes": [$routes] } }
END
"#;

/// Adds `cp` and iptables to the directory of the image.
const TREE: &str = r#"
mkdir -p bin opt/bin usr/sbin run
mv ../bin/flannel opt/bin/flanneld
chmod +x flannel
cp /bin/busybox bin/cp
cp /usr/sbin/xtables-nft-multi usr/sbin
for name in iptables ip6tables; do
    for program in $name $name-save $name-restore; do ln -s xtables-nft-multi "usr/sbin/$program"; done
done
cp -rL --parents /usr/lib/*/xtables .
cp -L --parents $(ldd opt/bin/flanneld usr/sbin/xtables-nft-multi /usr/lib/*/xtables/*.so | grep -o '/[^ ]* (' | tr -d ' (' | sort -u) .
"#;

impl Kubernetes {
    /// Installs flannel with its VXLAN backend, and waits for its pods. The cluster needs kube-proxy.
    pub fn install_flannel(&self) -> Result<()> {
        let directory = provide()?;
        self.on_all_nodes(|node| {
            for plugin in ["bridge", "host-local", "portmap"] {
                fs::copy(Path::new(REFERENCE_PLUGINS).join(plugin), node.host.on_disk("/opt/cni/bin").join(plugin))?;
            }
            node.import(&directory.join("image.tar"))
        })?;
        self.apply(&adapt(&fs::read_to_string(directory.join("kube-flannel.yml"))?, self.spec().families)?)?;
        self.wait_for_pods("kube-flannel", "app=flannel", self.spec().nodes).map(drop)
    }

    /// Runs CoreDNS as kubeadm does, so that a drain costs no queries: twice, on any node, and answering for a while during
    /// shutdown.
    pub fn spread_dns(&self) -> Result<()> {
        let archive = LabImages::provide()?.for_node("n1").last().context("n1 has the image of CoreDNS")?;
        self.on_all_nodes(|node| if node.host.name() == "n1" { Ok(()) } else { node.import(&archive) })?;
        let path = "/api/v1/namespaces/kube-system/configmaps/coredns";
        let before = self.api().get(path)?["data"]["Corefile"].as_str().unwrap_or_default().to_owned();
        let corefile = before.replace("health\n", "health {\n        lameduck 5s\n    }\n");
        self.api().patch(path, &json!({ "data": { "Corefile": corefile } }))?;
        let apart = json!({ "labelSelector": { "matchLabels": { "k8s-app": "kube-dns" } }, "topologyKey": "kubernetes.io/hostname" });
        let affinity = json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [apart] } });
        let pod = json!({ "nodeSelector": null, "affinity": affinity, "terminationGracePeriodSeconds": 10 });
        let change = json!({ "spec": { "replicas": 2, "template": { "spec": pod } } });
        self.api().patch("/apis/apps/v1/namespaces/kube-system/deployments/coredns", &change).map(drop)
    }
}

/// Gives flannel's manifest the lab's image and families.
fn adapt(manifest: &str, families: Families) -> Result<String> {
    let network = format!("\"Network\": \"{}\",", POD_RANGES[0]);
    ensure!(manifest.contains(&network), "flannel's manifest has no {network}");
    let ipv6 = format!("{network} \"EnableIPv6\": true, \"IPv6Network\": \"{}\",", POD_RANGES[1]);
    let line = |line: &str| match line.split_once("image: ") {
        Some((indent, _)) => format!("{indent}image: {IMAGE}\n"),
        None if families == Families::DualStack => line.replace(&network, &ipv6) + "\n",
        None => format!("{line}\n"),
    };
    Ok(manifest.lines().map(line).collect())
}

/// The directory with the image and the manifest, which is made once.
fn provide() -> Result<PathBuf> {
    cache::once("flannel", (MODULE, IMAGE, PLUGIN, TREE), |directory| {
        println!("building {MODULE} (once)");
        make(directory)
    })
}

fn make(directory: &Path) -> Result<()> {
    let go = |words: &[&str]| {
        let mut command = go()?;
        // One of flannel's backends is written in C.
        command.env("GOBIN", directory.join("bin")).env("CGO_ENABLED", "1").env("CC", "cc");
        run(command.current_dir(directory).args(words).arg(MODULE))
    };
    go(&["install", "-ldflags=-s -w"])?;
    let module: Value = serde_json::from_str(&go(&["mod", "download", "-json"])?)?;
    let source = Path::new(module["Dir"].as_str().context("go does not say where flannel's source is")?);
    fs::copy(source.join("Documentation/kube-flannel.yml"), directory.join("kube-flannel.yml"))?;
    let tree = directory.join("tree");
    fs::create_dir(&tree)?;
    fs::write(tree.join("flannel"), PLUGIN)?;
    run(Command::new("sh").args(["-ec", TREE]).current_dir(&tree))?;
    write_archive(&tree, IMAGE, &["/opt/bin/flanneld"], &directory.join("image.tar"))?;
    Ok(fs::remove_dir_all(tree)?)
}
