//! Measures whether the cost of a packet stays flat as peers, routes, rules and flows grow.
//!
//! Each size of a dimension has its own pair of hosts, and all pairs run at the same time. They are measured in turns,
//! the smallest right next to the largest, so that a change in the machine's speed affects both.

mod cost;
mod dimension;
mod report;
mod stages;
mod traffic;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_lab::{packages, record, rights, signals};
use overlay_netns_harness::{Binaries, HostSpec, Identity, Lab, Profile, Topology, ping, wait_for};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::Options;
use cost::{CpuTime, per_packet};
use dimension::KEY_FILE;
use report::{Curve, Report, Turns};
use traffic::Traffic;

pub(super) use dimension::Dimension;
#[cfg(test)]
pub(crate) use report::gaps;

/// How long one size is measured at a time.
const TURN: Duration = Duration::from_millis(500);
/// Flows are refreshed well within the 120 s for which the daemons keep them.
const REFRESH_EVERY: Duration = Duration::from_secs(100);
/// The largest size of the short form, which has two of each dimension.
const QUICK: u32 = 10_000;
/// How long daemons may take to be ready.
const READY: Duration = Duration::from_secs(60);
/// The part of the datagrams that must arrive for a turn to count, and how often one is tried.
const MIN_ARRIVED: f64 = 0.98;
const TRIES: u32 = 5;
/// The daemons are idle when together they use at most this share of one processor for this long.
const IDLE: (f64, Duration) = (0.1, Duration::from_secs(1));

/// Two hosts configured with one size of a dimension.
struct Site {
    size: u32,
    lab: Lab,
    traffic: Traffic,
    turns: Turns,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    rights::demand_root(packages::DEMO)?;
    signals::clean_on_interrupt();
    println!("building overlayd and overlayctl (release)");
    let binaries = Binaries::build(Profile::Release)?;
    let turns = if options.quick { 3 } else { options.rounds * options.seconds * 2 };
    let stages = if options.quick || options.dimension.is_some() { Vec::new() } else { stages::measure()? };
    let mut curves = Vec::new();
    for dimension in options.dimension.map_or(Dimension::ALL.to_vec(), |only| vec![only]) {
        let mut sizes = dimension.sizes().to_vec();
        if options.quick {
            sizes.retain(|size| *size <= QUICK);
            sizes.drain(1..sizes.len() - 1);
        }
        curves.push(measure(dimension, &sizes, turns, &binaries)?);
    }
    let report = Report::new(turns, curves, stages);
    println!("\n{report}");
    if let Some(path) = &options.json {
        record::write(path, &report)?;
    }
    Ok(if report.holds() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure(dimension: Dimension, sizes: &[u32], turns: u32, binaries: &Binaries) -> Result<Curve> {
    let name = dimension.name();
    let mut sites = Vec::new();
    for size in sizes.iter().copied() {
        let site = Site::build(dimension, size, binaries).with_context(|| format!("{size} {name}"))?;
        println!("{size} {name}: ready after {:.1} s", site.turns.ready_after_s);
        sites.push(site);
    }
    wait_until_idle(&sites)?;

    println!("opening the flows");
    let mut refreshed_at = Instant::now();
    sites.iter_mut().try_for_each(|site| site.traffic.open())?;
    for turn in 0..turns {
        // All sites together, so that a whole turn follows however long this takes. A million flows take 40 s.
        if refreshed_at.elapsed() > REFRESH_EVERY {
            println!("refreshing the flows");
            refreshed_at = Instant::now();
            sites.iter_mut().try_for_each(|site| site.traffic.refresh())?;
        }

        // Smallest, largest, then those between; the next time backwards.
        let mut order: Vec<usize> = [0, sites.len() - 1].into_iter().chain(1..sites.len() - 1).collect();
        if turn % 2 == 1 {
            order.reverse();
        }
        for index in order {
            let site = &mut sites[index];
            site.turn().with_context(|| format!("{} {name}", site.size))?;
        }
    }
    if dimension == Dimension::Flows {
        sites.iter().try_for_each(Site::check_flows)?;
    }
    let measured: Vec<(u32, Turns)> = sites.into_iter().map(|site| (site.size, site.turns)).collect();
    let curve = Curve::new(dimension, &measured);
    println!("{curve}");
    Ok(curve)
}

/// Waits until all daemons have finished applying their configuration.
fn wait_until_idle(sites: &[Site]) -> Result<()> {
    let cpu_time = || -> Result<f64> { sites.iter().map(|site| Ok(site.cpu_time()?.all)).sum() };
    let (share, time) = IDLE;
    let (mut since, mut before) = (Instant::now(), cpu_time()?);
    wait_for("the daemons to settle", READY, || {
        if since.elapsed() < time {
            return None;
        }
        let (now, after) = (Instant::now(), cpu_time().ok()?);
        let used = (after - before) / (now - since).as_nanos() as f64;
        (since, before) = (now, after);
        (used < share).then_some(())
    })?;
    Ok(())
}

impl Site {
    fn build(dimension: Dimension, size: u32, binaries: &Binaries) -> Result<Site> {
        let tag = format!("s{}{}{size}", std::process::id(), &dimension.name()[..2]);
        let lab = Lab::create(&tag, Topology::Direct, &HostSpec::numbered(2), binaries.clone())?;
        dimension.cluster(size).write(&lab)?;
        for host in lab.hosts() {
            // A WireGuard key is 32 random bytes in the same form.
            Identity::generate().write(&host.path(KEY_FILE))?;
        }
        let start = Instant::now();
        lab.start_daemons()?;
        lab.wait_ready(READY)?;
        let (from, to) = (lab.add_container("h1", "c")?, lab.add_container("h2", "c")?);
        wait_for("a ping between the containers", READY, || {
            ping(&from.view, "-c 1 -W 0.2", &to.v4.to_string()).ok()?.is_lossless().then_some(())
        })?;
        let turns = Turns { ready_after_s: start.elapsed().as_secs_f64(), ..Turns::default() };
        let traffic = Traffic::new(&from, &to, dimension.flows(size))?;
        Ok(Site { size, lab, traffic, turns })
    }

    fn cpu_time(&self) -> Result<CpuTime> {
        Ok(CpuTime::of(self.lab.daemon_pid("h1")?)? + CpuTime::of(self.lab.daemon_pid("h2")?)?)
    }

    /// Checks that both tables still hold the opened flows.
    fn check_flows(&self) -> Result<()> {
        for host in ["h1", "h2"] {
            let status = self.lab.ctl_json(host, &["status"])?;
            let found = status["flows"]["count"].as_u64().context("the status counts flows")?;
            ensure!(found >= u64::from(self.size) / 100 * 95, "{host} tracks {found} flows and not {}", self.size);
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<()> {
        for _ in 0..TRIES {
            let before = self.cpu_time()?;
            let (sent, arrived) = self.traffic.run(TURN)?;
            let cost = per_packet(before, self.cpu_time()?, arrived);
            if arrived as f64 >= sent as f64 * MIN_ARRIVED {
                let turns = &mut self.turns;
                (turns.sent, turns.arrived) = (turns.sent + sent, turns.arrived + arrived);
                turns.ns.push(cost.all);
                turns.workers_ns.push(cost.workers);
                return Ok(());
            }
            self.turns.taken_again += 1;
            println!("{}, again: of {sent} datagrams only {arrived} arrived", self.size);
        }
        bail!("more than a few datagrams are lost each time");
    }
}
