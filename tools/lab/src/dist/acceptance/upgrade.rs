//! Two booted hosts go from the last release's package to this one's through a signed repository, while clients use a site and the mesh.
//!
//! That is a take-over, unless a unit has changed. The package is then installed once more, which must be a take-over.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::older::{self, LAST_RELEASE};
use overlay_netns_harness::{Lab, Pings, run_in, wait_for};

use super::Figures;
use super::hosts::{self, INSTALL_CERTIFICATE, SITE};
use super::repository::Repository;
use super::traffic::{Client, Style, Tally};

const LIMIT: Duration = Duration::from_secs(120);
/// A request that takes this long has lost a packet: a SYN is sent again after a second.
const SLOW_MS: f64 = 900.0;
/// How long a host that restarts its daemon may carry no traffic.
const RESTART_MS: f64 = 2000.0;
const PING_INTERVAL_MS: f64 = 10.0;
const REINSTALL: &str = "DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall overlayd";
const SERVICE_ADDRESS: &str = "10.96.4.7";
/// The header that only the mesh's proxy adds.
const MESH_HEADER: &str = "x-mesh";
/// The services whose processes an upgrade must replace.
const UNITS: &str = "overlayd overlay-proxy overlay-mesh overlay-docker";

/// The server of each `web` container. `/slow` takes ten seconds.
const NGINX: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http { access_log off; server { listen 80; root .; location = / { return 200 hello; } location = /slow { limit_rate 20k; } } }";
const SLOW_FILE_BYTES: usize = 200 * 1024;

/// A host with the containers `web` and `client`.
struct Host {
    name: &'static str,
    nginx: Child,
    machine: Machine,
}

pub(super) fn run(files: &Path, figures: &mut Figures) -> Result<()> {
    let old_package = older::build_package(LAST_RELEASE)?;
    let directory = tempfile::tempdir()?;
    hosts::make_certificate(directory.path())?;
    fs::write(directory.path().join("nginx.conf"), NGINX)?;
    fs::write(directory.path().join("slow"), vec![b'x'; SLOW_FILE_BYTES])?;
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;

    let lab = hosts::create_lab()?;
    let hosts = found_cluster(&lab, &old_package, directory.path())?;
    let repository = Repository::publish(files, &lab, "h3")?;
    let clients = clients(&lab, &hosts, directory.path())?;
    for client in &clients {
        wait_for(&client.name, LIMIT, || client.is_served().then_some(()))?;
    }
    hosts.iter().try_for_each(Host::await_mesh)?;

    under_traffic("upgrade", &hosts, [&repository.by_script(), &repository.by_apt()], &clients, figures)?;
    let restarts = under_traffic("reinstallation", &hosts, [REINSTALL; 2], &clients, figures)?;
    figures.push(Figure::new("reinstallation: daemons restarted", restarts.into(), "", Bound::AtMost(0.0)));

    let h1 = &hosts[0];
    let cut = h1.downloads_cut_by_stop()?;
    figures.push(Figure::new("downloads cut when the upgraded mesh is stopped", cut.into(), "", Bound::AtMost(0.0)));
    h1.await_mesh()?;
    h1.machine.until("overlayctl status --check", LIMIT).map(drop)
}

/// Runs an installation on each host in turn while all clients call, and returns how many daemons were restarted.
fn under_traffic(
    step: &str,
    hosts: &[Host; 2],
    installs: [&str; 2],
    clients: &[Client],
    figures: &mut Figures,
) -> Result<u8> {
    let [h1, h2] = hosts;
    let options = format!("-i {} -W 5", PING_INTERVAL_MS / 1000.0);
    let pings = Pings::start(&h1.container("client")?, &options, &h2.address_of("web")?)?;
    let stop = AtomicBool::new(false);
    let (pauses, tallies) = thread::scope(|scope| {
        let threads: Vec<_> = clients.iter().map(|client| scope.spawn(|| client.run_until(&stop))).collect();
        let pauses: Result<Vec<_>> = hosts.iter().zip(installs).map(|(host, install)| host.upgrade(install)).collect();
        stop.store(true, Relaxed);

        let join = |thread: thread::ScopedJoinHandle<'_, _>| thread.join().expect("a client does not panic");
        (pauses, threads.into_iter().map(join).collect::<Result<Vec<Tally>>>())
    });
    let pings = pings.stop()?;

    let mut restarts = 0;
    for (host, pause) in hosts.iter().zip(pauses?) {
        match pause {
            Some(pause) => figures.push(Figure::new(
                format!("{step}: the pause at the take-over of {}", host.name),
                pause,
                "ms",
                Bound::None,
            )),
            None => restarts += 1,
        }
    }

    let most_lost = f64::from(restarts) * RESTART_MS / PING_INTERVAL_MS;
    figures.push(Figure::new(format!("{step}: pings sent"), pings.sent.into(), "", Bound::AtLeast(1000.0)));
    figures.push(Figure::new(format!("{step}: pings lost"), pings.lost.len() as f64, "", Bound::AtMost(most_lost)));
    // A SYN that a restart has lost is sent again within a second of its end.
    let slowest_ms = SLOW_MS + if restarts > 0 { RESTART_MS + 1000.0 } else { 0.0 };
    for (client, tally) in clients.iter().zip(tallies?) {
        report(&format!("{step}: {}", client.name), &tally, slowest_ms, figures);
    }

    hosts.iter().try_for_each(Host::await_mesh)?;
    Ok(restarts)
}

/// Makes the cluster with the last release's commands.
fn found_cluster(lab: &Lab, package: &Path, directory: &Path) -> Result<[Host; 2]> {
    let h1 = hosts::boot(lab, "h1", package)?;
    let h2 = hosts::boot(lab, "h2", package)?;
    h1.sh("overlayctl init prod --name h1 --pool 10.42.0.0/16")?;
    h2.sh(&format!("overlayctl join {} --name h2", h1.sh("overlayctl invite")?.trim()))?;
    h1.sh(&format!(
        "overlayctl service add shop -p 80 --vip {SERVICE_ADDRESS} --http --set response_headers.set.{MESH_HEADER}=yes"
    ))?;

    let hosts = [Host::start("h1", h1, directory)?, Host::start("h2", h2, directory)?];
    hosts[0].machine.sh(&format!("overlayctl proxy add edge --hosts h1,h2; overlayctl site add {SITE} --to shop"))?;
    Ok(hosts)
}

/// Visitors of the site at each host, and callers of the service from each host.
fn clients(lab: &Lab, hosts: &[Host], directory: &Path) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for host in hosts {
        let address = lab.host(host.name)?.underlay_v4().to_string();
        for style in [Style::KeptConnection, Style::NewConnections, Style::Http2, Style::Downloads] {
            clients.push(Client {
                name: format!("the site at {}, {}", host.name, style.name()),
                view: lab.view("h3")?,
                origin: format!("https://{SITE}"),
                options: hosts::visit_options(directory, &address),
                style,
            });
        }
        for style in [Style::KeptConnection, Style::NewConnections, Style::Downloads] {
            clients.push(Client {
                name: format!("the mesh of {}, {}", host.name, style.name()),
                view: host.container("client")?,
                origin: format!("http://{SERVICE_ADDRESS}"),
                options: Vec::new(),
                style,
            });
        }
    }
    Ok(clients)
}

fn report(name: &str, tally: &Tally, slowest_ms: f64, figures: &mut Figures) {
    for failure in tally.failures.iter().take(5) {
        eprintln!("{name}: {failure}");
    }

    figures.push(Figure::new(format!("{name}: succeeded"), tally.succeeded.into(), "requests", Bound::AtLeast(2.0)));
    figures.push(Figure::new(format!("{name}: failed"), tally.failures.len() as f64, "requests", Bound::AtMost(0.0)));
    figures.push(Figure::time(
        format!("{name}: slowest first byte"),
        tally.slowest_ms as f64,
        "ms",
        Bound::AtMost(slowest_ms),
    ));
}

impl Host {
    /// Connects Docker, and starts the containers. nginx is this machine's, in the network of `web`.
    fn start(name: &'static str, machine: Machine, directory: &Path) -> Result<Host> {
        for file in ["site.crt", "site.key"] {
            fs::copy(directory.join(file), machine.path("/root").join(file))?;
        }
        machine.sh(INSTALL_CERTIFICATE)?;

        machine.sh("overlayctl plugin docker install; systemctl restart docker; overlayctl doctor --fix || true")?;
        machine.sh("docker network create -d overlayd --ipam-driver overlayd front")?;
        let start = "docker run -d --network front";
        let labels = "-l overlay.service.name=shop -l overlay.service.port=80";
        machine.sh(&format!("{start} --name web {labels} busybox sleep 1d; {start} --name client busybox sleep 1d"))?;

        let mut nginx = netns::command(&network_of(&machine, "web")?, &["nginx", "-c", "nginx.conf", "-p"])?;
        let nginx = nginx.arg(directory).stdin(Stdio::null()).spawn().context("nginx could not be started")?;
        Ok(Host { name, nginx, machine })
    }

    fn container(&self, name: &str) -> Result<View> {
        network_of(&self.machine, name)
    }

    fn address_of(&self, container: &str) -> Result<String> {
        let format = "{{.NetworkSettings.Networks.front.IPAddress}}";
        Ok(self.machine.sh(&format!("docker inspect -f '{format}' {container}"))?.trim().to_owned())
    }

    /// Waits until this host's proxy carries the calls of the service.
    fn await_mesh(&self) -> Result<()> {
        let client = self.container("client")?;
        let call = || run_in(&client, &["curl", "-sSi", "-m", "5", "--noproxy", "*", SERVICE_ADDRESS]).ok();
        wait_for("the mesh", LIMIT, || call().filter(|response| response.contains(MESH_HEADER)))?;
        Ok(())
    }

    /// Stops the mesh's proxy during a download. systemd has not started that process itself, and must still wait for it.
    fn downloads_cut_by_stop(&self) -> Result<u8> {
        let url = format!("{SERVICE_ADDRESS}/slow");
        let mut curl =
            netns::command(&self.container("client")?, &["curl", "-sSfN", "-m", "30", "--noproxy", "*", &url])?;
        let mut curl = curl.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut body = curl.stdout.take().context("curl has no output")?;
        body.read_exact(&mut [0]).context("the download did not begin")?;

        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut body, &mut io::sink()));
            self.machine.sh("systemctl stop overlay-mesh")
        })?;
        Ok((!curl.wait()?.success()).into())
    }

    /// Runs the commands that install the new release, and waits until no process of the old one is left. Returns the take-over's pause in ms,
    /// or `None` if a changed unit has made it a restart.
    fn upgrade(&self, install: &str) -> Result<Option<f64>> {
        let machine = &self.machine;
        let old_processes = machine.sh(&format!("systemctl show --property=MainPID --value {UNITS}"))?;
        let old_processes: Vec<&str> = old_processes.split_whitespace().collect();
        ensure!(!old_processes.contains(&"0"), "not all of {UNITS} run on {}", self.name);

        let printed = machine.sh(&format!("exec 2>&1; {install}"))?;
        let pause = if printed.contains("because its unit has changed") {
            None
        } else {
            let line = printed.lines().find(|line| line.contains("has taken over from"));
            let number = line.and_then(|line| line.split_whitespace().rev().nth(1)?.parse().ok());
            Some(number.context(printed)?)
        };

        for process in old_processes {
            machine.until(&format!("! test -e /proc/{process}"), LIMIT)?;
        }
        machine.sh("overlayctl wait ready")?;
        machine.until("overlayctl status --check", LIMIT)?;
        machine.sh("docker run --rm --network front busybox wget -qO- http://shop.svc.overlay.internal/")?;
        Ok(pause)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.nginx.kill();
        let _ = self.nginx.wait();
    }
}

/// The network namespace of a Docker container.
fn network_of(machine: &Machine, container: &str) -> Result<View> {
    let process = machine.sh(&format!("docker inspect -f '{{{{.State.Pid}}}}' {container}"))?;
    Ok(View::of(&machine.path(&format!("/proc/{}/ns/net", process.trim())).to_string_lossy()))
}
