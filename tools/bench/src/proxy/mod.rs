//! The processor time that each HTTP proxy takes for a request, and its memory.
//!
//! Each proxy has the first processor to itself, and the load and the backend share the second. All three run in the namespace of our
//! proxy, so no packet crosses the overlay. The proxies are measured in turns, and ratios are taken within each turn.

mod rivals;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::machine::Machine;
use overlay_lab::statistics::median;
use overlay_lab::table::Table;
use overlay_lab::{packages, record, rights, signals};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Cluster, HostSpec, Lab, Profile, Topology, run_in, wait_for};
use serde::Serialize;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ExitCode, Stdio};

use super::Options;
use super::idle::resident_mib;
use super::placement::{FAR, NEAR};

const OURS: &str = "overlay-proxy";
/// Ours again, with [`MANY_SITES`] sites.
const CROWDED: &str = "overlay-proxy, 5,000 sites";
const MANY_SITES: usize = 5000;
/// Each case's name, whether it uses TLS, and the options of h2load. All keep 32 requests under way.
const CASES: [(&str, bool, &str); 3] =
    [("HTTP/1.1", false, "--h1 -c32"), ("TLS", true, "--h1 -c32"), ("HTTP/2", true, "-c4 -m8")];
/// The most that ours may take, relative to another.
const TARGETS: [(&str, f64); 3] = [("nginx", 1.2), ("envoy", 0.5), ("traefik", 0.4)];
/// The headers of a browser's request.
const HEADERS: [&str; 5] = [
    "user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "accept: application/json",
    "accept-language: en-US,en;q=0.5",
    "accept-encoding: gzip",
    "cookie: session=5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a",
];
/// The processor time of a proxy in one measurement, in microseconds.
const TURN_US: f64 = 400_000.0;

struct Contender {
    name: &'static str,
    pid: i32,
    view: View,
    /// The name that its clients ask for.
    site: String,
    ports: [u16; 2],
    idle_mib: f64,
    /// The microseconds per request of each case, in each turn.
    turns: [Vec<f64>; 3],
}

#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    /// The medians for HTTP/1.1, TLS and HTTP/2.
    us_per_request: [f64; 3],
    idle_mib: f64,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    turns: u32,
    rows: Vec<Row>,
    figures: Vec<Figure>,
    held: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    rights::demand_root(&[packages::DEMO, packages::SITES, packages::PROXY_BENCH].concat())?;
    signals::clean_on_interrupt();
    println!("building the programs (release)");
    let name = format!("bp{}", std::process::id());
    let lab = Lab::create(&name, Topology::Routed, &HostSpec::numbered(2), Binaries::build(Profile::Release)?)?;
    Cluster::new(2, "wireguard").write(&lab)?;
    lab.start_daemons()?;
    lab.wait_ready(MAX_WAIT)?;
    let directory = tempfile::tempdir()?;
    let (ours, backend) = start_ours(&lab, ("h1", OURS), 1, directory.path())?;
    let mut all = vec![ours, start_ours(&lab, ("h2", CROWDED), MANY_SITES, directory.path())?.0];
    let [certificate, key] = ["crt", "key"]
        .map(|kind| fs::read_to_string(lab.certificates("h1")?.join(format!("site.{kind}"))).context(kind));
    let (certificate, key) = (certificate?, key?);
    for (kind, text) in [("crt", &certificate), ("key", &key), ("pem", &format!("{certificate}{key}"))] {
        fs::write(directory.path().join(format!("site.{kind}")), text)?;
    }
    let is_wanted = |name: &&str| options.peers.is_empty() || options.peers.iter().any(|it| it == name);
    for (name, port) in rivals::NAMES.into_iter().filter(is_wanted).zip((9100..).step_by(2)) {
        let (view, site, ports) = (all[0].view.clone(), all[0].site.clone(), [port, port + 1]);
        let command = rivals::command(name, rivals::Setup { directory: directory.path(), ports, backend })?;
        let pid = spawn(&view, (name, &command), NEAR, directory.path())?;
        let started = Contender::new(name, pid, view, site, ports);
        all.push(
            started.with_context(|| {
                fs::read_to_string(directory.path().join(format!("{name}.log"))).unwrap_or_default()
            })?,
        );
    }
    let turns = if options.quick { 2 } else { options.rounds * 5 };
    for (case, (name, ..)) in CASES.iter().enumerate() {
        let counts = all.iter().map(|it| Ok((TURN_US / it.load(case, 2000)?) as u32)).collect::<Result<Vec<_>>>()?;
        println!("{name}, {turns} turns");
        for _ in 0..turns {
            for (contender, count) in all.iter_mut().zip(&counts) {
                let us = contender.load(case, *count.max(&1000))?;
                contender.turns[case].push(us);
            }
        }
    }
    let figures = judge(&all);
    let row = |it: &Contender| Row {
        name: it.name,
        us_per_request: it.turns.each_ref().map(|it| median(it)),
        idle_mib: it.idle_mib,
    };
    let (rows, held) = (all.iter().map(row).collect(), figures.iter().all(Figure::holds));
    let report = Report { machine: Machine::here(), turns, rows, figures, held };
    println!("\n{report}");
    if let Some(path) = &options.json {
        record::write(path, &report)?;
    }
    Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Starts a program on one processor. It ends with the lab.
fn spawn(view: &View, (name, argv): (&str, &[String]), processor: usize, directory: &Path) -> Result<i32> {
    let (log, processor) = (fs::File::create(directory.join(format!("{name}.log")))?, processor.to_string());
    let argv: Vec<&str> = ["taskset", "-c", &processor].into_iter().chain(argv.iter().map(String::as_str)).collect();
    let mut command = netns::command(view, &argv)?;
    command.current_dir(directory).envs(["HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"].map(|key| (key, directory)));
    let mut child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    let pid = child.id().cast_signed();
    std::thread::spawn(move || child.wait());
    Ok(pid)
}

/// Starts a proxy with so many sites on a host, and a backend beside it whose answers have 1 KiB.
fn start_ours(
    lab: &Lab,
    (host, name): (&str, &'static str),
    sites: usize,
    directory: &Path,
) -> Result<(Contender, SocketAddr)> {
    let site = format!("{host}-0.test");
    lab.ctl_ok(host, &["proxy", "add", host, "--hosts", host])?;
    lab.add_certificate(host, "site", &site)?;
    let proxy = lab.start_proxy(host, &["--threads", "1"])?;
    let backend = SocketAddr::from((lab.container(&format!("{host}proxy"))?.v4, 9000));
    let server = format!("server {{ listen {backend} backlog=4096; return 200 '{}'; }}", "x".repeat(1024));
    spawn(&proxy.view, (host, &rivals::nginx(directory, host, &server)?), FAR, directory)?;
    lab.ctl_ok(host, &["instance", "add", host, &backend.to_string()])?;
    let table = |n| {
        format!(
            "[site.'{host}-{n}.test']\nproxies = '{host}'\nhttp = 'serve'\nrule = [{{ path = '/api', to = '{host}' }}]\n"
        )
    };
    let file = directory.join("sites.toml");
    fs::write(&file, (0..sites).map(table).collect::<String>())?;
    lab.ctl_ok(host, &["site", "apply", &file.display().to_string()])?;
    let pid = *proxy.pids().first().with_context(|| proxy.logged())?;
    run_in(&proxy.view, &["taskset", "-a", "-p", "-c", &NEAR.to_string(), &pid.to_string()])?;
    Ok((Contender::new(name, pid, proxy.view, site, [80, 443])?, backend))
}

impl Contender {
    /// Waits until it answers.
    fn new(name: &'static str, pid: i32, view: View, site: String, ports: [u16; 2]) -> Result<Self> {
        let new = Self { name, pid, view, site, ports, idle_mib: 0.0, turns: Default::default() };
        wait_for(&format!("{name} to answer"), MAX_WAIT, || new.load(2, 4).ok())?;
        Ok(Self { idle_mib: resident_mib(&[pid]).context("it has ended")?, ..new })
    }

    /// The processor time of all its threads so far, in microseconds. `/proc` has only hundredths of a second.
    fn spent_us(&self) -> Result<f64> {
        let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
        // SAFETY: each call writes one value to a valid place.
        let is_read = unsafe {
            libc::clock_getcpuclockid(self.pid, &raw mut clock) == 0 && libc::clock_gettime(clock, &raw mut time) == 0
        };
        ensure!(is_read, "{} has ended", self.name);
        Ok(time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3)
    }

    /// Sends so many requests, and returns the microseconds that it took for each.
    fn load(&self, case: usize, count: u32) -> Result<f64> {
        let (_, is_secure, options) = CASES[case];
        let (scheme, port) = (if is_secure { "https" } else { "http" }, self.ports[usize::from(is_secure)]);
        let line = format!(
            "taskset -c {FAR} h2load -n{count} --tls13-ciphers=TLS_AES_128_GCM_SHA256 --groups=X25519:P-256 {options} \
             --connect-to=127.0.0.1:{port} {scheme}://{}/api/items",
            self.site
        );
        let argv: Vec<&str> = line.split_whitespace().chain(HEADERS.iter().flat_map(|it| ["-H", it])).collect();
        let before = self.spent_us()?;
        let said = run_in(&self.view, &argv)?;
        let spent = self.spent_us()? - before;
        let is_right = said.contains(&format!("status codes: {count} 2xx"))
            && said.contains("protocol: h2") != options.contains("--h1");
        ensure!(is_right, "{} has not answered as it should:\n{said}", self.name);
        Ok(spent / f64::from(count))
    }
}

fn judge(all: &[Contender]) -> Vec<Figure> {
    let (ours, crowded, mut figures) = (&all[0], &all[1], Vec::new());
    let ratios = |one: &Contender, other: &Contender, case: usize| {
        one.turns[case].iter().zip(&other.turns[case]).map(|(a, b)| a / b).collect::<Vec<_>>()
    };
    for other in &all[2..] {
        let bound = TARGETS.iter().find(|(name, _)| *name == other.name).map_or(Bound::None, |it| Bound::AtMost(it.1));
        let figure = |(case, (name, ..)): (usize, &(&str, bool, &str))| {
            Figure::rate(format!("{name}, against {}", other.name), median(&ratios(ours, other, case)), "times", bound)
        };
        figures.extend(CASES.iter().enumerate().map(figure));
        if other.name == "envoy" {
            figures.push(Figure::rate(
                "idle memory, against envoy",
                ours.idle_mib / other.idle_mib,
                "times",
                Bound::AtMost(0.25),
            ));
        }
    }
    let slower: Vec<f64> = (0..CASES.len()).flat_map(|case| ratios(crowded, ours, case)).collect();
    figures.push(Figure::rate("5,000 sites, against one", median(&slower), "times", Bound::AtMost(1.1)));
    let memory = resident_mib(&[crowded.pid]).unwrap_or(f64::NAN).max(crowded.idle_mib);
    figures.push(Figure::rate("memory with 5,000 sites", memory, "MiB", Bound::AtMost(50.0)));
    figures
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut table = Table::new(&["µs per request", CASES[0].0, CASES[1].0, CASES[2].0, "idle MiB"]);
        for row in &self.rows {
            let [plain, tls, http2] = row.us_per_request.map(|us| format!("{us:.1}"));
            table.row([row.name.to_owned(), plain, tls, http2, format!("{:.0}", row.idle_mib)]);
        }
        write!(f, "{table}")?;
        self.figures.iter().try_for_each(|figure| write!(f, "\n{figure}"))
    }
}
