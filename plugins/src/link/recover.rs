//! Recovers the claims of links attached by an earlier release. It did not record them, so they are read back from the
//! daemon.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_control::ControlError;
use overlay_control::api::{CheckInfo, EndpointInfo, PublishedPort, cni_container};
use overlay_wire::service::{Instance, Registration};

use super::claims::{HostPortMapping, LinkClaims};
use crate::daemon::DaemonSession;

/// How many characters of the container's id that release put into the ids of instances.
const SHORT_ID: usize = 12;

/// The ports and instances that a link has now, as claims. Those that somebody added by hand are left out.
pub(super) fn claims(daemon: &mut DaemonSession, link: &EndpointInfo) -> Result<LinkClaims, ControlError> {
    let Some(container) = cni_container(&link.name, &link.interface) else { return Ok(LinkClaims::default()) };
    let container: String = container.chars().take(SHORT_ID).collect();
    let is_its =
        |port: &&PublishedPort| port.endpoint.as_ref() == Some(&link.name) && link.owner.as_ref() == Some(&port.owner);
    let ports = daemon.published()?.iter().filter(is_its).map(mapping).collect();
    let all = daemon.services()?.into_iter().flat_map(|service| service.instances).map(|one| one.instance);
    let is_its = |one: &Instance| {
        link.addresses.contains(&one.address) && one.id.starts_with(&format!("{}-{container}", one.service))
    };
    let instances: Vec<Instance> = all.filter(is_its).collect();
    let checks = if instances.is_empty() { Vec::new() } else { daemon.checks()? };
    let recovered = instances.into_iter().map(|instance| registration(instance, &checks)).collect();
    Ok(LinkClaims { netns: link.netns.clone(), container, ports, recovered, ..LinkClaims::default() })
}

/// A published port is of one family, and so is its mapping.
fn mapping(port: &PublishedPort) -> HostPortMapping {
    let any: IpAddr = if port.target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    HostPortMapping {
        host_ip: port.host_ip.or(Some(any)),
        host_port: port.host_port,
        container_port: port.target.port(),
        protocol: port.protocol,
    }
}

fn registration(instance: Instance, checks: &[CheckInfo]) -> Registration {
    let Instance { service, id, address, port, weight, tags, meta, external, .. } = instance;
    let checks = checks.iter().filter(|check| check.instance == id).map(|check| check.spec.clone()).collect();
    Registration { service, id, address, port, weight, tags, meta, external, checks }
}
