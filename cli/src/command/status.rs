//! `overlayctl status`.

pub(super) mod engines;
mod systemd;

use overlay_control::api::{
    ControlState, DataState, FastPathStatus, KubeProxy, OverallHealth, PeerStatus, Problem, ServiceTraffic, Status,
    TrafficHandler, call,
};
use overlay_control::codes::exit;

use super::Context;
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::terminal::{self, TextStyle};
use crate::units;

/// The columns of the peers' table that only `peer list` shows.
const DETAILS: [&str; 5] = ["HANDSHAKE", "SENT", "RECEIVED", "MTU", "VERSION"];
/// The columns that `status` leaves out, in this order, where the table would be too wide.
const OPTIONAL: [&str; 3] = ["ENCAPSULATION", "SUBNET", "ENDPOINT"];
/// The column at which the values of the overview begin.
const VALUE_COLUMN: usize = 14;
/// The indentation of a problem's continued lines.
const CONTINUATION_INDENT: usize = 7;

/// Whether the exit code reflects the health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthExitCode {
    On,
    Off,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusView {
    Full,
    Problems,
}

pub(crate) fn run(context: &mut Context<'_>, check: HealthExitCode, view: StatusView) -> CliResult {
    let mut status = *context.call(call::Status)?;
    add_local_findings(context, &mut status);

    let output = &mut *context.output;
    if output.json {
        output.object("status", &status)?;
    } else {
        if view == StatusView::Full {
            overview(output, &status)?;
        }
        problems(output, &status, view)?;
        for fallback in &status.fallbacks {
            output.line("")?;
            explain(output, (TextStyle::Warning, &format!("fallback[{}]: ", fallback.code)), fallback)?;
        }
        let mild_problems = status.problems.iter().filter(|problem| problem.is_warning());
        for warning in mild_problems.chain(status.warnings.iter().filter(|_| view == StatusView::Full)) {
            output.line("")?;
            self::warning(output, warning)?;
        }
    }
    Ok(match (check, status.health) {
        (HealthExitCode::Off, _) | (HealthExitCode::On, OverallHealth::Healthy) => exit::OK,
        (HealthExitCode::On, OverallHealth::Degraded) => exit::DEGRADED,
        (HealthExitCode::On, OverallHealth::Unhealthy) => exit::UNHEALTHY,
    })
}

/// Adds what the confined daemon cannot see of its machine.
fn add_local_findings(context: &Context<'_>, status: &mut Status) {
    if context.uses_default_socket() {
        status.problems.iter_mut().for_each(systemd::explain);
    }

    let found = engines::problems(context);
    if !found.is_empty() && status.health == OverallHealth::Healthy {
        status.health = OverallHealth::Degraded;
    }
    status.problems.splice(..0, found);
}

fn overview(output: &mut Output, status: &Status) -> Result<(), CliError> {
    let host = &status.host;
    let health = match status.health {
        OverallHealth::Healthy => (TextStyle::Good, "healthy"),
        OverallHealth::Degraded => (TextStyle::Warning, "degraded"),
        OverallHealth::Unhealthy => (TextStyle::Bad, "unhealthy"),
    };
    let ready = if status.ready { "" } else { ", starting" };
    let title = format!("{} in cluster {}: ", host.name, host.cluster);
    output.styled(&[(TextStyle::Heading, &title), health, (TextStyle::Plain, ready)])?;
    let device = format!("{} (MTU {}), UDP port {}", host.interface, host.mtu, host.listen_port);
    let drops: u64 = status.drops.values().sum();
    for (name, value) in [
        ("address", units::list(&host.addresses)),
        ("subnets", units::list(&host.prefixes)),
        ("announced", units::list(&host.announce)),
        ("device", device),
        ("containers", host.endpoints.to_string()),
        ("flows", format!("{} of {}", status.flows.count, status.flows.limit)),
        ("dropped", format!("{drops} packets{}", top_drops(status))),
    ] {
        field(output, name, &value)?;
    }
    if let Some(peer) = status.peers.iter().find(|peer| peer.uses_aes()) {
        let count = status.peers.iter().filter(|peer| peer.uses_aes()).count();
        field(output, "cipher", &format!("{} to {count} of {} peers", peer.carrier(), status.peers.len()))?;
    }
    if let Some(fast_path) = &status.fast_path {
        fast_path_lines(fast_path, output.width()).iter().try_for_each(|line| output.line(line))?;
    }
    if let Some(traffic) = &status.service_traffic {
        field(output, "services", &traffic_summary(traffic))?;
    }
    if !status.edge.is_empty() {
        field(output, "edge", &super::edge::summary(&status.edge))?;
    }
    if let Some(list) = &status.sites {
        field(output, "sites", &super::site::summary(list))?;
    }
    if let Some(mesh) = &status.mesh {
        field(output, "mesh", &super::mesh::summary(mesh))?;
    }
    if let Some(key) = status.recovery_key {
        field(output, "recovery", &format!("key {key}"))?;
    }
    output.line("")?;
    let mut table = peer_table(&status.peers);
    DETAILS.iter().for_each(|column| table.remove_column(column));
    for column in OPTIONAL {
        if table.width() > output.width() {
            table.remove_column(column);
        }
    }
    print_peers(output, &table)
}

fn field(output: &mut Output, name: &str, value: &str) -> Result<(), CliError> {
    output.paragraph((TextStyle::Plain, &format!("  {name:<11} ")), value, VALUE_COLUMN)
}

/// The field `fast path`. Its reason is a whole sentence, so it is broken into lines in a pipe too.
fn fast_path_lines(fast_path: &FastPathStatus, width: usize) -> Vec<String> {
    let available = width.saturating_sub(VALUE_COLUMN);
    let labels = std::iter::once("  fast path").chain(std::iter::repeat(""));
    let lines = terminal::wrap(&fast_path_summary(fast_path), available, available);
    labels.zip(lines).map(|(label, line)| format!("{label:<VALUE_COLUMN$}{line}")).collect()
}

fn fast_path_summary(fast_path: &FastPathStatus) -> String {
    let flows = format!("{} {} in the kernel", fast_path.flows, if fast_path.flows == 1 { "flow" } else { "flows" });
    match (&fast_path.reason, fast_path.enabled) {
        (Some(reason), false) => format!("off: {reason}"),
        (Some(reason), true) => format!("{flows}; {reason}"),
        (None, _) => flows,
    }
}

/// The three most frequent reasons.
fn top_drops(status: &Status) -> String {
    let mut drops: Vec<_> = status.drops.iter().filter(|(_, count)| **count > 0).collect();
    drops.sort_by(|a, b| b.1.cmp(a.1).then(a.0.cmp(b.0)));
    if drops.is_empty() {
        return String::new();
    }
    let top: Vec<String> = drops.iter().take(3).map(|(reason, count)| format!("{reason} {count}")).collect();
    format!(" ({})", top.join(", "))
}

/// The table of peers with all its columns, for `peer list`.
pub(super) fn peers(output: &mut Output, peers: &[PeerStatus]) -> Result<(), CliError> {
    let optional = &["HANDSHAKE", "MTU", "RECEIVED", "SENT", "ENCAPSULATION", "LOSS", "VERSION", "SUBNET"];
    print_peers(output, &peer_table(peers).with_optional(optional))
}

fn print_peers(output: &mut Output, table: &TextTable) -> Result<(), CliError> {
    if table.is_empty() {
        return output
            .note("no peers: `overlayctl invite` admits a host; without an authority, add [[member]] to the file");
    }
    output.styled_table(table, |column, cell| match (column, cell) {
        ("CONTROL" | "DATA", "up") => TextStyle::Good,
        ("CONTROL", "suspect" | "unknown") => TextStyle::Warning,
        ("CONTROL" | "DATA", "down") => TextStyle::Bad,
        _ => TextStyle::Plain,
    })
}

fn peer_table(peers: &[PeerStatus]) -> TextTable {
    let mut table = TextTable::new(&[
        "PEER",
        "SUBNET",
        "ENCAPSULATION",
        "ENDPOINT",
        "CONTROL",
        "DATA",
        "RTT",
        "LOSS",
        "HANDSHAKE",
        "SENT",
        "RECEIVED",
        "MTU",
        "VERSION",
    ]);
    for peer in peers {
        let subnet = match peer.subnets.as_slice() {
            [] => String::new(),
            [one] => one.to_string(),
            [one, more @ ..] => format!("{one} +{}", more.len()),
        };
        table.row(vec![
            peer.name.clone(),
            subnet,
            peer.carrier().to_owned(),
            peer.describe_path().unwrap_or_default(),
            control(peer.control).to_owned(),
            data(peer.data).to_owned(),
            peer.rtt_us.map(units::rtt).unwrap_or_default(),
            peer.loss_percent.map(units::percent).unwrap_or_default(),
            peer.handshake_age_ms.map(|ms| format!("{} ago", units::age(ms))).unwrap_or_default(),
            units::bytes(peer.tx_bytes),
            units::bytes(peer.rx_bytes),
            units::or_dash(peer.mtu),
            peer.software().unwrap_or_default(),
        ]);
    }
    table
}

pub(super) fn control(state: ControlState) -> &'static str {
    match state {
        ControlState::Up => "up",
        ControlState::Suspect => "suspect",
        ControlState::Down => "down",
        ControlState::Unknown => "unknown",
        ControlState::None => "-",
    }
}

pub(super) fn data(state: DataState) -> &'static str {
    match state {
        DataState::Up => "up",
        DataState::Down => "down",
        DataState::Idle => "idle",
    }
}

fn problems(output: &mut Output, status: &Status, view: StatusView) -> Result<(), CliError> {
    let own = status.problems.iter().filter(|problem| !problem.is_warning()).map(|problem| (None, problem));
    let theirs = status
        .peers
        .iter()
        .flat_map(|peer| peer.problems.iter().map(move |problem| (Some(peer.name.as_str()), problem)));
    let all: Vec<(Option<&str>, &Problem)> = own.chain(theirs).collect();
    if all.is_empty() {
        return if view == StatusView::Problems { output.note("no problems") } else { Ok(()) };
    }
    for (index, (peer, problem)) in all.iter().enumerate() {
        if index > 0 || view == StatusView::Full {
            output.line("")?;
        }
        super::status::problem(output, *peer, problem)?;
    }
    Ok(())
}

/// One problem, shared with `peer show`.
pub(super) fn problem(output: &mut Output, peer: Option<&str>, problem: &Problem) -> Result<(), CliError> {
    let is_named = |name: &&str| problem.what.split([' ', ',']).any(|word| word == *name);
    let whose = peer.filter(|name| !is_named(name)).map(|name| format!("{name}: ")).unwrap_or_default();
    explain(output, (TextStyle::Bad, &format!("problem[{}]: {whose}", problem.code)), problem)
}

pub(super) fn warning(output: &mut Output, warning: &Problem) -> Result<(), CliError> {
    explain(output, (TextStyle::Warning, &format!("warning[{}]: ", warning.code)), warning)
}

fn explain(output: &mut Output, label: (TextStyle, &str), problem: &Problem) -> Result<(), CliError> {
    output.paragraph(label, &problem.what, CONTINUATION_INDENT)?;
    output.paragraph((TextStyle::Heading, "  why: "), &problem.why, CONTINUATION_INDENT)?;
    // This line is often a command to copy, so it is never broken.
    output.styled(&[(TextStyle::Heading, "  next: "), (TextStyle::Plain, &problem.next)])
}

/// The handler of each kind of Service traffic, in one line.
fn traffic_summary(traffic: &ServiceTraffic) -> String {
    let (pods, others) = (handler(traffic.pods, traffic), handler(traffic.outside, traffic));
    if pods == others {
        return format!("{pods} for pods, the node and the outside");
    }
    format!("{pods} for pods; {others} for the node and the outside")
}

pub(super) fn handler(handler: TrafficHandler, traffic: &ServiceTraffic) -> String {
    match (handler, traffic.kube_proxy) {
        (TrafficHandler::Overlayd, _) => "overlayd".to_owned(),
        (TrafficHandler::KubeProxy, Some(KubeProxy { mode, running: true, .. })) => format!("kube-proxy ({mode})"),
        (TrafficHandler::KubeProxy, Some(KubeProxy { mode, .. })) => format!("kube-proxy ({mode}, not running)"),
        (TrafficHandler::KubeProxy, None) => "kube-proxy".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_reason_of_the_fast_path_fits_the_width() {
        let reason = Some(["word"; 30].join(" "));
        let fast_path = FastPathStatus { enabled: true, reason, flows: 3, limit: 10, packets: 0 };
        let lines = fast_path_lines(&fast_path, terminal::WIDTH);
        assert!(lines[0].starts_with("  fast path   3 flows in the kernel; word"), "{lines:?}");
        assert!(lines.iter().all(|line| line.len() <= terminal::WIDTH), "{lines:?}");
        assert_eq!(lines.concat().matches("word").count(), 30);
    }
}
