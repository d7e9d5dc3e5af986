//! `overlayctl limit`.

use overlay_control::api::{LimitInfo, LimitRate, call};
use overlay_control::codes::exit;

use super::endpoint::containers::{COLUMN, LocalContainers, WithContainer};
use super::{Context, not_listed};
use crate::args::{LimitCommand, LimitDirection};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: LimitCommand) -> CliResult {
    match verb {
        LimitCommand::Set { selector, rate, burst, pps, direction } => {
            let rate = LimitRate { bits: rate, burst, packets: pps };
            let (from, to) = match direction {
                LimitDirection::Both => (Some(rate), Some(rate)),
                LimitDirection::Egress => (Some(rate), None),
                LimitDirection::Ingress => (None, Some(rate)),
            };
            let done = format!("{selector} is limited");
            context.change(call::limit::Set { selector, from, to }, &done)
        }
        LimitCommand::Rm { selector } => {
            let done = format!("{selector} is no longer limited");
            context.change(call::limit::Remove { selector }, &done)
        }
        LimitCommand::List => {
            let limits = context.call(call::limit::List)?;
            let containers = LocalContainers::ask_or_empty(context);
            if context.output.json {
                let limits: Vec<_> = limits.iter().map(|limit| with_container(limit, &containers)).collect();
                context.output.object("limit-list", &serde_json::json!({ "limits": limits }))?;
            } else {
                context.output.table(&table(&limits, &containers), "no limits")?;
            }
            Ok(exit::OK)
        }
        LimitCommand::Show { selector } => show(context, &selector),
    }
}

fn with_container<'a>(limit: &'a LimitInfo, containers: &LocalContainers) -> WithContainer<'a, LimitInfo> {
    WithContainer { item: limit, container: containers.name_by_endpoint(&limit.selector) }
}

/// Shows the limit with this selector, or else those of the container with this name.
fn show(context: &mut Context<'_>, selector: &str) -> CliResult {
    let mut limits = context.call(call::limit::List)?;
    let containers = LocalContainers::ask_or_empty(context);
    if limits.iter().any(|limit| limit.selector == selector) {
        limits.retain(|limit| limit.selector == selector);
    } else {
        let links = containers.find(context, selector).all();
        limits.retain(|limit| links.iter().any(|link| link.name == limit.selector));
    }
    if limits.is_empty() {
        return Err(not_listed("limit", selector));
    }
    limits.iter().try_for_each(|limit| show_one(context, limit, &containers))?;
    Ok(exit::OK)
}

fn show_one(context: &mut Context<'_>, limit: &LimitInfo, containers: &LocalContainers) -> Result<(), CliError> {
    if context.output.json {
        return context.output.object("limit", &with_container(limit, containers));
    }
    let direction = |rate: LimitRate, dropped: u64| match rate_text(rate).as_str() {
        "" => "not limited".to_owned(),
        rate_text => format!("{rate_text}; {dropped} packets dropped"),
    };
    let mut fields = Vec::new();
    fields.extend(containers.name_by_endpoint(&limit.selector).map(|name| ("container", name)));
    fields.extend([
        ("addresses", units::list(&limit.prefixes)),
        ("sends", direction(limit.from, limit.dropped_from)),
        ("gets", direction(limit.to, limit.dropped_to)),
    ]);
    context.output.fields(&format!("limit {} ({})", limit.selector, limit.kind), &fields)
}

fn table(limits: &[LimitInfo], containers: &LocalContainers) -> TextTable {
    let mut table = TextTable::new(&["LIMIT", COLUMN, "KIND", "ADDRESSES", "SENDS", "DROPPED", "GETS", "DROPPED"]);
    for limit in limits {
        table.row(vec![
            limit.selector.clone(),
            containers.name_by_endpoint(&limit.selector).unwrap_or_default(),
            limit.kind.clone(),
            units::list(&limit.prefixes),
            rate_text(limit.from),
            limit.dropped_from.to_string(),
            rate_text(limit.to),
            limit.dropped_to.to_string(),
        ]);
    }
    containers.remove_unused_column(table)
}

fn rate_text(rate: LimitRate) -> String {
    let bits = rate.bits.map(units::bit_rate);
    let burst = rate.burst.map(|burst| format!("burst {}", units::bytes(burst)));
    let packets = rate.packets.map(|packets| format!("{packets} packets/s"));
    [bits, burst, packets].into_iter().flatten().collect::<Vec<_>>().join(", ")
}
