//! The cluster's devices, as one host sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::definition::DefinitionId;
use overlay_wire::device::DeviceSpec;
use overlay_wire::service::SpecError;

/// The devices of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownDevices {
    /// The readable ones.
    pub by_name: BTreeMap<String, KnownDevice>,
    /// The definitions that this release cannot read.
    pub unreadable: BTreeMap<DefinitionId, SpecError>,
}

/// A device as this host sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownDevice {
    /// Its definition.
    pub device: DeviceSpec,
    /// The name of its host, if that is a member.
    pub host_name: Option<String>,
    /// Whether its tunnel ends at this host.
    pub is_here: bool,
    /// Whether it is active.
    pub state: DeviceState,
}

/// Whether a device is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceState {
    /// It is.
    Active,
    /// Its time is over. It keeps its addresses.
    Expired,
    /// Its key is banned. A host that had not heard of the ban has defined it again.
    Banned,
    /// Its host is not a member, or does not own its addresses.
    HostGone,
    /// This host has not reserved its addresses, or another device has one of them or its key.
    Unreserved,
}

impl KnownDevices {
    /// The devices to which this host has a tunnel.
    pub(crate) fn served_here(&self) -> impl Iterator<Item = (&str, &DeviceSpec)> {
        let served = self.by_name.iter().filter(|(_, known)| known.is_here && known.state == DeviceState::Active);
        served.map(|(name, known)| (name.as_str(), &known.device))
    }

    /// The addresses of the devices whose tunnels this host has closed since an earlier state.
    #[must_use]
    pub fn closed_since(&self, earlier: &Self) -> Vec<IpAddr> {
        let tunnels = |devices: &Self| -> BTreeSet<([u8; 32], IpAddr)> {
            let served = devices.served_here().map(|(_, device)| device);
            served.flat_map(|device| device.addresses.iter().map(|address| (device.public_key, *address))).collect()
        };
        tunnels(earlier).difference(&tunnels(self)).map(|(_, address)| *address).collect()
    }

    /// The addresses that `device:NAME` stands for; `None` when there is no such device.
    pub(crate) fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        let known = self.by_name.get(name)?;
        let addresses = if known.has_addresses() { &known.device.addresses[..] } else { &[] };
        Some(addresses.iter().copied().map(Prefix::host).collect())
    }
}

impl KnownDevice {
    pub(crate) fn has_addresses(&self) -> bool {
        matches!(self.state, DeviceState::Active | DeviceState::Expired)
    }
}
