//! The programs that a cluster is made of, installed where they are missing.

use anyhow::{Context as _, Result};
use overlay_packaging::debian::{Origin, unpack};
use overlay_packaging::platform::Architecture;
use overlay_packaging::process::run;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::spec::Spec;
use crate::cache;
use crate::packages::{conda_packages, conda_program, exists, install, installed};

pub(super) const KUBERNETES: &str = "1.34.3";
pub(super) const COREDNS: &str = "1.8.4";
const HELM: &str = "4.1.3";
const RUNC: &str = "1.4.1";
/// Where Debian keeps the reference CNI plugins.
pub const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

/// Programs with their Debian packages. A package is named twice where no program tells that it is there.
const DEBIAN: [(&str, &str); 11] = [
    ("strip", "binutils"),
    ("netbase", "netbase"),
    ("ca-certificates", "ca-certificates"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("iptables", "iptables"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("curl", "curl"),
    ("busybox-static", "busybox-static"),
    ("containernetworking-plugins", "containernetworking-plugins"),
];

/// Installs what is missing, and returns the directories that such a cluster needs on its search path. The first has the control plane.
pub fn provide(spec: Spec) -> Result<Vec<PathBuf>> {
    let missing = DEBIAN.iter().filter(|(program, package)| !exists(program) && !installed(package));
    let mut missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    missing.extend((spec.control_planes > 1 && !installed("haproxy")).then_some("haproxy"));
    if !missing.is_empty() {
        println!("installing {}", missing.join(" "));
        install(&missing)?;
    }
    let directory = |program: PathBuf| program.parent().map(Path::to_owned).context("a program lies in a directory");
    // The server's package brings the node's with it.
    let mut all = vec![
        directory(conda_program("kubernetes-server", KUBERNETES)?)?,
        directory(conda_program("kubernetes-client", KUBERNETES)?)?,
        directory(helm()?)?,
        // The API server streams lists only from etcd 3.5.13 on.
        of_debian("trixie", "etcd-server", &["etcd"])?,
    ];
    if spec.control_planes > 0 {
        all.push(of_debian("forky", "containerd", &["containerd", "containerd-shim-runc-v2", "ctr"])?);
        all.push(directory(conda_program("runc", RUNC)?)?);
    }
    Ok(all)
}

/// The program `helm`, installed if it is missing.
pub fn helm() -> Result<PathBuf> {
    Ok(conda_packages(&["kubernetes-helm"], HELM)?.join("bin/helm"))
}

/// A directory with Go programs from a package of a newer Debian. They need next to nothing of its C library.
fn of_debian(suite: &str, package: &str, programs: &[&str]) -> Result<PathBuf> {
    cache::once(&format!("{package}-{suite}"), programs, |directory| {
        println!("unpacking {package} of Debian {suite} (once)");
        let stage = directory.join("stage");
        let root = unpack(Origin { architecture: Architecture::OWN, suite: Some(suite) }, &[package], &stage)?;
        for program in programs {
            fs::rename(root.join("usr/bin").join(program), directory.join(program))?;
        }
        run(Command::new(directory.join(programs[0])).arg("--version"))
            .with_context(|| format!("{package} of Debian {suite} does not run on this machine"))?;
        Ok(fs::remove_dir_all(stage)?)
    })
}
