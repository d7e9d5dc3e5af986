//! `overlayctl flow watch`: asks the daemon round after round, and prints what is new.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_control::api::{
    FlowGap, FlowLine, FlowVerdict, WatchBatch, WatchFilter, WatchRequest, WatchedEnd, WatchedHosts, call,
};
use overlay_control::codes::exit;
use overlay_wire::packet::protocol;

use crate::args::{FlowWatchArgs, VerdictArg};
use crate::command::Context;
use crate::output::{CliError, CliResult, Output};
use crate::terminal::TextStyle;

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(400);
/// The past that `--once` shows by default.
const DEFAULT_LOOKBACK: Duration = Duration::from_secs(300);
/// The past is gathered and sorted before it is printed, unless that takes longer or has more lines. On busy hosts it has no end.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_HISTORY_LINES: usize = 100_000;
/// How long a daemon that restarts is waited for.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// A gap is noted again once it has not been reported for this long. In a large cluster, a round leaves hosts out.
const GAP_NOTE_EXPIRY: Duration = Duration::from_secs(30);
/// The hosts that a note names before it counts the rest.
const MAX_NAMES: usize = 5;

pub(super) fn run(context: &mut Context<'_>, args: FlowWatchArgs) -> CliResult {
    let (mut left, is_once) = (args.count.unwrap_or(u64::MAX), args.once);
    let (mut request, mut known) = (request(args)?, BTreeMap::<FlowGap, Instant>::new());
    let mut answered: Option<Instant> = None;
    let (began, first_back_ms) = (Instant::now(), request.back_ms);
    let (mut gathered, mut is_gathering) = (WatchBatch::default(), true);
    while left > 0 {
        let round = match context.call(call::FlowWatch(Box::new(request.clone()))) {
            Err(_) if answered.is_some_and(|at| at.elapsed() < RETRY_TIMEOUT) => {
                context.disconnect();
                std::thread::sleep(PAUSE);
                continue;
            }
            round => round?,
        };
        // A host that answers late must begin at the same moment as the others.
        (request.cursors, request.back_ms) = (round.cursors, first_back_ms + began.elapsed().as_millis() as u64);
        answered = Some(Instant::now());
        gathered.lines.extend(round.lines);
        gathered.gaps.extend(round.gaps);
        is_gathering &= round.has_more && began.elapsed() < HISTORY_TIMEOUT && gathered.lines.len() < MAX_HISTORY_LINES;
        if is_gathering {
            continue;
        }
        let WatchBatch { mut lines, mut gaps, .. } = std::mem::take(&mut gathered);
        if is_once && round.has_more {
            let why = "there are more lines than one command gathers; give a filter or a shorter time".to_owned();
            gaps.push(FlowGap { host: "the cluster".to_owned(), why });
        }
        let gaps: BTreeSet<FlowGap> = gaps.into_iter().collect();
        known.retain(|_, reported| reported.elapsed() < GAP_NOTE_EXPIRY);
        print_gaps(context.output, gaps.iter().filter(|gap| known.insert((*gap).clone(), Instant::now()).is_none()))?;
        lines.sort_by_key(|line| line.time.unix_ms());
        for line in lines.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            left -= 1;
            print(context.output, line)?;
        }
        if is_once {
            if lines.is_empty() {
                context.output.note("no flows")?;
            }
            return Ok(if gaps.is_empty() { exit::OK } else { exit::DEGRADED });
        }
        context.output.flush()?;
        if !round.has_more && left > 0 {
            std::thread::sleep(PAUSE);
        }
    }
    Ok(exit::OK)
}

fn request(args: FlowWatchArgs) -> Result<WatchRequest, CliError> {
    let FlowWatchArgs { names, from, to, namespace, network, port, host, .. } = args;
    let verdict = |word: &VerdictArg| match word {
        VerdictArg::Allowed => FlowVerdict::Allowed,
        VerdictArg::Denied => FlowVerdict::Denied,
        VerdictArg::Dropped => FlowVerdict::Dropped,
    };
    let protocol = args.protocol.as_deref().map(super::protocol).transpose()?;
    let verdicts = args.verdict.iter().map(verdict).collect();
    let hosts = match (args.local, host.is_empty()) {
        (true, _) => WatchedHosts::Local,
        (false, true) => WatchedHosts::All,
        (false, false) => WatchedHosts::Named(host),
    };
    let back = args.since.or(args.once.then_some(DEFAULT_LOOKBACK)).unwrap_or_default();
    let filter = WatchFilter { names, from, to, namespace, network, protocol, port, verdicts };
    Ok(WatchRequest { filter, hosts, back_ms: back.as_millis() as u64, cursors: Vec::new() })
}

/// Prints gaps among the lines, where they belong in time. Hosts with the same reason share a note.
fn print_gaps<'a>(output: &mut Output, mut gaps: impl Iterator<Item = &'a FlowGap>) -> Result<(), CliError> {
    if output.json {
        return gaps.try_for_each(|gap| output.stream("flow-gap", gap));
    }
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    gaps.for_each(|gap| by_reason.entry(&gap.why).or_default().push(&gap.host));
    by_reason.into_iter().try_for_each(|(why, hosts)| {
        let (named, rest) = hosts.split_at(hosts.len().min(MAX_NAMES));
        let rest = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        output.styled(&[
            (TextStyle::Warning, "note: "),
            (TextStyle::Plain, &format!("{}{rest}: {why}", named.join(", "))),
        ])
    })
}

fn print(output: &mut Output, line: &FlowLine) -> Result<(), CliError> {
    if output.json {
        return output.stream("flow", line);
    }
    let clock = |time: overlay_control::Timestamp| time.to_string().get(11..19).unwrap_or_default().to_owned();
    let verdict = match line.verdict {
        FlowVerdict::Allowed => (TextStyle::Good, "allowed"),
        FlowVerdict::Denied => (TextStyle::Bad, "denied "),
        FlowVerdict::Dropped => (TextStyle::Warning, "dropped"),
    };
    let protocol = match line.protocol {
        protocol::TCP => "tcp".to_owned(),
        protocol::UDP => "udp".to_owned(),
        protocol::SCTP => "sctp".to_owned(),
        protocol::ICMP | protocol::ICMPV6 => "icmp".to_owned(),
        number => format!("protocol {number}"),
    };
    let service = line.service.as_ref().map_or(String::new(), |(name, port)| format!("service {name}:{port} -> "));
    let repeats =
        if line.count > 1 { format!("  ({} times since {})", line.count, clock(line.first)) } else { String::new() };
    let (from, to) = (end(&WatchedEnd { port: None, ..line.source.clone() }), end(&line.destination));
    let (start, rest) = (
        format!("{} {} ", clock(line.time), line.host),
        format!(" {protocol} {from} -> {service}{to}  {}{repeats}", line.why),
    );
    output.styled(&[(TextStyle::Plain, &start), verdict, (TextStyle::Plain, &rest)])
}

fn end(end: &WatchedEnd) -> String {
    let address = end.port.map_or(end.address.to_string(), |port| SocketAddr::new(end.address, port).to_string());
    end.name.as_ref().map_or(address.clone(), |name| format!("{name} ({address})"))
}
