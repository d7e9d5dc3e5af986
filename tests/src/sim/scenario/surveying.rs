//! `exposure` in a large cluster: what it costs, and whether it agrees with the filters of all hosts.
//!
//! For each host there are ten rules and five sites. Every tenth container has a published port, and every fifth host a device.
//! The times are real ones, so they differ from run to run.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{EntryPointKind, ExposureReport, PortProtocol, PublishedPort};
use overlay_dataplane::FlowTuple;
use overlay_dataplane::service::ServiceTable;
use overlay_director::exposure::{self, ExposureContext, ExposureReports, HostExposure, KernelPorts, ReviewedChange};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;
use overlay_wire::gossip::sites::SitesEntryKind;
use overlay_wire::packet::protocol::TCP;
use serde_json::json;

use super::Request;
use crate::exposure::{carries, leads_to};
use crate::sim::cast;
use crate::sim::http_cluster::{HttpCluster, definition};
use crate::sim::outcome::{Outcome, Row};
use crate::sim::pods::with_engine;
use crate::sim::violation::Violation;
use crate::sim::world::{Members, Settings, Start, World};
use crate::snapshot::peak_resident_kib;

const RULES_PER_HOST: usize = 10;
const SITES_PER_HOST: usize = 5;
/// The numbers of addresses in a host's subnet. The first container comes after the block of the sites' instances.
const FIRST_CONTAINER: usize = 64;
const DEVICE: u8 = 240;
/// The ports that are compared. Rules name all but the first.
const PORTS: [u16; 4] = [80, 22, 5000, 5004];
const SETTLING: Duration = Duration::from_secs(20);
/// Each time is the shortest of this many.
const REPEATS: usize = 3;

/// The numbers of hosts, and of containers on each.
#[derive(Clone, Copy)]
struct Size {
    hosts: usize,
    containers: usize,
}

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let size = Size { hosts: request.nodes, containers: request.runs(50).min(usize::from(DEVICE) - FIRST_CONTAINER) };
    let tenth = Size { containers: size.containers.div_ceil(10), ..size };
    let mut cluster =
        HttpCluster::start(Settings { members: Members::WithAuthors, ..request.settings(Start::Introduced, 0) })?;
    define(&mut cluster, size)?;

    start_containers(&mut cluster.world, tenth)?;
    let (_, tenth_seconds) = list(&cluster.world, tenth);
    start_containers(&mut cluster.world, size)?;
    let world = &cluster.world;

    let (all, seconds) = list(world, size);
    let (scene, reports) = (scene(world, 0), read_reports(&report_texts(world, size).0));
    let source = size.container(size.hosts - 1, 0);
    let (_, reach_seconds) = timed(|| exposure::reach(&scene, &reports, &[source]));

    let without_rules = ReviewedChange::OwnPolicy(Arc::default());
    let (change, change_seconds) = timed(|| exposure::assess(&scene, &reports, &without_rules, None));
    let memory_mib = memory_mib(|| {
        let reports = reports.clone();
        (exposure::list(&scene, &reports), exposure::assess(&scene, &reports, &without_rules, None))
    });

    let count = |kind| all.ways.iter().filter(|way| way.kind == kind).count();
    let missing = size.hosts * (SITES_PER_HOST + size.containers.div_ceil(10)) + 1;
    let missing = missing.abs_diff(count(EntryPointKind::Site) + count(EntryPointKind::Port));
    let comparison = compare(world, size, &scene, &reports);
    let rows = vec![
        Row::shown("containers", (size.hosts * size.containers) as f64, ""),
        Row::shown("ways", all.ways.len() as f64, ""),
        Row::limited("sites and ports without a row", missing as f64, "", 0.0),
        Row::shown("flows that the filters pass", comparison.passed as f64, ""),
        Row::shown("flows that the filters refuse", comparison.refused as f64, ""),
        Row::limited("flows that are listed otherwise", comparison.wrong as f64, "", 0.0),
        Row::shown("ways that open without the rules", change.opened.len() as f64, ""),
        Row::shown("ways that close without the rules", change.closed.len() as f64, ""),
        Row::limited("time for all ways", seconds, "s", 2.0),
        Row::limited("time against a tenth of the containers", seconds / tenth_seconds, "times", 12.0),
        Row::limited("time for one source", reach_seconds, "s", 2.0),
        Row::limited("time for a change of all rules", change_seconds, "s", 2.0),
        Row::limited("memory", memory_mib, "MiB", 200.0),
    ];
    Ok(request.outcome("exposure", world, rows))
}

impl Size {
    fn container(self, host: usize, number: usize) -> IpAddr {
        cast::container(host, (FIRST_CONTAINER + number) as u8)
    }

    fn devices(self) -> impl Iterator<Item = usize> {
        (0..self.hosts).step_by(5)
    }

    /// The label of a container, which it shares with some on other hosts.
    fn app(self, host: usize, number: usize) -> String {
        format!("a{}", (number * self.hosts + host) % (self.hosts * RULES_PER_HOST))
    }
}

fn container_name(host: usize, number: usize) -> String {
    format!("c{host}-{number}")
}

/// Writes the rules, the devices and the sites.
fn define(cluster: &mut HttpCluster, size: Size) -> Result<(), Box<Violation>> {
    let devices: Vec<usize> = size.devices().collect();
    let rule = |at: usize| match at % 4 {
        0 => format!("deny tcp/{} from any to app=a{at}\n", 5000 + at % 50),
        1 => format!("allow tcp/443 from app=a{at} to domain:api{at}.example.com\n"),
        2 => format!("deny tcp from 203.0.{}.{} to app=a{at}\n", at / 256, at % 256),
        _ => format!("allow tcp/22 from device:d{} to app=a{at}\n", devices[at / 4 % devices.len()]),
    };
    let rules: String = (0..size.hosts * RULES_PER_HOST).map(rule).collect();

    let policy = Arc::new(format!("{rules}default members").parse().expect("the rules are valid"));
    for host in 0..size.hosts {
        cluster.world.configure(host, |config| {
            config.policy = Arc::clone(&policy);
            config.openings.devices.insert(cast::container(host, DEVICE), format!("d{host}"));
        })?;
    }

    cluster.world.configure(0, |config| {
        for host in size.devices() {
            let device = DeviceSpec {
                host: cast::identity(host).host_id(),
                public_key: [100 + (host / 5) as u8; 32],
                addresses: vec![cast::container(host, DEVICE)],
                networks: BTreeSet::from_iter((host % 10 == 5).then(|| "default".to_owned())),
                expires_unix: None,
            };
            config.define(DefinitionId::new(DefinitionKind::DEVICE, format!("d{host}")), Some(&device));
        }
    })?;

    let site = |at: usize| {
        let mut keys = json!({ "to": "blue", "hosts": "all" });
        match at % 3 {
            0 => keys["private"] = true.into(),
            1 => keys["sources"] = json!([format!("198.51.100.{}/32", at % 256)]),
            _ => {}
        }
        definition(SitesEntryKind::Site, &format!("site{at}.test"), &keys)
    };
    cluster.define(0, (0..size.hosts * SITES_PER_HOST).map(site).collect(), None)
}

fn start_containers(world: &mut World, size: Size) -> Result<(), Box<Violation>> {
    for host in 0..size.hosts {
        let numbers = 0..size.containers;
        let labels = |number| Arc::new([("app".to_owned(), size.app(host, number))].into());
        let known = numbers.clone().map(|number| (size.container(host, number), labels(number))).collect();
        world.configure(host, |config| config.containers.known = known)?;

        let names = numbers.map(|number| (container_name(host, number), vec![size.container(host, number)])).collect();
        with_engine(world, host, |gossip, now| gossip.publish_names(names, now))?;
    }
    world.run_for(SETTLING)
}

fn scene(world: &World, host: usize) -> ExposureContext {
    let node = &world.nodes[host];
    let parts = node.http.as_ref().zip(node.config.as_ref());
    parts.and_then(|(http, config)| http.scene(config, world.unix_ms(host))).expect("every daemon runs")
}

/// The JSON of each host's report, and the time of the slowest host.
fn report_texts(world: &World, size: Size) -> (BTreeMap<String, String>, f64) {
    let mut texts = BTreeMap::new();
    let mut slowest = 0.0f64;
    for host in 0..size.hosts {
        let port = |number| PublishedPort {
            owner: "docker".to_owned(),
            host_ip: None,
            host_port: 8000 + number as u16,
            protocol: PortProtocol::Tcp,
            target: SocketAddr::new(size.container(host, number), 80),
            endpoint: None,
        };
        let kernel =
            KernelPorts { published: (0..size.containers).step_by(10).map(port).collect(), ..Default::default() };

        let scene = scene(world, host);
        let (report, seconds) = timed(|| HostExposure::new(&scene, kernel.clone(), &ServiceTable::default()));
        texts.insert(cast::own_host(host).name, serde_json::to_string(&report).expect("a report is JSON"));
        slowest = slowest.max(seconds);
    }
    (texts, slowest)
}

fn read_reports(texts: &BTreeMap<String, String>) -> ExposureReports {
    let mut reports = ExposureReports::default();
    for (host, text) in texts {
        reports.insert(host.clone(), serde_json::from_str(text).map_err(|error| error.to_string()));
    }
    reports
}

/// All ways, and the time for them. The first host makes its own report, and then the others make theirs side by side.
fn list(world: &World, size: Size) -> (ExposureReport, f64) {
    let (texts, report_seconds) = report_texts(world, size);
    let scene = scene(world, 0);
    let (all, seconds) = timed(|| exposure::list(&scene, &read_reports(&texts)));
    (all, 2.0 * report_seconds + seconds)
}

fn timed<T>(work: impl Fn() -> T) -> (T, f64) {
    let once = |_| {
        let start = Instant::now();
        (work(), start.elapsed().as_secs_f64())
    };
    (0..REPEATS).map(once).min_by(|one, other| one.1.total_cmp(&other.1)).expect("it has run")
}

/// The peak of the memory that some work takes. A new thread has a heap of its own, so it reuses nothing that the simulator has freed.
fn memory_mib<T: Send>(work: impl FnOnce() -> T + Send) -> f64 {
    let peak_mib = || peak_resident_kib(std::process::id().cast_signed()).unwrap_or(0) as f64 / 1024.0;

    // Writing 5 sets the peak back to the present size (proc(5)).
    let _ = fs::write("/proc/self/clear_refs", "5");
    let before_mib = peak_mib();
    std::thread::scope(|scope| {
        let measured = scope.spawn(|| (work(), peak_mib() - before_mib));
        measured.join().expect("the work does not panic").1
    })
}

#[derive(Default)]
struct Comparison {
    passed: usize,
    refused: usize,
    wrong: usize,
}

/// Compares the first host's lists for some sources with the filters of the hosts at both ends of each flow.
fn compare(world: &World, size: Size, scene: &ExposureContext, reports: &ExposureReports) -> Comparison {
    let machines: Vec<_> = world.directors().map(|(_, _, machine)| machine).collect();
    let devices = size.devices().take(2).map(|host| (host, cast::container(host, DEVICE)));
    let containers = [0, size.hosts - 1].map(|host| (host, size.container(host, 0)));
    let mut comparison = Comparison::default();

    for (near, src) in devices.chain(containers) {
        let ways = exposure::reach(scene, reports, &[src]).ways;
        for (far, number) in (0..size.hosts).flat_map(|host| (0..size.containers).map(move |number| (host, number))) {
            let (dst, name) = (size.container(far, number), container_name(far, number));
            // The simulator gives a host no names of its own containers.
            let names = [&name, &dst.to_string(), "net:default"];
            let rows = ways.iter().filter(|way| way.kind == EntryPointKind::Direct && leads_to(way, &names));
            let rows: Vec<_> = rows.collect();

            for dst_port in PORTS.into_iter().filter(|_| src != dst) {
                let tuple = FlowTuple { src, dst, protocol: TCP, src_port: 40_000, dst_port };
                let passes =
                    [near, far].iter().all(|host| machines[*host].snapshot.tables.decide_again(&tuple).allows());
                comparison.passed += usize::from(passes);
                comparison.refused += usize::from(!passes);
                comparison.wrong += usize::from(passes != rows.iter().any(|way| carries(way, dst_port)));
            }
        }
    }
    comparison
}
