//! The containers of each host, by the names that it has published.
//!
//! Those of a host that is down stay here as they last were, although the zone's other names leave them out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::gossip::names::ContainerNames;

use super::{DnsZone, ZoneLookup, is_id};
use crate::addresses::NameAddresses;

/// A container, as far as its names show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedContainer<'a> {
    /// The name to show.
    pub name: &'a str,
    /// All its names.
    pub names: BTreeSet<&'a str>,
    /// Its addresses in all networks, ascending.
    pub addresses: Vec<IpAddr>,
}

impl DnsZone {
    /// Adds the names that a host has published, whether or not it answers.
    pub fn add_names_of_host(&mut self, host: &str, mut names: ContainerNames) {
        let known = self.by_host.entry(host.to_ascii_lowercase()).or_default();
        if known.is_empty() {
            std::mem::swap(known, &mut names);
        }
        for (name, addresses) in names {
            known.entry(name).or_default().extend(addresses);
        }
    }

    /// Lists the containers of a host.
    ///
    /// Gossip carries only names with their addresses. Addresses belong to one container if they share an id, or else all names.
    #[must_use]
    pub fn containers_on(&self, host: &str) -> Vec<NamedContainer<'_>> {
        let Some(published) = self.by_host.get(&host.to_ascii_lowercase()) else { return Vec::new() };
        let mut names_at: BTreeMap<IpAddr, BTreeSet<&str>> = BTreeMap::new();
        for (name, addresses) in published {
            for address in addresses {
                names_at.entry(*address).or_default().insert(name);
            }
        }

        let mut groups: BTreeMap<(BTreeSet<&str>, usize), Vec<IpAddr>> = BTreeMap::new();
        let mut namesakes: BTreeMap<(&BTreeSet<&str>, &str, bool), usize> = BTreeMap::new();
        for (address, names) in &names_at {
            let ids: BTreeSet<&str> = names.iter().copied().filter(|name| is_id(name.as_bytes())).collect();
            let key = if ids.is_empty() {
                // A second address of one family in one network is another container with the same names.
                let count =
                    namesakes.entry((names, self.networks.network_of(*address), address.is_ipv4())).or_default();
                *count += 1;
                (names.clone(), *count)
            } else {
                (ids, 0)
            };
            groups.entry(key).or_default().push(*address);
        }

        let container = |addresses: Vec<IpAddr>| {
            let names: BTreeSet<&str> = addresses.iter().flat_map(|address| &names_at[address]).copied().collect();
            // A container's own name is on all its links and on no other container's, unlike most aliases.
            let rank = |name: &&str| {
                let is_own = published[*name].len() == addresses.len()
                    && published[*name].iter().all(|address| addresses.contains(address));
                (!is_id(name.as_bytes()), is_own, name.len())
            };
            Some(NamedContainer { name: names.iter().copied().max_by_key(rank)?, names, addresses })
        };
        groups.into_values().filter_map(container).collect()
    }

    /// Looks up `CONTAINER.HOST`, where the container's name may have dots.
    pub(super) fn find_on_host(&self, name: &[&[u8]], host: &[u8], client: IpAddr) -> ZoneLookup<'_> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).to_ascii_lowercase();
        let published = self.by_host.get(&text(host)).and_then(|names| names.get(&text(&name.join(&b'.'))));
        let Some(all) = published.map(|addresses| NameAddresses::of(addresses)) else { return ZoneLookup::Nothing };

        let near = self.networks.in_client_networks(client, &all).filter(|_| self.is_container(client));
        ZoneLookup::Addresses(std::borrow::Cow::Owned(near.unwrap_or(all)))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A zone of h1 with lines of a host, an address and its names. Addresses that end in 64 to 95 are in the network `back`.
    pub(in crate::zone) fn zone(lines: &[&str]) -> DnsZone {
        let prefixes = ["10.42.0.0/16".parse().unwrap(), "fd42::/48".parse().unwrap()];
        let mut zone = DnsZone::new("overlay.internal", &prefixes, &["10.42.1.1".parse().unwrap()], 1).unwrap();
        for block in ["10.42.1.64/27", "10.42.2.64/27", "10.42.3.64/27"] {
            zone.add_block(&"back".into(), block.parse().unwrap());
        }
        for line in lines {
            let fields: Vec<&str> = line.split(' ').collect();
            let names = fields[2..].iter().map(|name| ((*name).to_owned(), vec![fields[1].parse().unwrap()]));
            zone.add_names_of_host(fields[0], names.collect());
        }
        zone
    }

    fn listed(zone: &DnsZone, host: &str) -> Vec<String> {
        let line = |container: NamedContainer<'_>| format!("{} {:?}", container.name, container.addresses);
        let mut lines: Vec<String> = zone.containers_on(host).into_iter().map(line).collect();
        lines.sort();
        lines
    }

    #[test]
    fn links_with_one_id_are_one_container_and_replicas_stay_apart() {
        let zone = zone(&[
            "h2 10.42.2.4 0123456789ab web-1 the-shared-alias",
            "h2 fd42::4 0123456789ab web-1 the-shared-alias",
            "h2 10.42.2.70 0123456789ab web-1 alias-in-one-network",
            "h2 10.42.2.5 ba9876543210 web-2 the-shared-alias",
            "h2 10.42.2.6 aaaabbbbcccc",
        ]);
        let expected = ["aaaabbbbcccc [10.42.2.6]", "web-1 [10.42.2.4, 10.42.2.70, fd42::4]", "web-2 [10.42.2.5]"];
        assert_eq!(listed(&zone, "H2"), expected);
        assert!(listed(&zone, "h3").is_empty());
    }

    #[test]
    fn containers_without_an_id_are_told_apart_even_with_the_same_names() {
        let zone = zone(&["h2 10.42.2.4 db", "h2 fd42::4 db", "h2 10.42.2.5 db", "h2 fd42::5 db", "h2 10.42.2.6 db x"]);
        assert_eq!(listed(&zone, "h2"), ["db [10.42.2.4, fd42::4]", "db [10.42.2.5, fd42::5]", "x [10.42.2.6]"]);
    }

    #[test]
    fn name_with_a_host_gives_that_host_s_replica_in_the_asker_s_networks_first() {
        let zone = zone(&["h1 10.42.1.4 db", "h2 10.42.2.4 db a.b", "h2 10.42.2.70 db"]);
        let ask = |name: &str, client: &str| {
            let name = format!("{name}.node.overlay.internal");
            match zone.find(&name.split('.').map(str::as_bytes).collect::<Vec<_>>(), client.parse().unwrap()) {
                ZoneLookup::Addresses(addresses) => format!("{:?}", addresses.v4),
                other => format!("{other:?}"),
            }
        };

        assert_eq!(ask("DB.H2", "10.42.1.9"), "[10.42.2.4]");
        assert_eq!(ask("db.h2", "10.42.1.70"), "[10.42.2.70]");
        assert_eq!(ask("db.h2", "10.42.1.1"), "[10.42.2.4, 10.42.2.70]");
        assert_eq!(ask("db.h1", "10.42.1.70"), "[10.42.1.4]");
        assert_eq!(ask("a.b.h2", "10.42.1.9"), "[10.42.2.4]");
        assert_eq!([ask("db.h3", "10.42.1.9"), ask("a.b.h1", "10.42.1.9")], ["Nothing", "Nothing"]);
        assert_eq!(zone.addresses_of("db.h1.node.overlay.internal"), [IpAddr::from([10, 42, 1, 4])]);
    }
}
