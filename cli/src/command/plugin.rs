//! `overlayctl plugin`: installs and removes the plugins for container engines. Only DNS for Docker needs the daemon.

use std::path::{Path, PathBuf};

use overlay_control::api::{ApiError, call};
use overlay_control::codes::{Code, exit};
use overlay_plugins::cni_install::{self, CniInstall, PLUGIN};
use overlay_plugins::docker_dns::{DAEMON_JSON, DnsSettings, DockerDns};
use overlay_plugins::docker_install::{DockerInstall, PROGRAM};
use overlay_plugins::podman::{self, PodmanInstall};
use overlay_plugins::{docker, host_firewall};

use super::Context;
use crate::args::{CniArgs, CniCommand, DockerArgs, DockerCommand, PluginCommand, PodmanArgs, PodmanCommand};
use crate::output::{CliError, CliResult};

const UNTIL_RESTART_AFTER_INSTALL: &str = "dockerd gives containers its earlier DNS settings";
const UNTIL_RESTART_AFTER_REMOVAL: &str = "all of Docker's containers still ask the overlay's DNS server";
const NETWORKS_FIRST: &str = "remove Docker's overlay networks before dockerd restarts, or it waits minutes for the \
                              plugin: `docker network ls --filter driver=overlayd` lists them";
/// Paths that show a node of kubeadm, a cloud's Kubernetes, k3s, RKE2, k0s or MicroK8s.
pub(crate) const KUBERNETES_PATHS: [&str; 7] = [
    "/etc/kubernetes/kubelet.conf",
    "/var/lib/kubelet/kubeconfig",
    "/var/lib/kubelet/pods",
    "/var/lib/rancher/k3s/agent",
    "/var/lib/rancher/rke2/agent",
    "/var/lib/k0s/kubelet",
    "/var/snap/microk8s/current",
];

pub(super) fn run(context: &mut Context<'_>, verb: PluginCommand) -> CliResult {
    // These are printed every time, whether or not anything changed.
    let mut remarks = Vec::new();
    let changes = match verb {
        PluginCommand::Cni(CniCommand::Install(options)) => {
            let plan = plan(context, options)?;
            let changes = plan.install()?;
            remarks = plan.networks_before();
            changes
        }
        PluginCommand::Cni(CniCommand::Remove(options)) => plan(context, options)?.remove()?,
        PluginCommand::Docker(DockerCommand::Install { dns, mut parts }) => {
            let has_edited = docker_settings(&parts).is_installed();
            parts.no_dns |= !(dns || parts.no_units || has_edited || docker::lacks_owned_tables());
            docker_install(context, parts)?
        }
        PluginCommand::Docker(DockerCommand::Remove(parts)) => docker_remove(parts)?,
        PluginCommand::Podman(PodmanCommand::Install(options)) => {
            let changes = podman_plan(options)?.install()?;
            if context.socket != Path::new(overlay_config::defaults::SOCKET) {
                remarks.push(format!("make podman's networks with `--opt socket={}`", context.socket.display()));
            }
            changes
        }
        PluginCommand::Podman(PodmanCommand::Remove(options)) => {
            let changes = [podman_plan(options)?.remove()?, podman::leave_unused(&context.socket)].concat();
            remarks = PodmanInstall::networks_left();
            changes
        }
    };
    if context.output.json {
        let notes = [&changes[..], &remarks[..]].concat();
        let object = serde_json::json!({ "changed": !changes.is_empty(), "notes": notes });
        context.output.object("change", &object)?;
    } else {
        if changes.is_empty() {
            context.output.note("unchanged")?;
        }
        changes.iter().chain(&remarks).try_for_each(|line| context.output.note(line))?;
    }
    Ok(exit::OK)
}

/// Finds a program installed next to this one.
fn sibling_program(name: &str, next: String) -> Result<PathBuf, ApiError> {
    let here = std::env::current_exe()
        .and_then(std::fs::canonicalize)
        .map_err(|error| ApiError::new(Code::Io, "cannot determine this program's path", error.to_string(), next))?;
    Ok(here.with_file_name(name))
}

pub(super) fn podman_plan(options: PodmanArgs) -> Result<PodmanInstall, ApiError> {
    let next = format!("link {} into podman's directory of plugins yourself, as `overlayd`", podman::PROGRAM);
    Ok(PodmanInstall::new(sibling_program(podman::PROGRAM, next)?, options.plugin_dir))
}

pub(super) fn docker_plan() -> Result<DockerInstall, ApiError> {
    Ok(DockerInstall { program: sibling_program(PROGRAM, format!("start {PROGRAM} yourself"))? })
}

/// Installs the Docker plugin. The file comes first, so that a conflict in it is found before anything has changed.
pub(super) fn docker_install(context: &mut Context<'_>, parts: DockerArgs) -> Result<Vec<String>, CliError> {
    let mut changes = Vec::new();
    let file = docker_settings(&parts);
    if !parts.no_dns {
        let (names, warning) = names_for_docker(context)?;
        changes = file.install(&names)?;
        if !changes.is_empty() {
            changes.extend(warning);
        }
    }
    let needs_restart = !changes.is_empty();
    if !parts.no_units {
        match docker_plan().and_then(|plan| plan.install()) {
            Ok(more) => changes.extend(more),
            Err(error) => {
                if !changes.is_empty() {
                    file.remove()?;
                }
                return Err(error.into());
            }
        }
    }
    changes.extend(needs_restart.then(|| restart_advice(UNTIL_RESTART_AFTER_INSTALL)));
    Ok(changes)
}

fn docker_remove(parts: DockerArgs) -> Result<Vec<String>, CliError> {
    let mut changes = Vec::new();
    if !parts.no_dns {
        changes = docker_settings(&parts).remove()?;
        if parts.file.is_none() {
            // This file may have our entry even if dockerd reads another.
            changes.extend(DockerDns { file: DAEMON_JSON.into() }.remove()?);
        }
    }
    // dockerd reads its DNS settings only when it starts.
    let needs_restart = !changes.is_empty();
    if !parts.no_units {
        changes.extend(docker_plan()?.remove()?);
        if !changes.is_empty() {
            changes.push(NETWORKS_FIRST.to_owned());
        }
    }
    changes.extend(needs_restart.then(|| restart_advice(UNTIL_RESTART_AFTER_REMOVAL)));
    Ok(changes)
}

/// Returns the settings for the daemon's DNS server, which all of dockerd's containers will use, and a warning if some
/// may be unable to reach it.
fn names_for_docker(context: &mut Context<'_>) -> Result<(DnsSettings, Option<String>), CliError> {
    let status = context.call(call::dns::Status)?;
    let Some(first) = status.servers.first() else {
        let why = "this host does not answer DNS queries";
        let next = "join the overlay first (`overlayctl status`), or leave the names out: --no-dns";
        return Err(
            ApiError::new(Code::Unsupported, "there is no DNS server to configure in dockerd", why, next).into()
        );
    };
    let warning = host_firewall::check(*first)?;
    // Addresses of the host; dockerd takes either family. Without a search list of its own it passes on the host's.
    Ok((DnsSettings { servers: status.servers, search: Vec::new() }, warning))
}

fn docker_settings(parts: &DockerArgs) -> DockerDns {
    parts.file.clone().map_or_else(DockerDns::of_host, |file| DockerDns { file })
}

fn restart_advice(until_then: &str) -> String {
    format!("next: `{}`; until then, {until_then}", DockerDns::of_host().restart_command())
}

/// The network `overlay` at the usual places.
pub(super) fn usual_cni_plan(context: &Context<'_>) -> Result<CniInstall, ApiError> {
    plan(context, CniArgs { name: "overlay".to_owned(), bin_dir: None, conf_dir: cni_install::CONF_DIR.into() })
}

pub(super) fn plan(context: &Context<'_>, options: CniArgs) -> Result<CniInstall, ApiError> {
    let socket = (context.socket != Path::new(overlay_config::defaults::SOCKET)).then(|| context.socket.clone());
    let bin_dirs = match options.bin_dir {
        Some(directory) => vec![directory],
        None => cni_install::bin_dirs(Path::new(cni_install::CONTAINERD_CONFIG)),
    };
    Ok(CniInstall {
        program: sibling_program(PLUGIN, format!("link {PLUGIN} into {} yourself", bin_dirs[0].display()))?,
        network: options.name,
        bin_dirs,
        conf_dir: options.conf_dir,
        socket,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_that_changes_dockers_file_asks_for_a_restart() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("daemon.json");
        let names = DnsSettings::new(vec![[10, 42, 1, 1].into()], "ctr.overlay.internal".to_owned(), "");
        DockerDns { file: file.clone() }.install(&names).expect("installed");
        let remove = || docker_remove(DockerArgs { file: Some(file.clone()), no_dns: false, no_units: true });
        assert_eq!(remove().expect("removed").last(), Some(&restart_advice(UNTIL_RESTART_AFTER_REMOVAL)));
        assert_eq!(remove().expect("nothing to remove"), [""; 0]);
    }
}
