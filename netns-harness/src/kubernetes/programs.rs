//! The programs that a cluster is made of, installed where they are missing.

use anyhow::{Context as _, Result};
use std::path::{Path, PathBuf};

use crate::packages::{conda_program, exists, install, installed};

pub(super) const KUBERNETES: &str = "1.34.3";
pub(super) const COREDNS: &str = "1.8.4";
const ETCD: &str = "3.4.16";
/// Where Debian keeps the reference CNI plugins.
pub const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

/// Programs with their Debian packages. A package is named twice where no program tells that it is there.
const DEBIAN: [(&str, &str); 10] = [
    ("strip", "binutils"),
    ("netbase", "netbase"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("iptables", "iptables"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("curl", "curl"),
    ("busybox-static", "busybox-static"),
    ("containernetworking-plugins", "containernetworking-plugins"),
];

/// Installs what is missing, and returns the directories of Kubernetes' programs and etcd.
pub fn provide() -> Result<Vec<PathBuf>> {
    let missing = DEBIAN.iter().filter(|(program, package)| !exists(program) && !installed(package));
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if !missing.is_empty() {
        println!("installing {}", missing.join(" "));
        install(&missing)?;
    }
    // The server's package brings the node's with it.
    let packages = [("kubernetes-server", KUBERNETES), ("kubernetes-client", KUBERNETES), ("etcd", ETCD)];
    let directory = |(name, version)| {
        conda_program(name, version)?.parent().map(Path::to_owned).context("a program lies in a directory")
    };
    packages.into_iter().map(directory).collect()
}
