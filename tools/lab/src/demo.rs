//! The demonstration: three hosts with two containers each, once per encapsulation, and two containers of a real engine
//! where one is installed. It can end with a request through a site. When everything works, its output fits a terminal of 80 by 24 characters.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use overlay_lab::rights::Rights;
use overlay_lab::signals;
use overlay_lab::statistics::median;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{
    Binaries, Cluster, Container, HostSpec, Lab, Profile, Topology, is_from_release, lab_command, ping, wait_for,
};
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::{Duration, Instant};

mod engine;
mod simulation;
mod site;

/// The programs that every demonstration runs.
const PROGRAMS: [&str; 5] = ["overlayd", "overlayctl", "overlay-cni", "overlay-docker", "overlay-lab"];
const ENCAPSULATIONS: [&str; 3] = ["wireguard", "gre", "ipip"];
/// A port every container may reach.
const OPEN_PORT: u16 = 5001;
/// A port the policy rejects.
const CLOSED_PORT: u16 = 5002;
const RULE: &str = "reject tcp/5002 from any to any name demo-closed-port";
/// A subnet behind h1 that is announced while the cluster runs.
const ANNOUNCED: &str = "192.168.7.0/24";
/// The containers that talk, by their place among the six. Each pair spans two hosts.
const PAIRS: [(usize, usize); 3] = [(0, 2), (3, 4), (5, 1)];

const INTRODUCTION: &str = "
Three hosts with two containers each start once per encapsulation. One host
announces a new route, containers talk across hosts over IPv4 and IPv6, and
a rule closes one port.
";
const ROOTLESS: &str = "This ran in a user namespace. Docker, podman and the fast path need real root.";
const WITHOUT_SITE: &str = "`cargo lab demo --site` also builds the HTTP proxy, and calls a site.";
const UNOPTIMISED: &str = "\
These rates come from an unoptimised build. The installed programs are many
times faster; `cargo lab demo --release` builds and measures those.";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Only this encapsulation.
    #[arg(long, value_parser = ENCAPSULATIONS)]
    encapsulation: Option<String>,
    /// Length of each TCP measurement in seconds.
    #[arg(long, default_value = "0.5", value_parser = parse_seconds)]
    seconds: Duration,
    /// Run the optimised programs, which take several minutes longer to build.
    #[arg(long)]
    release: bool,
    /// Also build the HTTP proxy, and send a request through a site. The lab of a release always does.
    #[arg(long)]
    site: bool,
}

fn parse_seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let profile = if options.release { Profile::Release } else { Profile::Dev };
    let rights = match signals::interruptibly(Rights::find)? {
        Ok(rights) => rights,
        // A release has no simulator.
        Err(obstacle) if is_from_release() => return Err(obstacle.into()),
        Err(obstacle) => return signals::interruptibly(|| simulation::show(&obstacle, profile)),
    };
    let has_site = options.site || Binaries::ready().is_some();
    let programs: Vec<&str> = PROGRAMS.into_iter().chain(has_site.then_some("overlay-proxy")).collect();
    let binaries = crate::manage::build(profile, &programs)?;
    rights.take()?;
    signals::clean_on_interrupt();

    let start = Instant::now();
    println!("{INTRODUCTION}");
    print_row(["over", "ready in", "new route", "pings", "round trip", "TCP", "closed port"].map(str::to_owned));
    let mut closing = None;
    for over in ENCAPSULATIONS.into_iter().filter(|over| options.encapsulation.as_deref().is_none_or(|it| it == *over))
    {
        let lab = Lab::create(
            &format!("demo{}", std::process::id()),
            Topology::Routed,
            &HostSpec::numbered(3),
            binaries.clone(),
        )?;
        let shown = show(&lab, over, options.seconds).and_then(|()| {
            let engine = || if rights.are_full() { engine::show(&lab) } else { Ok(vec![ROOTLESS.to_owned()]) };
            let site = || if has_site { site::show(&lab) } else { Ok(WITHOUT_SITE.to_owned()) };
            let once = || anyhow::Ok([engine()?, vec![site()?]].concat());
            closing = Some(closing.take().map_or_else(once, Ok)?);
            Ok(())
        });
        if shown.is_err() {
            lab.print_logs();
        }
        shown.with_context(|| format!("the cluster over {over} did not work; the ends of its logs are above"))?;
    }
    println!();
    closing.into_iter().flatten().for_each(|line| println!("{line}"));
    if !options.release && !is_from_release() {
        println!("{UNOPTIMISED}");
    }
    println!("\nEverything worked, in {:.0} s, and the clusters are removed.", start.elapsed().as_secs_f64());
    println!("Next, start one that stays:\n\n    {} up --page", lab_command());
    Ok(ExitCode::SUCCESS)
}

/// Rows appear one by one, so the columns have fixed widths.
fn print_row([over, ready, route, pings, round_trip, rate, closed]: [String; 7]) {
    println!("  {over:<11}{ready:<10}{route:<11}{pings:<7}{round_trip:<12}{rate:<14}{closed}");
}

/// Starts a cluster, tries it, and prints its row. The round trip and the rate are the medians of all pairs and both families.
fn show(lab: &Lab, over: &str, stream_time: Duration) -> Result<()> {
    let start = Instant::now();
    let mut cluster = Cluster::new(3, over);
    cluster.rules = vec![RULE.to_owned()];
    cluster.allow.push(ANNOUNCED.to_owned());
    cluster.write(lab)?;
    lab.start_daemons()?;
    let mut containers = Vec::new();
    for host in lab.hosts() {
        for name in ["c1", "c2"] {
            containers.push(lab.add_container(host.name(), name)?);
        }
    }
    lab.wait_ready(MAX_WAIT)?;
    let ready = start.elapsed();
    announce(lab)?;
    let (mut sent, mut received, mut round_trips, mut rates) = (0, 0, Vec::new(), Vec::new());
    for (from, to) in PAIRS.map(|(from, to)| (&containers[from], &containers[to])) {
        for address in [IpAddr::V4(to.v4), IpAddr::V6(to.v6)] {
            let report = ping(&from.view, "-c 5 -i 0.05", &address.to_string())?;
            ensure!(report.is_lossless(), "{} had {} of 5 answers from {address}", from.name, report.received);
            (sent, received) = (sent + report.sent, received + report.received);
            round_trips.extend(report.median_ms());
            let server = Server::start(to.view.namespace(), SocketAddr::new(address, OPEN_PORT))?;
            let transfer =
                load::send(from.view.namespace(), server.address(), Amount::Time(stream_time), Content::Counted);
            rates.push(transfer.with_context(|| format!("TCP from {} to {address}", from.name))?.bits_per_second());
        }
    }
    try_closed_port(&containers[0], &containers[2])?;
    print_row([
        over.to_owned(),
        format!("{:.1} s", ready.as_secs_f64()),
        "learned".to_owned(),
        format!("{received}/{sent}"),
        format!("{:.2} ms", median(&round_trips)),
        format!("{:.0} Mbit/s", median(&rates) / 1e6),
        "refused".to_owned(),
    ]);
    Ok(())
}

/// Announces a subnet on h1, and waits until h2 knows it and those of the other hosts.
fn announce(lab: &Lab) -> Result<()> {
    lab.ctl_ok("h1", &["route", "add", ANNOUNCED])?;
    let mut routes = String::new();
    let learned = wait_for("the routes to arrive at h2", MAX_WAIT, || {
        routes = lab.ctl_ok("h2", &["route", "list"]).unwrap_or_default();
        ["10.42.1.0/24", "10.42.3.0/24", ANNOUNCED].iter().all(|prefix| routes.contains(prefix)).then_some(())
    });
    learned.map(drop).with_context(|| format!("h2 knows only these routes:\n{routes}"))
}

/// A server listens on the closed port, so that only the policy can refuse; the open port is the control.
fn try_closed_port(from: &Container, to: &Container) -> Result<()> {
    for address in [IpAddr::V4(to.v4), IpAddr::V6(to.v6)] {
        let [open, closed] = [OPEN_PORT, CLOSED_PORT].map(|port| {
            let server = Server::start(to.view.namespace(), SocketAddr::new(address, port))?;
            load::send(from.view.namespace(), server.address(), Amount::Bytes(1000), Content::Verified)
        });
        open.with_context(|| format!("TCP from {} to the open port of {address}", from.name))?;
        match closed {
            Ok(_) => bail!("{} reached port {CLOSED_PORT} of {address} despite the rule `{RULE}`", from.name),
            Err(error) if format!("{error:#}").contains("refused") => {}
            Err(error) => return Err(error.context(format!("port {CLOSED_PORT} of {address} did not refuse"))),
        }
    }
    Ok(())
}
