//! The instances that have left a proxy's pools.
//!
//! An instance leaves when it ends, but also when a site or a rule changes. Its streams go on in that case, so it is followed until
//! it does end.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;

use overlay_control::api::{FormerInstance, PoolInstance};
use overlay_routes::backend_url::is_url;
use overlay_services::Catalogue;
use overlay_services::catalogue::HostPresence;
use overlay_services::lifecycle::{InstancePhase, phases};
use overlay_wire::service::Instance;

/// How long the end of an instance stays in the tables at least. A busy proxy skips revisions.
const ENDED_MS: u64 = 30_000;

/// The instances that a proxy has been told of, by address, host and id.
#[derive(Debug, Default)]
pub(crate) struct FormerInstances(BTreeMap<(SocketAddr, String, String), ListingState>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListingState {
    Listed,
    Unlisted,
    Ended { since_ms: u64 },
}

impl FormerInstances {
    /// Takes the current pools, and returns the instances that only earlier ones have listed.
    pub(crate) fn update(
        &mut self,
        pools: &BTreeMap<String, Vec<PoolInstance>>,
        catalogue: &Catalogue,
        now_ms: u64,
    ) -> Vec<FormerInstance> {
        self.0.retain(|_, state| !matches!(state, ListingState::Ended { since_ms } if *since_ms + ENDED_MS <= now_ms));
        for state in self.0.values_mut().filter(|state| **state == ListingState::Listed) {
            *state = ListingState::Unlisted;
        }
        // Nothing says when a URL's server has ended.
        for instance in pools.iter().filter(|(key, _)| !is_url(key)).flat_map(|(_, pool)| pool) {
            self.0.insert((instance.address, instance.host.clone(), instance.id.clone()), ListingState::Listed);
        }

        let mut live = None;
        let mut gone = None;
        let mut former = Vec::new();
        for ((address, host, id), state) in self.0.iter_mut().filter(|(_, state)| **state != ListingState::Listed) {
            let live = live.get_or_insert_with(|| live_instances(catalogue));
            let has_ended =
                live.get(&(host.as_str(), id.as_str())).is_none_or(|instance| !listens_at(instance, *address));
            if has_ended && *state == ListingState::Unlisted {
                *state = ListingState::Ended { since_ms: now_ms };
            }

            let instance =
                PoolInstance { address: *address, host: host.clone(), id: id.clone(), weight: 0, relay: None };
            let may_be_running = !gone.get_or_insert_with(|| gone_hosts(catalogue)).contains(host.as_str());
            former.push(FormerInstance { instance, has_ended, may_be_running });
        }
        former
    }
}

/// The instances that have not ended, by host and id.
fn live_instances(catalogue: &Catalogue) -> HashMap<(&str, &str), &Instance> {
    let all = catalogue.services.values().flat_map(|service| phases(service, catalogue));
    let live = all.filter(|(_, phase)| *phase != InstancePhase::Ended);
    live.map(|(member, _)| ((&*member.node, member.instance.id.as_str()), &member.instance)).collect()
}

/// The hosts that have stopped answering. Their instances send nothing more, and close no connection either.
fn gone_hosts(catalogue: &Catalogue) -> HashSet<&str> {
    let members = catalogue.services.values().flat_map(|service| &service.members);
    members.filter(|member| member.presence == HostPresence::Gone).map(|member| &*member.node).collect()
}

/// An instance without a port of its own has all those of its service.
fn listens_at(instance: &Instance, address: SocketAddr) -> bool {
    instance.address == address.ip() && (instance.port == 0 || instance.port == address.port())
}
