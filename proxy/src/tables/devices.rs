//! The clients that are devices: laptops and phones with a tunnel to a host.
//! Each may use only the rules whose instances it could call directly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::DeviceGroup;
use overlay_routes::Reason;

use super::site::RulePlan;
use crate::clock::now_ms;

/// How long a removed device stays refused, because its own host may hear of the removal later. It is half an address's cooldown.
const REMOVED_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(crate) struct DeviceTable(BTreeMap<IpAddr, DevicePermission>);

#[derive(Debug)]
enum DevicePermission {
    Instances(Arc<BTreeSet<SocketAddr>>),
    Removed { until_ms: u64 },
}

impl DeviceTable {
    pub(super) fn new(groups: Vec<DeviceGroup>, before: &Self, now_ms: u64) -> Self {
        let mut devices = BTreeMap::new();
        for (address, permission) in &before.0 {
            let until_ms = match permission {
                DevicePermission::Instances(_) => now_ms + REMOVED_MS,
                DevicePermission::Removed { until_ms } => *until_ms,
            };
            if now_ms < until_ms {
                devices.insert(*address, DevicePermission::Removed { until_ms });
            }
        }

        for group in groups {
            let instances = Arc::new(group.instances);
            devices.extend(
                group.addresses.iter().map(|address| (*address, DevicePermission::Instances(Arc::clone(&instances)))),
            );
        }
        Self(devices)
    }

    pub(crate) fn contains(&self, peer: IpAddr) -> bool {
        self.permission(peer).is_some()
    }

    /// Refuses a device unless it may call every instance of a rule.
    pub(crate) fn check(&self, peer: IpAddr, plan: &RulePlan) -> Result<(), Reason> {
        match self.permission(peer) {
            None => Ok(()),
            Some(DevicePermission::Removed { .. }) => Err(Reason::SourceDenied),
            Some(DevicePermission::Instances(allowed)) => plan.check_instances(|instance| allowed.contains(instance)),
        }
    }

    fn permission(&self, peer: IpAddr) -> Option<&DevicePermission> {
        match self.0.get(&peer)? {
            DevicePermission::Removed { until_ms } if *until_ms <= now_ms() => None,
            permission => Some(permission),
        }
    }
}
