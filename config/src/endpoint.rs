//! Endpoints as written in the configuration: an address and port, or a DNS name.
//!
//! The checked configuration holds only addresses. Names are stored separately, and the code that resolves them fills
//! in the address with [`Config::apply_resolved_names`](crate::Config::apply_resolved_names). Until then, the entry behaves as if it
//! had no endpoint.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::reader::{quote, unicast};

/// The longest name in the DNS (RFC 1035, section 2.3.4), in characters.
const MAX_NAME: usize = 253;

/// Where a host is reached.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ConfiguredEndpoint {
    /// At this address.
    Address(SocketAddr),
    /// At the addresses of this name.
    Name(HostName),
}

/// A name with a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostName {
    /// The name, in lower case.
    pub host: String,
    /// The UDP port.
    pub port: u16,
}

/// The member or peer whose endpoint is written as a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointOwner {
    /// A member's, by its name.
    Member(String),
    /// A foreign peer's, by its name.
    Peer(String),
}

impl ConfiguredEndpoint {
    /// Parses an endpoint, using `port` if the text has none.
    ///
    /// # Errors
    /// A sentence that explains why the text is not an endpoint.
    pub fn parse(text: &str, port: u16) -> Result<Self, String> {
        let without_port =
            text.parse::<IpAddr>().is_ok() || text.starts_with('[') && text.ends_with(']') || !text.contains(':');
        match text.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, port).to_string().parse(),
            Err(_) if without_port => format!("{text}:{port}").parse(),
            Err(_) => text.parse(),
        }
    }
}

impl FromStr for ConfiguredEndpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let none = || format!("got {}", quote(text));
        if let Ok(address) = text.parse::<SocketAddr>() {
            return match address.port() {
                0 => Err(format!("port 0 in {}", quote(text))),
                _ => unicast(address.ip()).map(|()| Self::Address(address)),
            };
        }
        let (host, port) = text.rsplit_once(':').ok_or_else(none)?;
        let port = port.parse().ok().filter(|port| *port > 0).ok_or_else(none)?;
        if !is_host_name(host) {
            return Err(none());
        }
        Ok(Self::Name(HostName { host: host.to_ascii_lowercase(), port }))
    }
}

/// Whether a text is a host name rather than a mistyped address. A name's last label is never a number (RFC 3696,
/// section 2).
fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    name.len() <= MAX_NAME && name.split('.').all(is_label) && !name.rsplit('.').next().is_some_and(is_number)
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl fmt::Display for ConfiguredEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl TryFrom<String> for ConfiguredEndpoint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<ConfiguredEndpoint> for String {
    fn from(endpoint: ConfiguredEndpoint) -> Self {
        endpoint.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Config;

    #[test]
    fn endpoint_is_an_address_or_a_name_and_never_a_mistyped_address() {
        for text in ["192.0.2.1:51821", "[2001:db8::1]:51821", "h2:51821", "h2.example.org:1", "a_b.example.org:1"] {
            assert_eq!(text.parse::<ConfiguredEndpoint>().map(|endpoint| endpoint.to_string()).as_deref(), Ok(text));
        }
        let long = format!("{}:1", ["a"; 128].join("."));
        for text in [
            "",
            ":51821",
            "h2",
            "h2:",
            "h2:0",
            "h2:65536",
            "192.0.2.300:51821",
            "192.0.2:51821",
            "192.0.2.1:0",
            "0.0.0.0:51821",
            "224.0.0.1:51821",
            "2001:db8::1:51821x",
            "[h2]:51821",
            "-h2:51821",
            "h2..org:51821",
            "h 2:51821",
            "h2\n:51821",
            &long,
        ] {
            assert!(text.parse::<ConfiguredEndpoint>().is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn endpoint_without_a_port_gets_the_usual_one() {
        for (text, whole) in [
            ("192.0.2.1", "192.0.2.1:51821"),
            ("2001:db8::1", "[2001:db8::1]:51821"),
            ("[2001:db8::1]", "[2001:db8::1]:51821"),
            ("H2.example.org", "h2.example.org:51821"),
            ("h2:9", "h2:9"),
        ] {
            assert_eq!(
                ConfiguredEndpoint::parse(text, 51821).map(|endpoint| endpoint.to_string()).as_deref(),
                Ok(whole)
            );
        }
        assert!(
            ConfiguredEndpoint::parse("192.0.2.300", 51821).is_err() && ConfiguredEndpoint::parse("", 51821).is_err()
        );
    }

    #[test]
    fn own_names_keep_their_place_count_for_a_reload_and_are_bounded() {
        let parse = |list: &[&str]| Config::parse(&format!("[node]\nendpoints = {list:?}\n"), "file");
        let mixed = parse(&["Home.example.net:1", "192.0.2.1:2"]).unwrap();
        let fixed = parse(&["192.0.2.1:2"]).unwrap();
        assert_eq!(mixed.own_endpoints(), ["home.example.net:1", "192.0.2.1:2"].map(|text| text.parse().unwrap()));
        assert_eq!(mixed.node.endpoints, fixed.node.endpoints);
        assert!(mixed.detects_endpoints() && !fixed.detects_endpoints());
        assert_eq!(crate::diff(&fixed, &mixed)[0].key, "node.endpoints");

        for wrong in [&["home.example.net"][..], &["192.0.2.300:1"], &["a:1", "b:1", "c:1", "d:1"]] {
            assert_eq!(parse(wrong).unwrap_err().0.len(), 1, "{wrong:?}");
        }
    }

    #[test]
    fn names_of_the_file_give_way_to_the_addresses_that_were_found() {
        let key = |byte: u8| crate::PublicKey([byte; 32]);
        let text = format!(
            "[node]\nname = \"h1\"\nprefixes = [\"10.42.1.0/24\"]\n[overlay]\npool = [\"10.42.0.0/16\"]\n\
             private_key_file = \"/key\"\n\
             [[member]]\nname = \"h2\"\nidentity = \"{}\"\nendpoint = \"h2.example.org:51821\"\nallow = [\"10.42.2.0/24\"]\n\
             [[peer]]\nname = \"p\"\npublic_key = \"{}\"\nendpoint = \"vpn.example.org:51820\"\nallowed_ips = [\"10.9.0.0/24\"]\n",
            key(2),
            key(3)
        );
        let mut config = Config::parse(&text, "file").expect("names are endpoints");
        let shown = |config: &Config| {
            config.settings().into_iter().find(|setting| setting.key == "member[h2].endpoint").map(|found| found.value)
        };
        assert_eq!((config.names().count(), config.members[0].endpoint), (2, None));
        let before = shown(&config);
        assert_eq!(before.as_deref(), Some("h2.example.org:51821"));
        let find = |name: &HostName| Some(SocketAddr::from(([192, 0, 2, 7], name.port)));
        assert!(config.apply_resolved_names(find) && !config.apply_resolved_names(find));
        assert_eq!(config.members[0].endpoint, Some(SocketAddr::from(([192, 0, 2, 7], 51821))));
        assert_eq!(config.peers[0].kind.endpoint_ip(), Some(IpAddr::from([192, 0, 2, 7])));
        assert_eq!(shown(&config), before, "a reload compares what is written");
        for (ip, is_underlay) in [("192.0.2.7", true), ("10.42.9.1", false), ("10.9.0.1", false), ("0.0.0.0", false)] {
            assert_eq!(config.is_underlay(ip.parse().expect("an address")), is_underlay, "{ip}");
        }
    }
}
