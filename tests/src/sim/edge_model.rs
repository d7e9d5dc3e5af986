//! S11, the invariants of edge addresses.
//!
//! Always: only a named host announces an address, a chosen container never leaves with its host's address, and a gateway lets a container
//! out only if its kernel translates it. In the end: each address has one announcer, all hosts name it, and chosen containers use it.

use std::net::IpAddr;

use overlay_dataplane::egress::EgressGateway;
use overlay_services::edge::AnnouncerStatus;
use overlay_wire::edge::EdgeDefinition;

use super::cast;
use super::machine::{HostConfig, Machine};
use super::violation::Broken;

fn require(holds: bool, at: usize, what: impl FnOnce() -> String) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err(("S11", format!("h{} {}", at + 1, what()))) }
}

pub(crate) fn announced(machine: &Machine) -> impl Iterator<Item = IpAddr> {
    machine
        .announcer
        .statuses()
        .filter(|(_, it)| matches!(it, AnnouncerStatus::Announcing { .. }))
        .map(|(address, _)| address)
}

/// The containers of a host that a definition chooses.
fn chosen(config: &HostConfig, definition: &EdgeDefinition) -> Vec<IpAddr> {
    let EdgeDefinition::Egress(rule) = definition else { return Vec::new() };
    let all = config.containers.known.iter();
    all.filter(|(_, has)| rule.labels.iter().all(|(key, value)| has.get(key) == Some(value))).map(|it| *it.0).collect()
}

fn gateway(machine: &Machine, container: IpAddr) -> Option<EgressGateway> {
    machine.snapshot.tables.egress.egress_route(container, [203, 0, 113, 9].into()).map(|way| way.gateway)
}

pub(super) fn check(at: usize, config: &HostConfig, machine: &Machine) -> Result<(), Broken> {
    let (definitions, name) = (&config.edge_definitions, cast::own_host(at).name);
    for address in announced(machine) {
        let is_named =
            definitions.iter().any(|(_, it)| it.addresses().contains(&address) && it.hosts().contains(&name));
        require(is_named, at, || format!("announces {address} without being named for it"))?;
    }
    for container in definitions.iter().flat_map(|(_, definition)| chosen(config, definition)) {
        require(gateway(machine, container).is_some(), at, || format!("lets {container} out with its own address"))?;
    }
    for (container, ways) in &machine.snapshot.tables.egress.chosen {
        let mut here = ways.iter().filter(|way| way.gateway == EgressGateway::Here);
        let is_translated = here.all(|way| machine.kernel.translates(*container, way.address, &way.exit));
        require(is_translated, at, || format!("lets {container} out before its kernel translates it"))?;
    }
    Ok(())
}

pub(super) fn check_agreement(hosts: &[(usize, &HostConfig, &Machine)]) -> Result<(), Broken> {
    for &(at, config, machine) in hosts {
        let definitions = &config.edge_definitions;
        require(*definitions == hosts[0].1.edge_definitions, at, || "has other definitions".to_owned())?;
        for (_, definition) in definitions {
            let address = definition.addresses()[0];
            let announcers: Vec<_> = hosts.iter().filter(|it| announced(it.2).any(|it| it == address)).collect();
            require(announcers.len() == 1, at, || {
                format!("knows {address}, which has {} announcers", announcers.len())
            })?;
            let (name, there) = (cast::own_host(announcers[0].0).name, announcers[0].2);
            let is_shown =
                machine.edge.addresses.iter().any(|it| it.address == address && it.announcer.as_ref() == Some(&name));
            require(is_shown, at, || format!("does not show {name} as the announcer of {address}"))?;
            let expected =
                [machine.snapshot.named(&name).map_or(EgressGateway::Here, EgressGateway::Peer), EgressGateway::Here]
                    .map(Some);
            for container in chosen(config, definition) {
                let found = [machine, there].map(|machine| gateway(machine, container));
                require(found == expected, at, || format!("and {name} lead {container} to {found:?}"))?;
            }
        }
    }
    Ok(())
}
