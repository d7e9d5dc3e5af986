//! Why an address is not free, and counts of addresses by that reason.

use std::fmt;

use overlay_wire::gossip::networks::MAX_NETWORK_BLOCKS;

/// Why an address is not free.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpamOwner {
    /// An endpoint has it.
    Endpoint(String),
    /// An endpoint had it; its cooldown lasts this many more seconds.
    Cooling(String, u64),
    /// It was reserved by hand.
    Reserved,
    /// A plugin has reserved it.
    Plugin(String),
    /// It is kept for this host's proxy, which is not attached now.
    Proxy,
}

impl fmt::Display for IpamOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Endpoint(name) => write!(f, "endpoint {name} has it"),
            Self::Cooling(name, seconds) => {
                write!(
                    f,
                    "endpoint {name} had it until a moment ago; it is in cooldown for {seconds} s (`overlayctl ipam release` frees it at once)"
                )
            }
            Self::Plugin(owner) => write!(f, "{owner} has it"),
            Self::Proxy => f.write_str("it is kept for this host's proxy, which applications trust by its address"),
            Self::Reserved => f.write_str("it is reserved (`overlayctl ipam release` frees it)"),
        }
    }
}

/// Why a network cannot get more address space. It is shown after the network's own [`AddressCounts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExhaustionCause {
    /// The network has all the address space there is.
    Full,
    /// Other networks hold this many addresses: their blocks, and the addresses taken in the default network.
    OtherNetworks(u64),
    /// The network has as many blocks as a host can announce.
    BlockLimit,
}

impl fmt::Display for ExhaustionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => Ok(()),
            Self::OtherNetworks(1) => f.write_str("; another network holds 1 address"),
            Self::OtherNetworks(held) => write!(f, "; other networks hold {held} addresses"),
            Self::BlockLimit => write!(f, "; it has reached the limit of {MAX_NETWORK_BLOCKS} blocks per host"),
        }
    }
}

/// How many addresses are taken, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AddressCounts {
    /// By endpoints.
    pub used: u64,
    /// By their cooldown.
    pub resting: u64,
    /// By hand.
    pub reserved: u64,
}

impl AddressCounts {
    /// Counts one.
    pub fn add(&mut self, ipam_owner: &IpamOwner) {
        match ipam_owner {
            IpamOwner::Endpoint(_) | IpamOwner::Plugin(_) => self.used += 1,
            IpamOwner::Cooling(..) => self.resting += 1,
            IpamOwner::Reserved | IpamOwner::Proxy => self.reserved += 1,
        }
    }
}

impl fmt::Display for AddressCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in use, {} in cooldown, {} reserved", self.used, self.resting, self.reserved)
    }
}
