//! `overlayctl trace`.

mod arrival;
mod dns_challenge;
mod gateway;
mod mesh;
mod request;
mod source;
mod tracer;
mod url;
mod visitor;

use std::time::Instant;

use overlay_control::api::{ApiError, CaptureRequest, REQUESTS_STEP, Trace, TraceOutcome, TraceRequest, TraceStep};
use overlay_control::codes::{Code, exit};
use overlay_control::{ControlClient, ControlError};

use self::source::ask;
use super::{Context, capture, flow, policy};
use crate::args::TraceArgs;
use crate::output::{CliError, CliResult, Output};

pub(super) fn run(context: &mut Context<'_>, args: &TraceArgs) -> CliResult {
    if args.to.contains("://") {
        let trace = request::trace(context, args)?;
        return show(context.output, &trace, args).map(|()| exit_code(trace.outcome));
    }
    let protocol = match args.protocol.as_deref() {
        None if args.dport.is_some() => Some(6),
        None => None,
        Some(name) => Some(flow::protocol(name)?),
    };
    let has_ports = protocol.is_some_and(overlay_wire::packet::protocol::has_ports);
    // SCTP by its number has never needed a port.
    if has_ports != args.dport.is_some() && args.protocol.as_deref() != Some("132") {
        let (what, next) = if has_ports {
            ("tcp, udp and sctp need a port", "add --port PORT")
        } else {
            ("this protocol has no ports", "leave --port out, or add -p tcp or -p udp")
        };
        let why = "the filter may decide by the port";
        return Err(ApiError::new(Code::Usage, what, why, next).into());
    }
    let request = TraceRequest {
        from: args.from.clone(),
        to: args.to.clone(),
        protocol,
        source_port: args.sport,
        port: args.dport.unwrap_or(0),
        size: args.size,
        may_fragment: args.fragment,
        send: false,
    };
    let trace = ask(context, request.clone())?;
    let code = exit_code(trace.outcome);
    if args.live {
        // Start capturing before the packet is sent, so that it is not missed.
        let mut watched = capture::begin(context, flow_of(&trace))?;
        let is_echo = matches!(trace.protocol, 1 | 58);
        let sent = if is_echo {
            ask(context, TraceRequest { send: true, from: trace.from.to_string(), ..request })?.sent
        } else {
            None
        };
        show(context.output, &Trace { sent, ..trace.clone() }, args)?;
        watch(context.output, &mut watched, args)?;
        return Ok(code);
    }
    show(context.output, &trace, args)?;
    Ok(code)
}

fn exit_code(outcome: TraceOutcome) -> u8 {
    match outcome {
        TraceOutcome::Pass => exit::OK,
        TraceOutcome::Denied => exit::DENIED,
        TraceOutcome::NoRoute => exit::NO_ROUTE,
        TraceOutcome::PathDown => exit::PATH_DOWN,
        TraceOutcome::TooBig => exit::TOO_BIG,
        TraceOutcome::AntiSpoof => exit::ANTI_SPOOF,
        TraceOutcome::Dropped => exit::FAILED,
    }
}

/// Both directions of the flow.
fn flow_of(trace: &Trace) -> CaptureRequest {
    let Trace { from, to, protocol, port, .. } = trace;
    let filter = trace.filter.clone().unwrap_or_else(|| {
        let port = if *port == 0 { String::new() } else { format!(" and port {port}") };
        format!("host {from} and host {to} and proto {protocol}{port}")
    });
    CaptureRequest { filter, peer: None, container: None, verdict: None, back_ms: None, snaplen: 64 }
}

fn show(output: &mut Output, trace: &Trace, args: &TraceArgs) -> Result<(), CliError> {
    if output.json {
        return output.object("trace", trace);
    }
    let last = trace.steps.last().filter(|step| step.outcome != TraceOutcome::Pass);
    if args.why_not {
        match last {
            Some(step) => {
                output.line(&format!("{} by {} on {}: {}", verdict(step.outcome), step.step, step.host, step.text))?;
                if let Some(permit) = &step.permit {
                    output.line(&format!("  permitted by  {permit}"))?;
                }
            }
            None => output.line("nothing that is known refuses it")?,
        }
    } else {
        output.line(&trace.packet)?;
        if let Some(names) = capture::describe_names(&trace.names) {
            output.line(&names)?;
        }
        let mut host = "";
        for step in &trace.steps {
            if host != step.host {
                host = &step.host;
                output.line(&format!("on {host}"))?;
            }
            show_step(output, step)?;
            for check in trace.checks.iter().filter(|_| step.step == REQUESTS_STEP) {
                output.line(&format!("        {:<14} {}", "", policy::describe_check(check)))?;
            }
        }
        let ends = match (last, &trace.missing) {
            (Some(step), _) => format!("{}: by {} on {}", verdict(step.outcome), step.step, step.host),
            (None, Some(_)) => "passes as far as is known".to_owned(),
            (None, None) => "passes".to_owned(),
        };
        output.line(&ends)?;
    }
    if let Some(missing) = &trace.missing {
        output.line(&format!("  not known  {missing}"))?;
    }
    if let Some(sent) = &trace.sent {
        output.line(&format!("  live  {sent}"))?;
    }
    Ok(())
}

fn show_step(output: &mut Output, step: &TraceStep) -> Result<(), CliError> {
    let mark = if step.outcome == TraceOutcome::Pass { "pass" } else { "STOP" };
    output.line(&format!("  {mark}  {:<14} {}", step.step, step.text))?;
    match &step.permit {
        Some(permit) => output.line(&format!("        {:<14} {permit}", "permitted by")),
        None => Ok(()),
    }
}

fn verdict(outcome: TraceOutcome) -> &'static str {
    match outcome {
        TraceOutcome::Pass => "passes",
        TraceOutcome::Denied => "denied",
        TraceOutcome::NoRoute => "no route",
        TraceOutcome::PathDown => "path down",
        TraceOutcome::TooBig => "too big",
        TraceOutcome::AntiSpoof => "refused source",
        TraceOutcome::Dropped => "dropped",
    }
}

/// Shows the verdicts on real packets of the flow.
fn watch(output: &mut Output, client: &mut ControlClient, args: &TraceArgs) -> Result<(), CliError> {
    let end = Instant::now() + args.watch;
    let mut seen = 0;
    output.flush()?;
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let captured = match client.next_captured(Some(left)) {
            Ok(Some(captured)) => captured,
            Ok(None) | Err(ControlError::Closed) => break,
            Err(error) => return Err(error.into()),
        };
        for packet in &captured.packets {
            seen += 1;
            if output.json {
                output.stream("trace-packet", packet)?;
            } else {
                let direction = if packet.outbound { "out" } else { "in" };
                output.line(&format!(
                    "  live  {direction:<3} {:>5} bytes  {}",
                    packet.length,
                    capture::describe(packet)
                ))?;
            }
        }
        output.flush()?;
    }
    if seen == 0 && !output.json {
        output.line("  live  no packet of this flow was seen")?;
    }
    Ok(())
}
