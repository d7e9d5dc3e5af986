//! The reasons why a Service is denied an address or loses one, and their messages.

use std::fmt;
use std::net::IpAddr;

use overlay_wire::edge::MAX_ADDRESSES;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ServiceIpFamily {
    Ipv4,
    Ipv6,
}

impl ServiceIpFamily {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    /// Its name in `spec.ipFamilies`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ipv4 => "IPv4",
            Self::Ipv6 => "IPv6",
        }
    }
}

/// Why a Service does not get an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AllocationRefusal {
    /// Its request is not one address, or one of each family. Holds the text.
    Malformed(String),
    /// It asks for an address of a family that it does not have.
    OtherFamily(IpAddr),
    /// It asks for a pool that does not exist.
    UnknownPool(String),
    /// The address is in no pool, or not in the one that it asks for.
    Outside(IpAddr, Option<String>),
    /// The address is never given out.
    Unusable(IpAddr),
    /// Another object has the address. Holds its kind and its name.
    Taken(IpAddr, &'static str, String),
    /// Another load balancer has the address, and the two cannot share it. Holds its name and the reason.
    Unshared(IpAddr, String, String),
    /// None of the pools that it may use has the family. Holds the pool that it asks for.
    NoPool(ServiceIpFamily, Option<String>),
    /// The pools that it may use have no free address of the family. Holds the pool that it asks for.
    Exhausted(ServiceIpFamily, Option<String>),
    /// The cluster has as many edge addresses as it can.
    Limit,
}

impl AllocationRefusal {
    /// The cause.
    pub(super) fn why(&self) -> String {
        let pools = |pool: &Option<String>| {
            pool.as_ref()
                .map_or("the AddressPools with autoAssign".to_owned(), |name| format!("the AddressPool {name}"))
        };
        match self {
            Self::Malformed(text) => format!("{text:?} is not one address, or one of each family"),
            Self::OtherFamily(address) => format!("the Service has no ClusterIP in the family of {address}"),
            Self::UnknownPool(name) => format!("there is no AddressPool {name}"),
            Self::Outside(address, None) => format!("{address} is in no AddressPool"),
            Self::Outside(address, Some(name)) => format!("{address} is not in the AddressPool {name}"),
            Self::Unusable(address) => format!("{address} is reserved, or may stand for a whole subnet"),
            Self::Taken(address, kind, name) => format!("the {kind} {name} has {address}"),
            Self::Unshared(address, name, why) => format!("the Service {name} has {address}, and {why}"),
            Self::NoPool(family, pool) => format!("there is no {} range in {}", family.name(), pools(pool)),
            Self::Exhausted(family, pool) => format!("no {} address is free in {}", family.name(), pools(pool)),
            Self::Limit => format!("the cluster has reached its limit of {MAX_ADDRESSES} public and egress addresses"),
        }
    }

    fn next(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "correct the annotation overlay/addresses, or spec.loadBalancerIP",
            Self::OtherFamily(_) => "set its ipFamilyPolicy to PreferDualStack, or ask for another address",
            Self::UnknownPool(_) => "create it, or correct the annotation overlay/pool; see `kubectl get addresspools`",
            Self::Outside(..) => "add it to the pool, or ask for another address; see `kubectl get addresspools`",
            Self::Unusable(_) => "ask for another address",
            Self::Taken(..) => "ask for another address, or free this one; the Service then gets it",
            Self::Unshared(..) => "change that to share the address, or ask for another one",
            Self::NoPool(..) => "add such a range, or name a pool that has one in the annotation overlay/pool",
            Self::Exhausted(..) => "add a range to the pool, or delete a Service that has one of its addresses",
            Self::Limit => "delete a Service of the type LoadBalancer, or put several behind one ingress controller",
        }
    }
}

impl fmt::Display for AllocationRefusal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "The Service is waiting for an address. Why: {}. Next: {}", self.why(), self.next())
    }
}
