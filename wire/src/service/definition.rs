//! A service's definition: its ports, its addresses, and how new connections are spread over its instances.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{SpecError, TimeSpan, is_service_name};

/// The most ports of one service.
pub const MAX_PORTS: usize = 8;
/// The maximum weight of an instance.
pub const MAX_WEIGHT: u16 = 256;

/// TCP or UDP.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// Connections.
    #[default]
    Tcp,
    /// Datagrams.
    Udp,
}

impl PortProtocol {
    /// The IP protocol number.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => crate::packet::protocol::TCP,
            Self::Udp => crate::packet::protocol::UDP,
        }
    }

    /// The word used in configuration and in names.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// One port of a service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServicePort {
    /// Its name, which is a DNS label or empty.
    #[serde(default)]
    pub name: String,
    /// The port on the service's own address.
    pub port: u16,
    /// The port on the instances; 0 means the same as `port`.
    #[serde(default)]
    pub target: u16,
    /// TCP or UDP.
    #[serde(default, rename = "proto")]
    pub protocol: PortProtocol,
}

impl ServicePort {
    /// The port at an instance.
    #[must_use]
    pub fn target(&self) -> u16 {
        if self.target == 0 { self.port } else { self.target }
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.name.is_empty() { String::new() } else { format!("{}=", self.name) };
        let target = if self.target() == self.port { String::new() } else { format!(":{}", self.target) };
        f.pad(&format!("{name}{}{target}/{}", self.port, self.protocol.name()))
    }
}

impl FromStr for ServicePort {
    type Err = SpecError;

    /// `[NAME=]PORT[:TARGET][/tcp|udp]`.
    fn from_str(text: &str) -> Result<Self, SpecError> {
        let refuse = || {
            SpecError::new(
                "ports",
                format!("`{text}` is not a port; write [NAME=]PORT[:TARGET][/tcp|udp], as in http=80:8080"),
            )
        };
        let (name, rest) = text.split_once('=').unwrap_or(("", text));
        let (numbers, protocol) = rest.split_once('/').unwrap_or((rest, "tcp"));
        let protocol = match protocol {
            "tcp" => PortProtocol::Tcp,
            "udp" => PortProtocol::Udp,
            _ => return Err(refuse()),
        };
        let (port, target) = numbers.split_once(':').unwrap_or((numbers, numbers));
        let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port != 0).ok_or_else(refuse);
        let (port, target) = (number(port)?, number(target)?);
        Ok(Self { name: name.to_owned(), port, target: if target == port { 0 } else { target }, protocol })
    }
}

/// Whether a service has an address of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceMode {
    /// It has a virtual address that always leads to a healthy instance.
    #[default]
    Vip,
    /// Its name resolves to the addresses of its instances.
    Headless,
}

/// How an instance is chosen for a new connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BalancingAlgorithm {
    /// In turn, by weight (smooth weighted round robin).
    #[serde(rename = "rr")]
    RoundRobin,
    /// At random, by weight.
    Random,
    /// Picks two at random and uses the one with fewer connections for its weight.
    #[serde(rename = "least_conn")]
    LeastConnections,
    /// By a hash of the connection, spread evenly and the same on every host.
    #[default]
    Maglev,
    /// By a hash of the client's address.
    SourceHash,
    /// Picks two at random and uses the one that accepts connections faster.
    Ewma,
}

impl BalancingAlgorithm {
    /// All of them with their names in configuration and output.
    pub const NAMES: [(Self, &'static str); 6] = [
        (Self::RoundRobin, "rr"),
        (Self::Random, "random"),
        (Self::LeastConnections, "least_conn"),
        (Self::Maglev, "maglev"),
        (Self::SourceHash, "source_hash"),
        (Self::Ewma, "ewma"),
    ];
}

impl fmt::Display for BalancingAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::NAMES.iter().find(|(algorithm, _)| algorithm == self).map_or("", |(_, name)| name);
        f.pad(name)
    }
}

impl FromStr for BalancingAlgorithm {
    type Err = SpecError;

    fn from_str(name: &str) -> Result<Self, SpecError> {
        let found = Self::NAMES.iter().find(|(_, known)| *known == name).map(|(algorithm, _)| *algorithm);
        let names = || Self::NAMES.map(|(_, name)| name).join(", ");
        found.ok_or_else(|| {
            SpecError::new("lb", format!("`{name}` is not a load balancing method; use one of {}", names()))
        })
    }
}

/// The treatment of a connection that exceeds a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OverLimitAction {
    /// It is rejected immediately with a TCP reset or ICMP port unreachable.
    #[default]
    Reject,
    /// It is silently dropped, so the client retries.
    Drop,
}

/// Limits on the traffic that a service accepts from one host; 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceLimits {
    /// Concurrent connections.
    pub max_connections: u32,
    /// Concurrent connections that no instance has answered yet.
    pub max_pending: u32,
    /// New connections per second. This is also the burst size.
    pub connects_per_sec: u32,
    /// Bytes per second, in both directions combined.
    pub bytes_per_sec: u64,
    /// The treatment of a connection that exceeds a limit.
    pub over: OverLimitAction,
}

/// When a host ejects an instance that does not answer its connection attempts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OutlierPolicy {
    /// Consecutive failures before ejection; 0 means never.
    pub consecutive: u8,
    /// The length of the first ejection. The nth lasts n times as long.
    pub base: TimeSpan,
    /// The maximum length of an ejection.
    pub max: TimeSpan,
    /// The maximum percentage of instances that are ejected. At least one always remains.
    pub max_percent: u8,
}

impl Default for OutlierPolicy {
    fn default() -> Self {
        Self { consecutive: 3, base: TimeSpan::from_secs(10), max: TimeSpan::from_secs(300), max_percent: 50 }
    }
}

/// How a returning client is recognised.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientKey {
    /// By its address.
    #[default]
    ClientIp,
}

/// Whether a client sticks to the same instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SessionAffinity {
    /// How a returning client is recognised.
    pub by: ClientKey,
    /// How long affinity lasts after the client's last connection; 0 disables it.
    pub timeout: TimeSpan,
}

/// When nearby instances are preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalityMode {
    /// Never: all instances are treated alike.
    #[default]
    Off,
    /// As long as enough of them are healthy. The remaining connections go to more distant instances.
    Failover,
    /// Always: instances outside the preferred levels are never used.
    Strict,
}

/// How near an instance is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalityLevel {
    /// On this host.
    Node,
    /// In its zone.
    Zone,
    /// In its region.
    Region,
}

/// A factor in hundredths, written as a decimal number: 1.4.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OverprovisionFactor(pub u16);

impl Serialize for OverprovisionFactor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            (f64::from(self.0) / 100.0).serialize(serializer)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for OverprovisionFactor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return u16::deserialize(deserializer).map(Self);
        }
        let value = f64::deserialize(deserializer)?;
        let is_fine = (1.0..=100.0).contains(&value);
        let refused = || serde::de::Error::custom("it must be from 1 to 100");
        if is_fine { Ok(Self((value * 100.0).round() as u16)) } else { Err(refused()) }
    }
}

/// Whether nearby instances are preferred.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LocalityPolicy {
    /// The preferred levels, nearest first.
    pub prefer: Vec<LocalityLevel>,
    /// When they are preferred.
    pub mode: LocalityMode,
    /// A level takes all connections as long as its healthy share, multiplied by this factor, is enough.
    pub overprovision: OverprovisionFactor,
}

impl Default for LocalityPolicy {
    fn default() -> Self {
        let prefer = vec![LocalityLevel::Node, LocalityLevel::Zone, LocalityLevel::Region];
        Self { prefer, mode: LocalityMode::Off, overprovision: OverprovisionFactor(140) }
    }
}

/// The treatment of the connections of an instance that fails its checks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFail {
    /// Both ends get a TCP reset immediately.
    #[default]
    Reset,
    /// They continue for as long as they can. Datagrams still move to another instance.
    Keep,
}

/// The cluster-wide definition of a service.
///
/// A new field must be left out of the text while it has its default, because the previous release refuses unknown fields in files and requests.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceDefinition {
    /// Its ports, without duplicates. If empty, the instances' ports are used.
    pub ports: Vec<ServicePort>,
    /// Whether it has an address of its own.
    pub mode: ServiceMode,
    /// The virtual address, at most one per family. If absent, one is derived from the service's name within the
    /// service range.
    pub vip: Vec<IpAddr>,
    /// How an instance is chosen.
    pub lb: BalancingAlgorithm,
    /// Whether a client sticks to the same instance.
    pub affinity: SessionAffinity,
    /// Whether nearby instances are preferred.
    pub locality: LocalityPolicy,
    /// How long connections to a removed instance may continue.
    pub drain: TimeSpan,
    /// How long a new instance takes to ramp up to its full share.
    pub slow_start: TimeSpan,
    /// How many other instances are tried, transparently to the client, when a connection attempt fails.
    pub connect_retries: u8,
    /// Limits on the traffic that it accepts from one host.
    pub limits: ServiceLimits,
    /// When an instance is ejected.
    pub outlier: OutlierPolicy,
    /// If the percentage of healthy instances falls below this, all instances are used; 0 means never.
    pub panic_threshold: u8,
    /// The treatment of the connections of an instance that fails its checks.
    #[serde(skip_serializing_if = "is_default")]
    pub on_fail: OnFail,
}

impl Default for ServiceDefinition {
    fn default() -> Self {
        Self {
            ports: Vec::new(),
            mode: ServiceMode::default(),
            vip: Vec::new(),
            lb: BalancingAlgorithm::default(),
            affinity: SessionAffinity::default(),
            locality: LocalityPolicy::default(),
            drain: TimeSpan::from_secs(30),
            slow_start: TimeSpan::ZERO,
            connect_retries: 2,
            limits: ServiceLimits::default(),
            outlier: OutlierPolicy::default(),
            panic_threshold: 0,
            on_fail: OnFail::default(),
        }
    }
}

impl ServiceDefinition {
    /// The keys of its fields.
    pub const KEYS: &[&str] = &[
        "ports",
        "mode",
        "vip",
        "lb",
        "affinity",
        "locality",
        "drain",
        "slow_start",
        "connect_retries",
        "limits",
        "outlier",
        "panic_threshold",
        "on_fail",
    ];

    /// Validates the definition.
    ///
    /// # Errors
    /// The first invalid value, with its field.
    pub fn check(&self) -> Result<(), SpecError> {
        let refuse = |field, why: String| Err(SpecError::new(field, why));
        if self.ports.len() > MAX_PORTS {
            return refuse("ports", format!("{} ports; a service has at most {MAX_PORTS}", self.ports.len()));
        }
        let (mut numbers, mut names) = (BTreeSet::new(), BTreeSet::new());
        for port in &self.ports {
            if port.port == 0 {
                return refuse("ports", "port 0 cannot be reached".to_owned());
            }
            if !numbers.insert((port.port, port.protocol)) {
                return refuse("ports", format!("{}/{} is listed twice", port.port, port.protocol.name()));
            }
            if !port.name.is_empty() && (!is_service_name(&port.name) || !names.insert(&port.name)) {
                return refuse("ports", format!("`{}` is not a valid port name, or is listed twice", port.name));
            }
        }
        let families = self.vip.iter().filter(|ip| ip.is_ipv4()).count();
        if families > 1 || self.vip.len() - families > 1 {
            return refuse("vip", "at most one address of each family".to_owned());
        }
        if !self.vip.is_empty() && self.mode == ServiceMode::Headless {
            return refuse("vip", "a headless service has no address of its own".to_owned());
        }
        if !self.locality.prefer.is_sorted_by(|a, b| a < b) {
            return refuse("locality", "`prefer` names levels from near to far, none twice".to_owned());
        }
        for (field, percent) in [("outlier", self.outlier.max_percent), ("panic_threshold", self.panic_threshold)] {
            if percent > 100 {
                return refuse(field, format!("{percent} percent is more than 100"));
            }
        }
        if self.outlier.base > self.outlier.max {
            return refuse("outlier", "`base` is longer than `max`".to_owned());
        }
        Ok(())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_written_short() {
        for text in ["80/tcp", "http=80:8080/tcp", "53/udp"] {
            assert_eq!(text.parse::<ServicePort>().unwrap().to_string(), text);
        }
        assert_eq!("80".parse::<ServicePort>().unwrap().target(), 80);
        for bad in ["", "0", "80:", "80:0", "65536", "80/sctp", "http", "http=", "80:x"] {
            assert!(bad.parse::<ServicePort>().is_err(), "{bad}");
        }
    }

    #[test]
    fn definition_that_contradicts_itself_is_refused_with_its_field() {
        let port = |text: &str| text.parse::<ServicePort>().unwrap();
        let base = || ServiceDefinition { ports: vec![port("http=80:8080")], ..ServiceDefinition::default() };
        assert_eq!(base().check(), Ok(()));
        for (field, wrong) in [
            ("ports", ServiceDefinition { ports: vec![port("80"), port("80:81")], ..base() }),
            ("ports", ServiceDefinition { ports: vec![port("a=80"), port("a=81")], ..base() }),
            ("ports", ServiceDefinition { ports: vec![port("a_b=80")], ..base() }),
            ("ports", ServiceDefinition { ports: (1..10).map(|n| port(&n.to_string())).collect(), ..base() }),
            (
                "vip",
                ServiceDefinition { vip: vec!["10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap()], ..base() },
            ),
            (
                "vip",
                ServiceDefinition { vip: vec!["10.0.0.1".parse().unwrap()], mode: ServiceMode::Headless, ..base() },
            ),
            ("panic_threshold", ServiceDefinition { panic_threshold: 101, ..base() }),
            (
                "outlier",
                ServiceDefinition {
                    outlier: OutlierPolicy { base: TimeSpan::from_secs(301), ..OutlierPolicy::default() },
                    ..base()
                },
            ),
        ] {
            assert_eq!(wrong.check().unwrap_err().field, field);
        }
    }

    #[test]
    fn ninth_port_is_refused() {
        let with_ports = |count: u16| {
            let ports = (1..=count).map(|n| format!("p{n}={n}").parse().unwrap()).collect();
            ServiceDefinition { ports, ..ServiceDefinition::default() }.check().map_err(|error| error.field)
        };
        assert_eq!([8, 9].map(with_ports), [Ok(()), Err("ports")]);
    }
}
