//! README's quick start for Kubernetes, typed with a release's files on a cluster that has a virtual machine as a node.
//!
//! The control plane stays on this machine, because an emulated processor is too slow for it.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::kubernetes::{API_HOST, Families, GUEST_NODE, KUBEADM, Kubernetes, NAMESPACE, Spec};
use overlay_netns_harness::qemu::Guest;
use overlay_netns_harness::{Binaries, workspace};
use overlay_packaging::platform::Architecture;

use super::Figures;
use crate::dist::files::output;
use crate::dist::{deb, release};

const ONE_NODE: Spec = Spec { nodes: 1, families: Families::Ipv4, ..KUBEADM };
const HEADING: &str = "Quick start: Kubernetes";
/// Everything runs as root already.
const SUDO: &str = r#"sudo() { "$@"; }"#;

pub(super) fn run(files: &Path, figures: &mut Figures) -> Result<()> {
    let package = tempfile::tempdir()?;
    output(Command::new("dpkg").arg("-x").arg(files.join(deb::file_name(Architecture::OWN))).arg(package.path()))?;
    let name = format!("release{}", std::process::id());
    let cluster = Kubernetes::create(&name, ONE_NODE, Binaries::at(package.path().join("usr/bin")))?;
    let mut guest = cluster.add_guest(&[files.join(release::image_file(Architecture::OWN))])?;

    let kernel = guest.run("test $(stat -fc %T /sys/fs/cgroup) = cgroup2fs; aa-enabled -q; uname -r")?;
    let start = Instant::now();
    type_quick_start(&cluster, &mut guest, files)
        .and_then(|()| check_health(&cluster, &mut guest))
        .with_context(|| cluster.describe())?;

    let claim = format!("the quick start passes with a node on Linux {}, cgroup v2 and AppArmor", kernel.trim());
    figures.push(Figure::new(claim, start.elapsed().as_secs_f64(), "s", Bound::None));
    Ok(())
}

fn type_quick_start(cluster: &Kubernetes, guest: &mut Guest, files: &Path) -> Result<()> {
    let readme = fs::read_to_string(workspace().join("README.md"))?;
    let section = readme.split("\n## ").find(|section| section.starts_with(HEADING)).unwrap_or_default();
    let blocks: Vec<&str> = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let [on_nodes, on_workstation] = blocks[..] else { bail!("README's `{HEADING}` must have two blocks") };

    let directory = std::path::absolute(files)?.display().to_string();
    let type_on =
        |host, line| cluster.host(host).run(&["sh", "-ec", &format!("{SUDO}; cd \"$0\"; {line}"), &directory]);
    for line in on_nodes.lines().filter(|line| !line.starts_with('#')) {
        type_on("n1", line)?;
        guest.run(&format!("{SUDO}; {line}"))?;
    }

    let mut printed = String::new();
    for line in on_workstation.lines() {
        printed = type_on(API_HOST, line)?;
        println!("$ {line}\n{printed}");
    }
    ensure!(printed.contains("the pods of 2 nodes reach each other"), "the self-test has left a node out");
    Ok(())
}

/// The guest's daemon is healthy, none of our containers there was restarted, and AppArmor has refused nothing.
fn check_health(cluster: &Kubernetes, guest: &mut Guest) -> Result<()> {
    let pod = format!("labelSelector=app=overlayd&fieldSelector=spec.nodeName={GUEST_NODE}");
    let pods = cluster.api().list(&format!("/api/v1/namespaces/{NAMESPACE}/pods?{pod}"))?;
    let pod = pods.first().context("the guest runs no overlayd")?;
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    println!("{}", cluster.kubectl(&["-n", NAMESPACE, "exec", name, "--", "overlayctl", "status", "--check"])?);

    let containers = pod["status"]["containerStatuses"].as_array().context("the pod has no status")?;
    ensure!(containers.iter().all(|container| container["restartCount"] == 0), "a container was restarted");
    let refusals = guest.run("journalctl -b -q -o cat | grep 'apparmor=\"DENIED\"' || true")?;
    ensure!(refusals.is_empty(), "AppArmor has refused something:\n{refusals}");
    Ok(())
}
