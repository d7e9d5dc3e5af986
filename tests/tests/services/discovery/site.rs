//! A cluster with default settings whose first host has names, and the programs that run on that host.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::MutexGuard;
use std::time::Duration;

use overlay_netns_harness::{HostSpec, Lab, http_get, wait_for};
use overlay_tests::{Overlay, SharedLab};

use crate::discovery::{LIMIT, get};

static SITE: SharedLab<Overlay> = SharedLab::new();
/// Java and Nomad start slowly on a busy machine.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The names that `h1` knows. Its name server is on its own loopback, where none listens.
const HOSTS: &str = "127.0.0.1 localhost\n192.0.2.1 shop.example\n192.0.2.2 h2.example\n";
/// Runs a program with those names. Each program of a lab has mounts of its own.
const WITH_NAMES: [&str; 4] = [
    "sh",
    "-c",
    r#"mount --bind /run/hosts /etc/hosts && mount --bind /run/resolv.conf /etc/resolv.conf && exec "$@""#,
    "sh",
];

pub(crate) fn site() -> Option<MutexGuard<'static, Overlay>> {
    let start = |name: &str, binaries| {
        let overlay = Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {})?;
        let (lab, h1) = (&overlay.lab, overlay.lab.host("h1")?);
        let machine = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
        std::fs::write(h1.path("/run/hosts"), format!("{HOSTS}127.0.1.1 {machine}"))?;
        std::fs::write(h1.path("/run/resolv.conf"), "nameserver 127.0.0.1\n")?;
        lab.stop_daemon("h1")?;
        lab.start_daemon_under("h1", &WITH_NAMES)?;
        lab.wait_ready(LIMIT)?;
        Ok(overlay)
    };
    SITE.lease("clients", start, |overlay| &overlay.lab)
}

/// A command on `h1` that inherits no settings.
pub(crate) fn command(lab: &Lab, argv: &[&str]) -> Command {
    without_settings(lab.command("h1", &[&WITH_NAMES, argv].concat()).unwrap())
}

pub(crate) fn without_settings(mut command: Command) -> Command {
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", "/run");
    // HashiCorp's programs would ask for newer releases.
    command.env("CHECKPOINT_DISABLE", "1").stdin(Stdio::null());
    command
}

/// A program that runs on `h1` until it is dropped. A test that fails shows the end of its output.
pub(crate) struct Running {
    child: Child,
    log: PathBuf,
}

impl Running {
    pub(crate) fn start(lab: &Lab, name: &str, argv: &[&str]) -> Self {
        Self::spawn(lab, name, command(lab, argv))
    }

    /// The same for a command on any host.
    pub(crate) fn spawn(lab: &Lab, name: &str, mut command: Command) -> Self {
        let log = lab.host("h1").unwrap().path(&format!("/run/{name}.log"));
        let file = std::fs::File::create(&log).unwrap();
        Self { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), log }
    }

    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned()
    }

    /// Waits for a condition, and no longer than the program runs.
    pub(crate) fn until<T>(&mut self, what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
        let while_running = || {
            assert_eq!(self.child.try_wait().unwrap(), None, "it ended before {what}");
            condition()
        };
        wait_for(what, START_TIMEOUT, while_running).unwrap().0
    }

    /// Asks it to end, and waits for that.
    pub(crate) fn stop(&mut self) {
        // SAFETY: the child has not been waited for, so the number is still its own.
        unsafe { libc::kill(self.child.id().cast_signed(), libc::SIGTERM) };
        wait_for("the program to end", START_TIMEOUT, || self.child.try_wait().unwrap()).unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let output = self.output();
            let lines: Vec<&str> = output.lines().filter(|line| !line.starts_with("\tat ")).collect();
            eprintln!("{}:\n{}", self.log.display(), lines[lines.len().saturating_sub(60)..].join("\n"));
        }
    }
}

/// Where `h2` finds the first healthy instance of a service.
pub(crate) fn found(lab: &Lab, service: &str) -> Option<SocketAddr> {
    let answer = get(lab, "h2", &format!("/v1/health/service/{service}?passing")).json();
    let instance = &answer[0]["Service"];
    let address: IpAddr = instance["Address"].as_str()?.parse().ok()?;
    Some(SocketAddr::new(address, instance["Port"].as_u64()?.try_into().ok()?))
}

/// The page that a container gets from an address.
pub(crate) fn page(overlay: &Overlay, container: &str, at: SocketAddr, path: &str) -> Option<String> {
    http_get(overlay.container(container).view.namespace(), &at.to_string(), path).ok()
}

/// Waits until a service is listed at an address, and containers of both hosts get a page there and at the service's own address.
pub(crate) fn assert_reached(overlay: &Overlay, service: &str, address: &str, path: &str, expected: &str) {
    let (lab, address) = (&overlay.lab, address.parse::<IpAddr>().unwrap());
    let listed = || found(lab, service).filter(|at| at.ip() == address);
    let (instance, _) = wait_for(&format!("{service} at {address}"), LIMIT, listed).unwrap();
    let vips = get(lab, "h2", &format!("/v1/overlay/services/{service}")).json()["vips"].clone();
    let vips: Vec<IpAddr> = serde_json::from_value(vips).unwrap();
    let vip = vips.into_iter().find(|vip| vip.is_ipv4() == address.is_ipv4());
    for at in [Some(instance), vip.map(|vip| SocketAddr::new(vip, instance.port()))].into_iter().flatten() {
        for container in ["h2c1", "h1c1"] {
            let answers = || page(overlay, container, at, path).filter(|page| page.contains(expected));
            wait_for(&format!("{container} to reach {service} at {at}"), LIMIT, answers).unwrap();
        }
    }
}
