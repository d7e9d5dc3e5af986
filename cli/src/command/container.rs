//! `overlayctl container`: the containers of all hosts.

use std::collections::BTreeMap;

use overlay_control::api::{ContainerHost, ContainerInfo, ContainerList, call, short_id};
use overlay_control::codes::exit;
use serde_json::json;

use super::{Context, not_listed};
use crate::args::ContainerCommand;
use crate::output::CliResult;
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: ContainerCommand) -> CliResult {
    let all = context.call(call::ContainerList)?;
    match verb {
        ContainerCommand::List { hosts, network } => list(context, all, &hosts, network.as_ref()),
        ContainerCommand::Show { name } => show(context, all, &name),
    }
}

fn list(context: &mut Context<'_>, mut found: ContainerList, hosts: &[String], network: Option<&String>) -> CliResult {
    if let Some(unknown) = hosts.iter().find(|name| found.hosts.iter().all(|host| host.name != **name)) {
        return Err(not_listed("node", unknown));
    }
    if !hosts.is_empty() {
        found.hosts.retain(|host| hosts.contains(&host.name));
        found.containers.retain(|container| hosts.contains(&container.host));
    }
    found.containers.retain(|container| network.is_none_or(|network| container.networks.contains(network)));

    if !context.output.json {
        let empty = if is_complete(&found) { "no containers" } else { "no containers are known" };
        context.output.table(&table(&found.containers), empty)?;
    }
    finish(context, "container-list", &found)
}

fn show(context: &mut Context<'_>, mut found: ContainerList, word: &str) -> CliResult {
    let is_selected =
        |name: &String| name.eq_ignore_ascii_case(word) || short_id(word).is_some_and(|id| id == name.as_str());
    found.containers.retain(|container| is_selected(&container.name) || container.names.iter().any(is_selected));
    if found.containers.is_empty() && is_complete(&found) {
        return Err(not_listed("container", word));
    }

    if !context.output.json {
        if found.containers.is_empty() {
            context.output.note("no container of this name is known")?;
        }
        for container in &found.containers {
            let heading = format!("container {} on {}: {}", container.name, container.host, container.health.name());
            let fields = [
                ("names", units::list(&container.names)),
                ("networks", units::list(&container.networks)),
                ("addresses", units::list(&container.addresses)),
                ("services", units::list(&container.services)),
                ("sites", sites(container)),
            ];
            context.output.fields(&heading, &fields)?;
        }
    }
    finish(context, "container-show", &found)
}

/// Prints the JSON, or else the hosts whose containers may be missing, and returns the exit code.
fn finish(context: &mut Context<'_>, schema: &str, found: &ContainerList) -> CliResult {
    let complete = is_complete(found);
    if context.output.json {
        let object = json!({ "complete": complete, "hosts": found.hosts, "containers": found.containers });
        context.output.object(schema, &object)?;
    } else {
        context.output.lines(&gaps(&found.hosts))?;
    }
    Ok(if complete { exit::OK } else { exit::DEGRADED })
}

fn is_complete(found: &ContainerList) -> bool {
    found.hosts.iter().all(|host| host.incomplete.is_none())
}

fn sites(container: &ContainerInfo) -> String {
    let unserved = container.unserved_sites.iter().map(|site| format!("{site} (unserved)"));
    units::list(&container.sites.iter().cloned().chain(unserved).collect::<Vec<_>>())
}

fn table(containers: &[ContainerInfo]) -> TextTable {
    let mut table = TextTable::new(&["HOST", "CONTAINER", "HEALTH", "NETWORKS", "ADDRESSES", "SITES", "OTHER NAMES"])
        .with_optional(&["OTHER NAMES", "NETWORKS"]);
    for container in containers {
        let is_alias = |name: &&String| **name != container.name && short_id(name).is_none();
        let aliases: Vec<&String> = container.names.iter().filter(is_alias).collect();

        table.row(vec![
            container.host.clone(),
            container.name.clone(),
            container.health.name().to_owned(),
            units::list(&container.networks),
            units::list(&container.addresses),
            sites(container),
            units::list(&aliases),
        ]);
    }
    table
}

/// One line for each reason, with all the hosts that it applies to.
fn gaps(hosts: &[ContainerHost]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for host in hosts {
        if let Some(why) = &host.incomplete {
            by_reason.entry(why).or_default().push(&host.name);
        }
    }
    by_reason.into_iter().map(|(why, names)| format!("incomplete for {}: {why}", names.join(", "))).collect()
}
