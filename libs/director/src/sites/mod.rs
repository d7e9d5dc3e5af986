//! Sites: which definitions are active, who owns a claimed name, which instances may serve it, and what each proxy is told.
//!
//! A *claim* is a container's request, by label, for a site's name, and a *delegation* permits claims under a pattern of names.
//! A *guard* is a setting that keeps clients out. A *set* is a named group of settings that sites share. *Definers* are the hosts
//! that may write definitions for the whole cluster.
//!
//! This work grows with the number of sites, so it is not a step of the director. The coordinator has it run as a job, and hands the
//! director only the [`ProxyRequirements`](crate::ProxyRequirements).

mod backend_access;
mod change;
mod claims;
mod composition;
mod container_access;
mod definitions;
mod devices;
mod effective;
mod exposure;
mod findings;
mod guarding;
mod inputs;
mod kept_export;
mod kept_guards;
mod listed_names;
mod listeners;
mod lookups;
mod lost_guards;
mod name_owners;
mod old_authorities;
mod paths;
mod plan;
mod planner;
mod pools;
mod presence;
mod privacy;
mod proxies;
mod recovery;
mod servers;
#[cfg(test)]
pub(crate) mod tests;
mod urls;
mod visitors;
mod weak_hashes;

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_config::Config;
use overlay_control::api::ProxyState;
pub use overlay_definitions::http::active_definitions;
pub use overlay_routes::backend_url::url_passes;
use overlay_routing::definitions::Definitions;
use overlay_services::Catalogue;
use overlay_wire::HostId;
use overlay_wire::definition::DefinitionKind;

pub use self::change::{public_addresses, review, review_verdict, verdict_notes};
pub(crate) use self::claims::has_claims;
pub use self::definitions::{MeshDefinitions, ServiceOutline};
pub use self::devices::refused_devices;
pub use self::inputs::{GossipInputs, SiteInputs};
pub(crate) use self::lookups::LookupSchedule;
pub use self::lookups::ResolvedAddresses;
pub use self::name_owners::NameOwners;
pub use self::plan::SitesPlan;
pub use self::planner::{PlannedSites, SiteCheckpoint, SitePlanner};
pub(crate) use self::pools::pool_of;
pub use self::servers::trusted_servers;
pub use self::urls::loopback_refusal;
pub(crate) use self::visitors::admits_client;
use crate::ClusterView;
pub use crate::definitions::TrialVerdict;

/// The kinds of definition that belong to sites and the mesh.
pub const KINDS: [DefinitionKind; 6] = DefinitionKind::HTTP;

/// Whether two snapshots agree on these kinds. This is quick unless they differ.
pub(crate) fn has_same_sites(store: &Definitions, other: &Definitions) -> bool {
    KINDS.into_iter().all(|kind| store.has_same(other, kind))
}

/// The state of the cluster and of this host.
#[derive(Debug, Clone, Copy)]
pub struct SiteContext<'a> {
    /// This host's id.
    pub own: HostId,
    /// Its configuration.
    pub config: &'a Config,
    /// The members and their addresses.
    pub view: &'a ClusterView,
    /// The services.
    pub catalogue: &'a Catalogue,
    /// The hosts that may write for the whole cluster, this one perhaps among them.
    pub definers: &'a BTreeSet<HostId>,
    /// The hosts that were revoked.
    pub revoked: &'a BTreeSet<HostId>,
    /// The last report of this host's proxy.
    pub proxy: &'a ProxyState,
    /// The addresses of that proxy's endpoint.
    pub endpoint: &'a [IpAddr],
    /// Whether this host has run long enough to have heard from the members.
    pub has_heard_members: bool,
    /// The time, in Unix milliseconds.
    pub now_ms: u64,
}

impl SiteContext<'_> {
    /// The names of the hosts that may write for the whole cluster.
    fn definer_names(&self) -> BTreeSet<&str> {
        let members = self.view.members.iter().map(|member| (member.host, member.name.as_str()));
        let all = members.chain([(self.own, self.config.node.name.as_str())]);
        all.filter(|(host, _)| self.definers.contains(host)).map(|(_, name)| name).collect()
    }
}
