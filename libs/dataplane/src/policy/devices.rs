//! The rights of devices. A device has an address of its host's subnet, but none of the rights that containers have there.
//!
//! It reaches its networks, and whatever a rule allows it by name. So a broad allowance never widens its access, while a broad refusal
//! still holds.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_wire::device::DeviceSpec;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{FilterAction, FilterRule, Selector};
use siphasher::sip::SipHasher13;

use super::{CompiledPolicy, DecidedBy, DefaultReason, FilterDecision, FlowTuple};
use crate::end::EndClass;

const DNS_PORT: u16 = 53;
/// The ports at which a proxy serves sites on its own address.
pub const SITE_PORTS: [u16; 2] = [80, 443];

/// The filter's view of one device.
#[derive(Clone, Debug)]
pub struct DeviceAccess {
    /// Its name.
    pub name: Arc<str>,
    /// The prefixes of each of its networks.
    pub networks: Vec<Arc<Fib<()>>>,
    /// The overlay addresses of this host, if the device's tunnel ends here.
    pub host_addresses: Vec<IpAddr>,
    /// Whether its time is over.
    pub is_expired: bool,
    /// The fingerprint of its definition.
    pub fingerprint: u64,
}

impl DeviceAccess {
    /// Hashes the parts of a definition on which a device's rights depend. Hosts compare the result, so it must never change.
    #[must_use]
    pub fn fingerprint_of(name: &str, device: &DeviceSpec) -> u64 {
        let mut parts = vec![name.to_owned()];
        parts.extend(device.addresses.iter().map(IpAddr::to_string));
        parts.extend(device.networks.iter().cloned());

        let mut hasher = SipHasher13::new();
        hasher.write(parts.join(" ").as_bytes());
        hasher.finish()
    }
}

/// The cluster's devices.
#[derive(Clone, Debug, Default)]
pub struct DeviceAccessTable {
    /// The devices, under each of their addresses.
    pub by_address: BTreeMap<IpAddr, Arc<DeviceAccess>>,
    /// The addresses of the proxies for sites.
    pub proxies: Vec<IpAddr>,
    /// The ports that serve sites, each with the fingerprints of the devices that its proxy confines.
    pub confirmed: BTreeMap<SocketAddr, BTreeSet<u64>>,
    /// Whether this host's DNS server is off, so that another program may have its port.
    pub is_dns_off: bool,
    /// The local addresses that other hosts take for a device's, although a container may have them.
    pub unreserved: Vec<IpAddr>,
}

/// A flow with a device at one end, or at both.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeviceFlow<'a> {
    rules: &'a [FilterRule],
    is_from_device: bool,
    is_to_device: bool,
    /// The decision that no rule can change.
    pub(super) fixed: Option<FilterDecision>,
    /// The decision where no rule matches.
    pub(super) by_default: FilterDecision,
}

impl<'a> DeviceFlow<'a> {
    /// The flow of a recording, which has the default's decision. `are_devices` is about its source and its destination.
    pub(super) fn recorded(
        rules: &'a [FilterRule],
        are_devices: [bool; 2],
        by_default: FilterDecision,
    ) -> Option<Self> {
        let [is_from_device, is_to_device] = are_devices;
        (is_from_device || is_to_device).then_some(Self {
            rules,
            is_from_device,
            is_to_device,
            fixed: None,
            by_default,
        })
    }

    /// Whether a rule that matches the flow's addresses is meant for it.
    pub(super) fn obeys(&self, number: u32) -> bool {
        let Some(rule) = self.rules.get(number as usize) else { return false };
        let includes_device = |end: &Selector| match end {
            Selector::Device(_) => true,
            Selector::Any | Selector::Prefix(_) => rule.action != FilterAction::Allow || self.by_default.allows(),
            Selector::Label { .. }
            | Selector::Host(_)
            | Selector::Network(_)
            | Selector::Service(_)
            | Selector::Domain(_)
            | Selector::Published => false,
        };
        (!self.is_from_device || includes_device(&rule.from)) && (!self.is_to_device || includes_device(&rule.to))
    }
}

impl CompiledPolicy {
    /// The policy with the cluster's devices.
    #[must_use]
    pub fn with_devices(self, devices: DeviceAccessTable) -> Self {
        Self { devices, ..self }
    }

    /// The devices, under each of their addresses.
    #[must_use]
    pub fn devices(&self) -> &BTreeMap<IpAddr, Arc<DeviceAccess>> {
        &self.devices.by_address
    }

    /// The name of the device that has an address.
    #[must_use]
    pub fn device_name(&self, address: IpAddr) -> Option<&Arc<str>> {
        self.devices.by_address.get(&address).map(|device| &device.name)
    }

    /// The addresses of a device; none if there is no such device.
    #[must_use]
    pub fn device_addresses(&self, name: &str) -> Vec<IpAddr> {
        let named = self.devices.by_address.iter().filter(|(_, device)| *device.name == *name);
        named.map(|(address, _)| *address).collect()
    }

    /// Classifies a flow; `None` if neither end is a device.
    #[inline]
    pub(super) fn device_flow(&self, tuple: &FlowTuple, to: EndClass) -> Option<DeviceFlow<'_>> {
        let has_none = self.devices.by_address.is_empty() && self.devices.unreserved.is_empty();
        if has_none { None } else { self.classify(tuple, to) }
    }

    fn classify(&self, tuple: &FlowTuple, to: EndClass) -> Option<DeviceFlow<'_>> {
        let source = self.devices.by_address.get(&tuple.src);
        let destination = self.devices.by_address.get(&tuple.dst);
        let is_unreserved = self.devices.unreserved.contains(&tuple.src);
        let by_default = match (source, destination) {
            _ if is_unreserved => reject(DefaultReason::DeviceUnreserved),
            (None, None) => return None,
            (_, Some(_)) => reject(DefaultReason::DeviceClosed),
            (Some(device), None) => self.default_for(device, tuple, to),
        };

        let is_dns = matches!(tuple.protocol, protocol::UDP | protocol::TCP)
            && tuple.dst_port == DNS_PORT
            && !self.devices.is_dns_off;
        let fixed = if is_unreserved {
            Some(by_default)
        } else if source.into_iter().chain(destination).any(|device| device.is_expired) {
            Some(reject(DefaultReason::DeviceExpired))
        } else if is_dns && source.is_some_and(|device| device.host_addresses.contains(&tuple.dst)) {
            Some(allow(DefaultReason::DeviceHost))
        } else if source.is_some_and(|device| self.is_unknown_to_proxy(device, tuple)) {
            Some(reject(DefaultReason::DeviceUnknownToProxy))
        } else {
            None
        };

        Some(DeviceFlow {
            rules: &self.set.rules,
            is_from_device: source.is_some(),
            is_to_device: destination.is_some(),
            fixed,
            by_default,
        })
    }

    /// Whether a flow leads to a proxy that would take the device for a container, or grant it its former networks.
    fn is_unknown_to_proxy(&self, device: &DeviceAccess, tuple: &FlowTuple) -> bool {
        let confirmed = self.devices.confirmed.get(&SocketAddr::new(tuple.dst, tuple.dst_port));
        tuple.protocol == protocol::TCP && confirmed.is_some_and(|known| !known.contains(&device.fingerprint))
    }

    fn default_for(&self, device: &DeviceAccess, tuple: &FlowTuple, to: EndClass) -> FilterDecision {
        let is_echo = matches!(tuple.protocol, protocol::ICMP | protocol::ICMPV6);
        if is_echo && device.host_addresses.contains(&tuple.dst) {
            return allow(DefaultReason::DeviceHost);
        }
        if to != EndClass::Member || self.hosts.contains(&tuple.dst) {
            return reject(DefaultReason::DeviceConfined);
        }

        if self.devices.proxies.contains(&tuple.dst) {
            let is_for_site = tuple.protocol == protocol::TCP && SITE_PORTS.contains(&tuple.dst_port);
            return if is_for_site { allow(DefaultReason::Proxy) } else { reject(DefaultReason::DeviceConfined) };
        }

        let is_in_network = device.networks.iter().any(|network| network.lookup(tuple.dst).is_some());
        if is_in_network { allow(DefaultReason::DeviceNetwork) } else { reject(DefaultReason::DeviceConfined) }
    }
}

fn allow(reason: DefaultReason) -> FilterDecision {
    FilterDecision { action: FilterAction::Allow, by: DecidedBy::Default(reason) }
}

fn reject(reason: DefaultReason) -> FilterDecision {
    FilterDecision { action: FilterAction::Reject, by: DecidedBy::Default(reason) }
}

#[cfg(test)]
mod tests;
