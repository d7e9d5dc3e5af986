//! `overlayctl limit`.

use overlay_control::api::{LimitInfo, LimitRate, LimitRequest, Request, Response};
use overlay_control::codes::exit;

use super::{Context, not_listed};
use crate::args::{Limit, LimitDirection};
use crate::output::{Failure, Outcome, unexpected};
use crate::table::Table;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: Limit) -> Outcome {
    match verb {
        Limit::Set { selector, rate, burst, pps, direction } => {
            let rate = LimitRate { bits: rate, burst, packets: pps };
            let (from, to) = match direction {
                LimitDirection::Both => (Some(rate), Some(rate)),
                LimitDirection::Egress => (Some(rate), None),
                LimitDirection::Ingress => (None, Some(rate)),
            };
            let done = format!("{selector} is limited");
            context.change(Request::Limit(LimitRequest::Set { selector, from, to }), &done)
        }
        Limit::Rm { selector } => {
            let done = format!("{selector} is not limited any more");
            context.change(Request::Limit(LimitRequest::Remove { selector }), &done)
        }
        Limit::List => {
            let limits = limits(context)?;
            if context.output.json {
                context.output.object("limit-list", &serde_json::json!({ "limits": limits }))?;
            } else {
                context.output.table(&table(&limits), "no limits")?;
            }
            Ok(exit::OK)
        }
        Limit::Show { selector } => show(context, &selector),
    }
}

fn limits(context: &mut Context<'_>) -> Result<Vec<LimitInfo>, Failure> {
    match context.call(Request::Limit(LimitRequest::List))? {
        Response::Limits(limits) => Ok(limits),
        other => Err(unexpected(&other)),
    }
}

fn show(context: &mut Context<'_>, selector: &str) -> Outcome {
    let limit = limits(context)?.into_iter().find(|limit| limit.selector == selector);
    let limit = limit.ok_or_else(|| not_listed("limit", selector))?;
    if context.output.json {
        context.output.object("limit", &limit)?;
        return Ok(exit::OK);
    }
    let direction = |rate: LimitRate, dropped: u64| match words(rate).as_str() {
        "" => "not limited".to_owned(),
        words => format!("{words}; {dropped} packets dropped"),
    };
    let fields = [
        ("addresses", units::list(&limit.prefixes)),
        ("sends", direction(limit.from, limit.dropped_from)),
        ("gets", direction(limit.to, limit.dropped_to)),
    ];
    context.output.fields(&format!("limit {selector} ({})", limit.kind), &fields)?;
    Ok(exit::OK)
}

fn table(limits: &[LimitInfo]) -> Table {
    let mut table = Table::new(&["LIMIT", "KIND", "ADDRESSES", "SENDS", "DROPPED", "GETS", "DROPPED"]);
    for limit in limits {
        table.row(vec![
            limit.selector.clone(),
            limit.kind.clone(),
            units::list(&limit.prefixes),
            words(limit.from),
            limit.dropped_from.to_string(),
            words(limit.to),
            limit.dropped_to.to_string(),
        ]);
    }
    table
}

fn words(rate: LimitRate) -> String {
    let bits = rate.bits.map(units::bit_rate);
    let burst = rate.burst.map(|burst| format!("burst {}", units::bytes(burst)));
    let packets = rate.packets.map(|packets| format!("{packets} packets/s"));
    [bits, burst, packets].into_iter().flatten().collect::<Vec<_>>().join(", ")
}
