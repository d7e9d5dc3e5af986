//! Asks `trace`, `policy test` and `exposure` about the calls, and describes where they differ from the oracle.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use overlay_control::api::{
    EntryPoint, EntryPointKind, ExposureRequest, Openness, PolicyTest, PolicyTestVerdict, Request, Response,
    TraceOutcome, TraceRequest,
};

use super::oracle::{Address, Call, Family, Machine, PUBLISHED_PORT, Protocol};
use super::world::{World, name_of};

const CLIENT_PORT: u16 = 49_152;

fn number(protocol: Protocol) -> u8 {
    if protocol == Protocol::Tcp { 6 } else { 17 }
}

/// Asks the host at which a call enters the overlay.
fn ask(world: &World, call: &Call, request: Request) -> Result<Response> {
    let is_from_outside = matches!(call.source(), Address::Underlay(_) | Address::Of(Machine::Outsider));
    let host = if is_from_outside { call.to.machine().host() } else { call.from.host() };
    Ok(world.lab().control(host.map_or("h1", name_of))?.call(request)?)
}

pub(super) fn of_trace(world: &World, call: &Call, passes: bool) -> Result<Option<String>> {
    let request = TraceRequest {
        from: world.address(call.source(), call.family).to_string(),
        to: world.address(call.to, call.family).to_string(),
        protocol: Some(number(call.protocol)),
        source_port: CLIENT_PORT,
        port: call.port,
        size: 0,
        may_fragment: false,
        send: false,
    };
    let Response::Trace(trace) = ask(world, call, Request::Trace(request))? else { bail!("no trace of {call:?}") };
    let last = trace.steps.last();
    if (trace.outcome == TraceOutcome::Pass) != passes {
        return Ok(Some(format!("trace says {:?}: {call:?}: {last:?} {:?}", trace.outcome, trace.missing)));
    }

    let lacks_line = last.is_some_and(|step| {
        let is_by_policy = step.step == "policy" && step.outcome == TraceOutcome::Denied;
        is_by_policy && !step.permit.as_ref().is_some_and(|advice| advice.contains("`allow "))
    });
    Ok(lacks_line.then(|| format!("trace prints no line that allows it: {call:?}: {last:?}")))
}

pub(super) fn of_policy_test(world: &World, call: &Call, passes: bool) -> Result<Option<String>> {
    let test = PolicyTest {
        from: world.address(call.source(), call.family),
        to: world.address(call.to, call.family),
        protocol: number(call.protocol),
        port: Some(call.port),
        source_port: None,
    };
    let Response::Verdict(result) = ask(world, call, Request::PolicyTest(test))? else {
        bail!("no verdict on {call:?}")
    };
    let differs = (result.verdict == PolicyTestVerdict::Allow) != passes;
    Ok(differs.then(|| format!("policy test says {:?}: {call:?}: {}", result.verdict, result.reason)))
}

/// `exposure --from` lists machines and ports, whichever address leads there.
pub(super) fn of_exposure(world: &World, calls: &[(Call, bool)]) -> Result<Vec<String>> {
    type Targets = BTreeMap<(Machine, u16, Protocol), (Call, bool)>;
    let mut reached: BTreeMap<(Machine, Family), Targets> = BTreeMap::new();
    for (call, passes) in calls.iter().filter(|(call, _)| call.source() == Address::Of(call.from)) {
        let of_sender = reached.entry((call.from, call.family)).or_default();
        of_sender.entry((call.to.machine(), call.port, call.protocol)).or_insert((*call, false)).1 |= passes;
    }

    let mut faults = Vec::new();
    for ((from, family), targets) in reached {
        let request = ExposureRequest::Reach { from: world.address(Address::Of(from), family).to_string() };
        let Response::Exposure(report) = world.lab().control("h1")?.call(Request::Exposure(request))? else {
            bail!("no report for {from:?}")
        };
        // A host reaches published ports from its underlay address too, which is another source.
        // The network would reach those of the other host if its router had a route there.
        let is_compared = |call: &Call| {
            let has_other_way =
                matches!(from, Machine::Host(_)) || from == Machine::Network && call.to.machine().host() != from.host();
            call.port != PUBLISHED_PORT || !has_other_way
        };
        for (call, passes) in targets.into_values().filter(|(call, _)| is_compared(call)) {
            let rows: Vec<&EntryPoint> = report.ways.iter().filter(|row| lists(world, row, &call)).collect();
            if rows.is_empty() == passes {
                faults.push(format!("exposure says {}: {call:?}: {rows:?}", if passes { "closed" } else { "open" }));
            }
        }
    }
    Ok(faults)
}

/// Whether a row says that a call's machine and port are open.
fn lists(world: &World, row: &EntryPoint, call: &Call) -> bool {
    let protocol = format!("{:?}", call.protocol).to_lowercase();
    let machine = call.to.machine();
    if row.openness == Openness::Nobody {
        return false;
    }
    if call.port == PUBLISHED_PORT {
        return row.kind == EntryPointKind::Port
            && row.name.ends_with(&format!(":{PUBLISHED_PORT}/{protocol}"))
            && row.hosts.iter().any(|host| Some(host.as_str()) == machine.host().map(name_of));
    }

    let names = match machine {
        Machine::Container(_, name) => vec![name.to_owned(), "net:default".to_owned()],
        Machine::Host(host) => vec![format!("host:{}", name_of(host))],
        Machine::Device => vec!["device:laptop".to_owned()],
        Machine::Network => vec!["192.168.7.0/24".to_owned(), "fd77::/64".to_owned()],
        Machine::ForeignPeer => vec![world.address(call.to, call.family).to_string()],
        Machine::Outsider => vec!["the outside".to_owned()],
    };
    let has_port = |traffic: &String| {
        let Some(range) = traffic.strip_prefix(&format!("{protocol}/")) else { return *traffic == protocol };
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (first.parse().unwrap()..=last.parse().unwrap()).contains(&call.port)
    };
    row.kind == EntryPointKind::Direct
        && row.leads_to.iter().any(|name| names.contains(name))
        && (row.traffic.is_empty() || row.traffic.iter().any(has_port))
}
