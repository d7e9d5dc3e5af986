//! Persistent labs: up, status, exec, serve, cut, heal, down, clean.

use anyhow::{Context as _, Result, bail};
use clap::Args;
use overlay_lab::rights::Rights;
use overlay_lab::table::Table;
use overlay_lab::{packages, signals};
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{
    Binaries, CONFIG_PATH, Cluster, Host, HostSpec, Impairment, Lab, Nat, Profile, Topology, clean, lab_command,
    wait_for,
};
use overlay_packaging::binaries::LAB_PROGRAMS;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::process::ExitCode;
use std::time::Duration;

use crate::web;

/// The name of a lab for which none was given.
const DEFAULT: &str = "lab";
/// Where every daemon serves its status page.
const PAGE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);

#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The lab, as given to `up --name`.
    lab: Option<String>,
    /// The same, written as for the other commands.
    #[arg(long, default_value = DEFAULT, conflicts_with = "lab")]
    name: String,
}

impl Named {
    fn name(&self) -> &str {
        self.lab.as_deref().unwrap_or(&self.name)
    }
}

#[derive(Debug, Args)]
pub(crate) struct UpOptions {
    /// Name of the lab: lower-case letters and digits.
    #[arg(long, default_value = DEFAULT)]
    name: String,
    /// Number of hosts, named h1, h2, …
    #[arg(long, default_value_t = 3)]
    hosts: usize,
    /// Containers on each host, named h1c1, h1c2, …
    #[arg(long, default_value_t = 2)]
    containers: usize,
    /// wireguard, gre or ipip.
    #[arg(long, default_value = "wireguard")]
    encapsulation: String,
    /// MTU of a host's underlay link, as h2=1400.
    #[arg(long, value_parser = pair::<u32>)]
    mtu: Vec<(String, u32)>,
    /// A router in front of a host, as h2=symmetric: home, symmetric, cloud, carrier, unfiltered, https (only TCP 443) or proxy.
    #[arg(long, value_parser = router)]
    router: Vec<(String, Nat)>,
    /// Packets lost on a host's link in percent, as h3=5.
    #[arg(long, value_parser = pair::<f64>)]
    loss: Vec<(String, f64)>,
    /// Packets that arrive twice on a host's link in percent, as h3=5.
    #[arg(long, value_parser = pair::<f64>)]
    duplicate: Vec<(String, f64)>,
    /// Delay of a host's link in milliseconds, as h1=20 (through a userspace wire).
    #[arg(long, value_parser = pair::<f64>)]
    delay: Vec<(String, f64)>,
    /// Additional random delay of a host's link in milliseconds, as h1=5 (through a userspace wire; reorders).
    #[arg(long, value_parser = pair::<f64>)]
    jitter: Vec<(String, f64)>,
    /// Frames of a host's link with a flipped bit in percent, as h1=1 (through a userspace wire).
    #[arg(long, value_parser = pair::<f64>)]
    corrupt: Vec<(String, f64)>,
    /// Show the status page of h1 in a browser of this machine: at this port of loopback, or at any free one.
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "0")]
    page: Option<u16>,
    /// Run release builds, as for profiling. Building them takes much longer.
    #[arg(long)]
    release: bool,
    /// Seed of the userspace wires.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(Debug, Args)]
pub(crate) struct ExecOptions {
    /// The lab.
    #[arg(long, default_value = DEFAULT)]
    name: String,
    /// A host (h1), a container (h1c1) or the switch (sw).
    place: String,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ServeOptions {
    /// The lab.
    #[arg(long, default_value = DEFAULT)]
    name: String,
    /// The container, such as h3c1.
    container: String,
    /// The TCP port.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
}

#[derive(Debug, Args)]
pub(crate) struct LinkOptions {
    /// The lab.
    #[arg(long, default_value = DEFAULT)]
    name: String,
    /// The host.
    host: String,
    /// Only between the host and this one.
    other: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct CleanOptions {
    /// Only this lab; it is removed even when the process that made it still runs.
    name: Option<String>,
    /// Also labs whose process still runs.
    #[arg(long)]
    all: bool,
}

pub(crate) fn up(options: &UpOptions) -> Result<()> {
    let rights = signals::interruptibly(Rights::find)??;
    if options.router.iter().any(|(_, kind)| *kind == Nat::OnlyProxy) {
        packages::provide(&[packages::PROXY])?;
    }
    let page = options.page.map(|port| {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("port {port} of 127.0.0.1 cannot be had"))
    });
    let page = page.transpose()?;
    let profile = if options.release { Profile::Release } else { Profile::Dev };
    let binaries = build(profile, &LAB_PROGRAMS)?;
    rights.take()?;
    signals::clean_on_interrupt();

    let lab = start(options, binaries)?;
    if let Some(listener) = page {
        println!("status page of h1: http://{}/", lab.way_in(listener, "h1", PAGE)?);
    }
    println!("ready; try:");
    suggestions(&lab).iter().for_each(|command| println!("  {command}"));
    lab.keep()
}

/// Builds programs for a lab, unless there are ready ones.
pub(crate) fn build(profile: Profile, programs: &[&str]) -> Result<Binaries> {
    if Binaries::ready().is_none() {
        println!("Building the programs. In a first build, the last 20 steps take longest.");
    }
    signals::interruptibly(|| Binaries::build_only(profile, programs))
}

/// Makes the cluster, and waits until it is ready and knows its containers by name.
fn start(options: &UpOptions, binaries: Binaries) -> Result<Lab> {
    let lab = Lab::create(&options.name, Topology::Routed, &hosts(options)?, binaries)?;
    for (host, loss_percent) in &options.loss {
        lab.impair(
            host,
            Impairment { loss_percent: *loss_percent, duplicate_percent: value(&options.duplicate, host) },
        )?;
    }
    for (host, duplicate_percent) in &options.duplicate {
        lab.impair(
            host,
            Impairment { loss_percent: value(&options.loss, host), duplicate_percent: *duplicate_percent },
        )?;
    }
    Cluster::new(options.hosts, &options.encapsulation).write(&lab)?;
    allow_streams(&lab)?;
    println!("starting {} daemons", options.hosts);
    lab.start_daemons()?;
    lab.enable_proxy_units()?;
    for host in lab.hosts() {
        for number in 1..=options.containers {
            let container = lab.add_container(host.name(), &format!("c{number}"))?;
            lab.enable_names(host.name(), &container.name)?;
            println!("{}: {} {}", container.name, container.v4, container.v6);
        }
    }
    lab.wait_ready(Duration::from_secs(20))?;
    if let Some((from, to)) = pair_to_ping(&lab) {
        let resolved = wait_for(&format!("{from} to find {to} by name"), Duration::from_secs(20), || {
            lab.exec(&from, &["getent", "ahostsv4", &to]).ok().filter(|output| output.status.success())
        });
        // The lab is of use all the same, and its links may be meant to be this bad.
        if let Err(error) = resolved {
            println!("note: {error}");
        }
    }
    Ok(lab)
}

/// Has the first host without a router accept streams, if some host has no UDP.
fn allow_streams(lab: &Lab) -> Result<()> {
    let is_without_udp = |host: &&Host| matches!(host.nat(), Some(Nat::OnlyHttps | Nat::OnlyProxy));
    let Some(listener) = lab.hosts().iter().find(|host| host.nat().is_none()) else { return Ok(()) };
    let add = |host: &Host, lines: String| {
        let path = host.path(CONFIG_PATH);
        std::fs::write(&path, std::fs::read_to_string(&path)? + "\n[relay]\n" + &lines)
    };
    for caller in lab.hosts().iter().filter(is_without_udp) {
        let proxy = caller.proxy().map(|url| format!("proxy = \"{url}\"\n")).unwrap_or_default();
        add(caller, format!("connect = [\"{}:443\"]\n{proxy}", listener.underlay_v4()))?;
    }
    if lab.hosts().iter().any(|host| is_without_udp(&host)) {
        add(listener, "listen = \"[::]:443\"\n".to_owned())?;
    }
    Ok(())
}

fn router(text: &str) -> Result<(String, Nat)> {
    let (host, kind) = text.split_once('=').context("write HOST=KIND, as in h2=symmetric")?;
    Ok((host.to_owned(), kind.parse()?))
}

/// The first container, and one on another host if there is one.
fn pair_to_ping(lab: &Lab) -> Option<(String, String)> {
    let containers = lab.containers();
    let ((host, from), others) = containers.split_first()?;
    let (_, to) = others.iter().find(|(on, _)| on != host).or(others.first())?;
    Some((from.clone(), to.clone()))
}

/// Commands that work in this lab.
fn suggestions(lab: &Lab) -> Vec<String> {
    let name = if lab.name() == DEFAULT { String::new() } else { format!(" --name {}", lab.name()) };
    let exec = format!("{} exec{name}", lab_command());
    let mut commands = vec![format!("{exec} h1 -- overlayctl status")];
    if let Some((from, to)) = pair_to_ping(lab) {
        commands.push(format!("{exec} {from} -- ping -c 3 {to}"));
    }
    commands
}

fn hosts(options: &UpOptions) -> Result<Vec<HostSpec>> {
    let mut hosts = HostSpec::numbered(options.hosts);
    let named = options.mtu.iter().map(|(host, _)| host).chain(options.router.iter().map(|(host, _)| host));
    let faults = [&options.loss, &options.duplicate, &options.delay, &options.jitter, &options.corrupt];
    for name in named.chain(faults.iter().flat_map(|list| list.iter().map(|(host, _)| host))) {
        if !hosts.iter().any(|host| host.name == *name) {
            bail!("there is no host {name}; with --hosts {} there are h1 to h{}", options.hosts, options.hosts);
        }
    }
    for host in &mut hosts {
        if let Some((_, mtu)) = options.mtu.iter().find(|(name, _)| *name == host.name) {
            host.mtu = *mtu;
        }
        host.nat = options.router.iter().find(|(name, _)| *name == host.name).map(|(_, kind)| *kind);
        let wire = WireSpec {
            seed: options.seed,
            delay_ms: value(&options.delay, &host.name),
            jitter_ms: value(&options.jitter, &host.name),
            corrupt_percent: value(&options.corrupt, &host.name),
            ..WireSpec::default()
        };
        if wire != (WireSpec { seed: options.seed, ..WireSpec::default() }) {
            host.wire = Some(wire);
        }
    }
    Ok(hosts)
}

pub(crate) fn status(options: &Named) -> Result<()> {
    let labs = clean::labs();
    if !labs.iter().any(|(name, _)| *name == options.name()) {
        if labs.is_empty() {
            println!("no lab; `{} up` makes one", lab_command());
        }
        for (name, owned) in labs {
            println!("{name}: {}", if owned { "in use by the process that made it" } else { "left by an earlier run" });
        }
        return Ok(());
    }
    let lab = Lab::open(options.name(), Binaries::built())?;
    let mut table = Table::new(&["host", "underlay", "overlay", "daemon", "containers"]);
    for host in lab.hosts() {
        let answers = lab.ctl(host.name(), &["version"]).is_ok_and(|output| output.status.success());
        let containers = lab.containers().into_iter().filter(|(on, _)| on == host.name());
        table.row([
            host.name().to_owned(),
            host.underlay_v4().to_string(),
            host.prefixes().join(" "),
            if answers { "answers" } else { "does not answer" }.to_owned(),
            containers.map(|(_, name)| name).collect::<Vec<_>>().join(" "),
        ]);
    }
    print!("{table}");
    Ok(())
}

pub(crate) fn exec(options: &ExecOptions) -> Result<ExitCode> {
    let lab = Lab::open(&options.name, Binaries::built())?;
    let mut argv: Vec<&str> = options.command.iter().map(String::as_str).collect();
    let program = lab.binary(argv[0]);
    if let Some(program) = &program {
        argv[0] = program;
    }
    let mut command = lab.command(&options.place, &argv)?;
    // The lab cannot reach this machine's HTTP proxy.
    for variable in ["http_proxy", "https_proxy", "all_proxy"] {
        command.env_remove(variable).env_remove(variable.to_uppercase());
    }
    let status = command.status().with_context(|| format!("{} could not be started", argv[0]))?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

pub(crate) fn serve(options: &ServeOptions) -> Result<()> {
    let ServeOptions { name, container, port } = options;
    let lab = Lab::open(name, Binaries::built())?;
    if !lab.containers().iter().any(|(_, known)| known == container) {
        bail!("there is no container {container}; `{} status {name}` lists them", lab_command());
    }
    web::start(&lab, container, *port)?;
    println!("{container} serves http://{}:{port}/ until the lab is removed", lab.container(container)?.v4);
    Ok(())
}

pub(crate) fn cut(options: &LinkOptions) -> Result<()> {
    let lab = Lab::open(&options.name, Binaries::built())?;
    match &options.other {
        Some(other) => lab.cut_between(&options.host, other),
        None => lab.cut(&options.host),
    }
}

pub(crate) fn heal(options: &LinkOptions) -> Result<()> {
    Lab::open(&options.name, Binaries::built())?.heal(&options.host)
}

pub(crate) fn down(options: &Named) -> Result<()> {
    remove_unless_owned(options.name())
}

/// Removes a lab, unless the process that made it is still running.
pub(crate) fn remove_unless_owned(name: &str) -> Result<()> {
    if clean::labs().contains(&(name.to_owned(), true)) {
        let lab = lab_command();
        bail!("the lab {name} is in use by the process that made it; `{lab} clean {name}` removes it all the same");
    }
    clean::lab(name)
}

pub(crate) fn clean(options: &CleanOptions) -> Result<()> {
    if let Some(name) = &options.name {
        return clean::lab(name);
    }
    let mut failures = Vec::new();
    for (name, owned) in clean::labs() {
        if owned && !options.all {
            println!("{name} is left alone: the process that made it still runs (`--all` removes it too)");
            continue;
        }
        match clean::lab(&name) {
            Ok(()) => println!("removed {name}"),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    overlay_netns_harness::ProcessorShare::remove_abandoned();
    if !failures.is_empty() {
        bail!("{}", failures.join("\n"));
    }
    Ok(())
}

fn pair<T: std::str::FromStr>(text: &str) -> Result<(String, T), String> {
    let wrong = || format!("{text:?} is not HOST=NUMBER, for example h2=1400");
    let (host, value) = text.split_once('=').ok_or_else(wrong)?;
    Ok((host.to_owned(), value.parse().map_err(|_| wrong())?))
}

fn value(list: &[(String, f64)], host: &str) -> f64 {
    list.iter().find(|(name, _)| name == host).map_or(0.0, |(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Action, Arguments};

    #[test]
    fn lab_is_named_with_or_without_the_option() {
        for (line, name) in
            [("lab down x", "x"), ("lab down --name x", "x"), ("lab status --name x", "x"), ("lab down", DEFAULT)]
        {
            let action = Arguments::try_parse_from(line.split(' ')).expect(line).action;
            assert!(matches!(action, Action::Down(lab) | Action::Status(lab) if lab.name() == name), "{line}");
        }
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn containers_resolve_names_and_the_suggested_commands_work() -> Result<()> {
        let action = |line: &str| Arguments::try_parse_from(line.split(' ')).map(|arguments| arguments.action);
        let up = format!("lab up --name tup{} --hosts 2 --containers 1", std::process::id());
        let Action::Up(options) = action(&up)? else { bail!("{up} is another command") };
        let lab = start(&options, Binaries::for_tests()?)?;
        let commands = suggestions(&lab);
        assert!(commands.last().is_some_and(|last| last.ends_with("h1c1 -- ping -c 3 h2c1")), "{commands:?}");
        for command in &commands {
            let Action::Exec(options) = action(command.trim_start_matches("cargo "))? else { bail!("{command}") };
            assert!(exec(&options)? == ExitCode::SUCCESS, "{command}");
        }
        lab.ctl_ok("h2", &["service", "add", "web", "--port", "80", "--vip", "10.96.0.80"])?;
        lab.ctl_ok("h2", &["instance", "add", "web", &lab.container("h2c1")?.v4.to_string()])?;
        wait_for("the name of the service", Duration::from_secs(30), || {
            let found = lab.exec("h1c1", &["getent", "ahostsv4", "web.svc.overlay.internal"]).ok()?;
            found.stdout.starts_with(b"10.96.0.80 ").then_some(())
        })?;
        Ok(())
    }
}
