//! The input that podman and netavark send to the plugin. One omits empty values, and the other writes `null`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::api::MAX_PUBLISHED_PORTS;
use overlay_control::api::PortProtocol;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};

use crate::link::claims::HostPortMapping;
use crate::link::{LinkError, LinkErrorKind};

/// A network of podman.
#[derive(Debug, Default, Deserialize)]
pub(super) struct PodmanNetwork {
    pub(super) name: String,
    #[serde(default)]
    pub(super) internal: bool,
    #[serde(default)]
    pub(super) ipv6_enabled: bool,
    #[serde(default)]
    pub(super) dns_enabled: bool,
    /// `--dns` of `podman network create`.
    #[serde(default, deserialize_with = "or_default")]
    pub(super) network_dns_servers: Vec<IpAddr>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) options: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) ipam_options: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) network_interface: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) subnets: Vec<IgnoredAny>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) routes: Vec<IgnoredAny>,
}

/// The input of `setup` and `teardown`.
#[derive(Debug, Deserialize)]
pub(super) struct NetavarkCall {
    pub(super) container_id: String,
    /// In a pod, the pod's name.
    #[serde(default)]
    pub(super) container_name: String,
    #[serde(default, deserialize_with = "or_default")]
    port_mappings: Vec<MappedPortRange>,
    pub(super) network: PodmanNetwork,
    #[serde(rename = "network_options")]
    pub(super) link: LinkOptions,
}

/// The options of one container in one network.
#[derive(Debug, Deserialize)]
pub(super) struct LinkOptions {
    pub(super) interface_name: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) aliases: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    static_ips: Vec<IpAddr>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) static_mac: String,
    /// The options in `--network NAME:KEY=VALUE` that podman itself does not recognise.
    #[serde(default, deserialize_with = "or_default")]
    pub(super) options: BTreeMap<String, String>,
}

/// A range of host ports mapped to an equally long range of container ports.
#[derive(Debug, Deserialize)]
struct MappedPortRange {
    #[serde(default)]
    host_ip: String,
    host_port: u16,
    container_port: u16,
    #[serde(default)]
    range: u16,
    /// One protocol, or a comma-separated list.
    #[serde(default)]
    protocol: String,
}

/// Reads one of the inputs.
pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, LinkError> {
    serde_json::from_slice(bytes)
        .map_err(|error| LinkError::new(LinkErrorKind::Request, "what podman sent cannot be read", error.to_string()))
}

/// `null` counts as absent.
pub(super) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

impl NetavarkCall {
    /// The addresses asked for. `podman network reload` names those of `--ip` twice.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let addresses: BTreeSet<IpAddr> = self.link.static_ips.iter().map(IpAddr::to_canonical).collect();
        addresses.into_iter().collect()
    }

    /// The ports asked for, one by one.
    pub(super) fn ports(&self) -> Result<BTreeSet<HostPortMapping>, LinkError> {
        let mut ports = BTreeSet::new();
        for range in &self.port_mappings {
            let refused = |why: &str| {
                LinkError::new(LinkErrorKind::Request, format!("port {} cannot be published", range.host_port), why)
            };
            let host_ip = Some(range.host_ip.as_str()).filter(|text| !text.is_empty()).map(str::parse);
            let host_ip: Option<IpAddr> =
                host_ip.transpose().map_err(|_| refused("its host address is not an address"))?;
            let protocol = |name| match name {
                "" | "tcp" => Ok(PortProtocol::Tcp),
                "udp" => Ok(PortProtocol::Udp),
                _ => Err(refused("the overlay publishes TCP and UDP only")),
            };
            for protocol in range.protocol.split(',').map(protocol).collect::<Result<BTreeSet<_>, _>>()? {
                for step in 0..range.range.max(1) {
                    let pair = range.host_port.checked_add(step).zip(range.container_port.checked_add(step));
                    let (host_port, container_port) = pair.ok_or_else(|| refused("its range goes beyond 65535"))?;
                    ports.insert(HostPortMapping { host_ip, host_port, container_port, protocol });
                    if ports.len() > MAX_PUBLISHED_PORTS {
                        return Err(refused(&format!("a host publishes at most {MAX_PUBLISHED_PORTS} ports")));
                    }
                }
            }
        }
        Ok(ports)
    }
}

/// The name of the cluster network that a podman network maps to.
pub(super) fn cluster_name(network: &PodmanNetwork) -> &str {
    network.options.get("network").unwrap_or(&network.name)
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A call as netavark 1.14 writes it, with some fields replaced.
    pub(in super::super) fn call(changes: &[(&str, Value)]) -> NetavarkCall {
        let mut call: Value = serde_json::from_str(include_str!("../../../tools/fuzz/corpus/podman/setup")).unwrap();
        for (place, value) in changes {
            *call.pointer_mut(place).unwrap() = value.clone();
        }
        parse(call.to_string().as_bytes()).unwrap()
    }

    fn ports(host_ip: &str, host_port: u16, range: u16, protocol: &str) -> Result<Vec<String>, String> {
        let one = json!([{ "host_ip": host_ip, "host_port": host_port, "container_port": 80, "range": range, "protocol": protocol }]);
        let shown = |one: HostPortMapping| format!("{:?} {one} {}", one.host_ip, one.container_port);
        Ok(call(&[("/port_mappings", one)]).ports().map_err(|error| error.why)?.into_iter().map(shown).collect())
    }

    #[test]
    fn ranges_and_lists_of_protocols_become_single_ports() {
        assert_eq!(ports("", 8080, 2, "tcp").unwrap(), ["None 8080/tcp 80", "None 8081/tcp 81"]);
        assert_eq!(ports("::", 53, 0, "udp,tcp").unwrap(), ["Some(::) 53/tcp 80", "Some(::) 53/udp 80"]);
        assert!(call(&[("/port_mappings", Value::Null)]).ports().unwrap().is_empty());
    }

    #[test]
    fn ports_that_cannot_be_are_refused_with_the_reason() {
        assert!(ports("", 80, 1, "sctp").unwrap_err().contains("TCP and UDP"));
        assert!(ports("here", 80, 1, "tcp").unwrap_err().contains("not an address"));
        assert!(ports("", 65_535, 2, "tcp").unwrap_err().contains("65535"));
        assert!(ports("", 1, 60_000, "tcp,udp").unwrap_err().contains("at most"));
    }

    #[test]
    fn address_that_is_named_twice_is_asked_for_once() {
        let call = call(&[("/network_options/static_ips", json!(["10.42.1.9", "fd42::9", "10.42.1.9"]))]);
        assert_eq!(call.addresses(), ["10.42.1.9", "fd42::9"].map(|text| text.parse::<IpAddr>().unwrap()));
    }
}
