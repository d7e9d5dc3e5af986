//! The addresses behind a name, by family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The addresses behind a name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NameAddresses {
    pub(crate) v4: Vec<Ipv4Addr>,
    pub(crate) v6: Vec<Ipv6Addr>,
}

impl NameAddresses {
    /// Sorts the addresses by family and removes duplicates.
    pub(crate) fn of(list: &[IpAddr]) -> Self {
        let mut addresses = Self::default();
        list.iter().for_each(|ip| addresses.add(*ip));
        addresses
    }

    /// The addresses that satisfy a predicate.
    pub(crate) fn only(&self, holds: impl Fn(IpAddr) -> bool) -> Self {
        Self {
            v4: self.v4.iter().copied().filter(|ip| holds((*ip).into())).collect(),
            v6: self.v6.iter().copied().filter(|ip| holds((*ip).into())).collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }

    pub(crate) fn contains(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(v4) => self.v4.contains(&v4),
            IpAddr::V6(v6) => self.v6.contains(&v6),
        }
    }

    pub(crate) fn add(&mut self, ip: IpAddr) {
        match ip {
            IpAddr::V4(v4) if !self.v4.contains(&v4) => self.v4.push(v4),
            IpAddr::V6(v6) if !self.v6.contains(&v6) => self.v6.push(v6),
            _ => {}
        }
    }
}
