//! Finds the networks of a DNS client, so that a name resolves to containers in those networks first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

use crate::addresses::Addresses;

/// An index from container addresses to networks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Networks {
    /// The blocks of all networks but the default one, by their first address. Blocks do not overlap.
    blocks: BTreeMap<IpAddr, (Prefix, Arc<str>)>,
    /// The addresses of containers that have several links, by each of them.
    linked: BTreeMap<IpAddr, Arc<[IpAddr]>>,
}

impl Networks {
    pub(crate) fn add_block(&mut self, network: &Arc<str>, block: Prefix) {
        self.blocks.insert(block.addr(), (block, Arc::clone(network)));
    }

    pub(crate) fn add_linked(&mut self, addresses: &[IpAddr]) {
        let all: Arc<[IpAddr]> = addresses.into();
        self.linked.extend(addresses.iter().map(|ip| (*ip, Arc::clone(&all))));
    }

    /// The network that an address inside the overlay belongs to.
    pub(crate) fn of(&self, address: IpAddr) -> &str {
        let before = self.blocks.range(..=address).next_back();
        before.filter(|(_, (block, _))| block.contains(address)).map_or(DEFAULT_NETWORK, |(_, (_, name))| name)
    }

    /// All addresses of the container that has this one, if it has several links.
    pub(crate) fn links_of<'a>(&'a self, address: &'a IpAddr) -> &'a [IpAddr] {
        self.linked.get(address).map_or(std::slice::from_ref(address), |all| all)
    }

    /// The addresses that share a network with the container that sent the query; `None` if there are none.
    pub(crate) fn near(&self, asker: IpAddr, addresses: &Addresses) -> Option<Addresses> {
        let own: BTreeSet<&str> = self.links_of(&asker).iter().map(|ip| self.of(*ip)).collect();
        Some(addresses.only(|ip| own.contains(self.of(ip)))).filter(|near| !near.is_empty())
    }
}
