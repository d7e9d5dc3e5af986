//! The networks that a host keeps for itself, whatever its peers announce.
//!
//! None of them lies inside another, so they sort by address and a prefix is compared with its neighbours only.

use std::net::IpAddr;

use overlay_wire::Prefix;

/// The networks that a host reaches without the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtectedNetworks(Vec<Prefix>);

impl FromIterator<Prefix> for ProtectedNetworks {
    fn from_iter<I: IntoIterator<Item = Prefix>>(networks: I) -> Self {
        let mut networks: Vec<Prefix> = networks.into_iter().collect();
        networks.sort_unstable_by_key(|network| (network.addr(), network.len()));
        networks.dedup_by(|later, earlier| earlier.covers(later));
        Self(networks)
    }
}

impl ProtectedNetworks {
    /// Lists all of them.
    #[must_use]
    pub fn all(&self) -> &[Prefix] {
        &self.0
    }

    /// Lists those that share an address with a prefix: one around it, or any number inside it.
    #[must_use]
    pub fn overlapping(&self, prefix: &Prefix) -> &[Prefix] {
        let before = self.0.partition_point(|network| network.addr() < prefix.addr() && !network.covers(prefix));
        let rest = &self.0[before..];
        &rest[..rest.partition_point(|network| network.overlaps(prefix))]
    }

    /// Says whether the host keeps all of a prefix.
    #[must_use]
    pub fn covers(&self, prefix: &Prefix) -> bool {
        self.overlapping(prefix).first().is_some_and(|network| network.covers(prefix))
    }

    /// Lists the parts of a prefix that the host does not keep.
    #[must_use]
    pub fn rest_of(&self, prefix: Prefix) -> Vec<Prefix> {
        match self.overlapping(&prefix) {
            [] => vec![prefix],
            [network, ..] if network.covers(&prefix) => Vec::new(),
            _ => halves(prefix).into_iter().flat_map(|half| self.rest_of(half)).collect(),
        }
    }
}

/// Splits a prefix that has more than one address.
fn halves(prefix: Prefix) -> [Prefix; 2] {
    let upper = match prefix.addr() {
        IpAddr::V4(first) => IpAddr::V4((first.to_bits() | (1 << (31 - prefix.len()))).into()),
        IpAddr::V6(first) => IpAddr::V6((first.to_bits() | (1 << (127 - prefix.len()))).into()),
    };
    [prefix.addr(), upper].map(|first| Prefix::truncating(first, prefix.len() + 1).expect("a longer prefix lies in it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<Prefix> {
        text.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn prefix_loses_what_the_host_keeps_and_nothing_else() {
        let protected: ProtectedNetworks =
            list("fd07::/64 10.0.7.2/32 10.0.7.0/24 10.0.4.0/24 10.0.7.0/25").into_iter().collect();
        assert_eq!(protected.all(), list("10.0.4.0/24 10.0.7.0/24 fd07::/64"));
        for (prefix, rest) in [
            ("10.0.7.0/24", ""),
            ("10.0.7.128/25", ""),
            ("10.0.5.0/24", "10.0.5.0/24"),
            ("10.0.0.0/21", "10.0.0.0/22 10.0.5.0/24 10.0.6.0/24"),
            ("fd07::9/128", ""),
            ("fd07::/63", "fd07:0:0:1::/64"),
        ] {
            let prefix = prefix.parse().unwrap();
            assert_eq!(protected.rest_of(prefix), list(rest), "{prefix}");
            assert_eq!(protected.covers(&prefix), rest.is_empty(), "{prefix}");
        }
    }
}
