//! Containers of a real engine on two hosts of the demonstration, where podman or Docker is installed.
//!
//! The image holds only symbolic links; the containers see this machine's programs, read only. Nothing is downloaded.
//! Images, containers and configuration live in directories that are removed with the lab.

use anyhow::{Context as _, Result};
use overlay_netns_harness::engine::{EngineHost, end};
use overlay_netns_harness::packages::exists;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, wait_for};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Child;

/// The length to which an engine's error is cut, so that it fits one line.
const REASON_COLUMNS: usize = 76;
/// The directories with programs and their libraries.
const SYSTEM_DIRECTORIES: [&str; 5] = ["bin", "sbin", "lib", "lib64", "usr"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Podman,
    Docker,
}

impl Kind {
    fn program(self) -> &'static str {
        match self {
            Kind::Podman => "podman",
            Kind::Docker => "docker",
        }
    }

    fn present(self) -> bool {
        match self {
            Kind::Podman => exists("podman"),
            Kind::Docker => exists("docker") && exists("dockerd"),
        }
    }
}

/// An engine on one host.
struct Engine {
    kind: Kind,
    host: EngineHost,
    /// Programs that run beside it.
    running: Vec<Child>,
    /// Options that show the machine's programs to a container.
    volumes: Vec<String>,
}

/// Starts a container on the first host and reaches it from one on the second, by name. Returns the lines that say so. An engine
/// that cannot run containers on this machine is named and left out.
pub(super) fn show(lab: &Lab) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for kind in [Kind::Podman, Kind::Docker].into_iter().filter(|kind| kind.present()) {
        match Engine::pair(lab, kind) {
            Ok(pair) => {
                lines.push(by_name(lab, &pair)?);
                return Ok(lines);
            }
            Err(error) => lines.extend(left_out(kind, &error)),
        }
    }
    if lines.is_empty() {
        lines.push("With podman or Docker installed, this demo would start real containers too.".to_owned());
    }
    Ok(lines)
}

/// Two lines on an engine that does not work. Only the last line of its error is its own; the others show how it was called.
fn left_out(kind: Kind, error: &anyhow::Error) -> [String; 2] {
    let error = format!("{error:#}");
    let reason = error.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default().trim_start_matches("Error: ");
    let name = kind.program();
    [
        format!("{name} is left out, because it cannot start any container on this machine:"),
        format!("  {reason:.REASON_COLUMNS$}"),
    ]
}

fn by_name(lab: &Lab, [one, two]: &[Engine; 2]) -> Result<String> {
    let program = one.kind.program();
    let domain = lab.ctl_json("h2", &["dns", "status"])?["domain"].as_str().unwrap_or_default().to_owned();
    let name = format!("web.ctr.{domain}");
    one.join(lab)?;
    two.join(lab)?;
    one.run(&["-d", "--name", "web"], "sleep 600").with_context(|| format!("starting a container with {program}"))?;
    let ping = format!("ping -c 3 -i 0.2 -w 5 {name}");
    let mut last = String::new();
    wait_for("the name to come to the other host", MAX_WAIT, || {
        two.run(&["--rm"], &ping).map_err(|error| last = format!("{error:#}")).ok()
    })
    .with_context(|| format!("{last}\n{}{}", one.host.log("dockerd"), two.host.log("dockerd")))?;
    Ok(format!("A {program} container on h2 reached one on h1 as {name}."))
}

impl Engine {
    /// Starts the engine on h1 and h2.
    fn pair(lab: &Lab, kind: Kind) -> Result<[Engine; 2]> {
        Ok([Engine::start(lab, "h1", kind)?, Engine::start(lab, "h2", kind)?])
    }

    /// Starts it and shows that it runs containers at all, without a network.
    fn start(lab: &Lab, host: &str, kind: Kind) -> Result<Engine> {
        let host = EngineHost::new(lab, host)?;
        let mut engine = Engine { kind, host, running: Vec::new(), volumes: Vec::new() };
        match kind {
            Kind::Podman => engine.configure_podman()?,
            Kind::Docker => engine.start_dockerd(lab)?,
        }
        engine.import()?;
        engine.run_in("none", &["--rm"], "true")?;
        Ok(engine)
    }

    fn configure_podman(&self) -> Result<()> {
        let conf = "[network]\nnetwork_backend = \"cni\"\n[engine]\ncgroup_manager = \"cgroupfs\"\n";
        let file = self.host.directory().join("containers.conf");
        fs::write(&file, conf)?;
        let place =
            "mkdir -p /etc/containers /etc/cni && rm -rf /etc/cni/net.d && cp \"$0\" /etc/containers/containers.conf";
        self.host.run(&["sh", "-c", place, &file.display().to_string()]).map(drop)
    }

    fn start_dockerd(&mut self, lab: &Lab) -> Result<()> {
        // Nothing of this machine's own Docker is read.
        self.host.run(&["sh", "-c", "rm -rf /etc/docker /run/docker; mkdir -p /etc/docker"])?;
        let server = lab.host(self.host.name())?.overlay_v4().to_string();
        let words = ["dockerd", "--storage-driver", "vfs", "--pidfile", "/run/docker.pid", "--dns", &server];
        let words = [&words[..], &["--cgroup-parent", self.host.group()]].concat();
        let plugin = lab.binary("overlay-docker").context("a program of ours")?;
        self.running.push(self.host.spawn("plugin", &[&plugin])?);
        self.running.push(self.host.spawn("dockerd", &words)?);
        let answers = || self.host.run(&["docker", "version"]).ok();
        wait_for("dockerd to answer", MAX_WAIT, answers).with_context(|| self.host.log("dockerd")).map(drop)
    }

    /// An image of symbolic links, and the directories that must be mounted in a container for them to resolve.
    fn import(&mut self) -> Result<()> {
        let tree = self.host.directory().join("image");
        fs::create_dir_all(&tree)?;
        for place in SYSTEM_DIRECTORIES {
            let path = Path::new("/").join(place);
            match fs::read_link(&path) {
                Ok(target) => symlink(target, tree.join(place))?,
                Err(_) if path.is_dir() => {
                    fs::create_dir(tree.join(place))?;
                    self.volumes.extend(["-v".to_owned(), format!("/{place}:/{place}:ro")]);
                }
                Err(_) => (),
            }
        }
        let image = self.host.directory().join("image.tar").display().to_string();
        self.host.run(&["tar", "-C", &tree.display().to_string(), "-cf", &image, "."])?;
        self.host.run(&[&self.prefix()[..], &["import", &image, "box"]].concat()).map(drop)
    }

    /// The engine's command, with the options that keep its state inside the lab.
    fn prefix(&self) -> Vec<&'static str> {
        match self.kind {
            Kind::Podman => "podman --storage-driver vfs --events-backend file".split(' ').collect(),
            Kind::Docker => vec!["docker"],
        }
    }

    /// One command that a person would type: the network of the cluster.
    fn join(&self, lab: &Lab) -> Result<()> {
        match self.kind {
            Kind::Podman => {
                let overlayctl = lab.binary("overlayctl").context("a program of ours")?;
                self.host.run(&[&overlayctl, "plugin", "cni", "install"]).map(drop)
            }
            Kind::Docker => {
                let create = "docker network create -d overlayd --ipam-driver overlayd overlay";
                self.host.run(&create.split(' ').collect::<Vec<_>>()).map(drop)
            }
        }
    }

    fn run(&self, options: &[&str], program: &str) -> Result<String> {
        self.run_in("overlay", options, program)
    }

    fn run_in(&self, network: &str, options: &[&str], program: &str) -> Result<String> {
        let group = format!("/{}", self.host.group());
        let limits: &[&str] = match self.kind {
            // Only crun can do without cgroups, so the containers get one that is removed with the lab.
            Kind::Podman => &["--cgroup-parent", &group, "--ulimit", "nofile=1024:1024", "--ulimit", "nproc=512:512"],
            Kind::Docker => &[],
        };
        let volumes: Vec<&str> = self.volumes.iter().map(String::as_str).collect();
        let mut words = [&self.prefix()[..], &["run", "--network", network, "--cap-add", "NET_RAW"], limits].concat();
        words.extend(options.iter().chain(&volumes));
        words.push("box");
        words.extend(program.split(' '));
        self.host.run(&words)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.host.output(&[&self.prefix()[..], &["rm", "-f", "web"]].concat());
        self.running.drain(..).rev().for_each(|child| end(child, libc::SIGKILL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use overlay_netns_harness::{Binaries, Cluster, HostSpec, Topology, packages};

    #[test]
    fn engine_that_does_not_work_is_explained_without_its_command_line() {
        let error = anyhow::anyhow!("nsenter --mount -- podman run ended with exit status: 125\nError: no runtime\n");
        let lines = left_out(Kind::Podman, &error.context("on h1"));
        assert_eq!(
            lines,
            ["podman is left out, because it cannot start any container on this machine:", "  no runtime"]
        );
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn container_of_each_engine_is_reached_by_name() -> Result<()> {
        let words = ["podman", "crun", "runc", "docker.io", "iptables"];
        let missing: Vec<&str> = words.into_iter().filter(|word| !packages::installed(word)).collect();
        if !missing.is_empty() {
            packages::install(&missing)?;
        }
        let name = format!("tdemo{}", std::process::id());
        let lab = Lab::create(&name, Topology::Routed, &HostSpec::numbered(2), Binaries::for_tests()?)?;
        Cluster::new(2, "wireguard").write(&lab)?;
        lab.start_daemons()?;
        lab.wait_ready(MAX_WAIT)?;
        // podman prefers crun, which many machines lack.
        let with_runc = Engine::start(&lab, "h1", Kind::Podman)?;
        with_runc.run_in("none", &["--rm", "--runtime", "runc"], "true")?;
        drop(with_runc);
        for kind in [Kind::Podman, Kind::Docker] {
            assert!(kind.present());
            assert!(by_name(&lab, &Engine::pair(&lab, kind)?)?.contains(kind.program()));
        }
        Ok(())
    }
}
