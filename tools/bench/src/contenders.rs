//! The contenders, each joining a pair of containers on two hosts.

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::signing_key;
use overlay_netns_harness::{
    Binaries, Cluster, Container, HostSpec, Lab, Topology, ip, older, packages, ping, tools, wait_for,
};
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::kernel_wireguard;
use super::nebula;
use super::programs::{self, TUNNEL_MTU, WIREGUARD_PORT, both};
use super::underlay::Underlay;

/// The line of the `[overlay]` section that leaves every packet to the daemon.
pub(super) const NO_FAST_PATH: &str = "fast_path = false\n";
/// The port on which our daemons listen.
pub(super) const OVERLAY_PORT: u16 = 51821;
/// The Go module of wireguard-go and the version that is measured. Debian 12's is from 2022 and lacks the segmentation offloads.
const WIREGUARD_GO: (&str, &str) = ("golang.zx2c4.com/wireguard", "v0.0.0-20261024220952-b3bc704ef0ee");
/// The same for Tailscale's fork, in the version of its release 1.106.7.
const TAILSCALE: (&str, &str) = ("github.com/tailscale/wireguard-go", "v0.0.0-20261204003109-5d2f71d36889");

/// The release of GotaTun's program.
const GOTATUN: &str = "0.10.2";
/// The release of ours that gains in speed are measured against.
const BASELINE: &str = "0.6.0";

/// One way to join two containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contender {
    /// Kernel routing over the veth, no tunnel.
    Veth,
    /// Our daemon with an encapsulation, or with `aes`.
    Ours(&'static str),
    /// Our release [`BASELINE`], over WireGuard. Only `--ciphers` and `--cores` measure it.
    Baseline,
    /// wireguard-go, built from its Go module.
    WireguardGo,
    /// Tailscale's fork of it, which spreads one flow over all cores.
    Tailscale,
    /// The kernel's WireGuard, which not every kernel has.
    KernelWireguard,
    /// boringtun-cli from crates.io.
    Boringtun,
    /// GotaTun from crates.io.
    Gotatun,
    /// Nebula, built from its Go module.
    Nebula,
    /// The kernel's VXLAN, without encryption.
    Vxlan,
}

impl Contender {
    /// The contenders of a run without a mode.
    pub(crate) const ALL: [Contender; 12] = [
        Contender::Ours("wireguard"),
        Contender::Ours("aes"),
        Contender::Ours("gre"),
        Contender::Ours("ipip"),
        Contender::WireguardGo,
        Contender::Tailscale,
        Contender::KernelWireguard,
        Contender::Boringtun,
        Contender::Gotatun,
        Contender::Nebula,
        Contender::Vxlan,
        Contender::Veth,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Contender::Veth => "plain veth",
            Contender::Ours(encapsulation) => encapsulation,
            Contender::Baseline => "overlayd 0.6.0",
            Contender::WireguardGo => "wireguard-go",
            Contender::Tailscale => "tailscale",
            Contender::KernelWireguard => "kernel wireguard",
            Contender::Boringtun => "boringtun-cli",
            Contender::Gotatun => "gotatun",
            Contender::Nebula => "nebula",
            Contender::Vxlan => "kernel vxlan",
        }
    }

    /// Whether this machine can run it. If not, it says so.
    pub(crate) fn is_possible(self) -> bool {
        let is_possible = self != Contender::KernelWireguard || kernel_wireguard::is_available();
        if !is_possible {
            println!("left out: this kernel has no WireGuard");
        }
        is_possible
    }

    pub(crate) fn is_ours(self) -> bool {
        matches!(self, Contender::Ours(_))
    }

    /// Whether its programs carry a stream themselves. Over GRE and IPIP our daemon hands it to the kernel.
    pub(crate) fn is_in_user_space(self) -> bool {
        matches!(self, Contender::Ours("wireguard" | "aes") | Contender::Baseline) || self.is_peer()
    }

    pub(super) fn is_measured_over(self, underlay: Underlay) -> bool {
        underlay.is_full() || self.is_in_user_space() || self == Contender::Veth
    }

    /// Its release, if it is another program.
    pub(crate) fn version(self) -> Option<&'static str> {
        match self {
            Contender::WireguardGo => Some(WIREGUARD_GO.1),
            Contender::Tailscale => Some(TAILSCALE.1),
            Contender::Boringtun => Some(tools::BORINGTUN_CLI),
            Contender::Gotatun => Some(GOTATUN),
            Contender::Nebula => Some(nebula::VERSION),
            Contender::Veth
            | Contender::Ours(_)
            | Contender::Baseline
            | Contender::KernelWireguard
            | Contender::Vxlan => None,
        }
    }

    /// Whether it is another program that encrypts in user space, as ours does over WireGuard.
    pub(crate) fn is_peer(self) -> bool {
        self.version().is_some()
    }
}

/// A contender that runs, with its two containers.
#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) contender: Contender,
    pub(crate) lab: Lab,
    pub(crate) from: Container,
    pub(crate) to: Container,
    /// Memory of its larger program before the first load.
    pub(crate) idle_mib: Option<f64>,
    children: Vec<Child>,
}

impl Rig {
    /// Sets a contender up; `tag` makes the name of its lab.
    pub(crate) fn build(contender: Contender, tag: &str, binaries: &Binaries) -> Result<Rig> {
        let lab = two_hosts(tag, binaries)?;
        let mut children = Vec::new();
        let (from, to) = match contender {
            Contender::Ours(encapsulation) => start_ours(&lab, encapsulation)?,
            Contender::Baseline => {
                install_baseline(&lab)?;
                start_ours(&lab, "wireguard")?
            }
            Contender::Veth => {
                let containers = plain(&lab, 1500)?;
                for (host, other) in both(&lab) {
                    let [v4, _] = other.prefixes();
                    let namespace = host.view().namespace();
                    ip(&format!("-n {namespace} route add {v4} via {}", other.underlay_v4()))?;
                }
                containers
            }
            Contender::KernelWireguard => {
                let containers = plain(&lab, TUNNEL_MTU)?;
                kernel_wireguard::set_up(&lab)?;
                containers
            }
            Contender::WireguardGo | Contender::Tailscale => {
                let containers = plain(&lab, TUNNEL_MTU)?;
                let (module, version) = if contender == Contender::Tailscale { TAILSCALE } else { WIREGUARD_GO };
                let program = packages::go_program(module, version)?;
                children = wireguard(&lab, &[&program.to_string_lossy(), "--foreground", "wg0"])?;
                containers
            }
            Contender::Boringtun | Contender::Gotatun => {
                let containers = plain(&lab, TUNNEL_MTU)?;
                let program = match contender {
                    Contender::Boringtun => tools::boringtun_cli()?,
                    _ => packages::cargo_program_of("gotatun-cli", GOTATUN, "gotatun")?,
                };
                let program = program.to_string_lossy();
                children = wireguard(&lab, &[&program, "--foreground", "--disable-drop-privileges", "wg0"])?;
                containers
            }
            Contender::Nebula => {
                let containers = plain(&lab, TUNNEL_MTU)?;
                children = programs::nebula(&lab, TUNNEL_MTU)?;
                containers
            }
            Contender::Vxlan => {
                let containers = plain(&lab, TUNNEL_MTU)?;
                // It could carry 1,450 bytes, which would be 2% fewer segments than ours.
                programs::vxlan(&lab, TUNNEL_MTU)?;
                containers
            }
        };
        Ok(Rig { contender, lab, from, to, idle_mib: None, children })
    }

    /// Sets our daemons up with a configuration of the caller's. The second container is attached to `far_host`.
    pub(super) fn configured(cluster: &Cluster, far_host: &str, tag: &str, binaries: &Binaries) -> Result<Rig> {
        let is_it = |contender: &Contender| contender.is_ours() && contender.name() == cluster.encapsulation;
        let contender = Contender::ALL.into_iter().find(is_it).context("no such encapsulation")?;
        let lab = two_hosts(tag, binaries)?;
        let (from, to) = start(&lab, cluster, far_host)?;
        Ok(Rig { contender, lab, from, to, idle_mib: None, children: Vec::new() })
    }

    /// Sets this build or the baseline up over WireGuard, with further lines in the `[overlay]` section.
    pub(super) fn of_release(contender: Contender, settings: &str, tag: &str, binaries: &Binaries) -> Result<Rig> {
        let lab = two_hosts(tag, binaries)?;
        if contender == Contender::Baseline {
            install_baseline(&lab)?;
        }

        let mut cluster = Cluster::new(2, "wireguard");
        cluster.overlay += settings;
        let (from, to) = start(&lab, &cluster, "h2")?;
        Ok(Rig { contender, lab, from, to, idle_mib: None, children: Vec::new() })
    }

    /// Waits until the containers reach each other.
    pub(super) fn wait_for_ping(&self) -> Result<()> {
        // Two peers that start a handshake at the same moment may refuse each other and retry some seconds later.
        wait_for("a ping between the containers", Duration::from_secs(45), || {
            let report = ping(&self.from.view, "-c 1 -W 0.2", &self.to.v4.to_string()).ok()?;
            report.is_lossless().then_some(())
        })?;
        Ok(())
    }

    /// Its programs; none if it is a part of the kernel.
    pub(crate) fn processes(&self) -> Vec<i32> {
        match self.contender {
            Contender::Ours(_) | Contender::Baseline => {
                ["h1", "h2"].iter().filter_map(|host| self.lab.daemon_pid(host).ok()).collect()
            }
            _ => self.children.iter().filter_map(|child| i32::try_from(child.id()).ok()).collect(),
        }
    }

    /// Switches the contender to this underlay.
    pub(super) fn set_underlay(&self, underlay: Underlay) -> Result<()> {
        for host in self.lab.hosts() {
            for (feature, state) in underlay.features() {
                let argv = ["ethtool", "-K", "eth0", feature, state];
                let output = self.lab.command(host.name(), &argv)?.output().context("starting ethtool")?;
                if !output.status.success() {
                    bail!("{}: {}", argv.join(" "), String::from_utf8_lossy(&output.stderr).trim());
                }
            }
        }
        Ok(())
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn two_hosts(tag: &str, binaries: &Binaries) -> Result<Lab> {
    let name = format!("b{}{tag}", std::process::id());
    Lab::create(&name, Topology::Direct, &HostSpec::numbered(2), binaries.clone())
}

fn install_baseline(lab: &Lab) -> Result<()> {
    let programs = older::build_optimised(BASELINE)?;
    lab.hosts().iter().try_for_each(|host| lab.install(host.name(), programs.clone()))
}

/// Starts our daemons with an encapsulation or with `aes`, and waits until they use it.
fn start_ours(lab: &Lab, encapsulation: &str) -> Result<(Container, Container)> {
    let is_aes = encapsulation == "aes";
    let mut cluster = Cluster::new(2, if is_aes { "wireguard" } else { encapsulation });
    if is_aes {
        cluster.overlay += "cipher = \"aes-256-gcm\"\n";
    }

    // For the measurement between the hosts themselves.
    let [h1, h2] = [0, 1].map(|index| lab.hosts()[index].overlay_v4());
    cluster.rules = vec![format!("allow any from {h1} to {h2}"), format!("allow any from {h2} to {h1}")];
    let containers = start(lab, &cluster, "h2")?;

    let has_keys =
        |host| lab.status(host).is_ok_and(|status| status.peers.iter().all(|peer| peer.uses_aes() == is_aes));
    wait_for("the cipher", Duration::from_secs(20), || (has_keys("h1") && has_keys("h2")).then_some(()))?;
    Ok(containers)
}

/// Starts our daemons, and attaches one container to h1 and one to `far_host`.
fn start(lab: &Lab, cluster: &Cluster, far_host: &str) -> Result<(Container, Container)> {
    cluster.write(lab)?;
    lab.start_daemons()?;
    let containers = (lab.add_container("h1", "c")?, lab.add_container(far_host, "d")?);
    lab.wait_ready(Duration::from_secs(20))?;
    Ok(containers)
}

fn plain(lab: &Lab, mtu: u32) -> Result<(Container, Container)> {
    Ok((lab.add_plain_container("h1", "c", mtu)?, lab.add_plain_container("h2", "c", mtu)?))
}

/// Starts a WireGuard program on both hosts and configures it through its socket.
fn wireguard(lab: &Lab, argv: &[&str]) -> Result<Vec<Child>> {
    let keys = [signing_key(), signing_key()];
    let mut children = Vec::new();
    for (host, other) in both(lab) {
        std::fs::create_dir_all(host.path("/run/wireguard"))?;
        let mut command = lab.command(host.name(), argv)?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        children.push(command.spawn().with_context(|| format!("starting {}", argv[0]))?);
        let socket = host.path("/run/wireguard/wg0.sock");
        wait_for(&format!("the socket of {}", argv[0]), Duration::from_secs(10), || socket.exists().then_some(()))?;
        let (own, peer) = (&keys[host.index()], &keys[other.index()]);
        let mut settings = String::new();
        let _ = writeln!(settings, "set=1\nprivate_key={}", hex(&own.to_scalar_bytes()));
        let _ = writeln!(settings, "listen_port={WIREGUARD_PORT}");
        let _ = writeln!(settings, "public_key={}", hex(peer.verifying_key().to_montgomery().as_bytes()));
        let _ = writeln!(settings, "endpoint={}:{WIREGUARD_PORT}\nreplace_allowed_ips=true", other.underlay_v4());
        for prefix in other.prefixes() {
            let _ = writeln!(settings, "allowed_ip={prefix}");
        }
        configure(&socket, &settings)?;
        let namespace = host.view().namespace();
        ip(&format!("-n {namespace} link set wg0 mtu {TUNNEL_MTU} up"))?;
        for prefix in other.prefixes() {
            ip(&format!("-n {namespace} route add {prefix} dev wg0"))?;
        }
    }
    Ok(children)
}

fn configure(socket: &std::path::Path, settings: &str) -> Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(format!("{settings}\n").as_bytes())?;
    let mut answer = String::new();
    let mut buffer = [0; 256];
    while !answer.contains("errno=") {
        let length = stream.read(&mut buffer)?;
        if length == 0 {
            break;
        }
        answer.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }
    if !answer.contains("errno=0") {
        bail!("the WireGuard program refused its settings: {}", answer.trim());
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
