//! The cluster's devices: which of them are active, and the filter's table of them.
//!
//! A definition counts only while its host owns its addresses. That host also needs them reserved, so that no container has them.

mod plain;
mod review;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_dataplane::policy::{DeviceAccess, DeviceAccessTable, HostResolver};
use overlay_plumbing::ipam::RESERVED;
use overlay_routing::definitions::Definitions;
use overlay_routing::fib::Fib;
use overlay_routing::gossip::MemberView;
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::rib::{ClaimSource, Rib};
use overlay_wire::Prefix;
use overlay_wire::definition::DefinitionKind;
use overlay_wire::device::DeviceSpec;

pub use self::plain::DeviceHosts;
pub use self::review::{DeviceReviewContext, check_name, review};
use crate::DirectorStep;
pub use crate::known_devices::{DeviceState, KnownDevice, KnownDevices};
use crate::step_context::StepContext;
use overlay_definitions::bans::is_banned;
use overlay_definitions::stored::ParsedDefinitions;

/// The longest sleep before an expiry. The wall clock may be set meanwhile.
const MAX_SLEEP: Duration = Duration::from_secs(30);
/// The same while the clock is behind. It may be set, or a member may tell the time.
const WRONG_CLOCK_SLEEP: Duration = Duration::from_secs(5);

/// Builds the filter's table.
pub(crate) fn filter_table(
    devices: &KnownDevices,
    context: &StepContext<'_>,
    names: &impl HostResolver,
) -> DeviceAccessTable {
    let mut table = DeviceAccessTable::default();
    if devices.by_name.is_empty() {
        return table;
    }

    table.by_address =
        access_by_address(
            devices,
            names,
            |known| if known.is_here { context.host_info.addresses.clone() } else { Vec::new() },
        );

    let unreserved = devices.by_name.values().filter(|known| known.is_here && known.state == DeviceState::Unreserved);
    let addresses = unreserved.flat_map(|known| &known.device.addresses).copied();
    table.unreserved = addresses.filter(|address| !table.by_address.contains_key(address)).collect();

    table.is_dns_off = !context.host_info.config.dns.enabled;
    table.proxies.clone_from(&context.inputs.proxies.addresses);
    table.confirmed.clone_from(&context.inputs.proxies.confirmed_devices);
    table
}

/// The rights of the devices, under each of their addresses. `host_addresses` gives those at which a device may ask for names.
pub(crate) fn access_by_address(
    devices: &KnownDevices,
    names: &impl HostResolver,
    host_addresses: impl Fn(&KnownDevice) -> Vec<IpAddr>,
) -> BTreeMap<IpAddr, Arc<DeviceAccess>> {
    let mut by_address = BTreeMap::new();
    let mut indexes: BTreeMap<&str, Arc<Fib<()>>> = BTreeMap::new();
    for (name, known) in devices.by_name.iter().filter(|(_, known)| known.has_addresses()) {
        let mut networks = Vec::new();
        for network in &known.device.networks {
            let build = || Arc::new(index(names.network(network).unwrap_or_default()));
            networks.push(Arc::clone(indexes.entry(network).or_insert_with(build)));
        }
        let access = Arc::new(DeviceAccess {
            name: name.as_str().into(),
            networks,
            host_addresses: host_addresses(known),
            is_expired: known.state == DeviceState::Expired,
            fingerprint: DeviceAccess::fingerprint_of(name, &known.device),
        });
        by_address.extend(known.device.addresses.iter().map(|address| (*address, Arc::clone(&access))));
    }
    by_address
}

fn index(prefixes: impl IntoIterator<Item = Prefix>) -> Fib<()> {
    Fib::build(prefixes.into_iter().map(|prefix| (prefix, ())).collect())
}

/// The part of the director that follows the definitions of devices.
#[derive(Debug, Default)]
pub(crate) struct DeviceFeed {
    definitions: ParsedDefinitions<DeviceSpec>,
    /// The bans at the last refresh.
    bans: Definitions,
}

impl DeviceFeed {
    pub(crate) fn is_outdated(&self, context: &StepContext<'_>) -> bool {
        let store = context.gossip.definitions();
        self.definitions.is_outdated(store) || !self.bans.has_same(store, DefinitionKind::DEVICE_BAN)
    }

    /// Returns the devices as they are now, and has the routes built again when one expires.
    pub(crate) fn refresh(&mut self, context: &mut StepContext<'_>, members: &[MemberView]) -> KnownDevices {
        self.definitions.refresh(context.gossip.definitions(), context.unix_ms);
        self.bans = context.gossip.definitions().only(DefinitionKind::DEVICE_BAN);
        let rib = context.gossip.rib();
        // A device that may have expired stays out.
        let unix_now = context.unix_ms / 1000;
        let expiry_time = context.gossip.time_for_expiry(unix_now, context.now).unwrap_or(u64::MAX);
        let mut by_name = BTreeMap::new();
        // The two sides of a partition may have defined devices that collide.
        let mut taken_addresses = BTreeSet::new();
        let mut taken_keys = BTreeSet::new();

        for (key, version) in &self.definitions.versions {
            let Some(device) = version.timed.definition.clone() else { continue };
            let is_here = device.host == context.gossip.host_id();
            let (owner, host_name) = if is_here {
                (PrefixOwner::Local, Some(context.host_info.config.node.name.clone()))
            } else {
                let member = members.iter().find(|member| member.host == device.host);
                (PrefixOwner::Member(device.host), member.map(|member| member.name.clone()))
            };

            let is_reserved = |address| !is_here || context.inputs.openings.devices.get(address) == Some(&key.name);
            let state = if is_banned(&self.bans, &device.public_key) {
                DeviceState::Banned
            } else if !device.addresses.iter().all(|address| may_assign(&rib, owner, *address)) {
                DeviceState::HostGone
            } else if !device.addresses.iter().all(|address| taken_addresses.insert(*address) && is_reserved(address)) {
                DeviceState::Unreserved
            } else if device.is_expired(expiry_time.saturating_mul(1000)) {
                DeviceState::Expired
            } else if taken_keys.insert((device.host, device.public_key)) {
                DeviceState::Active
            } else {
                DeviceState::Unreserved
            };

            if device.expires_unix.is_some() && expiry_time > unix_now {
                context.scheduler.mark_at(DirectorStep::Routes, context.now + WRONG_CLOCK_SLEEP);
            } else if let Some(end) = device.expires_unix.filter(|_| state == DeviceState::Active) {
                let remaining = Duration::from_secs(end).saturating_sub(Duration::from_millis(context.unix_ms));
                // The device's own host closes the tunnel, so the others need not watch the clock as closely.
                let longest = if is_here { MAX_SLEEP } else { MAX_SLEEP * 120 };
                context.scheduler.mark_at(DirectorStep::Routes, context.now + remaining.min(longest));
            }
            by_name.insert(key.name.clone(), KnownDevice { device, host_name, is_here, state });
        }
        KnownDevices { by_name, unreadable: self.definitions.unreadable.clone() }
    }
}

/// Whether an address is in a subnet of a host, and none of those that the host keeps for itself.
fn may_assign(rib: &Rib, host: PrefixOwner, address: IpAddr) -> bool {
    rib.best().any(|claim| {
        claim.owner == host
            && matches!(claim.source, ClaimSource::OwnPrefix | ClaimSource::HostRecord { .. })
            && claim.prefix.contains(address)
            && claim.prefix.nth(RESERVED).is_some_and(|first| address >= first)
    })
}
