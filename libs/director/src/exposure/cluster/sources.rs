//! Collects the external sources, which send into the cluster through a host: devices, foreign peers, and announced or trusted networks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_control::api::EntryPointKind;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::Prefix;

use super::{ClusterModel, FlowParty, FlowPartyKind};
use crate::devices::DeviceState;
use crate::exposure::ranges::{all_addresses, prefix_name};
use crate::host_addresses;

/// Addresses that send into the cluster through one host, and are neither containers nor members.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ExternalSource {
    pub(crate) kind: EntryPointKind,
    pub(crate) name: String,
    pub(crate) prefix: Prefix,
    pub(crate) host: PrefixOwner,
    pub(crate) role: FlowPartyKind,
    /// Whether it speaks GRE or IPIP.
    pub(crate) is_plain: bool,
    /// A device's key and networks. A change of either lets somebody in who could not come before.
    pub(crate) key: Option<[u8; 32]>,
    pub(crate) networks: BTreeSet<String>,
}

impl ExternalSource {
    pub(crate) fn collect(cluster: &ClusterModel<'_>) -> Vec<Self> {
        let source = |kind, name: &str, prefix, host, role| Self {
            kind,
            name: name.to_owned(),
            prefix,
            host,
            role,
            is_plain: false,
            key: None,
            networks: BTreeSet::new(),
        };
        let announced: Vec<(Prefix, PrefixOwner)> = cluster.announced_networks().collect();
        let mut sources = Vec::new();

        for (name, known) in cluster.variant.devices.by_name.iter().filter(|(_, it)| it.state == DeviceState::Active) {
            let device = &known.device;
            sources.extend(device.addresses.iter().map(|address| Self {
                key: Some(device.public_key),
                networks: device.networks.clone(),
                ..source(
                    EntryPointKind::Device,
                    name,
                    Prefix::host(*address),
                    cluster.owner_of(device.host),
                    FlowPartyKind::Device,
                )
            }));
        }

        for (owner, report) in cluster.hosts.iter().filter_map(|(owner, host)| Some((*owner, host.report?))) {
            let own = &cluster.context.host.config.node.announce;
            let of_host = announced.iter().filter(|(_, host)| *host == owner).map(|(prefix, _)| prefix);
            let of_host = Vec::from_iter(of_host.chain(own.iter().filter(|_| owner == PrefixOwner::Local)));
            for (peer, prefix) in report.peers.iter().flat_map(|peer| peer.prefixes.iter().map(move |it| (peer, *it))) {
                let is_announced = of_host.iter().any(|wider| !wider.is_default_route() && wider.covers(&prefix));
                let role = if is_announced { FlowPartyKind::AnnouncedPeer } else { FlowPartyKind::ForeignPeer };
                sources.push(Self {
                    is_plain: peer.is_plain,
                    ..source(EntryPointKind::Peer, &peer.name, prefix, owner, role)
                });
            }

            let trusted =
                |name: &str, prefix| source(EntryPointKind::Network, name, prefix, owner, FlowPartyKind::Outside);
            sources.extend(report.trusted_sources.iter().map(|prefix| trusted("`trusted_sources`", *prefix)));
            for interface in &report.trusted_interfaces {
                let families = host_addresses(cluster.hosts[&owner].prefixes).into_iter().map(all_addresses);
                sources.extend(families.map(|all| trusted(&format!("`trusted_interfaces`: {interface}"), all)));
            }
        }

        for (prefix, owner) in announced {
            if !sources.iter().any(|it| it.role == FlowPartyKind::AnnouncedPeer && it.prefix == prefix) {
                sources.push(source(
                    EntryPointKind::Network,
                    &prefix_name(&prefix),
                    prefix,
                    owner,
                    FlowPartyKind::AnnouncedNetwork,
                ));
            }
        }
        sources
    }

    pub(crate) fn party(&self, address: IpAddr) -> FlowParty {
        FlowParty { address, host: Some(self.host), role: self.role }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (&self.name, self.prefix, self.host, self.key) == (&other.name, other.prefix, other.host, other.key)
    }
}
