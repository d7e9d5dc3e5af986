//! Addresses at the edge of a cluster: underlay addresses that one of several hosts answers for.
//!
//! A *public address* leads clients to a service. An *egress address* is the source with which chosen containers leave the cluster.
//! These types are part of gossip records and of the state directory, so their fields never change.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Prefix;
use crate::policy::{is_label, is_name};
use crate::service::{SpecError, is_service_name};

/// The most edge addresses of a cluster. Up to three hosts probe each of them three times a second.
pub const MAX_ADDRESSES: usize = 256;
/// The most hosts that a definition names.
pub const MAX_HOSTS: usize = 8;
/// The most ranges in each list of an [`EgressSpec`].
pub const MAX_RANGES: usize = 16;
/// The most bytes of a definition with its name, so that it fits one record.
const MAX_DEFINITION_BYTES: usize = 960;

/// Which endpoints a service's clients are sent to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficPolicy {
    /// Any endpoint.
    #[default]
    Cluster,
    /// Only endpoints on the host that the client's packets reach first.
    Local,
}

/// The public addresses of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicAddresses {
    /// At most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The hosts that may announce them; all hosts if empty.
    pub hosts: Vec<String>,
    /// Which instances the clients get.
    pub traffic: TrafficPolicy,
}

/// The addresses, gateways and destinations of an egress rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EgressSpec {
    /// The source addresses that they get, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The hosts that may be their gateway.
    pub gateways: Vec<String>,
    /// The destinations that it applies to; all outside the cluster if empty.
    pub to: Vec<Prefix>,
    /// The destinations that are excluded.
    pub except: Vec<Prefix>,
}

/// Containers that are chosen by their labels, and how they leave.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EgressDefinition {
    /// A container is chosen if it has all of these.
    pub labels: std::collections::BTreeMap<String, String>,
    /// How it leaves.
    pub exit: EgressSpec,
}

/// The purpose of an edge address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EdgePurpose {
    /// It leads to a service.
    Public,
    /// Containers leave with it.
    Egress,
}

impl fmt::Display for EdgePurpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Public => "public",
            Self::Egress => "egress",
        })
    }
}

/// A cluster-wide definition of edge addresses, made by a command.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EdgeDefinition {
    /// The public addresses of the service with its name.
    Public(PublicAddresses),
    /// An egress rule.
    Egress(EgressDefinition),
}

impl EdgeDefinition {
    /// The purpose of its addresses.
    #[must_use]
    pub fn purpose(&self) -> EdgePurpose {
        match self {
            Self::Public(_) => EdgePurpose::Public,
            Self::Egress(_) => EdgePurpose::Egress,
        }
    }

    /// Its addresses.
    #[must_use]
    pub fn addresses(&self) -> &[IpAddr] {
        match self {
            Self::Public(public) => &public.addresses,
            Self::Egress(egress) => &egress.exit.addresses,
        }
    }

    /// The hosts that may announce them; all hosts if empty.
    #[must_use]
    pub fn hosts(&self) -> &[String] {
        match self {
            Self::Public(public) => &public.hosts,
            Self::Egress(egress) => &egress.exit.gateways,
        }
    }

    /// Validates the definition and its name.
    ///
    /// # Errors
    /// The first invalid value, with its field.
    pub fn check(&self, name: &str) -> Result<(), SpecError> {
        if !is_service_name(name) {
            return Err(SpecError::new("name", SpecError::name(name)));
        }
        match self {
            Self::Public(public) => {
                check_addresses(&public.addresses)?;
                check_hosts(&public.hosts)?;
            }
            Self::Egress(EgressDefinition { labels, exit }) => {
                exit.check()?;
                if labels.is_empty() || !labels.iter().all(|(key, value)| is_label(key) && is_label(value)) {
                    let why = "give at least one as KEY=VALUE, of letters, digits and `._-/`";
                    return Err(SpecError::new("labels", why.to_owned()));
                }
            }
        }
        let len = postcard::serialized_size(&(name, self)).unwrap_or(usize::MAX);
        if len > MAX_DEFINITION_BYTES {
            let why =
                format!("it takes {len} bytes of the {MAX_DEFINITION_BYTES} that fit; use fewer labels or ranges");
            return Err(SpecError::new("definition", why));
        }
        Ok(())
    }
}

impl EgressSpec {
    /// Validates it.
    ///
    /// # Errors
    /// The first invalid value, with its field.
    pub fn check(&self) -> Result<(), SpecError> {
        check_addresses(&self.addresses)?;
        check_hosts(&self.gateways)?;
        if self.gateways.is_empty() {
            return Err(SpecError::new("gateways", "name at least one host".to_owned()));
        }
        if self.to.len().max(self.except.len()) > MAX_RANGES {
            return Err(SpecError::new("to", format!("a list has at most {MAX_RANGES} ranges")));
        }
        Ok(())
    }

    /// Whether it applies to a destination outside the cluster.
    #[must_use]
    pub fn covers(&self, destination: IpAddr) -> bool {
        let has = |ranges: &[Prefix]| ranges.iter().any(|range| range.contains(destination));
        (self.to.is_empty() || has(&self.to)) && !has(&self.except)
    }
}

fn check_addresses(addresses: &[IpAddr]) -> Result<(), SpecError> {
    let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    if addresses.is_empty() || ipv4 > 1 || addresses.len() - ipv4 > 1 {
        return Err(SpecError::new("address", "give one address, or one of each family".to_owned()));
    }
    match addresses.iter().find(|address| !is_announceable(**address)) {
        Some(address) => Err(SpecError::new("address", format!("{address} is reserved, and no host can announce it"))),
        None => Ok(()),
    }
}

fn check_hosts(hosts: &[String]) -> Result<(), SpecError> {
    if hosts.len() > MAX_HOSTS || !hosts.iter().all(|host| is_name(host)) {
        return Err(SpecError::new("hosts", format!("give at most {MAX_HOSTS} names of hosts")));
    }
    Ok(())
}

/// Whether an address could be an edge address: it is an ordinary unicast address.
#[must_use]
pub fn is_announceable(address: IpAddr) -> bool {
    !Prefix::host(address).is_reserved() && address.to_canonical() == address
}

/// A host's role for an edge address that it could announce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EdgeRole {
    /// It would take the address over.
    Standby,
    /// It announces the address.
    Announcing {
        /// The election term, greater than that of every earlier announcer known to the host.
        term: u32,
    },
    /// It has found that a machine outside the cluster uses the address.
    Blocked {
        /// That machine's hardware address.
        by: [u8; 6],
    },
}

/// Consecutive addresses of one family. The text is `FIRST-LAST`, a prefix or one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

impl AddressRange {
    /// Whether it has an address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Whether its addresses are IPv4.
    #[must_use]
    pub fn is_ipv4(&self) -> bool {
        self.first.is_ipv4()
    }

    /// Its addresses, ascending. There may be too many to go through.
    pub fn iter(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let is_ipv4 = self.is_ipv4();
        (number(self.first)..=number(self.last)).map(move |number| address(number, is_ipv4))
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}

fn address(number: u128, is_ipv4: bool) -> IpAddr {
    if is_ipv4 { Ipv4Addr::from(number as u32).into() } else { Ipv6Addr::from(number).into() }
}

impl FromStr for AddressRange {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let ends = match text.split_once('-') {
            Some((first, last)) => first.trim().parse().ok().zip(last.trim().parse().ok()),
            None => {
                let prefix = text.trim().parse().ok().or_else(|| text.trim().parse().ok().map(Prefix::host));
                prefix.map(|prefix: Prefix| {
                    let free = if prefix.is_ipv4() { 32 } else { 128 } - u32::from(prefix.len());
                    let rest = u128::MAX.checked_shr(128 - free).unwrap_or(0);
                    (prefix.addr(), address(number(prefix.addr()) | rest, prefix.is_ipv4()))
                })
            }
        };
        let is_range = |(first, last): &(IpAddr, IpAddr)| first.is_ipv4() == last.is_ipv4() && first <= last;
        ends.filter(is_range).map(|(first, last)| Self { first, last }).ok_or_else(|| {
            let shown: String = text.chars().take(96).flat_map(char::escape_debug).collect();
            SpecError::new(
                "addresses",
                format!("`{shown}` is not a range; write 192.0.2.80-192.0.2.99 or 192.0.2.80/28"),
            )
        })
    }
}

impl TryFrom<String> for AddressRange {
    type Error = SpecError;

    fn try_from(text: String) -> Result<Self, SpecError> {
        text.parse()
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_written_by_its_ends_as_a_prefix_or_as_one_address() {
        for (text, shown) in [
            ("192.0.2.80 - 192.0.2.99", "192.0.2.80-192.0.2.99"),
            ("192.0.2.80/28", "192.0.2.80-192.0.2.95"),
            ("192.0.2.80", "192.0.2.80-192.0.2.80"),
            ("2001:db8::10/126", "2001:db8::10-2001:db8::13"),
            ("::/0", "::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),
        ] {
            assert_eq!(text.parse::<AddressRange>().unwrap().to_string(), shown);
        }
        for text in ["", "192.0.2.9-192.0.2.8", "192.0.2.8-2001:db8::1", "192.0.2.8-9", "a-b-c"] {
            assert!(text.parse::<AddressRange>().is_err(), "{text}");
        }
        let range: AddressRange = "192.0.2.254-192.0.3.1".parse().unwrap();
        assert!(range.iter().count() == 4 && range.iter().all(|address| range.contains(address)));
        assert!(!range.contains("::c000:2fe".parse().unwrap()));
    }

    #[test]
    fn definition_with_a_wrong_value_names_the_field() {
        let field = |change: fn(&mut EgressDefinition)| {
            let exit = EgressSpec {
                addresses: vec![[192, 0, 2, 9].into()],
                gateways: vec!["h1".into()],
                ..EgressSpec::default()
            };
            let mut egress = EgressDefinition { labels: [("role".into(), "mail".into())].into(), exit };
            change(&mut egress);
            EdgeDefinition::Egress(egress).check("mail").err().map(|error| error.field)
        };
        assert_eq!(field(|_| {}), None);
        assert_eq!(field(|it| it.labels.clear()), Some("labels"));
        assert_eq!(field(|it| it.exit.gateways.clear()), Some("gateways"));
        assert_eq!(field(|it| it.exit.addresses.push([192, 0, 2, 10].into())), Some("address"));
        assert_eq!(field(|it| it.exit.addresses = vec![[224, 0, 0, 1].into()]), Some("address"));
        assert_eq!(
            field(|it| it.labels.extend((0..16).map(|n| (format!("k{n}"), "v".repeat(63))))),
            Some("definition")
        );
    }

    #[test]
    fn ninth_host_and_seventeenth_range_are_refused() {
        let hosts = |count: u8| (0..count).map(|n| format!("h{n}")).collect();
        let ranges = |count: u8| (0..count).map(|n| Prefix::host([198, 51, 100, n].into())).collect();
        let addresses = vec![[192, 0, 2, 9].into(), "2001:db8::9".parse().unwrap()];
        let full = EgressSpec { addresses, gateways: hosts(8), to: ranges(16), except: ranges(16) };
        let field = |exit: EgressSpec| exit.check().err().map(|error| error.field);
        assert_eq!(field(full.clone()), None);
        assert_eq!(field(EgressSpec { gateways: hosts(9), ..full.clone() }), Some("hosts"));
        assert_eq!(field(EgressSpec { to: ranges(17), ..full.clone() }), Some("to"));
        assert!(field(EgressSpec { except: ranges(17), ..full }).is_some());
    }
}
