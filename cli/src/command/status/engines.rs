//! The problems of container engines that no plugin can report, because it is off or is never called.
//!
//! The daemon may not read the engines' files and sockets, so the command looks. Most of them are open only to root.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_plugins::cni_install::CONF_DIR;
use overlay_plugins::docker::{DOCKER_SOCKET, PLUGIN_SOCKET, STATE_DIR, ask_dockerd, damaged_file};
use overlay_plugins::docker_install::{SERVICE_UNIT, SOCKET_UNIT};
use overlay_plugins::podman::PodmanInstall;
use overlay_wire::ShellWord;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde_json::Value;

use super::systemd::{self, UnitState};
use crate::args::CniArgs;
use crate::command::{Context, plugin};

/// The name of the driver in Docker.
const DRIVER: &str = "overlayd";

/// The problems of all engines on this machine. There are none for a daemon at another socket.
pub(in crate::command) fn problems(context: &Context<'_>) -> Vec<Problem> {
    if !context.uses_default_socket() {
        return Vec::new();
    }
    [docker(), podman(), cni(context)].into_iter().flatten().collect()
}

fn docker() -> Option<Problem> {
    match fs::metadata(PLUGIN_SOCKET) {
        Ok(_) if is_plugin_dead() => docker_without_plugin("the plugin has exited, and nothing listens at its socket"),
        Ok(_) => stopped_dockerd(),
        Err(error) if error.kind() == ErrorKind::NotFound => docker_without_plugin(&format!("{SOCKET_UNIT} is off")),
        Err(_) => None,
    }
}

/// Whether dockerd's calls fail although the plugin's socket exists.
fn is_plugin_dead() -> bool {
    if systemd::state(SOCKET_UNIT) == Some(UnitState::Running) {
        // A connection would start the service, and `status` changes nothing.
        return systemd::state(SERVICE_UNIT) == Some(UnitState::Failed);
    }

    // A blocking call would wait for a hung plugin whose queue is full.
    let connect = || {
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::NONBLOCK, None)?;
        net::connect(socket, &SocketAddrUnix::new(PLUGIN_SOCKET)?)
    };
    connect() == Err(Errno::CONNREFUSED)
}

/// `symptom` is given as the reason if nothing else explains it.
fn docker_without_plugin(symptom: &str) -> Option<Problem> {
    // podman's replacement for the socket is a link.
    fs::symlink_metadata(DOCKER_SOCKET).ok().filter(|socket| !socket.is_symlink())?;
    // While dockerd waits for the plugin at its start, it does not answer.
    let networks = listed_networks().unwrap_or_else(saved_networks);
    if networks.is_empty() {
        return None;
    }

    let install = "overlayctl plugin docker install";
    let restart = "systemctl reset-failed 'overlay-docker.*' && systemctl start overlay-docker";
    let masked = [SOCKET_UNIT, SERVICE_UNIT].into_iter().find(|unit| systemd::state(unit) == Some(UnitState::Masked));
    let service = systemd::state(SERVICE_UNIT);

    let why;
    let next;
    if let Some(unit) = masked {
        why = format!("{unit} is masked");
        next = format!("run `systemctl unmask {unit} && {install}`");
    } else if let Some(file) = damaged_file(Path::new(STATE_DIR)) {
        let file = file.display();
        let start = if service.is_some() { format!(" && {restart}") } else { String::new() };
        why = format!("the plugin cannot start, because {file} is damaged");
        next = format!(
            "restore the file from a backup; or run `mv {} {}.damaged{start}`, and recreate the network or \
             container that it describes",
            ShellWord(&file),
            ShellWord(&file)
        );
    } else if service == Some(UnitState::Failed) {
        why = format!("{SERVICE_UNIT} has failed");
        next = format!("run `{restart}`; if it fails again, `journalctl -u {SERVICE_UNIT}` says why");
    } else if service.is_some() {
        why = symptom.to_owned();
        next = format!("run `{install}`, or `overlayctl setup`");
    } else {
        why = "overlay-docker is not running".to_owned();
        next = "start `overlay-docker` as root".to_owned();
    }
    missing("Docker", networks, why, next)
}

fn stopped_dockerd() -> Option<Problem> {
    let networks = first_names(saved_networks());
    if networks.is_empty() {
        return None;
    }

    let state = systemd::state("docker.service").filter(|state| *state != UnitState::Running)?;
    // Somebody may have started it by hand.
    if ask_dockerd("/version").is_some() {
        return None;
    }

    let unmask = if state == UnitState::Masked { "systemctl unmask docker && " } else { "" };
    Some(Problem {
        code: ProblemCode::DockerDown.into(),
        what: format!("Docker is not running, so no container starts in its overlay networks: {networks}"),
        why: format!("docker.service {state}"),
        next: format!("run `{unmask}systemctl start docker`"),
    })
}

/// Docker's overlay networks, if dockerd answers.
fn listed_networks() -> Option<Vec<String>> {
    let list = ask_dockerd("/networks")?;
    let ours = list.as_array()?.iter().filter(|network| network["Driver"] == DRIVER);
    Some(ours.filter_map(|network| network["Name"].as_str().map(str::to_owned)).collect())
}

/// The same, as the plugin last knew them.
fn saved_networks() -> Vec<String> {
    let name = |file: fs::DirEntry| {
        let network: Value = serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?;
        network["name"].as_str().filter(|_| network["deleted"] != true).map(str::to_owned)
    };
    fs::read_dir(Path::new(STATE_DIR).join("networks")).into_iter().flatten().flatten().filter_map(name).collect()
}

fn podman() -> Option<Problem> {
    let why = "the program is not in any of podman's plugin directories".to_owned();
    let next = "run `overlayctl plugin podman install`, or `overlayctl setup`".to_owned();
    missing("podman", PodmanInstall::networks_without_plugin(), why, next)
}

fn cni(context: &Context<'_>) -> Option<Problem> {
    // On a node, the agent installs the plugin and reports on it.
    if plugin::KUBERNETES_PATHS.iter().any(|path| Path::new(path).exists()) {
        return None;
    }

    let options = CniArgs { name: String::new(), bin_dir: None, conf_dir: CONF_DIR.into() };
    let networks = plugin::plan(context, options).ok()?.networks_without_plugin();
    let why = format!("{CONF_DIR} names the program overlay-cni, which is not in any plugin directory");
    let next = format!("run `overlayctl plugin cni install --name {}`", ShellWord(networks.first()?));
    missing("CNI", networks, why, next)
}

fn missing(engine: &str, networks: Vec<String>, why: String, next: String) -> Option<Problem> {
    (!networks.is_empty()).then(|| Problem {
        code: ProblemCode::PluginMissing.into(),
        what: format!("{engine} has no plugin for its overlay networks: {}", first_names(networks)),
        why,
        next,
    })
}
