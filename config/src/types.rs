//! The checked configuration: what the rest of the product works with.
//!
//! Values of these types satisfy the cross checks of this crate when they come from [`Config::parse`] or
//! [`Config::load`]. The types of single sections are declared by the table of keys, in [`crate::schema`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

pub use overlay_wire::gossip::Grant;
use overlay_wire::policy::PolicySet;
use overlay_wire::{Encapsulation, Prefix};
use serde::{Deserialize, Serialize};

use crate::endpoint::{ConfiguredEndpoint, EndpointOwner, HostName};
use crate::key::PublicKey;
use crate::origin::ValueOrigins;
use crate::reader::unicast;
pub use crate::schema::{
    DnsConfig, HostPlumbingConfig, LimitsConfig, LogConfig, LogLevel, MetricsConfig, NodeConfig, OverlayConfig,
    PathsConfig, RelayConfig, ServicesConfig,
};

/// The source of this host's cluster membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipMode {
    /// Neither the file nor a membership makes it a member. Name, prefixes and pool are empty.
    Standby,
    /// The file, which names every member.
    Static,
    /// A membership, from `init` or `join`.
    Certified,
}

/// The whole checked configuration of one daemon.
#[derive(Debug, Clone)]
pub struct Config {
    /// The source of this host's cluster membership.
    pub role: MembershipMode,
    /// This host.
    pub node: NodeConfig,
    /// The overlay network this host is part of.
    pub overlay: OverlayConfig,
    /// Numbers and names used in the host's kernel.
    pub plumbing: HostPlumbingConfig,
    /// Members of the cluster; an entry for this host itself is allowed.
    pub members: Vec<MemberConfig>,
    /// The encapsulations set on the command line for individual certified members, by name.
    pub certified: BTreeMap<String, Encapsulation>,
    /// The endpoints set on the command line for individual certified members, by name.
    pub given: BTreeMap<String, ConfiguredEndpoint>,
    /// Endpoints of members and peers that are written as names.
    pub named: BTreeMap<EndpointOwner, HostName>,
    /// Peers that do not run this daemon, in configuration order (file first, then the CLI layer).
    pub peers: Vec<ForeignPeer>,
    /// The packet filter.
    pub policy: Arc<PolicySet>,
    /// Limits on the sizes of tables.
    pub limits: LimitsConfig,
    /// Where files are.
    pub paths: PathsConfig,
    /// Logging.
    pub log: LogConfig,
    /// Relays and streams.
    pub relay: RelayConfig,
    /// The metrics page.
    pub metrics: MetricsConfig,
    /// DNS.
    pub dns: DnsConfig,
    /// Services.
    pub services: ServicesConfig,
    /// Where each value came from.
    pub origins: ValueOrigins,
}

impl Config {
    /// Whether packets may have to leave or arrive without encryption, by GRE or IP-in-IP.
    #[must_use]
    pub fn may_send_plain(&self) -> bool {
        self.overlay.encapsulation != Encapsulation::Wireguard
            || !self.overlay.trusted_underlay.is_empty()
            || self.peers.iter().any(|peer| peer.kind.encapsulation() != Encapsulation::Wireguard)
    }

    /// The encapsulation asked for with a member, by its name.
    #[must_use]
    pub fn encapsulation_with(&self, name: &str) -> Encapsulation {
        let in_file = self.members.iter().find(|member| member.name == name).map(|member| member.encapsulation);
        in_file.unwrap_or_else(|| self.certified.get(name).copied()).unwrap_or(self.overlay.encapsulation)
    }

    /// The addresses and DNS names of `node.endpoints`, the preferred one first.
    #[must_use]
    pub fn own_endpoints(&self) -> Vec<ConfiguredEndpoint> {
        match self.own_names().next() {
            Some(_) => self.origins.written_endpoints().to_vec(),
            None => self.node.endpoints.iter().copied().map(ConfiguredEndpoint::Address).collect(),
        }
    }

    /// The DNS names of `node.endpoints`, the preferred one first.
    pub fn own_names(&self) -> impl Iterator<Item = &HostName> {
        self.origins.written_endpoints().iter().filter_map(|endpoint| match endpoint {
            ConfiguredEndpoint::Name(name) => Some(name),
            ConfiguredEndpoint::Address(_) => None,
        })
    }

    /// Whether the daemon looks for this host's addresses itself. Only a list of fixed addresses turns that off.
    #[must_use]
    pub fn detects_endpoints(&self) -> bool {
        self.node.endpoints.is_empty() || self.own_names().next().is_some()
    }

    /// Every endpoint of a member or peer that is written as a name.
    pub fn names(&self) -> impl Iterator<Item = (EndpointOwner, &HostName)> {
        let given = self.given.iter().filter_map(|(member, endpoint)| match endpoint {
            ConfiguredEndpoint::Name(name) => Some((EndpointOwner::Member(member.clone()), name)),
            ConfiguredEndpoint::Address(_) => None,
        });
        self.named.iter().map(|(whose, name)| (whose.clone(), name)).chain(given)
    }

    /// Sets each entry whose endpoint is a name to the address that `find` returns for it. Returns whether any address
    /// changed.
    pub fn apply_resolved_names(&mut self, find: impl Fn(&HostName) -> Option<SocketAddr>) -> bool {
        let mut has_changed = false;
        for (whose, name) in &self.named {
            let endpoint = match whose {
                EndpointOwner::Member(name) => {
                    self.members.iter_mut().find(|member| member.name == *name).map(|member| &mut member.endpoint)
                }
                EndpointOwner::Peer(name) => {
                    self.peers.iter_mut().find(|peer| peer.name == *name).and_then(|peer| match &mut peer.kind {
                        ForeignKind::Wireguard { endpoint, .. } => Some(endpoint),
                        ForeignKind::Gre { .. } | ForeignKind::Ipip { .. } => None,
                    })
                }
            };
            if let Some(endpoint) = endpoint {
                let found = find(name);
                has_changed |= *endpoint != found;
                *endpoint = found;
            }
        }
        has_changed
    }

    /// Whether a resolved address can be used to reach a host. It must be unicast and outside the overlay, where
    /// packets to it would loop forever.
    #[must_use]
    pub fn is_underlay(&self, ip: IpAddr) -> bool {
        let granted = self.members.iter().flat_map(|member| member.allow.iter().map(|grant| grant.prefix()));
        let foreign = self.peers.iter().flat_map(|peer| peer.allowed_ips.iter().copied());
        let own = self.overlay.pool.iter().chain(&self.node.announce).copied();
        let mut overlay = own.chain(granted).chain(foreign);
        unicast(ip).is_ok() && !overlay.any(|prefix: Prefix| prefix.len() > 0 && prefix.contains(ip))
    }
}

/// A member of the cluster, named by the file (static mode).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberConfig {
    /// The member's name.
    pub name: String,
    /// The member's Ed25519 identity.
    pub identity: PublicKey,
    /// Where the member is reached; `None`: it has to reach us first, or its name was not looked up yet.
    pub endpoint: Option<SocketAddr>,
    /// The prefixes that the member may announce.
    pub allow: Vec<Grant>,
    /// The encapsulation asked for with this member; `None`: the overlay's.
    pub encapsulation: Option<Encapsulation>,
}

/// A peer that does not run this daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignPeer {
    /// The peer's name, unique among members and peers.
    pub name: String,
    /// Prefixes behind the peer: sent to it, and accepted from it as sources.
    pub allowed_ips: Vec<Prefix>,
    /// How the peer is reached.
    #[serde(flatten)]
    pub kind: ForeignKind,
}

/// How a foreign peer is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "encapsulation", rename_all = "lowercase")]
pub enum ForeignKind {
    /// Any WireGuard implementation.
    Wireguard {
        /// The peer's X25519 public key.
        public_key: PublicKey,
        /// Where the peer is reached; `None`: it has to reach us first.
        endpoint: Option<SocketAddr>,
        /// File that holds the preshared key.
        preshared_key_file: Option<PathBuf>,
        /// Seconds between keepalives, 1 to 65,535; `None`: off.
        persistent_keepalive: Option<u16>,
    },
    /// A GRE tunnel end, as a Linux `gre` device.
    Gre {
        /// The peer's underlay address.
        endpoint: IpAddr,
        /// The key, the same in both directions.
        key: Option<u32>,
        /// Whether checksums are sent.
        checksum: bool,
        /// Whether sequence numbers are sent.
        sequence: bool,
    },
    /// An IP-in-IP tunnel end, as a Linux `ipip` or `sit` device.
    Ipip {
        /// The peer's underlay address.
        endpoint: IpAddr,
    },
}

impl ForeignKind {
    /// The encapsulation used.
    #[must_use]
    pub fn encapsulation(&self) -> Encapsulation {
        match self {
            Self::Wireguard { .. } => Encapsulation::Wireguard,
            Self::Gre { .. } => Encapsulation::Gre,
            Self::Ipip { .. } => Encapsulation::Ipip,
        }
    }

    /// The peer's underlay address, where one is configured.
    #[must_use]
    pub(crate) fn endpoint_ip(&self) -> Option<IpAddr> {
        match self {
            Self::Wireguard { endpoint, .. } => endpoint.map(|endpoint| endpoint.ip()),
            Self::Gre { endpoint, .. } | Self::Ipip { endpoint } => Some(*endpoint),
        }
    }
}

impl PathsConfig {
    /// The file that holds changes made by the command line.
    #[must_use]
    pub fn cli_layer(&self) -> PathBuf {
        self.state_dir.join("cli-layer.toml")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_permits_inside_up_to_its_length_only() {
        let grant: Grant = "10.42.0.0/16 max 24".parse().expect("a grant");
        let permits = |text: &str| grant.permits(&text.parse().expect("a prefix"));
        assert!(permits("10.42.0.0/16") && permits("10.42.7.0/24"));
        assert!(!permits("10.42.7.0/25") && !permits("10.0.0.0/8") && !permits("10.43.0.0/24"));
        let named: Grant = "10.42.2.0/24".parse().expect("a grant");
        assert!(named.permits(&"10.42.2.0/25".parse().expect("a prefix")));
        assert!(!named.permits(&"10.42.0.0/16".parse().expect("a prefix")));
    }

    #[test]
    fn grant_text_parses_back_and_odd_texts_are_refused() {
        for text in ["10.42.2.0/24", "10.42.0.0/16 max 24", "fd42::/48 max 64"] {
            assert_eq!(text.parse::<Grant>().expect("a grant").to_string(), text);
        }
        for text in [
            "",
            "10.42.2.0",
            "10.42.0.0/16 max",
            "10.42.0.0/16 max 8",
            "10.42.0.0/16 max 33",
            "10.42.0.0/16 min 24",
            "10.42.0.0/16 max 24 x",
            "10.42.0.0/16 max +24",
        ] {
            assert!(text.parse::<Grant>().is_err(), "{text} was accepted");
        }
    }
}
