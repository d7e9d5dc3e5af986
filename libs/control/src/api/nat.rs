//! Ports of this host that lead to a container, here or on another host.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::request_table::requests;

/// The most published ports of a host. Each family counts, and so does each port of a range.
pub const MAX_PUBLISHED_PORTS: usize = 65_536;
/// The mark of the sockets by which a [relay](PublishedPort::is_relayed) calls containers.
pub const RELAY_MARK: u32 = 0x4d00_0000;
/// The source that those containers see: the IPv4 dummy address (RFC 7600, section 4.8), which lies in no local network.
pub const RELAY_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

/// A protocol with ports that can be published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl PortProtocol {
    /// Its number in the IP header.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }

    /// Its name, as in rules.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The text names no protocol that can be published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("only tcp and udp ports can be published")]
pub struct UnknownProtocol;

impl FromStr for PortProtocol {
    type Err = UnknownProtocol;

    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        let all = [Self::Tcp, Self::Udp];
        all.into_iter().find(|one| one.name().eq_ignore_ascii_case(text)).ok_or(UnknownProtocol)
    }
}

/// A request to forward a port of the host to a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishRequest {
    /// The owner, as `docker/ENDPOINT`, `cni/NETWORK` or `cli`. A selector can find the port by it.
    pub owner: String,
    /// The host's address; absent or unspecified: every one of the target's family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The host's port; 0: one that is free.
    pub host_port: u16,
    /// The protocol.
    pub protocol: PortProtocol,
    /// A container of this host, or another address of the overlay, with its port.
    pub target: SocketAddr,
    /// Whether the host may still lack `host_ip`, as during its boot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_address: bool,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The owner given in the request.
    pub owner: String,
    /// The host's address; absent: every one of the target's family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The host's port.
    pub host_port: u16,
    /// The protocol.
    pub protocol: PortProtocol,
    /// The target address and port.
    pub target: SocketAddr,
    /// The local target container, whose removal unpublishes the port; absent if the target is elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
}

impl PublishedPort {
    /// The address and port that clients call. An unspecified address stands for all of its family.
    #[must_use]
    pub fn listen_address(&self) -> SocketAddr {
        let any = if self.target.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        SocketAddr::new(self.host_ip.unwrap_or(any), self.host_port)
    }

    /// Whether it leads IPv6 clients to an IPv4 address. The kernel cannot translate that, so the port's owner relays them.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.listen_address().is_ipv6() && self.target.is_ipv4()
    }

    /// Whether it takes the calls to an address of the host.
    #[must_use]
    pub fn listens_at(&self, address: IpAddr) -> bool {
        let own = self.listen_address().ip();
        own == address || own.is_unspecified() && own.is_ipv4() == address.is_ipv4()
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} to {}", self.listen_address(), self.protocol, self.target)
    }
}

/// A selection of published ports; every field given must match, and one is needed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortSelector {
    /// The owner given in the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The host's address they are published on; the unspecified address means those of every address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The host's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// The protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<PortProtocol>,
}

impl PortSelector {
    /// Whether no field is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the selector matches a published port.
    #[must_use]
    pub fn matches(&self, port: &PublishedPort) -> bool {
        self.host_ip.is_none_or(|ip| ip == port.listen_address().ip())
            && self.owner.as_ref().is_none_or(|owner| *owner == port.owner)
            && self.host_port.is_none_or(|number| number == port.host_port)
            && self.protocol.is_none_or(|protocol| protocol == port.protocol)
    }
}

requests! {
    /// Requests about published ports.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum NatRequest, mod calls {
        /// Publishes a port, kept over restarts until it is rolled back or its container goes. The same again is fine.
        Publish(request: PublishRequest) => changes: true; answer: Vec<PublishedPort>,
        /// Publishes several ports together, or none of them. The answer keeps their order.
        PublishAll(request: Vec<PublishRequest>) => changes: true; answer: Vec<PublishedPort>,
        /// The same for an engine that has opened sockets on the ports to keep others away.
        PublishBeside {
            /// The ports.
            ports: Vec<PublishRequest>,
            /// The inodes of the engine's sockets; any other socket on a port is still in the way.
            sockets: Vec<u64>,
        } => changes: true; answer: Vec<PublishedPort>,
        /// Unpublishes ports. Nothing changes if none matches.
        Unpublish(request: PortSelector) => changes: true; answer: Done,
        /// Every published port.
        List => changes: false; answer: Vec<PublishedPort>,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(host_ip: Option<&str>, target: &str) -> PublishedPort {
        PublishedPort {
            owner: "cli".into(),
            host_ip: host_ip.map(|ip| ip.parse().unwrap()),
            host_port: 8080,
            protocol: PortProtocol::Tcp,
            target: target.parse().unwrap(),
            endpoint: None,
        }
    }

    #[test]
    fn selector_matches_what_it_names_and_nothing_else() {
        let (all, one) = (port(None, "10.42.1.4:80"), port(Some("192.0.2.1"), "10.42.1.4:80"));
        let by_ip = |ip: &str| PortSelector { host_ip: Some(ip.parse().unwrap()), ..PortSelector::default() };
        assert!(by_ip("0.0.0.0").matches(&all) && !by_ip("::").matches(&all) && !by_ip("0.0.0.0").matches(&one));
        assert!(by_ip("192.0.2.1").matches(&one) && !by_ip("192.0.2.1").matches(&all));
        let owner = |owner: &str| PortSelector { owner: Some(owner.into()), ..PortSelector::default() };
        assert!(owner("cli").matches(&all) && !owner("docker/x").matches(&all));
        let udp = PortSelector { protocol: Some(PortProtocol::Udp), ..PortSelector::default() };
        assert!(!udp.matches(&all) && PortSelector::default().matches(&all) && PortSelector::default().is_empty());
    }

    #[test]
    fn published_port_reads_as_a_sentence() {
        assert_eq!(port(None, "10.42.1.4:80").to_string(), "0.0.0.0:8080/tcp to 10.42.1.4:80");
        assert_eq!(port(None, "[fd42::4]:80").to_string(), "[::]:8080/tcp to [fd42::4]:80");
        assert_eq!("UDP".parse(), Ok(PortProtocol::Udp));
        assert_eq!("sctp".parse::<PortProtocol>(), Err(UnknownProtocol));
    }
}
