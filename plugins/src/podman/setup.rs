//! `setup` and `teardown`: one container in one network.

use std::net::IpAddr;
use std::time::Duration;

use overlay_control::ControlError;
use overlay_control::api::{EndpointRequest, EngineNetwork, PODMAN_OWNER, link_alias};
use overlay_wire::Prefix;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use serde_json::{Value, json};

use super::caller::PodmanProcess;
use super::container::PodmanContainer;
use super::label_task;
use super::membership::NetworkMemberships;
use super::message::{self, NetavarkCall};
use super::network::{self, DeclaredOptions, DriverOptions};
use super::resolv_conf::{self, ResolvConf};
use crate::attach::Namespace;
use crate::container_labels::{RuleLabelSet, for_rules, inexpressible_keys};
use crate::daemon::{self, DaemonSession};
use crate::docker_dns::DnsSettings;
use crate::link::claims::LinkClaims;
use crate::link::{self, AttachedLink, DaemonAccess, LinkError, LinkErrorKind, LinkSpec, inspect, naming};
use crate::service_labels;

/// How many characters of a container's id are used to make its instance ids unique.
const SHORT_ID: usize = 12;
/// How long to wait for the daemon when the link does not exist.
const NO_LINK_TIMEOUT: Duration = Duration::from_millis(150);
/// How many times to try sending late labels to an unreachable daemon, and the pause between attempts.
const MAX_ATTEMPTS: u32 = 300;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Attaches the container and returns the status that netavark expects.
pub(super) fn setup(netns: &str, input: &[u8]) -> Result<String, LinkError> {
    let call: &NetavarkCall = &message::parse(input)?;
    let options = DriverOptions::of(&call.network)?;
    // Validate the call itself before making any query.
    spec(netns, call, &options, &PodmanContainer::default())?;
    Namespace::named(netns).check().map_err(|error| {
        let why = format!("{}; the container has probably ended, start it again", error.why);
        LinkError::new(LinkErrorKind::Namespace, error.what, why)
    })?;
    let known = options.look_up()?;
    let caller = PodmanProcess::find();
    let container = PodmanContainer::of(&caller, &call.container_id, &call.container_name)?;
    let mut spec = spec(netns, call, &options, &container)?;
    if options.cluster != DEFAULT_NETWORK && !known.as_ref().is_some_and(|known| known.here) {
        // Someone has taken the host out of the network, or the host has rejoined the cluster.
        let mut daemon = DaemonSession::connect(&options.socket)?;
        NetworkMemberships::default().join(&mut daemon, &options.cluster, &call.network, known.as_ref())?;
    }
    if call.network.internal || known.is_some_and(|known| known.internal) {
        spec.claims.ports.clear();
    }
    let made = link::make(
        DaemonAccess { engine_sockets: &sockets(&caller, call), ..DaemonAccess::at(&options.socket) },
        &spec,
    )?;
    if container.late.is_some() || !container.pod.is_empty() {
        let (source, pod) = (container.late.clone(), container.pod.clone());
        let task = label_task::LabelTask { source, pod, netns: netns.to_owned(), caller: caller.clone() };
        if let Err(error) = task.start(input) {
            teardown(netns, call)?;
            return Err(LinkError::new(LinkErrorKind::Io, "nobody can wait for the labels", error.to_string()));
        }
    }
    if let Some(keys) = inexpressible_keys(&container.labels) {
        eprintln!("note: rules of the overlay cannot name these labels: {keys}");
    }
    let names = names(call, &container, &made, &options);
    if let (Some(server), [domain, ..]) = (names.servers.first(), names.search.as_slice())
        && let Some(file) = ResolvConf::of(&caller, &call.container_id)
        && (container.may_have_several_networks() || file.is_written())
    {
        let domain = (!container.was_made_with("--dns-search")).then(|| domain.clone());
        let links = vec![made.lease.host_interface.clone()];
        file.keep(resolv_conf::RequiredEntries { server: *server, domain, links }, &caller);
    }
    Ok(status(&made, &names).to_string())
}

/// Gives a link the labels and services that were not known when it was made.
pub(super) fn supply_labels(
    netns: &str,
    call: &NetavarkCall,
    container: &PodmanContainer,
    caller: &PodmanProcess,
) -> Result<(), LinkError> {
    let options = DriverOptions::of(&call.network)?;
    let spec = spec(netns, call, &options, container)?;
    let supply = || {
        link::supply(
            DaemonAccess { engine_sockets: &sockets(caller, call), ..DaemonAccess::at(&options.socket) },
            &spec,
        )
    };
    // The daemon may be restarting just now.
    for _ in 0..MAX_ATTEMPTS {
        match supply() {
            Err(error) if error.cause == LinkErrorKind::Temporary => std::thread::sleep(RETRY_INTERVAL),
            outcome => return outcome,
        }
    }
    supply()
}

/// Detaches the container, regardless of its state, its network's options or the daemon's state.
pub(super) fn teardown(netns: &str, call: &NetavarkCall) -> Result<(), LinkError> {
    let (endpoint, caller) = (endpoint(call)?, PodmanProcess::find());
    let (own, others): (Vec<_>, Vec<_>) = inspect::links_of(&naming::start(&call.container_id))?
        .into_iter()
        .partition(|link| link.alias == link_alias(&endpoint, &call.link.interface_name));
    // podman also tears down after a setup that failed, and must not wait for a hung daemon a second time. A daemon that is merely
    // slow notices by itself that a link is gone.
    let budget = if own.is_empty() { NO_LINK_TIMEOUT } else { daemon::BUDGET };
    let control =
        DaemonAccess { socket: &network::socket(&call.network), engine_sockets: &sockets(&caller, call), budget };
    link::remove(control, &endpoint, &call.link.interface_name, Some(&Namespace::named(netns)))?;

    let links: Vec<String> = others.into_iter().map(|link| link.name).collect();
    if call.network.dns_enabled
        && !links.is_empty()
        && let Some(file) = ResolvConf::of(&caller, &call.container_id)
        && let Some(server) = file.first_server()
    {
        file.keep(resolv_conf::RequiredEntries { server, domain: None, links }, &caller);
    }
    Ok(())
}

/// Validates a call as `setup` does before it makes any query.
pub(super) fn check_parsing(call: &NetavarkCall) -> Result<(), LinkError> {
    spec("", call, &DriverOptions::of(&call.network)?, &PodmanContainer::default()).map(drop)
}

fn endpoint(call: &NetavarkCall) -> Result<String, LinkError> {
    naming::check_id("the container's id", &call.container_id)?;
    naming::check_id("the network's name", &call.network.name)?;
    naming::check_interface("the interface name", &call.link.interface_name)?;
    Ok(naming::endpoint(&call.network.name, &call.container_id, &call.link.interface_name))
}

/// Returns the requested link. Options for this container in this
/// network override the container's labels, which override the network's options.
fn spec(
    netns: &str,
    call: &NetavarkCall,
    options: &DriverOptions,
    container: &PodmanContainer,
) -> Result<LinkSpec, LinkError> {
    let own = DeclaredOptions::of(&call.link.options, "alias, interface_name, ip, ip6, mac")?;
    let mut given = options.declared.labels.clone();
    given.retain(|key, _| !container.labels.contains_key(key));
    let mut weak = container.weak_labels.clone();
    weak.retain(|key, _| !own.labels.contains_key(key));
    given.extend(own.labels);
    let RuleLabelSet { real: labels, weak, left_out: mut labels_left_out } = for_rules(&given, &container.labels, weak);
    let conflicts = container.conflicts.iter().filter(|key| labels.contains_key(*key));
    labels_left_out.extend(
        conflicts.map(|key| format!("the containers of the pod differ in {key}, and only the first value can allow")),
    );
    let mut services = options.declared.services.clone();
    services.extend(container.labels.clone());
    services.extend(own.services);
    let mut services = service_labels::select(&services);
    let refused = container.defaults.complete(&mut services);
    let request = EndpointRequest {
        name: endpoint(call)?,
        interface: call.link.interface_name.clone(),
        netns: netns.to_owned(),
        addresses: call.addresses(),
        every_family: true,
        owner: Some(format!("{PODMAN_OWNER}{}", call.network.name)),
        engine: Some(EngineNetwork { gateways: Vec::new(), mtu: options.mtu, internal: call.network.internal }),
        network: Some(options.cluster.clone()).filter(|name| name != DEFAULT_NETWORK),
        labels,
        weak_labels: Some(weak),
        labels_awaited: container.late.is_some(),
        ..EndpointRequest::default()
    };
    let short_id: String = call.container_id.chars().take(SHORT_ID).collect();
    // podman has the short id and the host name among the aliases.
    let names = [&call.container_name].into_iter().chain(&call.link.aliases).cloned().collect();
    let claims = LinkClaims { netns: netns.to_owned(), container: short_id, ports: call.ports()?, services, refused };
    let mac = Some(call.link.static_mac.as_str()).filter(|text| !text.is_empty()).map(naming::mac).transpose()?;
    Ok(LinkSpec { request, identity: container.identity.clone(), claims, mac, names, labels_left_out, limits: None })
}

fn sockets(caller: &PodmanProcess, call: &NetavarkCall) -> Vec<u64> {
    let has_ports = call.ports().is_ok_and(|ports| !ports.is_empty());
    if has_ports { caller.sockets(&call.container_id) } else { Vec::new() }
}

/// The container's DNS settings. As on podman's own bridge, the servers of `--dns` get only the queries for outside names.
fn names(
    call: &NetavarkCall,
    container: &PodmanContainer,
    made: &AttachedLink,
    options: &DriverOptions,
) -> DnsSettings {
    let only = |servers| DnsSettings { servers, search: Vec::new() };
    if !call.network.dns_enabled {
        return only(Vec::new());
    }
    let has_own = container.was_made_with("--dns");
    let chosen = if has_own { container.dns_servers() } else { call.network.network_dns_servers.clone() };
    // podman ignores the container's `--dns` if a network names a server.
    let without_overlay = only(if has_own { Vec::new() } else { chosen.clone() });

    // Resolvers read three servers, and the container's other networks need entries too.
    let is_reached = |server: &IpAddr| made.lease.addresses.iter().any(|own| own.is_ipv4() == server.is_ipv4());
    let server = made.dns.servers.iter().copied().filter(is_reached).min_by_key(IpAddr::is_ipv6);
    let Some(server) = server.filter(|_| made.dns.enabled) else { return without_overlay };
    if has_own && chosen.is_empty() || chosen.iter().any(|chosen| made.dns.servers.contains(chosen)) {
        return without_overlay;
    }
    if !chosen.is_empty() && !forward_to(&chosen, made, options).unwrap_or(false) {
        eprintln!(
            "note: the container asks {} itself; to find the overlay's names, that server must forward them to {server}",
            chosen[0]
        );
        return without_overlay;
    }
    let of_host = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    DnsSettings::new(vec![server], made.dns.search_domain(), &of_host)
}

/// Has the daemon forward a link's queries to these servers. Returns false if one of them is the container itself or inside the overlay,
/// where the host cannot ask in its place.
fn forward_to(servers: &[IpAddr], made: &AttachedLink, options: &DriverOptions) -> Result<bool, ControlError> {
    let mut daemon = DaemonSession::connect(&options.socket)?;
    let book = daemon.addresses()?;
    let is_inside = |server: &IpAddr| {
        server.is_loopback() || book.pool.iter().chain(&book.services).any(|range| range.contains(*server))
    };
    if servers.iter().any(is_inside) {
        return Ok(false);
    }
    daemon.set_dns_servers(&made.lease.name, servers.to_vec()).map(|()| true)
}

fn status(made: &AttachedLink, names: &DnsSettings) -> Value {
    let subnet = |address: &IpAddr| {
        let gateway = made.lease.gateways.iter().find(|gateway| gateway.is_ipv4() == address.is_ipv4());
        json!({ "ipnet": format!("{address}/{}", Prefix::host(*address).len()), "gateway": gateway })
    };
    let subnets: Vec<Value> = made.lease.addresses.iter().map(subnet).collect();
    json!({
        "interfaces": { &made.inside.name: { "mac_address": made.inside.mac, "subnets": subnets } },
        "dns_server_ips": names.servers,
        "dns_search_domains": names.search,
    })
}

#[cfg(test)]
mod tests {
    use super::super::message::tests::call;
    use super::*;

    #[test]
    fn particular_labels_and_services_replace_general_ones() {
        let general = json!({ "overlay.label.a": "net", "overlay.label.b": "net", "overlay.service.port": "80" });
        let particular = json!({ "overlay.label.c": "link", "overlay.service.name": "link" });
        let call = call(&[("/network/options", general), ("/network_options/options", particular)]);
        let labels = json!({ "b": "run", "c": "run", "note": "a b", "overlay.service.name": "run" });
        let container = serde_json::from_value(json!({ "labels": labels })).unwrap();
        let spec = spec("", &call, &DriverOptions::of(&call.network).unwrap(), &container).unwrap();
        assert_eq!(json!(spec.request.labels), json!({ "a": "net", "b": "run", "c": "link" }));
        assert_eq!(
            json!(spec.claims.services),
            json!({ "overlay.service.name": "link", "overlay.service.port": "80" })
        );
        assert_eq!(inexpressible_keys(&container.labels).as_deref(), Some("note"));
    }

    #[test]
    fn words_that_could_be_misread_are_refused() {
        assert_eq!(check_parsing(&call(&[])), Ok(()));
        for (place, value) in [
            ("/container_id", json!("../../etc")),
            ("/network/name", json!("")),
            ("/network_options/interface_name", json!("eth0 up")),
            ("/network_options/static_mac", json!("01:00:00:00:00:01")),
            ("/network_options/options", json!({ "ipp": "10.42.0.9" })),
        ] {
            assert_eq!(check_parsing(&call(&[(place, value)])).unwrap_err().cause, LinkErrorKind::Request, "{place}");
        }
    }
}
