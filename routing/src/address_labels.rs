//! The labels of each overlay address, as far as this host knows them.
//!
//! A container's labels are accepted only if the host that signed them owns the address. A host's own labels come from
//! its certificate, never from its own claims. Within a member's container ranges, an address that the member has not
//! announced is unknown, which is not the same as having no labels. A local address whose labels have not been supplied
//! yet is also unknown. All other addresses have no labels.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::gossip::LabelSet;
use overlay_wire::{HostId, Prefix};

/// The known labels of one host's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostLabels {
    /// Every address that is known, ascending.
    pub addresses: Vec<(IpAddr, Arc<LabelSet>)>,
}

impl HostLabels {
    pub(crate) fn get(&self, address: IpAddr) -> Option<&Arc<LabelSet>> {
        let at = self.addresses.binary_search_by_key(&address, |(address, _)| *address).ok()?;
        self.addresses.get(at).map(|(_, labels)| labels)
    }
}

/// The known labels of all overlay addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressLabels {
    /// By host; `None` is this one. No address is under two hosts.
    hosts: BTreeMap<Option<HostId>, Arc<HostLabels>>,
    /// Members' container ranges, and local addresses whose labels are pending, in ascending order.
    uncertain: Vec<Prefix>,
}

impl AddressLabels {
    /// Combines the labels of all hosts; `uncertain` lists the prefixes that hold members' containers.
    #[must_use]
    pub fn new(hosts: BTreeMap<Option<HostId>, Arc<HostLabels>>, mut uncertain: Vec<Prefix>) -> Self {
        uncertain.sort_unstable();
        uncertain.dedup();
        Self { hosts, uncertain }
    }

    /// Replaces the labels of one host; `None` is this one.
    pub(crate) fn replace(&mut self, host: Option<HostId>, labels: Arc<HostLabels>) {
        self.hosts.insert(host, labels);
    }

    /// The labels of an address of one member, if they are known.
    #[must_use]
    pub fn of_member(&self, member: HostId, address: IpAddr) -> Option<&Arc<LabelSet>> {
        self.hosts.get(&Some(member))?.get(address)
    }

    /// Every address that is known, with its labels.
    pub fn known(&self) -> impl Iterator<Item = (IpAddr, &Arc<LabelSet>)> {
        self.hosts.values().flat_map(|host| host.addresses.iter().map(|(address, labels)| (*address, labels)))
    }

    /// The prefixes in which an unlisted address has unknown labels. Elsewhere, an unlisted address has no labels.
    #[must_use]
    pub fn uncertain(&self) -> &[Prefix] {
        &self.uncertain
    }

    /// The labels of an address; `None` when they are unknown.
    #[must_use]
    pub fn labels(&self, address: IpAddr) -> Option<Arc<LabelSet>> {
        let found = self.hosts.values().find_map(|host| host.get(address)).cloned();
        let is_uncertain = || self.uncertain.iter().any(|prefix| prefix.contains(address));
        found.or_else(|| (!is_uncertain()).then(Arc::default))
    }

    /// The addresses that carry a label, in no order.
    pub fn carrying(&self, key: &str, value: &str) -> impl Iterator<Item = IpAddr> {
        let carries = move |labels: &LabelSet| labels.get(key).is_some_and(|own| own == value);
        self.known().filter(move |(_, labels)| carries(labels)).map(|(address, _)| address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_is_not_the_same_as_without_labels() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address in a test");
        let labels = |list: &[(&str, &str)]| {
            Arc::new(list.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect::<LabelSet>())
        };
        let web = labels(&[("role", "web")]);
        let host = |list: &[(&str, &Arc<LabelSet>)]| {
            let addresses = list.iter().map(|(address, labels)| (ip(address), Arc::clone(labels))).collect();
            Arc::new(HostLabels { addresses })
        };
        let hosts = BTreeMap::from([
            (None, host(&[("10.42.1.4", &web)])),
            (Some(HostId([2; 16])), host(&[("10.42.2.4", &Arc::default()), ("10.42.2.5", &web)])),
        ]);
        let address_labels = AddressLabels::new(hosts, vec!["10.42.2.0/24".parse().expect("a prefix in a test")]);
        assert_eq!(address_labels.labels(ip("10.42.2.5")), Some(web));
        assert_eq!(address_labels.labels(ip("10.42.2.4")), Some(Arc::default()), "it has none");
        assert_eq!(address_labels.labels(ip("10.42.2.6")), None, "nobody has spoken of it");
        assert_eq!(address_labels.labels(ip("10.42.1.6")), Some(Arc::default()), "this host would know");
        assert_eq!(address_labels.labels(ip("192.0.2.1")), Some(Arc::default()), "outside there are none");
        let mut carrying: Vec<IpAddr> = address_labels.carrying("role", "web").collect();
        carrying.sort_unstable();
        assert_eq!(carrying, [ip("10.42.1.4"), ip("10.42.2.5")]);
        assert_eq!(address_labels.carrying("role", "db").count(), 0);
    }
}
