//! Finds the host's container engines, their networks, and how far each is connected. It starts none of them.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use overlay_control::api::ApiError;
use overlay_plugins::cni_install::{CONF_DIR, CniInstall};
use overlay_plugins::docker::{DOCKER_SOCKET, ask_dockerd, lacks_owned_tables};
use overlay_plugins::docker_dns::DockerDns;
use overlay_plugins::docker_install::DockerInstall;
use overlay_plugins::podman::PodmanInstall;
use overlay_wire::Prefix;
use serde_json::Value;

use super::{pool, programs};
use crate::args::PodmanArgs;
use crate::command::{Context, definition, plugin};

/// The first release of podman that its plugin supports.
const PODMAN_WITH_PLUGINS: u32 = 5;
const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";
/// The keys of daemon.json that hold ranges for Docker's own networks.
const DOCKER_RANGE_KEYS: [&str; 3] = ["default-address-pools", "bip", "fixed-cidr"];

#[derive(Debug, Default)]
pub(super) struct InstalledEngines {
    pub(super) docker: Option<DockerSurvey>,
    pub(super) podman: Option<EngineConnection>,
    pub(super) containerd: Option<EngineConnection>,
}

#[derive(Debug, Default)]
pub(super) struct DockerSurvey {
    pub(super) has_plugin: bool,
    /// Whether daemon.json must name this host's DNS server, and does not.
    pub(super) lacks_dns: bool,
    pub(super) is_running: bool,
    /// Whether dockerd is older than our change to daemon.json.
    pub(super) awaits_restart: bool,
    /// The containers that a restart stops; `None` if dockerd does not say.
    pub(super) stopped_by_restart: Option<Vec<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EngineConnection {
    Made,
    Missing,
    /// It is left to the administrator, for this reason.
    Manual(&'static str),
}

impl InstalledEngines {
    /// `dns_servers` is `None` until the host is a member.
    pub(super) fn survey(context: &Context<'_>, dns_servers: Option<&[IpAddr]>) -> Result<Self, ApiError> {
        // podman's replacement for the socket is a link.
        let has_socket = fs::symlink_metadata(DOCKER_SOCKET).is_ok_and(|socket| !socket.is_symlink());
        let has_docker = has_socket || DockerDns::of_host().is_of_snap() || programs::is_installed("dockerd");
        // Docker brings a containerd, which then has no containers of its own.
        let has_containerd =
            Path::new(CONTAINERD_SOCKET).exists() && (!has_docker || programs::is_installed("nerdctl"));

        let cni = plugin::usual_cni_plan(context)?;
        Ok(Self {
            docker: has_docker.then(|| docker(dns_servers)),
            podman: programs::is_installed("podman").then(|| podman(&cni)).transpose()?,
            containerd: has_containerd.then(|| containerd(&cni)),
        })
    }
}

pub(super) fn podman_install() -> Result<PodmanInstall, ApiError> {
    plugin::podman_plan(PodmanArgs { plugin_dir: None })
}

/// Returns a path that shows this host to be a Kubernetes node.
pub(super) fn sign_of_kubernetes() -> Option<&'static str> {
    plugin::KUBERNETES_PATHS.into_iter().find(|path| Path::new(path).exists())
}

/// The ranges that engines have or will take. A network without running containers may have no route.
pub(super) fn ranges() -> Vec<Prefix> {
    let read = |path: &Path| definition::read_text(path).unwrap_or_default();
    let settings: Value = serde_json::from_str(&read(&DockerDns::of_host().file)).unwrap_or_default();
    let mut texts = Vec::from(DOCKER_RANGE_KEYS.map(|key| settings[key].to_string()));

    let networks = ask_dockerd("/networks").unwrap_or_default();
    texts.extend(networks.as_array().into_iter().flatten().map(|network| network["IPAM"].to_string()));

    texts.extend(PodmanInstall::subnet_settings());
    for directory in [PodmanInstall::networks_directory(), CONF_DIR.into(), Path::new(CONF_DIR).join("default")] {
        texts.extend(files_in(&directory).iter().map(|file| read(file)));
    }
    texts.iter().flat_map(|text| pool::ranges_in(text)).collect()
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_file()).collect()
}

fn docker(dns_servers: Option<&[IpAddr]>) -> DockerSurvey {
    let settings = DockerDns::of_host();
    let needs_dns = settings.is_installed() || lacks_owned_tables();

    DockerSurvey {
        has_plugin: DockerInstall::is_installed(),
        lacks_dns: needs_dns && dns_servers.is_none_or(|servers| !settings.lists(servers)),
        is_running: ask_dockerd("/version").is_some(),
        awaits_restart: DockerDns::awaits_restart(),
        stopped_by_restart: stopped_by_restart(),
    }
}

fn stopped_by_restart() -> Option<Vec<String>> {
    if ask_dockerd("/info")?["LiveRestoreEnabled"] == true {
        return Some(Vec::new());
    }

    let containers = ask_dockerd("/containers/json")?;
    let names = containers.as_array()?.iter().filter_map(|container| container["Names"][0].as_str());
    Some(names.map(|name| name.trim_start_matches('/').to_owned()).collect())
}

fn podman(cni: &CniInstall) -> Result<EngineConnection, ApiError> {
    if podman_install()?.is_installed() {
        return Ok(EngineConnection::Made);
    }

    let version = programs::run("podman --version").unwrap_or_default();
    let major = version.split([' ', '.']).find_map(|word| word.parse::<u32>().ok());
    Ok(match major {
        Some(PODMAN_WITH_PLUGINS..) => EngineConnection::Missing,
        Some(_) if cni.is_installed() => EngineConnection::Made,
        Some(_) => EngineConnection::Manual("releases before 5 must first be switched to their CNI backend"),
        None => EngineConnection::Manual("`podman --version` fails"),
    })
}

fn containerd(cni: &CniInstall) -> EngineConnection {
    if cni.is_installed() {
        EngineConnection::Made
    } else if sign_of_kubernetes().is_some() || programs::is_installed("kubelet") {
        EngineConnection::Manual("Kubernetes would put its pods into that network")
    } else if cni.displaces_default() {
        EngineConnection::Manual("the overlay would replace its default network")
    } else {
        EngineConnection::Missing
    }
}
