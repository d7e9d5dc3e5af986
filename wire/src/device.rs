//! Devices: laptops and phones that reach the cluster through one of its hosts, with a plain WireGuard client.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::dns_label::is_label;
use crate::gossip::networks::{DEFAULT_NETWORK, is_network_name};
use crate::service::SpecError;
use crate::{HostId, Mtu};

/// The MTU of a device's tunnel. Its path changes and is never probed, so this is the least that IPv6 allows.
pub const DEVICE_MTU: Mtu = Mtu::IPV6_MIN;
/// The most networks of one device.
pub(crate) const MAX_DEVICE_NETWORKS: usize = 256;

/// The definition of a device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceSpec {
    /// The host at which its tunnel ends. The key in the device's file is derived from that host's identity.
    pub host: HostId,
    /// Its WireGuard key.
    pub public_key: [u8; 32],
    /// Its addresses in that host's subnets, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The networks whose containers it may connect to.
    pub networks: BTreeSet<String>,
    /// When it loses all access, in seconds since 1970.
    pub expires_unix: Option<u64>,
}

impl DeviceSpec {
    /// Checks the device and its name.
    ///
    /// # Errors
    /// With the first invalid field.
    pub fn check(&self, name: &str) -> Result<(), SpecError> {
        if !is_label(name) {
            return Err(SpecError::new("device", SpecError::name(name)));
        }

        let families: BTreeSet<bool> = self.addresses.iter().map(IpAddr::is_ipv4).collect();
        if families.is_empty() || families.len() != self.addresses.len() {
            return Err(SpecError::new("addresses", "expected one address, or one of each family".to_owned()));
        }

        if self.networks.len() > MAX_DEVICE_NETWORKS {
            return Err(SpecError::new("networks", format!("a device has at most {MAX_DEVICE_NETWORKS}")));
        }
        match self.networks.iter().find(|network| *network != DEFAULT_NETWORK && !is_network_name(network)) {
            Some(network) => {
                let shown: String = network.chars().take(64).collect();
                Err(SpecError::new("networks", format!("{shown:?} is not the name of a network")))
            }
            None => Ok(()),
        }
    }

    /// Whether it has expired at a time in milliseconds since 1970.
    #[must_use]
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_unix.is_some_and(|end| end <= now_ms / 1000)
    }
}
