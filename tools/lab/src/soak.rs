//! The full forms of the measurements, with a result file.

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use overlay_lab::machine::Machine;
use overlay_lab::{packages, rights, signals};
use overlay_netns_harness::figure::Figure;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{Binaries, Cluster, Container, HostSpec, Lab, Profile, Topology, ping, workspace};
use serde::Serialize;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use crate::measurement::measured;
use crate::{cold_build, dist, emulated, fuzz, model, newest, rows, saving, sequences, sim, upgrade};

const ENCAPSULATIONS: [&str; 3] = ["wireguard", "gre", "ipip"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Name {
    /// 1 GiB over each encapsulation, with underlays of 1500 and 1400 and in both families, every byte compared.
    Mtu,
    /// Daemons killed and taken over again and again, under load. Each row alone with `--row`.
    Restart,
    /// Hosts behind all kinds of routers: relays, streams and punching. Each row alone with `--row`.
    Reach,
    /// Verified streams over wires that delay, reorder, corrupt, lose and repeat.
    Faults,
    /// Throughput with and without saving the flow table, in turns.
    Saving,
    /// A cluster of the last release, upgraded host by host while it is used.
    Upgrade,
    /// Packages on booted hosts: the release by the guides, static RPM, host names, and the examples for Ansible and cloud-init.
    Packages,
    /// The files of `cargo lab release`: an upgrade from the last release under traffic, and a virtual machine of each architecture.
    Release,
    /// The tests with other host software, against the nft, firewalld, ufw and systemd of Debian's testing suite.
    Newest,
    /// A split project through restarts, crashes, reboots and power cuts: 200 steps with each of five seeds.
    LifeCycle,
    /// One part of README's cluster after another is broken, and `status` must name it: 200 steps with each of five seeds.
    Breaks,
    /// README's two commands in a fresh clone of the last commit: their processor time, beside that of 0.6.0 unless with `--row own`.
    Build,
    /// The unit tests of the programs, built for arm64 and run by qemu-user.
    Arm64,
    /// The parsers of gossip, tokens, packets, tunnels, DNS and policies under `cargo fuzz`. One subject or target alone with `--row`.
    Fuzz,
    /// The model checker's large bounds: keys and revocations, single-use tokens, and trials.
    Model,
    /// Every `sim-...` that has no result of this source yet: after an interruption it goes on where it was.
    Sim,
    /// A thousand hosts, simulated: how soon all know a change of routes.
    SimSpread,
    /// A thousand hosts, simulated: how soon all know a death.
    SimDeaths,
    /// Simulated, 24 virtual hours among them: nobody is given up because of a liar and a half-connected host.
    SimFalseDeaths,
    /// A thousand hosts, simulated: how soon all tables are equal after a partition.
    SimPartition,
    /// A thousand hosts, simulated: what each sends while nothing happens.
    SimIdle,
    /// A thousand certified hosts, simulated: how soon nobody knows a revoked one any more.
    SimRevocation,
    /// A hundred hosts with ten thousand instances of services, simulated: how soon all know of a change.
    SimServices,
    /// A thousand Kubernetes nodes whose pods come and go, simulated: what gossip costs each.
    SimPods,
    /// A thousand seeds of changes to definitions, simulated with crashes, full disks, partitions and snapshots.
    SimDefinitions,
    /// A thousand seeds of two pipelines with overlapping trials, simulated with partitions, restarts and wrong clocks.
    SimPipelines,
    /// Five hundred seeds of joins, renewals, a rotation and a recovery, simulated with a member that has stolen keys.
    SimAuthority,
    /// `exposure` in a simulated cluster of 100 hosts and 5,000 containers.
    SimExposure,
    /// Hundreds of hosts, simulated: all start at once.
    SimStarts,
    /// Simulated: a random part of all faults.
    SimChaos,
    /// The figures of membership on real daemons: revocation, tokens, forgery, floods, kills. Each row alone with `--row`.
    Membership,
    /// The figures of containers on real daemons, plugins and engines. Each row alone with `--row`.
    Containers,
    /// The figures of services on real daemons. Each row alone with `--row`.
    Services,
    /// The figures of HTTP sites on real proxies, with other projects' test suites. Each row alone with `--row`.
    Sites,
    /// The figures of the mesh, beside a pair of Envoy sidecars. Each row alone with `--row`.
    Mesh,
    /// Sites and the mesh at a distance, at a server's idle timeout, and beside crowds. Each row alone with `--row`.
    Transport,
    /// The figures of Kubernetes on real clusters. Each row alone with `--row`.
    Kubernetes,
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Which one.
    name: Name,
    /// Start of the random sequence.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Part of the full size, in percent.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100))]
    size: u64,
    /// Where to write; default `docs/results/NAME.json`.
    #[arg(long)]
    json: Option<PathBuf>,
    /// The release that `upgrade` starts from. A Git revision works too.
    #[arg(long, default_value = overlay_netns_harness::older::LAST_RELEASE)]
    from: String,
    /// With `upgrade`: write what the hosts of the older release leave on disk into this new directory, and stop there.
    #[arg(long)]
    record: Option<PathBuf>,
    /// With `fuzz`: the time for each subject, or for the target that `--row` names.
    #[arg(long, default_value_t = fuzz::MINUTES, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: u64,
    /// Only this row of `restart`, `reach`, `membership`, `containers`, `services`, `sites`, `mesh`, `transport`, `kubernetes` or `release`;
    /// or of `packages`, `arm64` or `fuzz`, which then write no result.
    #[arg(long, alias = "only")]
    row: Option<String>,
}

#[derive(Debug, Serialize)]
struct Report {
    name: String,
    machine: Machine,
    seed: u64,
    size_percent: u64,
    #[serde(serialize_with = "crate::measurement::serialize")]
    measurements: Vec<Figure>,
    held: bool,
}

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let set = match options.name {
        Name::Restart => Some(&rows::RESTART),
        Name::Reach => Some(&rows::REACH),
        Name::Membership => Some(&rows::MEMBERSHIP),
        Name::Containers => Some(&rows::CONTAINERS),
        Name::Services => Some(&rows::SERVICES),
        Name::Sites => Some(&rows::SITES),
        Name::Mesh => Some(&rows::MESH),
        Name::Transport => Some(&rows::TRANSPORT),
        Name::Kubernetes => Some(&rows::KUBERNETES),
        _ => None,
    };
    if let Some(set) = set {
        return rows::run(set, options.row.as_deref(), options.seed, options.size, options.json.as_deref());
    }
    if options.name == Name::Release {
        return release(options);
    }
    let name = options.name.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
    if options.name == Name::Sim {
        ensure!(options.json.is_none(), "`soak sim` writes one file for each of its parts; give --json to one of them");
        let mut held = true;
        for part in &sim::PARTS {
            let path = result_path(part.name);
            if is_current(&path, options) {
                println!("{}: {} is of this source and held", part.name, path.display());
            } else {
                held &= record(part.name, &path, options, sim::full(part, options.seed, options.size)?)?;
            }
        }
        return Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let part = sim::PARTS.iter().find(|part| part.name == name);
    let measurements = match (part, options.name) {
        (Some(part), _) => sim::full(part, options.seed, options.size)?,
        (None, Name::Mtu) => mtu(&with_daemons()?, options)?,
        (None, Name::Faults) => faults(&with_daemons()?, options)?,
        (None, Name::Upgrade) => {
            rights::demand_root(packages::DEMO)?;
            signals::clean_on_interrupt();
            if let Some(directory) = &options.record {
                return upgrade::record(&options.from, directory).map(|()| ExitCode::SUCCESS);
            }
            upgrade::run(&options.from)?
        }
        (None, Name::Packages) => {
            rights::demand_root(packages::DEMO)?;
            signals::clean_on_interrupt();
            dist::soak::run(options.row.as_deref())?
        }
        (None, Name::Newest) => vec![newest::run()?],
        (None, Name::LifeCycle) => sequences::run_test(sequences::LIFE_CYCLE, options.seed, options.size)?,
        (None, Name::Breaks) => sequences::run_test(sequences::BREAKS, options.seed, options.size)?,
        (None, Name::Build) => cold_build::run(options.row.as_deref())?,
        (None, Name::Arm64) => emulated::run(options.row.as_deref())?,
        (None, Name::Fuzz) => {
            let seconds = (options.minutes * 60 * options.size).div_ceil(100);
            fuzz::run(options.row.as_deref(), seconds, options.seed)?
        }
        (None, Name::Model) => model::run(),
        (None, Name::Saving) => saving::run(&with_daemons()?, options.size)?,
        (None, _) => bail!("no part of the simulation is called {name}"),
    };
    let is_part = options.row.is_some() && matches!(options.name, Name::Packages | Name::Arm64 | Name::Fuzz);
    let held = if is_part {
        measurements.iter().all(Figure::holds)
    } else {
        record(&name, &options.json.clone().unwrap_or_else(|| result_path(&name)), options, measurements)?
    };
    Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Each row has a result of its own, because it may need another build of the release.
fn release(options: &Options) -> Result<ExitCode> {
    let rows = dist::acceptance::rows(options.row.as_deref())?;
    ensure!(
        options.json.is_none() || rows.len() == 1,
        "`soak release` writes one file for each row; give --json with --row"
    );
    rights::demand_root(&[packages::DEMO, packages::SITES].concat())?;
    signals::clean_on_interrupt();

    let mut held = true;
    for row in rows {
        println!("-- {row}");
        let name = format!("release-{row}");
        let path = options.json.clone().unwrap_or_else(|| result_path(&name));
        held &= record(&name, &path, options, dist::acceptance::run(row)?)?;
    }
    Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn result_path(name: &str) -> PathBuf {
    workspace().join(format!("docs/results/{name}.json"))
}

/// Writes a result, and returns whether everything held.
fn record(name: &str, path: &Path, options: &Options, measurements: Vec<Figure>) -> Result<bool> {
    let held = measurements.iter().all(Figure::holds);
    let (machine, seed, size_percent) = (Machine::here(), options.seed, options.size);
    let report = Report { name: name.to_owned(), machine, seed, size_percent, measurements, held };
    overlay_lab::record::write(path, &report)?;
    println!("{}, written to {}", if held { "all held" } else { "something did not hold" }, path.display());
    Ok(held)
}

/// Whether a result held, has this seed and size, and was measured on the current sources.
fn is_current(path: &Path, options: &Options) -> bool {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let report: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let Some(commit) = report["machine"]["commit"].as_str().filter(|commit| !commit.ends_with("-dirty")) else {
        return false;
    };
    let unchanged = Command::new("git")
        .current_dir(workspace())
        .args(["diff", "--quiet", commit, "--", "wire", "routing", "libs/dataplane", "libs/services", "libs/director"])
        .args(["config", "libs/forwarder", "libs/plumbing", "libs/http-routes", "tests/src/sim", "Cargo.lock"])
        .status()
        .is_ok_and(|status| status.success());
    unchanged && report["held"] == true && report["seed"] == options.seed && report["size_percent"] == options.size
}

fn with_daemons() -> Result<Binaries> {
    rights::demand_root(packages::DEMO)?;
    signals::clean_on_interrupt();
    println!("building overlayd and overlayctl (release)");
    Binaries::build(Profile::Release)
}

/// Two hosts with one container each.
fn cluster(binaries: &Binaries, encapsulation: &str, hosts: &[HostSpec]) -> Result<(Lab, Container, Container)> {
    let name = format!("soak{}", std::process::id());
    let lab = Lab::create(&name, Topology::Routed, hosts, binaries.clone())?;
    Cluster::new(hosts.len(), encapsulation).write(&lab)?;
    lab.start_daemons()?;
    let containers = (lab.add_container("h1", "c1")?, lab.add_container("h2", "c1")?);
    lab.wait_ready(Duration::from_secs(20))?;
    Ok((lab, containers.0, containers.1))
}

fn mtu(binaries: &Binaries, options: &Options) -> Result<Vec<Figure>> {
    let bytes = (1 << 30) * options.size / 100;
    let mut all = Vec::new();
    for encapsulation in ENCAPSULATIONS {
        for underlay in [1500, 1400] {
            let hosts = [HostSpec::named("h1"), HostSpec::named("h2").with_mtu(underlay)];
            let (_lab, from, to) = cluster(binaries, encapsulation, &hosts)?;
            for address in [IpAddr::V4(to.v4), IpAddr::V6(to.v6)] {
                let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
                let title = format!("{encapsulation}, underlay {underlay}, {family}");
                all.push(measured(format!("{title}: {bytes} bytes compared"), "Mbit/s", || {
                    let server = Server::start(to.view.namespace(), SocketAddr::new(address, 0))?;
                    let from = from.view.namespace();
                    let transfer = load::send(from, server.address(), Amount::Bytes(bytes), Content::Verified)?;
                    Ok(transfer.bits_per_second() / 1e6)
                }));
                all.push(measured(format!("{title}: pings of 1472 bytes without DF"), "answers", || {
                    // IPv6 is never fragmented on the way: the first packet is answered "too big" and teaches the sender.
                    if address.is_ipv6() {
                        ping(&from.view, "-c 1 -W 2 -s 1472 -M dont", &address.to_string())?;
                    }
                    let report = ping(&from.view, "-c 100 -i 0.01 -W 2 -s 1472 -M dont", &address.to_string())?;
                    ensure!(report.is_lossless(), "{}", report.text);
                    Ok(f64::from(report.received))
                }));
            }
        }
    }
    Ok(all)
}

fn faults(binaries: &Binaries, options: &Options) -> Result<Vec<Figure>> {
    let bytes = (64 << 20) * options.size / 100;
    let mut all = Vec::new();
    let wires = [
        ("delay 10 ms", WireSpec { delay_ms: 10.0, ..WireSpec::default() }),
        ("reorder 5 %", WireSpec { delay_ms: 1.0, reorder_percent: 5.0, ..WireSpec::default() }),
        ("corrupt 0.5 %", WireSpec { corrupt_percent: 0.5, ..WireSpec::default() }),
        ("lose 1 %, repeat 1 %", WireSpec { loss_percent: 1.0, duplicate_percent: 1.0, ..WireSpec::default() }),
    ];
    for encapsulation in ENCAPSULATIONS {
        for (title, wire) in &wires {
            let wire = WireSpec { seed: options.seed, ..wire.clone() };
            let hosts = [HostSpec::named("h1").with_wire(wire), HostSpec::named("h2")];
            let (_lab, from, to) = cluster(binaries, encapsulation, &hosts)?;
            all.push(measured(format!("{encapsulation}, {title}: {bytes} bytes compared"), "Mbit/s", || {
                let server = Server::start(to.view.namespace(), SocketAddr::new(to.v4.into(), 0))?;
                let from = from.view.namespace();
                let transfer = load::send(from, server.address(), Amount::Bytes(bytes), Content::Verified)?;
                Ok(transfer.bits_per_second() / 1e6)
            }));
        }
    }
    Ok(all)
}
