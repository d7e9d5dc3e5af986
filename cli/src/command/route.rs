//! `overlayctl route`.

use overlay_control::api::{RefusedRoute, RouteAdded, RouteEntry, call};
use overlay_control::codes::exit;
use overlay_wire::Prefix;

use super::{Context, names};
use crate::args::{NameOr, RouteCommand};
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: RouteCommand) -> CliResult {
    match verb {
        RouteCommand::List => {
            let routes = context.call(call::RouteList)?;
            if context.output.json {
                context.output.object("route-list", &serde_json::json!({ "routes": routes }))?;
            } else {
                table(context.output, &routes, "no routes")?;
            }
            Ok(exit::OK)
        }
        RouteCommand::Get { address } => {
            let address = names::address(context, &address)?;
            let route = context.call(call::RouteGet { address })?;
            if context.output.json {
                context.output.object("route", &route)?;
            } else {
                let RouteEntry { prefix, owner, kind, reason, .. } = &route;
                context.output.line(&format!("{address} is in {prefix}, owned by {owner} ({kind}): {reason}"))?;
            }
            Ok(exit::OK)
        }
        RouteCommand::Add { prefix } => {
            let added = context.call(call::RouteAdd { prefix })?;
            if context.output.json {
                context.output.object("route-added", &added)?;
            } else if !context.output.quiet {
                announced(context.output, &added)?;
            }
            Ok(exit::OK)
        }
        RouteCommand::Rm { prefix } => context.change(call::RouteRemove { prefix }, &format!("{prefix} withdrawn")),
        RouteCommand::Grant { prefix, member } => {
            context.change_membership(call::membership::RouteGrant { prefix, member }, &format!("{prefix} granted"))
        }
        RouteCommand::Revoke { prefix, member } => {
            context.change_membership(call::membership::RouteRevoke { prefix, member }, &format!("{prefix} revoked"))
        }
        RouteCommand::Why { target } => why(context, target),
    }
}

fn announced(output: &mut Output, added: &RouteAdded) -> Result<(), CliError> {
    let what = if added.changed { "announced" } else { "was announced already" };
    output.line(&format!("{} {what}", added.prefix))?;
    output.line(&format!("  accepted by  {}", units::list(&added.accepted_by)))?;
    if !added.unanswered.is_empty() {
        output.line(&format!("  no answer    {}", units::list(&added.unanswered)))?;
    }
    for refused in &added.refused_by {
        output.line(&format!("  refused by   {}: {}", refused.member, refused.why))?;
        if let Some(line) = &refused.missing_line {
            output.line(&format!("               missing there: {line}"))?;
        }
    }
    if let Some(why) = &added.grant_refusal {
        output.line(&format!("It cannot be granted: {why}. `overlayctl route rm {}` withdraws it.", added.prefix))?;
    }
    if let Some(command) = &added.grant_command {
        output.line("This host has no grant for it yet. Run this on a host with the `policy` permission:")?;
        output.line(&format!("  {command}"))?;
    }
    Ok(())
}

fn why(context: &mut Context<'_>, target: NameOr<Prefix>) -> CliResult {
    let prefix = match target {
        NameOr::Literal(prefix) => prefix,
        NameOr::Name(name) => Prefix::host(names::address(context, &NameOr::Name(name))?),
    };

    let why = context.call(call::RouteWhy { prefix })?;
    let code = if why.candidates.iter().any(|candidate| candidate.best) { exit::OK } else { exit::NO_ROUTE };
    if context.output.json {
        context.output.object("route-why", &why)?;
        return Ok(code);
    }
    table(context.output, &why.candidates, &format!("nobody owns {}", why.query))?;
    for RefusedRoute { prefix, owner, why, missing_line } in &why.refused {
        context.output.line(&format!("refused: {prefix} from {owner}: {why}"))?;
        if let Some(line) = missing_line {
            context.output.line(&format!("  missing: {line}"))?;
        }
    }
    Ok(code)
}

fn table(output: &mut Output, routes: &[RouteEntry], empty: &str) -> Result<(), CliError> {
    let mut table = TextTable::new(&["PREFIX", "OWNER", "KIND", "METRIC", "BEST", "REASON"]);
    for route in routes {
        table.row(vec![
            route.prefix.to_string(),
            route.owner.clone(),
            route.kind.clone(),
            route.metric.to_string(),
            if route.best { "yes" } else { "no" }.to_owned(),
            route.reason.clone(),
        ]);
    }
    output.table(&table, empty)
}
