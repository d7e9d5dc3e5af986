//! `overlayctl nat`: published ports.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{ApiError, EndpointInfo, PortProtocol, PortSelector, PublishRequest, PublishedPort, call};
use overlay_control::codes::{Code, exit};
use overlay_control::first_names;

use super::endpoint::containers::{COLUMN, LocalContainers, WithContainer};
use super::{Context, names};
use crate::args::{HostPort, NatCommand, NatTarget};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;

pub(super) fn run(context: &mut Context<'_>, verb: NatCommand) -> CliResult {
    match verb {
        NatCommand::Add { port, target, owner } => publish(context, port, &target, &owner),
        NatCommand::List => {
            let ports = context.call(call::nat::List)?;
            print(context, "nat-list", &ports, "no published ports")
        }
        NatCommand::Show { port } => show(context, port),
        NatCommand::Rm { port, owner } => unpublish(context, port, owner),
    }
}

/// Shows a port, which has one entry for each family and protocol.
fn show(context: &mut Context<'_>, port: HostPort) -> CliResult {
    let selector = PortSelector { owner: None, host_ip: port.ip, host_port: Some(port.port), protocol: port.protocol };
    let mut ports = context.call(call::nat::List)?;
    ports.retain(|one| selector.matches(one));
    if ports.is_empty() {
        let what = format!("port {} is not published", port.port);
        let why = "no published port of this host has this number, address and protocol";
        return Err(ApiError::new(Code::NotFound, what, why, "list them with `overlayctl nat list`").into());
    }
    print(context, "nat-show", &ports, "")
}

fn print(context: &mut Context<'_>, schema: &str, ports: &[PublishedPort], nothing: &str) -> CliResult {
    let containers = LocalContainers::ask_or_empty(context);
    if context.output.json {
        let ports: Vec<_> = ports
            .iter()
            .map(|item| WithContainer { item, container: containers.name_by_address(item.target.ip()) })
            .collect();
        context.output.object(schema, &serde_json::json!({ "ports": ports }))?;
    } else {
        context.output.table(&table(ports, &containers), nothing)?;
    }
    Ok(exit::OK)
}

fn publish(context: &mut Context<'_>, port: HostPort, target: &NatTarget, owner: &str) -> CliResult {
    let targets = targets(context, port.ip, target)?;
    let protocol = port.protocol.unwrap_or(PortProtocol::Tcp);
    let before = context.call(call::nat::List)?;
    let mut published: Vec<PublishedPort> = Vec::new();
    let mut host_port = port.port;
    for target in targets {
        let request = PublishRequest {
            owner: owner.to_owned(),
            host_ip: port.ip,
            host_port,
            protocol,
            target,
            awaits_address: false,
        };
        match context.call(call::nat::Publish(request)) {
            Ok(ports) => {
                published.extend(ports);
                // The second family gets the port that was found free for the first.
                host_port = published.last().map_or(host_port, |port| port.host_port);
            }
            Err(failure) => {
                // Publish in all families or none, but keep the ports that were already there.
                for port in published.iter().filter(|port| !before.contains(port)) {
                    let _ = context.call(call::nat::Unpublish(exact_selector(port)));
                }
                return Err(failure);
            }
        }
    }
    if context.output.json {
        let changed = published.iter().any(|port| !before.contains(port));
        context.output.object("nat-publish", &serde_json::json!({ "changed": changed, "ports": published }))?;
        return Ok(exit::OK);
    }
    for port in published {
        let word = if before.contains(&port) { "unchanged" } else { "published" };
        context.output.note(&format!("{word}: {port}"))?;
    }
    Ok(exit::OK)
}

/// The addresses of a target, limited to those that the host address can forward to.
fn targets(context: &mut Context<'_>, host: Option<IpAddr>, target: &NatTarget) -> Result<Vec<SocketAddr>, CliError> {
    let (name, port) = match target {
        NatTarget::Address(address) => return Ok(vec![*address]),
        NatTarget::Endpoint(name, port) => (name, *port),
    };
    let mut links = LocalContainers::ask(context)?.find(context, name).one()?;
    let is_local = !links.is_empty();
    let fits = |address: &IpAddr| host.is_none_or(|host| host.is_ipv4() == address.is_ipv4());
    links.retain(|link| link.addresses.iter().any(fits));
    let addresses = if is_local {
        best_link(context, links)?.map(|link| link.addresses).unwrap_or_default()
    } else {
        remote_addresses(context, name)?
    };

    let found: Vec<SocketAddr> = addresses.into_iter().filter(fits).map(|ip| SocketAddr::new(ip, port)).collect();
    if found.is_empty() {
        let why = "no container has this name and an address of the wanted family";
        let next = "see `overlayctl endpoint list` on the container's host";
        return Err(ApiError::new(Code::NotFound, format!("a port cannot be forwarded to {name}"), why, next).into());
    }
    Ok(found)
}

/// The addresses of a target on another host, at most one of each family. An unknown name has none.
fn remote_addresses(context: &mut Context<'_>, name: &str) -> Result<Vec<IpAddr>, CliError> {
    let addresses = Vec::from_iter(names::all_addresses(context, name).unwrap_or_default());

    let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
    if ipv4_count > 1 || addresses.len() - ipv4_count > 1 {
        let why = format!("it has several addresses: {}", first_names(addresses.iter().map(IpAddr::to_string)));
        return Err(ApiError::new(
            Code::NotFound,
            format!("a port cannot be forwarded to {name}"),
            why,
            "give one of them",
        )
        .into());
    }
    Ok(addresses)
}

/// Picks the link of a container that its ports lead to: the first one that is not in an internal network.
fn best_link(context: &mut Context<'_>, mut links: Vec<EndpointInfo>) -> Result<Option<EndpointInfo>, CliError> {
    if links.len() < 2 {
        return Ok(links.pop());
    }
    let networks = context.call(call::network::List)?;
    let is_internal = |link: &EndpointInfo| {
        networks.iter().any(|network| network.internal && link.network.as_ref() == Some(&network.name))
    };
    Ok(links.into_iter().min_by_key(is_internal))
}

fn exact_selector(port: &PublishedPort) -> PortSelector {
    let any = if port.target.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    PortSelector {
        owner: Some(port.owner.clone()),
        host_ip: Some(port.host_ip.unwrap_or(any)),
        host_port: Some(port.host_port),
        protocol: Some(port.protocol),
    }
}

fn unpublish(context: &mut Context<'_>, port: Option<HostPort>, owner: Option<String>) -> CliResult {
    let selector = PortSelector {
        owner: owner.or_else(|| port.map(|_| "cli".to_owned())),
        host_ip: port.and_then(|port| port.ip),
        host_port: port.map(|port| port.port),
        protocol: port.and_then(|port| port.protocol),
    };
    // If the port belongs to someone else, say so.
    if let Some(port) = port {
        let anyone = PortSelector { owner: None, ..selector.clone() };
        let meant: Vec<PublishedPort> =
            context.call(call::nat::List)?.into_iter().filter(|one| anyone.matches(one)).collect();
        if let Some(other) = meant.iter().find(|_| !meant.iter().any(|one| selector.matches(one))) {
            let what = format!("port {} was not published by {}", port.port, selector.owner.unwrap_or_default());
            let next = format!("stop what asked for it, or add `--owner {}`", other.owner);
            return Err(ApiError::new(Code::Conflict, what, format!("{} publishes {other}", other.owner), next).into());
        }
    }
    context.change(call::nat::Unpublish(selector), "unpublished")
}

fn table(ports: &[PublishedPort], containers: &LocalContainers) -> TextTable {
    let mut table = TextTable::new(&["PORT", "TARGET", COLUMN, "ENDPOINT", "OWNER"]);
    for port in ports {
        table.row(vec![
            format!("{}/{}", port.listen_address(), port.protocol),
            port.target.to_string(),
            containers.name_by_address(port.target.ip()).unwrap_or_default(),
            port.endpoint.clone().unwrap_or_else(|| "-".to_owned()),
            port.owner.clone(),
        ]);
    }
    containers.remove_unused_column(table)
}
