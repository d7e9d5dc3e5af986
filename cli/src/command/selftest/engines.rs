//! The test from a real container of each connected engine. Only that meets the engine's own mounts, resolver and firewall.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use overlay_control::api::{ApiError, Finding, FindingStatus};
use overlay_control::codes::{Code, exit};
use overlay_plugins::docker::ask_dockerd;
use overlay_plugins::docker_dns::DockerDns;
use overlay_plugins::docker_install::DockerInstall;

use super::scratch::{ATTEMPT_TIMEOUT, exchange, repeat};
use crate::args::PodmanArgs;
use crate::command::{Context, plugin};
use crate::output::CliResult;

/// The script's exit code for an engine that runs no container even without a network.
const UNUSABLE: i32 = 3;
/// The lines of an engine's complaint that are shown.
const MAX_LINES: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerEngine {
    Docker,
    Podman,
    Containerd,
}

/// The scratch server that the container looks for.
pub(super) struct ScratchServer {
    /// The name of the container, its image and its network.
    pub(super) container: String,
    pub(super) dns_server: IpAddr,
    pub(super) name: String,
    /// `None` if the policy keeps containers from it.
    pub(super) port: Option<u16>,
}

/// The engines on this machine that put containers on this daemon's overlay.
pub(crate) fn connected_engines(context: &Context<'_>) -> Vec<ContainerEngine> {
    if !context.uses_default_socket() {
        return Vec::new();
    }

    let has_program = |name: &str| ["/usr/bin", "/usr/local/bin"].iter().any(|bin| Path::new(bin).join(name).exists());
    let is_node = plugin::KUBERNETES_PATHS.iter().any(|path| Path::new(path).exists());
    let mut engines = Vec::new();
    if DockerInstall::is_installed() {
        engines.push(ContainerEngine::Docker);
    }
    if has_program("podman")
        && plugin::podman_plan(PodmanArgs { plugin_dir: None }).is_ok_and(|plan| plan.is_installed())
    {
        engines.push(ContainerEngine::Podman);
    }
    // `ctr` can use only the first network.
    if has_program("ctr")
        && !is_node
        && plugin::usual_cni_plan(context).is_ok_and(|plan| plan.is_installed() && plan.networks_before().is_empty())
    {
        engines.push(ContainerEngine::Containerd);
    }
    engines
}

impl ContainerEngine {
    fn name(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Containerd => "containerd",
        }
    }

    pub(super) fn test(self, target: &ScratchServer) -> Finding {
        let (status, why) = match self.blocker() {
            Some(why) => (FindingStatus::Skipped, why.to_owned()),
            None => self
                .run_container(target)
                .unwrap_or_else(|error| (FindingStatus::Skipped, format!("cannot run `sh`: {error}"))),
        };
        let fix = (status == FindingStatus::Bad).then(|| match self {
            Self::Docker => {
                "see `overlayctl status`; if only the name is not found, run `overlayctl plugin docker install --dns`"
                    .to_owned()
            }
            Self::Podman | Self::Containerd => "see `overlayctl status` and `overlayctl doctor`".to_owned(),
        });
        Finding { check: format!("{}-container", self.name()), status, why, fix, undo: None }
    }

    fn blocker(self) -> Option<&'static str> {
        match self {
            Self::Docker if ask_dockerd("/version").is_none() => Some("dockerd is not running"),
            Self::Docker if DockerDns::awaits_restart() => Some("dockerd has yet to be restarted"),
            _ => None,
        }
    }

    fn run_container(self, target: &ScratchServer) -> io::Result<(FindingStatus, String)> {
        let mut script = Command::new("sh");
        script.args(["-c", include_str!("container.sh"), "sh", self.name(), &target.container]);
        script.arg(std::env::current_exe()?).arg(target.dns_server.to_string());
        script.args(["selftest", "--find", &target.name]);
        script.args(target.port.map(|port| format!("--call={port}")));
        let output = script.stdin(Stdio::null()).process_group(0).output()?;

        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let lines = printed.lines().map(str::trim).filter(|line| !line.is_empty());
        let complaint = lines.take(MAX_LINES).collect::<Vec<_>>().join("; ");
        Ok(match (output.status.code(), target.port) {
            (Some(0), Some(_)) => (FindingStatus::Ok, "it finds another container by name, and reaches it".to_owned()),
            (Some(0), None) => (FindingStatus::Ok, "it finds another container by name".to_owned()),
            (Some(UNUSABLE), _) => {
                (FindingStatus::Skipped, format!("the engine runs none, even without a network: {complaint}"))
            }
            _ => (FindingStatus::Bad, complaint),
        })
    }
}

/// The container's part: looks the name up as any program would, and has a byte echoed at the port.
pub(crate) fn run_in_container(name: &str, port: Option<u16>) -> CliResult {
    let failure =
        |what: String, error: io::Error| ApiError::new(Code::Io, what, error.to_string(), "see `overlayctl status`");

    let found = repeat(|| overlay_resolver::lookup(name, port.unwrap_or_default()).map_err(io::Error::other));
    let addresses = found.map_err(|error| failure(format!("the container does not find {name}"), error))?;
    if port.is_some() {
        // The server listens at its first address only.
        let server = addresses.into_iter().min().ok_or(io::ErrorKind::NotFound.into());
        server
            .and_then(|server| repeat(|| call(server)))
            .map_err(|error| failure(format!("the container does not reach {name}"), error))?;
    }
    Ok(exit::OK)
}

fn call(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, ATTEMPT_TIMEOUT)?;
    stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    exchange(&mut stream)
}
