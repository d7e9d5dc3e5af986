//! Published ports (`-p`). The daemon publishes them for the endpoint and removes them with it, and the plugin
//! [holds their sockets](super::port_sockets).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use overlay_control::api::{PortProtocol, PublishRequest, PublishedPort};
use overlay_control::{Code, ControlError};
use serde_json::{Value, json};

use super::driver::{CallDeadline, DockerDriver, OWNER_PREFIX};
use super::message::{EndpointCall, PortBinding};
use super::network::{check_ids, parse_ports};
use super::port_sockets::has_ipv6;
use super::refusal::CallRefusal;
use super::state::EndpointRecord;
use crate::daemon::DaemonSession;

/// The owner of an endpoint's ports.
pub(super) fn owner(endpoint: &str) -> String {
    format!("{OWNER_PREFIX}{endpoint}")
}

impl DockerDriver {
    pub(super) fn publish(&self, call: &EndpointCall, deadline: &CallDeadline) -> Result<Value, CallRefusal> {
        check_ids(&[&call.network, &call.endpoint])?;
        let (mut endpoint, network) = self.known(call)?;
        if let Some(ports) = parse_ports(&call.options)? {
            endpoint.ports.clone_from(&ports);
            self.state.lock().endpoints.change(&call.endpoint, |endpoint| endpoint.ports = ports)?;
        }
        // An internal network has no outside access, so no ports either. Docker's own internal networks publish none.
        if endpoint.ports.is_empty() || network.internal {
            return Ok(json!({}));
        }
        let mut options = self.publish_options(&endpoint, network.host_binding)?;
        self.flush_pending_first(deadline);
        let _alone = self.lock_pending(deadline);
        let mut daemon = self.daemon(deadline)?;
        options.relays = options.relays && daemon.takes_relayed_ports()?;
        let owner = owner(&call.endpoint);
        let held = publish(&mut daemon, &owner, &endpoint, options).and_then(|ports| {
            self.port_sockets
                .hold(&call.endpoint, &ports)
                .map_err(|error| CallRefusal::new(format!("overlayd: {error}")))
        });
        if let Err(error) = held {
            // dockerd will stop the container. Ports published so far are removed with it, or here.
            self.port_sockets.release(&call.endpoint);
            let _ = daemon.unpublish(&owner);
            return Err(error);
        }
        self.state.lock().endpoints.change(&call.endpoint, |endpoint| endpoint.unpublishing = false)?;
        Ok(json!({}))
    }

    pub(super) fn unpublish(&self, call: &EndpointCall) -> Result<Value, CallRefusal> {
        check_ids(&[&call.network, &call.endpoint])?;
        self.state
            .lock()
            .endpoints
            .change_anyway(&call.endpoint, |endpoint| endpoint.unpublishing = !endpoint.ports.is_empty());
        self.port_sockets.release(&call.endpoint);
        self.try_flush_pending();
        Ok(json!({}))
    }

    /// Holds the sockets of the ports that the daemon has for Docker, as after a restart of the plugin.
    pub(super) fn hold_published_ports(&self, daemon: &mut DaemonSession) -> Result<(), CallRefusal> {
        let _alone = self.flush_lock.lock();
        let mut by_endpoint: BTreeMap<String, Vec<PublishedPort>> = BTreeMap::new();
        for port in daemon.published()? {
            if let Some(endpoint) = port.owner.strip_prefix(OWNER_PREFIX) {
                by_endpoint.entry(endpoint.to_owned()).or_default().push(port);
            }
        }

        // The lock keeps a release from falling between the check and the sockets.
        let state = self.state.lock();
        for (id, endpoint) in state.endpoints.iter() {
            let ports = by_endpoint.get(id).filter(|_| !endpoint.deleted && !endpoint.unpublishing);
            if let Err(error) = self.port_sockets.hold(id, ports.map_or(&[], Vec::as_slice)) {
                eprintln!("{error}");
            }
        }
        Ok(())
    }

    fn publish_options(
        &self,
        endpoint: &EndpointRecord,
        host_binding: Option<IpAddr>,
    ) -> Result<PublishOptions, CallRefusal> {
        let defaults = self.dockerd.bridge_defaults()?;
        // As a default, `0.0.0.0` stands for both families.
        let default_address =
            host_binding.or(defaults.host_binding()).filter(|ip| ip.is_ipv6() || !ip.is_unspecified());
        let mut named = endpoint.ports.iter().filter_map(|binding| binding.host_ip.parse().ok()).chain(default_address);
        let names_interface = named.any(|ip: IpAddr| !ip.is_unspecified() && !ip.is_loopback());
        Ok(PublishOptions {
            default_address,
            relays: !defaults.lacks_proxy && has_ipv6(),
            awaits_address: names_interface && self.dockerd.is_starting(),
        })
    }
}

/// The settings that apply to all ports of an endpoint.
#[derive(Debug, Clone, Copy, Default)]
struct PublishOptions {
    /// The host's address for ports that name none.
    default_address: Option<IpAddr>,
    /// Whether IPv6 clients may be relayed to an IPv4 address.
    relays: bool,
    /// Whether an address may still be on its way. dockerd never repeats a start that fails at boot.
    awaits_address: bool,
}

/// A port of a container to publish.
#[derive(Debug)]
struct PortRequest {
    host_ip: Option<IpAddr>,
    awaits_address: bool,
    protocol: PortProtocol,
    /// The range of host ports to choose from. Once a port is chosen, it is the only one, for both families.
    first: u16,
    last: u16,
    /// The container port.
    port: u16,
}

impl PortRequest {
    fn read(binding: &PortBinding, options: PublishOptions) -> Result<Self, CallRefusal> {
        Ok(Self {
            host_ip: host_ip(&binding.host_ip)?.or(options.default_address),
            awaits_address: options.awaits_address,
            protocol: protocol(binding.proto)?,
            first: binding.host_port,
            last: binding.host_port.max(binding.host_port_end),
            port: binding.port,
        })
    }

    /// The host's address and the container's, for the clients of one family. `None` if the port does not take them.
    fn route(&self, for_ipv4: bool, addresses: &[IpAddr], options: PublishOptions) -> Option<PortRoute> {
        if self.host_ip.is_some_and(|ip| ip.is_ipv4() != for_ipv4) {
            return None;
        }
        let of_family = |ipv4| addresses.iter().copied().find(|address| address.is_ipv4() == ipv4);
        // The kernel does not translate from `::1`.
        let is_translated = for_ipv4 || self.host_ip.is_none_or(|ip| !ip.is_loopback());
        if let Some(target) = of_family(for_ipv4).filter(|_| is_translated) {
            return Some(PortRoute { host_ip: self.host_ip, target });
        }

        let target = of_family(true).filter(|_| options.relays)?;
        Some(PortRoute { host_ip: self.host_ip.or(Some(Ipv6Addr::UNSPECIFIED.into())), target })
    }

    fn request(&self, owner: &str, route: PortRoute, host_port: u16) -> PublishRequest {
        PublishRequest {
            owner: owner.to_owned(),
            host_ip: route.host_ip,
            host_port,
            protocol: self.protocol,
            target: SocketAddr::new(route.target, self.port),
            awaits_address: self.awaits_address,
        }
    }

    fn choose(&mut self, host_port: u16) {
        (self.first, self.last) = (host_port, host_port);
    }
}

/// The addresses of a port in one family of clients.
#[derive(Debug, Clone, Copy)]
struct PortRoute {
    host_ip: Option<IpAddr>,
    target: IpAddr,
}

/// Publishes an endpoint's ports, and returns them. Those of a family go in one request, except those that choose from a range.
fn publish(
    daemon: &mut DaemonSession,
    owner: &str,
    endpoint: &EndpointRecord,
    options: PublishOptions,
) -> Result<Vec<PublishedPort>, CallRefusal> {
    let mut requested = Vec::with_capacity(endpoint.ports.len());
    for binding in &endpoint.ports {
        let one = PortRequest::read(binding, options)?;
        if let Some(ip) = one.host_ip.filter(|ip| one.route(ip.is_ipv4(), &endpoint.addresses, options).is_none()) {
            let text = format!(
                "overlayd: port {} cannot be published on {ip}: the container has no address of that family",
                binding.port
            );
            // Compose files often name both families, and a network that is joined next may have the other one.
            if !endpoint.accompanied && !ip.is_unspecified() {
                return Err(CallRefusal::new(text));
            }
            eprintln!("{text}");
        }
        requested.push(one);
    }

    let mut all = Vec::new();
    for for_ipv4 in [true, false] {
        let routed =
            requested.iter_mut().filter_map(|one| Some((one.route(for_ipv4, &endpoint.addresses, options)?, one)));
        let (choosing, chosen): (Vec<_>, Vec<_>) = routed.partition(|(_, one)| one.first < one.last);
        let requests = chosen.iter().map(|(route, one)| one.request(owner, *route, one.first)).collect();
        // Port 0 is one that the daemon chooses.
        for ((_, one), published) in chosen.into_iter().zip(daemon.publish(requests)?) {
            one.choose(published.host_port);
            all.push(published);
        }
        for (route, one) in choosing {
            for published in first_free(daemon, one, owner, route)? {
                one.choose(published.host_port);
                all.push(published);
            }
        }
    }
    Ok(all)
}

/// Publishes on the first free port of a range.
fn first_free(
    daemon: &mut DaemonSession,
    requested: &PortRequest,
    owner: &str,
    route: PortRoute,
) -> Result<Vec<PublishedPort>, CallRefusal> {
    let mut number = requested.first;
    loop {
        match daemon.publish(vec![requested.request(owner, route, number)]) {
            Err(ControlError::Api(api)) if api.code.as_str() == Code::Conflict.name() && number < requested.last => {
                number += 1;
            }
            other => return Ok(other?),
        }
    }
}

fn protocol(number: u8) -> Result<PortProtocol, CallRefusal> {
    let all = [PortProtocol::Tcp, PortProtocol::Udp];
    let found = all.into_iter().find(|protocol| protocol.number() == number);
    found.ok_or_else(|| CallRefusal::new("overlayd: only tcp and udp ports can be published"))
}

/// Parses the host address. An empty one means all addresses of both families; `0.0.0.0` and `::` each mean one family.
fn host_ip(text: &str) -> Result<Option<IpAddr>, CallRefusal> {
    match text {
        "" => Ok(None),
        _ => text.parse().map(Some).map_err(|_| CallRefusal::unreadable(format_args!("{text:?} is not an address"))),
    }
}

#[cfg(test)]
mod tests {
    use overlay_control::api::{NatRequest, Request, Response};

    use super::*;
    use crate::fake_daemon;

    fn published(request: &PublishRequest) -> PublishedPort {
        let PublishRequest { owner, host_ip, host_port, protocol, target, .. } = request.clone();
        PublishedPort { owner, host_ip, host_port, protocol, target, endpoint: None }
    }

    #[test]
    fn large_range_takes_one_request_for_each_family() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("control");
        let asked = fake_daemon::daemon(&socket, |request| match request {
            Request::Nat(NatRequest::PublishAll(all)) => {
                Some(Response::PublishedPorts(all.iter().map(published).collect()))
            }
            _ => None,
        });
        let binding = |port: u16, end: u16| json!({ "Proto": 17, "Port": port, "HostPort": port, "HostPortEnd": end });
        let mut ports: Vec<Value> = (10_000..10_201).map(|port| binding(port, port)).collect();
        // One with a choice.
        ports.push(binding(9000, 9002));
        let endpoint = json!({ "network": "n", "addresses": ["10.42.1.9", "fd42::9"], "since": 0, "ports": ports });
        let endpoint: EndpointRecord = serde_json::from_value(endpoint).unwrap();
        publish(&mut DaemonSession::connect(&socket).unwrap(), "docker/e", &endpoint, PublishOptions::default())
            .unwrap();
        let count = |request: Request| match request {
            Request::Nat(NatRequest::PublishAll(all)) => all.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(asked.try_iter().map(count).collect::<Vec<_>>(), [201, 1, 202]);
    }

    #[test]
    fn ipv6_clients_are_relayed_only_where_the_kernel_cannot_translate_them() {
        let both: [IpAddr; 2] = ["10.42.1.9", "fd42::9"].map(|text| text.parse().unwrap());
        for (host_ip, addresses, relays, expected) in [
            ("", &both[..], true, "- fd42::9"),
            ("", &both[..1], true, ":: 10.42.1.9"),
            ("", &both[..1], false, ""),
            ("0.0.0.0", &both[..1], true, ""),
            ("2001:db8::1", &both[..1], true, "2001:db8::1 10.42.1.9"),
            ("::1", &both[..], true, "::1 10.42.1.9"),
        ] {
            let options = PublishOptions { relays, ..PublishOptions::default() };
            let binding = PortBinding { proto: 6, port: 80, host_ip: host_ip.into(), host_port: 80, host_port_end: 80 };
            let route = PortRequest::read(&binding, options).unwrap().route(false, addresses, options);
            let shown = route
                .map(|route| format!("{} {}", route.host_ip.map_or("-".into(), |ip| ip.to_string()), route.target));
            assert_eq!(shown.unwrap_or_default(), expected, "{host_ip:?}");
        }
    }

    #[test]
    fn protocols_and_addresses_are_read_or_refused() {
        assert_eq!((protocol(6).unwrap(), protocol(17).unwrap()), (PortProtocol::Tcp, PortProtocol::Udp));
        assert!(protocol(132).is_err());
        assert_eq!((host_ip("").unwrap(), host_ip("0.0.0.0").unwrap()), (None, Some(IpAddr::from([0; 4]))));
        assert_eq!(host_ip("127.0.0.1").unwrap(), Some("127.0.0.1".parse().unwrap()));
        assert!(host_ip("localhost").is_err());
    }
}
