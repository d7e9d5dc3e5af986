//! DNS names of *hidden* sites: private ones, and those with an allow-list (`visitors`). The overlay answers for these itself.

use std::net::IpAddr;

use super::DnsZone;
use crate::addresses::NameAddresses;

#[derive(Clone, Debug)]
pub(super) enum HiddenSite {
    /// A public site below a hidden wildcard.
    Public,
    Private(NameAddresses),
    Listed {
        devices: Vec<IpAddr>,
        for_devices: NameAddresses,
        for_containers: Option<NameAddresses>,
    },
}

fn collect(all: &[IpAddr]) -> NameAddresses {
    let mut addresses = NameAddresses::default();
    all.iter().for_each(|ip| addresses.add(*ip));
    addresses
}

impl DnsZone {
    /// Adds a private site with the addresses of its proxies, or a public one that a private wildcard must not hide.
    pub fn add_private_site(&mut self, name: &str, proxies: Option<&[IpAddr]>) {
        self.private_sites.insert(name.into(), proxies.map(collect).map_or(HiddenSite::Public, HiddenSite::Private));
    }

    /// Adds a site with an allow-list. Its `devices` get its `proxies`, and containers its `frontends`, if any container may be listed.
    /// Others get the outside address, at which a device in the LAN is a client like any other.
    pub fn add_listed_site(
        &mut self,
        name: &str,
        devices: Vec<IpAddr>,
        proxies: &[IpAddr],
        frontends: Option<&[IpAddr]>,
    ) {
        let site =
            HiddenSite::Listed { devices, for_devices: collect(proxies), for_containers: frontends.map(collect) };
        self.private_sites.insert(name.into(), site);
    }

    /// Finds the proxies of a hidden site. A proxy gets none, because its server often has the site's own name.
    pub(crate) fn find_private_site(&self, labels: &[&[u8]], client: IpAddr) -> Option<&NameAddresses> {
        if self.private_sites.is_empty() || self.without_short_names.contains(&client) {
            return None;
        }

        let name = labels.join(&b'.').to_ascii_lowercase();
        let dots = name.iter().enumerate().filter(|(_, byte)| **byte == b'.');
        let mut wildcards = dots.filter_map(|(at, _)| self.private_sites.get(&[b"*", &name[at..]].concat()));
        match self.private_sites.get(&name).or_else(|| wildcards.next())? {
            HiddenSite::Public => None,
            HiddenSite::Private(proxies) => Some(proxies),
            HiddenSite::Listed { devices, for_devices, .. } if devices.contains(&client) => Some(for_devices),
            HiddenSite::Listed { for_containers, .. } => {
                let is_inside = self.prefixes.iter().any(|(prefix, _)| prefix.contains(client));
                for_containers.as_ref().filter(|_| is_inside && !self.networks.is_device(client))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_asker_gets_the_address_that_works_for_it() {
        let [phone, laptop, container, proxy, frontend, lan]: [IpAddr; 6] =
            ["10.42.1.7", "10.42.1.8", "10.42.1.9", "10.42.2.4", "10.42.2.1", "192.168.1.9"]
                .map(|it| it.parse().unwrap());
        let mut zone = DnsZone::new("overlay.internal", &["10.42.0.0/16".parse().unwrap()], &[], 1).unwrap();
        zone.add_device(&[phone, laptop], &Default::default());
        zone.add_listed_site("a.test", vec![phone], &[proxy], Some(&[frontend]));

        for (client, answer) in [(phone, Some(proxy)), (laptop, None), (container, Some(frontend)), (lan, None)] {
            let found = zone.find_private_site(&[b"a", b"test"], client).map(|all| format!("{all:?}"));
            assert_eq!(found, answer.map(|address| format!("{:?}", collect(&[address]))), "{client}");
        }
    }
}
