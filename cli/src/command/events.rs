//! `overlayctl events`.

use overlay_control::api::{Event, Severity, call};
use overlay_control::codes::exit;

use super::Context;
use crate::output::{CliError, CliResult, Output};

/// Prints the events that the daemon has kept, or the newest `count` of them.
pub(super) fn past(context: &mut Context<'_>, count: Option<u64>) -> CliResult {
    let events = context.call(call::EventList)?;
    if events.is_empty() {
        context.output.note("no events since the daemon started")?;
    }
    let count = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
    events.iter().skip(events.len().saturating_sub(count)).try_for_each(|event| print(context.output, event))?;
    Ok(exit::OK)
}

/// Prints new events as they happen, and ends after `count` of them.
pub(super) fn follow(context: &mut Context<'_>, count: Option<u64>) -> CliResult {
    context.call(call::EventsFollow)?;
    for _ in 0..count.unwrap_or(u64::MAX) {
        let event = context.client()?.next_event()?;
        print(context.output, &event)?;
        context.output.flush()?;
    }
    Ok(exit::OK)
}

fn print(output: &mut Output, event: &Event) -> Result<(), CliError> {
    if output.json {
        return output.stream("event", event);
    }
    let severity = match event.severity {
        Severity::Info => "info",
        Severity::Warn => "warn",
        Severity::Error => "error",
    };
    let subject = event.subject.as_deref().unwrap_or("-");
    output.line(&format!("{}  {severity:<5}  {}  {subject}  {}", event.time, event.kind, event.cause))
}
