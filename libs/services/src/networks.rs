//! Finds the networks of a DNS client, so that a name resolves to containers in those networks first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

use crate::addresses::NameAddresses;

/// An index from container addresses to networks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientNetworks {
    /// The blocks of all networks but the default one, by their first address. Blocks do not overlap.
    blocks: BTreeMap<IpAddr, (Prefix, Arc<str>)>,
    /// The addresses of containers that have several links, by each of them.
    linked: BTreeMap<IpAddr, Arc<[IpAddr]>>,
    /// The networks of devices, which their addresses do not show.
    devices: BTreeMap<IpAddr, BTreeSet<String>>,
}

impl ClientNetworks {
    pub(crate) fn add_block(&mut self, network: &Arc<str>, block: Prefix) {
        self.blocks.insert(block.addr(), (block, Arc::clone(network)));
    }

    pub(crate) fn add_linked(&mut self, addresses: &[IpAddr]) {
        let all: Arc<[IpAddr]> = addresses.into();
        self.linked.extend(addresses.iter().map(|ip| (*ip, Arc::clone(&all))));
    }

    pub(crate) fn add_device(&mut self, addresses: &[IpAddr], networks: &BTreeSet<String>) {
        self.devices.extend(addresses.iter().map(|address| (*address, networks.clone())));
    }

    pub(crate) fn is_device(&self, address: IpAddr) -> bool {
        self.devices.contains_key(&address)
    }

    /// The networks of the container or device that has this address.
    pub(crate) fn networks_of_client<'a>(&'a self, address: &'a IpAddr) -> impl Iterator<Item = &'a str> {
        let of_device = self.devices.get(address);
        let links = if of_device.is_some() { &[] } else { self.links_of(address) };
        of_device.into_iter().flatten().map(String::as_str).chain(links.iter().map(|link| self.network_of(*link)))
    }

    /// The network that an address inside the overlay belongs to.
    pub(crate) fn network_of(&self, address: IpAddr) -> &str {
        let before = self.blocks.range(..=address).next_back();
        before.filter(|(_, (block, _))| block.contains(address)).map_or(DEFAULT_NETWORK, |(_, (_, name))| name)
    }

    /// All addresses of the container that has this one, if it has several links.
    pub(crate) fn links_of<'a>(&'a self, address: &'a IpAddr) -> &'a [IpAddr] {
        self.linked.get(address).map_or(std::slice::from_ref(address), |all| all)
    }

    /// The addresses that share a network with the container that sent the query; `None` if there are none.
    pub(crate) fn in_client_networks(&self, client: IpAddr, addresses: &NameAddresses) -> Option<NameAddresses> {
        let own: BTreeSet<&str> = self.networks_of_client(&client).collect();
        Some(addresses.only(|ip| own.contains(self.network_of(ip))))
            .filter(|in_client_networks| !in_client_networks.is_empty())
    }
}
