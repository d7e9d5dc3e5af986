//! `overlayctl network`: networks of the cluster.

use overlay_control::api::{NetworkCreate, NetworkInfo, call};
use overlay_control::codes::exit;
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

use super::Context;
use super::endpoint::containers::LocalContainers;
use crate::args::NetworkCommand;
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: NetworkCommand) -> CliResult {
    match verb {
        NetworkCommand::Add(args) => {
            let warning = lookalike(&context.call(call::network::List)?, &args.name);
            let done = format!("network {} made", args.name);
            let mode = args.mode.map(Into::into);
            let create = NetworkCreate { name: args.name, pool: args.pool, internal: args.internal, mode };
            let code = context.change(call::network::Define(create), &done)?;
            if let Some(text) = warning {
                context.output.remark(&text);
            }
            Ok(code)
        }
        NetworkCommand::Rm { name } => {
            let done = format!("network {name} removed");
            context.change(call::network::Delete { name }, &done)
        }
        NetworkCommand::List => {
            let networks = context.call(call::network::List)?;
            if context.output.json {
                context.output.object("network-list", &serde_json::json!({ "networks": networks }))?;
            } else {
                context.output.table(&table(&networks), "no networks")?;
            }
            Ok(exit::OK)
        }
        NetworkCommand::Show { name } => {
            let networks = context.call(call::network::Show { name })?;
            for network in &networks {
                if context.output.json {
                    context.output.object("network", network)?;
                } else {
                    show(context, network)?;
                }
            }
            Ok(exit::OK)
        }
    }
}

/// The warning for a new network whose name differs from another's only in case.
fn lookalike(known: &[NetworkInfo], name: &str) -> Option<String> {
    let other = &known.iter().find(|network| network.name.eq_ignore_ascii_case(name))?.name;
    known.iter().all(|network| network.name != name).then(|| {
        format!("{name} and {other} are two networks, which DNS cannot tell apart; `overlayctl network rm {}` removes the new one", ShellWord(&name))
    })
}

fn kind(network: &NetworkInfo) -> String {
    let internal = if network.internal { " internal" } else { "" };
    format!("{}{internal}", network.mode.name())
}

fn hosts(network: &NetworkInfo) -> String {
    let names: Vec<&str> = network.hosts.iter().map(|host| host.host.as_str()).collect();
    if network.name == DEFAULT_NETWORK {
        "all".to_owned()
    } else if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

fn table(networks: &[NetworkInfo]) -> TextTable {
    let mut table = TextTable::new(&["NETWORK", "KIND", "POOL", "HERE", "HOSTS", "ENDPOINTS HERE"]);
    for network in networks {
        table.row(vec![
            network.name.clone(),
            kind(network),
            units::list(&network.pool),
            if network.here { "yes" } else { "no" }.to_owned(),
            hosts(network),
            network.endpoints.len().to_string(),
        ]);
    }
    table
}

fn show(context: &mut Context<'_>, network: &NetworkInfo) -> Result<(), CliError> {
    let mut text = format!("network {}: {}\n", network.name, kind(network));
    if !network.pool.is_empty() {
        text.push_str(&format!("  pool       {}\n", units::list(&network.pool)));
    }
    let containers = LocalContainers::ask_or_empty(context);
    let names: Vec<String> = network
        .endpoints
        .iter()
        .map(|name| containers.name_by_endpoint(name).unwrap_or_else(|| name.clone()))
        .collect();
    text.push_str(&format!("  endpoints  {}\n", units::list(&names)));
    let key = DefinitionId::new(DefinitionKind::NETWORK, &network.name);
    let trials = context.call(call::definition::Trials)?;
    if let Some(trial) = trials.iter().find(|trial| trial.keys.contains(&key)) {
        text.push_str(&format!("  on trial   until {}\n", trial.until.to_short_string()));
    }
    network.notes.iter().for_each(|note| text.push_str(&format!("  note       {note}\n")));
    context.output.text(&text)?;
    if !network.hosts.is_empty() {
        let mut table = TextTable::new(&["HOST", "BLOCKS", "WANTS IT"]);
        for host in &network.hosts {
            table.row(vec![host.host.clone(), units::list(&host.blocks), host.wants.clone()]);
        }
        context.output.table(&table, "no hosts")?;
    }
    Ok(())
}
