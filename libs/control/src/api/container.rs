//! Finds the endpoints of a container by the names that its user knows.
//!
//! The best kind of match hides the others: an endpoint's exact name, then a container's name, then an alias or an id. Only
//! the first is case-sensitive. Endpoints that share a namespace are the links of one container.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use serde::{Deserialize, Serialize};

use super::{ApiError, EndpointInfo, cni_container};
use crate::codes::Code;

/// Digits of the id that `docker ps` and `podman ps` show.
const SHORT_ID_DIGITS: usize = 12;
/// Digits of a whole id, which is a SHA-256 value.
const ID_DIGITS: usize = 64;

/// The containers at the ends of a flow or a packet. A name is absent where none is known, and for a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerEnds {
    /// The container that has the source address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_container: Option<String>,
    /// The container that has the destination address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_container: Option<String>,
}

/// The containers of one host that a word names, each as a list of its links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerMatch {
    word: String,
    containers: Vec<Vec<EndpointInfo>>,
}

impl ContainerMatch {
    /// Looks up an endpoint's name, a container's name, alias or id, or a DNS name below `domain`.
    ///
    /// An endpoint's name means that link alone. So does a DNS name that gives a network or an address.
    #[must_use]
    pub fn find(endpoints: &[EndpointInfo], word: &str, domain: &str) -> Self {
        let containers = match endpoints.iter().find(|endpoint| endpoint.name == word) {
            Some(endpoint) => vec![vec![endpoint.clone()]],
            None => ContainerQuery::parse(word, domain).map(|query| query.containers(endpoints)).unwrap_or_default(),
        };
        Self { word: word.to_owned(), containers }
    }

    /// Returns the links of every container that matches.
    #[must_use]
    pub fn all(self) -> Vec<EndpointInfo> {
        self.containers.into_iter().flatten().collect()
    }

    /// Returns the links of the one container that matches, those with the name first. Empty if none matches.
    ///
    /// # Errors
    /// When several containers share the name.
    pub fn one(self) -> Result<Vec<EndpointInfo>, ApiError> {
        if self.containers.len() < 2 {
            return Ok(self.all());
        }
        let firsts = || self.containers.iter().filter_map(|links| links.first());
        let candidate = |link: &EndpointInfo| match link.container() {
            Some(name) if firsts().filter(|other| other.container() == Some(name)).count() == 1 => name.to_owned(),
            _ => link.name.clone(),
        };
        let candidates: Vec<String> = firsts().map(candidate).collect();
        Err(ApiError::new(
            Code::Invalid,
            format!("`{}` is ambiguous", self.word),
            format!("several containers have this name: {}", candidates.join(", ")),
            "name one of them",
        ))
    }
}

/// Picks the name to show from a container's names: the first one that is not its id.
///
/// Stored names may be sorted, so the id may come first.
#[must_use]
pub fn display_name(names: &[String]) -> Option<&str> {
    names.iter().find(|name| short_id(name).is_none()).or(names.first()).map(String::as_str)
}

/// Returns the first 12 digits of a word that looks like a container's id.
#[must_use]
pub fn short_id(word: &str) -> Option<&str> {
    word.get(..SHORT_ID_DIGITS).filter(|_| word.len() <= ID_DIGITS && is_hexadecimal(word))
}

fn is_hexadecimal(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A parsed container name, in lower case.
enum ContainerQuery {
    Name { label: String, network: Option<String> },
    Address(IpAddr),
}

impl ContainerQuery {
    /// Reads `NAME`, `NAME.ctr.DOMAIN`, `NAME.NETWORK.net.DOMAIN` or `HEX.addr.DOMAIN`.
    fn parse(word: &str, domain: &str) -> Option<Self> {
        let word = word.strip_suffix('.').unwrap_or(word).to_ascii_lowercase();
        let domain = format!(".{}", domain.trim_end_matches('.').to_ascii_lowercase());
        let Some(within) = word.strip_suffix(&domain) else {
            return Some(Self::Name { label: word, network: None });
        };
        let (label, rest) = within.split_once('.')?;
        let network = match rest {
            "ctr" => None,
            "addr" => return address(label).map(Self::Address),
            other => Some(other.strip_suffix(".net")?.to_owned()),
        };
        Some(Self::Name { label: label.to_owned(), network })
    }

    fn containers(&self, endpoints: &[EndpointInfo]) -> Vec<Vec<EndpointInfo>> {
        let (label, network) = match self {
            Self::Name { label, network } => (label.as_str(), network.as_deref()),
            Self::Address(address) => {
                let owners = endpoints.iter().filter(|link| link.addresses.contains(address));
                return owners.map(|link| vec![link.clone()]).collect();
            }
        };
        let is_in_network = |link: &&EndpointInfo| {
            network.is_none_or(|requested| {
                link.network.as_deref().unwrap_or(DEFAULT_NETWORK).eq_ignore_ascii_case(requested)
            })
        };
        let links = || endpoints.iter().filter(is_in_network);
        let mut found: Vec<&EndpointInfo> =
            links().filter(|link| link.container().unwrap_or(&link.name).eq_ignore_ascii_case(label)).collect();
        if found.is_empty() {
            found = links().filter(|link| has_alias_or_id(link, label)).collect();
        }
        let mut containers: Vec<Vec<EndpointInfo>> = Vec::new();
        for link in &found {
            match containers.iter_mut().find(|known| is_link_of(known, link)) {
                Some(known) => known.push(EndpointInfo::clone(link)),
                None => containers.push(vec![EndpointInfo::clone(link)]),
            }
        }
        for link in links().filter(|link| !found.contains(link)) {
            if let Some(known) = containers.iter_mut().find(|known| is_link_of(known, link)) {
                known.push(link.clone());
            }
        }
        containers
    }
}

fn is_link_of(container: &[EndpointInfo], link: &EndpointInfo) -> bool {
    !link.netns.is_empty() && container.iter().any(|known| known.netns == link.netns)
}

fn has_alias_or_id(link: &EndpointInfo, label: &str) -> bool {
    let has = |requested: &str| link.names.iter().any(|name| name.eq_ignore_ascii_case(requested));
    // The CNI plugin puts the id into the endpoint's name, also where the runtime tells it no names.
    let own_id = cni_container(&link.name, &link.interface).and_then(short_id);
    has(label) || short_id(label).is_some_and(|id| has(id) || own_id == Some(id))
}

/// The address that 8 or 32 hexadecimal digits spell.
fn address(digits: &str) -> Option<IpAddr> {
    match digits.len() {
        _ if !is_hexadecimal(digits) => None,
        8 => u32::from_str_radix(digits, 16).ok().map(|bits| IpAddr::V4(Ipv4Addr::from(bits))),
        32 => u128::from_str_radix(digits, 16).ok().map(|bits| IpAddr::V6(Ipv6Addr::from(bits))),
        _ => None,
    }
}

impl EndpointInfo {
    /// Returns the name that an engine has for the container. An endpoint that was attached by hand has none.
    #[must_use]
    pub fn container(&self) -> Option<&str> {
        display_name(&self.names).filter(|_| self.owner.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::EndpointState;

    fn link(name: &str, netns: &str, network: &str, names: &[&str]) -> EndpointInfo {
        EndpointInfo {
            name: name.to_owned(),
            state: EndpointState::Attached,
            addresses: Vec::new(),
            host_interface: String::new(),
            interface: "eth0".to_owned(),
            netns: netns.to_owned(),
            owner: Some("docker/shop".to_owned()),
            network: Some(network.to_owned()),
            labels: Default::default(),
            weak_labels: None,
            names: names.iter().map(|&name| name.to_owned()).collect(),
        }
    }

    fn host() -> Vec<EndpointInfo> {
        let addresses = vec![IpAddr::from([10, 42, 1, 5])];
        vec![
            link("docker-a", "/one", "front", &["shop-web-1", "web", "0123456789ab"]),
            EndpointInfo { addresses, ..link("docker-b", "/one", "back.eu", &["shop-web-1", "api"]) },
            link("docker-c", "/two", "front", &["ba9876543210", "shop-web-2", "web", "db", "plain"]),
            link("docker-d", "", "front", &["db"]),
            EndpointInfo { owner: None, ..link("plain", "", "front", &["extra"]) },
            link(&format!("aaaabbbbcccc-eth0-{}", "0".repeat(32)), "/three", "front", &[]),
        ]
    }

    fn found(word: &str) -> Vec<String> {
        let links = ContainerMatch::find(&host(), word, "overlay.internal").one().unwrap();
        links.into_iter().map(|link| link.name).collect()
    }

    #[test]
    fn name_id_and_dns_name_find_every_link_of_the_container() {
        let long_id = format!("0123456789ab{}", "f".repeat(52));
        let dns = ["shop-web-1.ctr.overlay.internal", "shop-web-1.CTR.Overlay.internal."];
        for word in ["shop-web-1", "Shop-Web-1", "0123456789ab", long_id.as_str(), dns[0], dns[1]] {
            assert_eq!(found(word), ["docker-a", "docker-b"], "{word}");
        }
        assert_eq!(found("api"), ["docker-b", "docker-a"]);
        assert_eq!(found("aaaabbbbccccdddd").len(), 1);
    }

    #[test]
    fn endpoint_network_or_address_finds_one_link() {
        for word in ["docker-b", "shop-web-1.back.eu.net.overlay.internal", "0a2a0105.addr.overlay.internal"] {
            assert_eq!(found(word), ["docker-b"], "{word}");
        }
    }

    #[test]
    fn own_name_wins_over_an_alias() {
        assert_eq!(found("db"), ["docker-d"]);
        for word in ["plain", "plain.ctr.overlay.internal", "extra"] {
            assert_eq!(found(word), ["plain"], "{word}");
        }
    }

    #[test]
    fn shared_alias_is_an_error_that_names_the_candidates() {
        let matched = ContainerMatch::find(&host(), "web", "overlay.internal");
        assert_eq!(matched.clone().all().len(), 3);
        assert!(matched.one().unwrap_err().why.ends_with("shop-web-1, shop-web-2"));
    }

    #[test]
    fn other_words_find_nothing() {
        let dns = ["db.ctr.example.org", "db.svc.overlay.internal", "db.other.net.overlay.internal"];
        for word in ["", ".", "shop", "0123456789a", "0123456789abz", "0123456789aé"].into_iter().chain(dns) {
            assert!(found(word).is_empty(), "{word}");
        }
    }
}
