//! Decides when a restarted host knows enough to replace the requirements and tables of its last run.
//!
//! That is as soon as it has heard again of everything that those relied on. If something stays away, it is when the members
//! have had their time to speak.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{ProxyRunState, ProxyTables};
use overlay_routes::backend_url::is_url;
use overlay_wire::HostId;
use serde::{Deserialize, Serialize};

use super::SiteContext;
use super::inputs::GossipInputs;
use super::proxies::PlannedProxy;

/// The longest wait for a member's large list of instances. It arrives at 48 KiB/s.
const MAX_DOWNLOAD_MS: u64 = 30_000;

/// The state of the cluster that a plan relied on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PlanDependencies {
    /// The members that a proxy names, with its state there.
    proxy_hosts: BTreeMap<HostId, ProxyRunState>,
    /// The instances that this host's proxy was told of.
    instances: BTreeSet<ListedInstance>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ListedInstance {
    host: String,
    id: String,
    gets_requests: bool,
}

impl PlanDependencies {
    pub(super) fn of(proxies: &[PlannedProxy], tables: &ProxyTables, own: HostId) -> Self {
        let others = proxies.iter().flat_map(|proxy| &proxy.hosts).filter(|host| host.id != Some(own));
        let services = tables.pools.iter().filter(|(key, _)| !is_url(key));
        let instances = services.flat_map(|(_, pool)| pool).map(|instance| ListedInstance {
            host: instance.host.clone(),
            id: instance.id.clone(),
            gets_requests: instance.weight > 0,
        });

        Self {
            proxy_hosts: others.filter_map(|host| Some((host.id?, host.run))).collect(),
            instances: instances.collect(),
        }
    }

    fn are_proxy_hosts_back(&self, here: &SiteContext<'_>) -> bool {
        self.proxy_hosts.iter().all(|(host, run)| {
            let Some(member) = here.view.member(*host) else { return false };
            *run == ProxyRunState::Unreachable || member.state.is_reachable() && member.host_record.is_some()
        })
    }

    /// Returns the hosts with an instance that is not known yet, or that does not get requests again.
    fn awaited_hosts(&self, here: &SiteContext<'_>) -> BTreeSet<&str> {
        let members = here.catalogue.services.values().flat_map(|service| &service.members);
        let known: BTreeMap<_, _> = members.map(|member| ((&*member.node, &member.instance.id), member)).collect();

        let awaited = self.instances.iter().filter(|instance| {
            let member = known.get(&(instance.host.as_str(), &instance.id));
            member.is_none_or(|member| instance.gets_requests && !member.is_usable())
        });
        awaited.map(|instance| instance.host.as_str()).collect()
    }
}

/// The progress of a host since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RecoveryPhase {
    #[default]
    Starting,
    Waiting {
        since_ms: u64,
    },
    Complete,
}

impl RecoveryPhase {
    /// Moves on. `saved` is absent if the last run had no proxies, or has not recorded its dependencies.
    pub(super) fn advance(
        &mut self,
        saved: Option<&PlanDependencies>,
        gossip_inputs: &GossipInputs,
        here: &SiteContext<'_>,
    ) {
        let since_ms = match *self {
            Self::Starting => here.now_ms,
            Self::Waiting { since_ms } => since_ms,
            Self::Complete => return,
        };

        let is_complete = knows_enough(saved, gossip_inputs, here, here.now_ms.abs_diff(since_ms));
        *self = if is_complete { Self::Complete } else { Self::Waiting { since_ms } };
    }
}

fn knows_enough(
    saved: Option<&PlanDependencies>,
    gossip_inputs: &GossipInputs,
    here: &SiteContext<'_>,
    waited_ms: u64,
) -> bool {
    if overlay_definitions::http_entries(&gossip_inputs.definitions).next().is_none() {
        return here.has_heard_members && !gossip_inputs.is_receiving_definitions;
    }
    let Some(saved) = saved else { return here.has_heard_members };

    let awaited = saved.awaited_hosts(here);
    if !here.has_heard_members {
        // A site may have got a guard while this host was down.
        let has_contact =
            here.view.members.is_empty() || here.view.members.iter().any(|member| member.state.is_reachable());
        return has_contact
            && !gossip_inputs.is_receiving_definitions
            && awaited.is_empty()
            && saved.are_proxy_hosts_back(here);
    }

    let mut senders = gossip_inputs.sending_instances.iter().filter_map(|host| here.view.member(*host));
    let is_downloading = senders.any(|member| member.state.is_reachable() && awaited.contains(member.name.as_str()));
    !is_downloading || waited_ms >= MAX_DOWNLOAD_MS
}
