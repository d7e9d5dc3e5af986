//! The bodies of the record kinds this version knows: HOST and ROUTES.
//!
//! A body starts with its own format version. Trailing bytes added by a newer version are preserved but ignored.

use std::net::SocketAddr;

pub use crate::codec::{BODY_VERSION, BodyError, MAX_NAME_BYTES};
use crate::codec::{DecodeError, Reader, put_name, put_prefix, put_socket_addr};
use crate::gossip::record::MAX_BODY_BYTES;
use crate::{Encapsulation, Mtu, Prefix};

/// The largest HOST body, so that it also fits the INTRODUCE datagram.
pub(crate) const MAX_HOST_BODY_BYTES: usize = 896;
/// The largest HOST body of a host with a certificate: both travel in one INTRODUCE.
///
/// 1,232 bytes less header and seal (74), identity, boot epoch, counter, nonce, presence and signature (121), the frames of
/// two records (190), and the certificate with its body format (401).
pub const MAX_CERTIFIED_HOST_BODY_BYTES: usize = 446;
/// The longest software version text.
pub const MAX_SOFTWARE_BYTES: usize = 32;
/// The most endpoints of one host.
pub const MAX_ENDPOINTS: usize = 8;
/// The maximum number of prefixes that a host has as its own.
pub const MAX_HOST_PREFIXES: usize = 16;
/// The maximum number of routes in one ROUTES record: as many IPv6 prefixes as fit in the body.
pub const MAX_ROUTES_PER_RECORD: usize = 46;
/// Feature bit: members see the host at an address that is not its own, so it is behind a NAT.
pub const FEATURE_NAT: u64 = 4;
/// Feature bit: the host accepts UDP in GRE and IPIP whose checksum a virtual underlay has left unfinished.
pub const FEATURE_UNFINISHED_UDP: u64 = 512;
/// Feature bit: the host sends and accepts datagrams through relays.
pub const FEATURE_USES_RELAYS: u64 = 16_384;
/// Feature bit: the host relays for others.
pub const FEATURE_RELAYS: u64 = 32_768;
/// Feature bit: the host asks for AES-256-GCM, and its processor has the instructions.
pub const FEATURE_AES: u64 = 131_072;
/// Feature bit: the host has a [loopback relay](crate::loopback_relay), and its proxy uses those of others.
pub const FEATURE_LOOPBACK_RELAY: u64 = 1 << 25;
/// Feature bit: the next two bits describe the host's own policy. 0.6.0 sets none of the three.
pub const FEATURE_TELLS_DEFAULT: u64 = 1 << 26;
/// Feature bit: somebody has given the host's own policy `default members`.
pub const FEATURE_OWN_DEFAULT_MEMBERS: u64 = 1 << 27;
/// Feature bit: the host's own policy has `default deny`.
pub const FEATURE_OWN_DEFAULT_DENY: u64 = 1 << 28;
/// The 19 feature bits that every host sets and only 0.6.0 reads. It would treat a member that lacks one as outdated.
pub const CONSTANT_FEATURES: u64 = 0x01fd_3df3;

/// The body of a HOST record, in which a host describes itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostBody {
    /// The host's name, 1 to 63 printable ASCII characters without spaces.
    pub name: String,
    /// Increases with every start of the daemon.
    pub boot_epoch: u64,
    /// The X25519 key that seals gossip. A host may replace it during a run.
    pub box_key: [u8; 32],
    /// The X25519 WireGuard key of this run.
    pub wireguard_key: [u8; 32],
    /// The encapsulation that the host requests. The stronger of the two ends' requests is used.
    pub encapsulation: Encapsulation,
    /// The fixed MTU of its TUN device.
    pub mtu: Mtu,
    /// The oldest and newest protocol version it speaks.
    pub versions: (u16, u16),
    /// Feature bits; unknown bits are ignored.
    pub features: u64,
    /// The release and its commit. [`crate::release`] decides by it whether the host is too old.
    pub software: String,
    /// Where it can be reached, best first, without duplicates.
    pub endpoints: Vec<SocketAddr>,
    /// Its own prefixes, ascending.
    pub prefixes: Vec<Prefix>,
    /// Trailing bytes, preserved as they are. Two of them say which prefixes hold the host's own addresses (see
    /// [`Self::own_first`]), and newer versions may add more.
    pub extension: Vec<u8>,
}

impl HostBody {
    /// Encodes the body, after sorting and deduplicating the prefixes. If a family's first prefix was not its lowest,
    /// the body records which one it was, unless it already has an extension.
    ///
    /// # Errors
    /// When a limit is exceeded or the name is not valid.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        let mut out = vec![BODY_VERSION];
        put_name(&mut out, &self.name);
        out.extend_from_slice(&self.boot_epoch.to_be_bytes());
        out.extend_from_slice(&self.box_key);
        out.extend_from_slice(&self.wireguard_key);
        out.push(match self.encapsulation {
            Encapsulation::Wireguard => 1,
            Encapsulation::Gre => 2,
            Encapsulation::Ipip => 3,
        });
        out.extend_from_slice(&self.mtu.get().to_be_bytes());
        out.extend_from_slice(&self.versions.0.to_be_bytes());
        out.extend_from_slice(&self.versions.1.to_be_bytes());
        out.extend_from_slice(&self.features.to_be_bytes());
        put_name(&mut out, &self.software);
        out.push(self.endpoints.len().min(255) as u8);
        self.endpoints.iter().for_each(|endpoint| put_socket_addr(&mut out, *endpoint));
        let mut prefixes = self.prefixes.clone();
        prefixes.sort_unstable();
        prefixes.dedup();
        out.push(prefixes.len().min(255) as u8);
        prefixes.iter().for_each(|prefix| put_prefix(&mut out, prefix));
        if self.extension.is_empty() {
            out.extend(encode_own_prefix_bits(&self.prefixes, &prefixes));
        }
        out.extend_from_slice(&self.extension);
        if out.len() > MAX_HOST_BODY_BYTES {
            return Err(BodyError::TooLarge { bytes: out.len(), max: MAX_HOST_BODY_BYTES });
        }
        Self::decode(&out)?;
        Ok(out)
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = body_reader("HOST body", body, MAX_HOST_BODY_BYTES)?;
        let name = reader.name("host name", MAX_NAME_BYTES)?;
        let boot_epoch = reader.u64("boot epoch")?;
        let box_key = reader.array("box key")?;
        let wireguard_key = reader.array("wireguard key")?;
        let encapsulation = match reader.u8("encapsulation")? {
            1 => Encapsulation::Wireguard,
            2 => Encapsulation::Gre,
            3 => Encapsulation::Ipip,
            _ => return Err(DecodeError::Value { field: "encapsulation" }),
        };
        let mtu = Mtu::new(reader.u16("mtu")?).map_err(|_| DecodeError::Value { field: "mtu" })?;
        let versions = (reader.u16("oldest version")?, reader.u16("newest version")?);
        if versions.0 > versions.1 {
            return Err(DecodeError::Value { field: "version range" });
        }
        let features = reader.u64("features")?;
        let software = reader.name("software version", MAX_SOFTWARE_BYTES)?;
        let mut endpoints = Vec::new();
        for _ in 0..reader.count("endpoints", MAX_ENDPOINTS)? {
            let endpoint = reader.socket_addr("endpoint")?;
            if endpoints.contains(&endpoint) {
                return Err(DecodeError::Value { field: "endpoints" });
            }
            endpoints.push(endpoint);
        }
        let mut prefixes: Vec<Prefix> = Vec::new();
        for _ in 0..reader.count("prefixes", MAX_HOST_PREFIXES)? {
            let prefix = reader.prefix("prefix")?;
            if prefixes.last().is_some_and(|last| *last >= prefix) {
                return Err(DecodeError::Value { field: "prefixes" });
            }
            prefixes.push(prefix);
        }
        Ok(Self {
            name,
            boot_epoch,
            box_key,
            wireguard_key,
            encapsulation,
            mtu,
            versions,
            features,
            software,
            endpoints,
            prefixes,
            extension: reader.rest().to_vec(),
        })
    }

    /// Reorders the prefixes so that the one holding the host's own address comes first in each family, as in the
    /// host's configuration.
    #[must_use]
    pub fn own_first(mut self) -> Self {
        let marks = self.extension.first_chunk().map_or(0, |marks| u16::from_be_bytes(*marks));
        let places = self.prefixes.iter().take(MAX_HOST_PREFIXES).enumerate();
        let own: Vec<Prefix> =
            places.filter(|(place, _)| (marks >> place) & 1 == 1).map(|(_, prefix)| *prefix).collect();
        self.prefixes.sort_by_key(|prefix| (!prefix.is_ipv4(), !own.contains(prefix)));
        self
    }
}

/// Encodes which of the sorted prefixes hold the host's own addresses: the first configured in each family. Empty if
/// they are the lowest.
fn encode_own_prefix_bits(written: &[Prefix], ascending: &[Prefix]) -> Vec<u8> {
    let first = |of: &[Prefix], ipv4: bool| of.iter().find(|prefix| prefix.is_ipv4() == ipv4).copied();
    if [true, false].iter().all(|ipv4| first(written, *ipv4) == first(ascending, *ipv4)) {
        return Vec::new();
    }
    let places = ascending.iter().take(MAX_HOST_PREFIXES).enumerate();
    let own = places.filter(|(_, prefix)| first(written, prefix.is_ipv4()) == Some(**prefix));
    own.fold(0_u16, |marks, (place, _)| marks | (1 << place)).to_be_bytes().to_vec()
}

/// A prefix that a host announces in addition to its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RouteAnnouncement {
    /// The prefix behind the host.
    pub prefix: Prefix,
    /// The host's own preference; lower is better. It is for display only and never decides between owners.
    pub metric: u32,
}

/// The prefixes in one ROUTES record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoutesBody {
    /// Ascending by prefix, without duplicates.
    pub routes: Vec<RouteAnnouncement>,
    /// Bytes added by newer versions, kept as they are.
    pub extension: Vec<u8>,
}

impl RoutesBody {
    /// Encodes the body. Routes are sorted by prefix, and the first of any duplicates wins.
    ///
    /// # Errors
    /// When a limit is exceeded.
    pub fn encode(&self) -> Result<Vec<u8>, BodyError> {
        let mut routes = self.routes.clone();
        routes.sort_by_key(|route| route.prefix);
        routes.dedup_by_key(|route| route.prefix);
        let mut out = vec![BODY_VERSION, routes.len().min(255) as u8];
        for route in &routes {
            put_prefix(&mut out, &route.prefix);
            out.extend_from_slice(&route.metric.to_be_bytes());
        }
        out.extend_from_slice(&self.extension);
        if out.len() > MAX_BODY_BYTES {
            return Err(BodyError::TooLarge { bytes: out.len(), max: MAX_BODY_BYTES });
        }
        Self::decode(&out)?;
        Ok(out)
    }

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = body_reader("ROUTES body", body, MAX_BODY_BYTES)?;
        let mut routes: Vec<RouteAnnouncement> = Vec::new();
        for _ in 0..reader.count("routes", MAX_ROUTES_PER_RECORD)? {
            let route = RouteAnnouncement { prefix: reader.prefix("route prefix")?, metric: reader.u32("metric")? };
            if routes.last().is_some_and(|last| last.prefix >= route.prefix) {
                return Err(DecodeError::Value { field: "routes" });
            }
            routes.push(route);
        }
        Ok(Self { routes, extension: reader.rest().to_vec() })
    }
}

fn body_reader<'a>(what: &'static str, body: &'a [u8], max: usize) -> Result<Reader<'a>, DecodeError> {
    if body.len() > max {
        return Err(DecodeError::TooLong { field: what, max });
    }
    let mut reader = Reader::new(body);
    match reader.u8(what)? {
        BODY_VERSION => Ok(reader),
        version => Err(DecodeError::Version { what, version }),
    }
}
