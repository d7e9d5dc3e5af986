//! Looks up short names: containers' names without a domain, such as `db`, as they work on an engine's own bridge network.
//!
//! They are looked up in the client's networks alone, so a container hides no outside name from anybody else.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::dns_relay::RelayedLink;

use super::{DnsLabel, DnsZone};
use crate::addresses::NameAddresses;

impl DnsZone {
    /// Whether a client gets short names: it is a container of the overlay.
    #[must_use]
    pub fn has_short_names(&self, client: IpAddr) -> bool {
        self.is_inside(client) && !self.own.contains(client) && !self.without_short_names.contains(&client)
    }

    /// Whether a client may ask on behalf of a container. Only the host may, which can look up all names anyway.
    pub(crate) fn may_relay(&self, client: IpAddr) -> bool {
        self.own.contains(client)
    }

    /// Finds all containers of a name in a client's networks.
    pub(crate) fn find_short(&self, labels: &[&[u8]], client: IpAddr) -> Option<NameAddresses> {
        if !self.has_short_names(client) {
            return None;
        }
        let name = join_labels(labels)?;
        let near = self.containers.get(&*name).and_then(|all| self.networks.in_client_networks(client, all));
        near.or_else(|| {
            self.networks.networks_of_client(&client).find_map(|network| {
                self.in_network(&self.containers, without_network(&name, network.as_bytes())?, network)
            })
        })
    }

    /// Finds containers as Docker's resolver does: those of this host come first, and the first network that has the name decides.
    pub(crate) fn find_relayed(&self, labels: &[&[u8]], links: &[RelayedLink<'_>]) -> Option<NameAddresses> {
        let name = join_labels(labels)?;
        [&self.local, &self.containers].into_iter().find_map(|containers| {
            let plain = links.iter().map(|link| (&name[..], link));
            let qualified = links.iter().filter_map(|link| Some((without_network(&name, link.network)?, link)));
            plain.chain(qualified).find_map(|(name, link)| self.in_network_of_link(containers, name, link.address))
        })
    }

    /// Finds the containers of a name, in any network, that one of a client's addresses may reach.
    pub(crate) fn find_reachable(
        &self,
        labels: &[&[u8]],
        client: IpAddr,
        may_reach: &dyn Fn(IpAddr, IpAddr) -> bool,
    ) -> Option<NameAddresses> {
        let all = self.containers.get(&*join_labels(labels)?)?;
        let links = self.networks.links_of(&client);
        Some(all.only(|address| links.iter().any(|link| may_reach(*link, address)))).filter(|found| !found.is_empty())
    }

    /// The containers of a name in the network of a link.
    fn in_network_of_link(
        &self,
        containers: &BTreeMap<DnsLabel, NameAddresses>,
        name: &[u8],
        link: IpAddr,
    ) -> Option<NameAddresses> {
        self.in_network(containers, name, self.networks.network_of(link))
    }

    fn in_network(
        &self,
        containers: &BTreeMap<DnsLabel, NameAddresses>,
        name: &[u8],
        network: &str,
    ) -> Option<NameAddresses> {
        Some(containers.get(name)?.only(|address| self.networks.network_of(address) == network))
            .filter(|found| !found.is_empty())
    }
}

/// The name in lower case. No container may stand for `localhost` (RFC 6761, section 6.3).
fn join_labels(labels: &[&[u8]]) -> Option<Vec<u8>> {
    let mut name = labels.join(&b'.');
    name.make_ascii_lowercase();
    (name != b"localhost").then_some(name)
}

/// The first part of `NAME.NETWORK`.
fn without_network<'a>(name: &'a [u8], network: &[u8]) -> Option<&'a [u8]> {
    let (start, end) = name.split_at(name.len().checked_sub(network.len())?);
    start.strip_suffix(b".").filter(|_| end.eq_ignore_ascii_case(network))
}
