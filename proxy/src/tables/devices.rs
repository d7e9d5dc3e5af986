//! The devices among the clients. Each may use only the rules whose instances it could call directly.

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
pub(crate) struct Devices(BTreeMap<IpAddr, Access>);

#[derive(Debug)]
enum Access {
    Instances(Arc<BTreeSet<SocketAddr>>),
    Removed { until_ms: u64 },
}

impl Devices {
    pub(super) fn new(groups: Vec<DeviceGroup>, before: &Self, now_ms: u64) -> Self {
        let mut devices = BTreeMap::new();
        for (address, access) in &before.0 {
            let until_ms = match access {
                Access::Instances(_) => now_ms + REMOVED_MS,
                Access::Removed { until_ms } => *until_ms,
            };
            if now_ms < until_ms {
                devices.insert(*address, Access::Removed { until_ms });
            }
        }

        for group in groups {
            let instances = Arc::new(group.instances);
            devices.extend(group.addresses.iter().map(|address| (*address, Access::Instances(Arc::clone(&instances)))));
        }
        Self(devices)
    }

    pub(crate) fn contains(&self, peer: IpAddr) -> bool {
        self.access(peer).is_some()
    }

    /// Refuses a device unless it may call every instance of a rule. Retries and the cache could otherwise lead it to any of them.
    pub(crate) fn check(&self, peer: IpAddr, plan: &RulePlan) -> Result<(), Reason> {
        let allowed = match self.access(peer) {
            None => return Ok(()),
            Some(Access::Removed { .. }) => return Err(Reason::SourceDenied),
            Some(Access::Instances(allowed)) => allowed,
        };

        let mut has_instance = false;
        for backend in &plan.backends {
            let members = backend.pool.members.load();
            if members.iter().any(|member| !allowed.contains(&member.instance.address)) {
                return Err(Reason::SourceDenied);
            }
            has_instance |= !members.is_empty();
        }

        // Without instances, nothing says which network the cached responses are from.
        if has_instance || plan.backends.is_empty() { Ok(()) } else { Err(Reason::NoInstance) }
    }

    fn access(&self, peer: IpAddr) -> Option<&Access> {
        match self.0.get(&peer)? {
            Access::Removed { until_ms } if *until_ms <= now_ms() => None,
            access => Some(access),
        }
    }
}
