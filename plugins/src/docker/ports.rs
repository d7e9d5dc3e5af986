//! Published ports (`-p`). The daemon publishes them for the endpoint and removes them with it.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{PortProtocol, PublishRequest};
use overlay_control::{Code, ControlError};
use serde_json::{Value, json};

use super::driver::{CallDeadline, DockerDriver, OWNER_PREFIX};
use super::message::{EndpointCall, PortBinding};
use super::network::{check_ids, parse_ports};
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
        self.flush_pending_first(deadline);
        let _alone = self.lock_pending(deadline);
        let mut daemon = self.daemon(deadline)?;
        let owner = owner(&call.endpoint);
        if let Err(error) = publish(&mut daemon, &owner, &endpoint) {
            // dockerd will stop the container. Ports published so far are removed with it, or here.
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
        self.try_flush_pending();
        Ok(json!({}))
    }
}

/// A port of a container to publish.
#[derive(Debug)]
struct PortRequest {
    host_ip: Option<IpAddr>,
    protocol: PortProtocol,
    /// The range of host ports to choose from. Once a port is chosen, it is the only one, for both families.
    first: u16,
    last: u16,
    /// The container port.
    port: u16,
}

impl PortRequest {
    fn read(binding: &PortBinding) -> Result<Self, CallRefusal> {
        Ok(Self {
            host_ip: host_ip(&binding.host_ip)?,
            protocol: protocol(binding.proto)?,
            first: binding.host_port,
            last: binding.host_port.max(binding.host_port_end),
            port: binding.port,
        })
    }

    /// Whether the host's address can lead to an address of the container.
    fn fits(&self, address: IpAddr) -> bool {
        self.host_ip.is_none_or(|ip| ip.is_ipv4() == address.is_ipv4())
    }

    fn request(&self, owner: &str, address: IpAddr, host_port: u16) -> PublishRequest {
        PublishRequest {
            owner: owner.to_owned(),
            host_ip: self.host_ip,
            host_port,
            protocol: self.protocol,
            target: SocketAddr::new(address, self.port),
        }
    }

    fn choose(&mut self, host_port: u16) {
        (self.first, self.last) = (host_port, host_port);
    }
}

/// Publishes an endpoint's ports on each of its addresses that matches the host address. They go in one request, except
/// those that choose from a range.
fn publish(daemon: &mut DaemonSession, owner: &str, endpoint: &EndpointRecord) -> Result<(), CallRefusal> {
    let mut requested = Vec::with_capacity(endpoint.ports.len());
    for binding in &endpoint.ports {
        let one = PortRequest::read(binding)?;
        if !endpoint.addresses.iter().any(|address| one.fits(*address)) {
            let text = format!(
                "overlayd: port {} cannot be published on {}: the container has no address of that family",
                binding.port, binding.host_ip
            );
            // Compose files often name both families, and a network that is joined next may have the other one.
            if !endpoint.accompanied && !one.host_ip.is_some_and(|ip| ip.is_unspecified()) {
                return Err(CallRefusal::new(text));
            }
            eprintln!("{text}");
        }
        requested.push(one);
    }
    for address in &endpoint.addresses {
        let fitting = requested.iter_mut().filter(|one| one.fits(*address));
        let (choosing, chosen): (Vec<&mut PortRequest>, Vec<&mut PortRequest>) =
            fitting.partition(|one| one.first < one.last);
        let requests = chosen.iter().map(|one| one.request(owner, *address, one.first)).collect();
        // Port 0 is one that the daemon chooses.
        for (one, published) in chosen.into_iter().zip(daemon.publish(requests)?) {
            one.choose(published.host_port);
        }
        for one in choosing {
            let free = first_free(daemon, one, owner, *address)?;
            one.choose(free);
        }
    }
    Ok(())
}

/// Publishes on the first free port of a range, and returns that port.
fn first_free(
    daemon: &mut DaemonSession,
    requested: &PortRequest,
    owner: &str,
    address: IpAddr,
) -> Result<u16, CallRefusal> {
    let mut number = requested.first;
    loop {
        match daemon.publish(vec![requested.request(owner, address, number)]) {
            Ok(published) => return Ok(published.first().map_or(number, |port| port.host_port)),
            Err(ControlError::Api(api)) if api.code.as_str() == Code::Conflict.name() && number < requested.last => {
                number += 1;
            }
            Err(error) => return Err(error.into()),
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
    use overlay_control::api::{NatRequest, PublishedPort, Request, Response};

    use super::*;
    use crate::fake_daemon;

    fn published(request: &PublishRequest) -> PublishedPort {
        let PublishRequest { owner, host_ip, host_port, protocol, target } = request.clone();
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
        publish(&mut DaemonSession::connect(&socket).unwrap(), "docker/e", &endpoint).unwrap();
        let count = |request: Request| match request {
            Request::Nat(NatRequest::PublishAll(all)) => all.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(asked.try_iter().map(count).collect::<Vec<_>>(), [201, 1, 202]);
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
