//! The values that pass between the coordinator and its driver.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_control::api::{MeshServiceInfo, MeshTables, Problem, ProxyTables};
use overlay_forwarder::snapshot::Snapshot;
use overlay_plumbing::attachment::LocalAttachments;
use overlay_routing::gossip::Gossip;
use overlay_services::Catalogue;
use overlay_wire::HostId;
use overlay_wire::gossip::sites::{EntryParts, SitesTable};
use serde::{Deserialize, Serialize};

use super::supervisor::{ProxyDemand, ProxyEndpoint, ProxyKind};
use crate::mesh::{MeshPlanJob, MeshRequirements, PlannedMesh};
use crate::sites::{PlannedSites, SiteInputs, SitesPlan};
use crate::{ClockReading, ClusterView, ProxyRequirements};

/// The host as it is now. The driver reads it afresh for every iteration.
#[derive(Debug, Clone)]
pub struct HostState {
    /// This host's id.
    pub id: HostId,
    /// Its configuration.
    pub config: Arc<Config>,
    /// The members and their addresses.
    pub view: Arc<ClusterView>,
    /// The cluster's services.
    pub catalogue: Arc<Catalogue>,
    /// This host's endpoints, including those of its proxies.
    pub residents: LocalAttachments,
    /// Its addresses outside the overlay.
    pub own_addresses: Vec<IpAddr>,
    /// The packet path's tables.
    pub snapshot: Arc<Snapshot>,
    /// Whether the policy has rules about requests.
    pub has_request_rules: bool,
}

/// A change that may call for a round at once. Other changes to the [`HostState`] are noticed within a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CoordinatorInput {
    /// The catalogue has changed.
    Catalogue,
    /// An endpoint was attached or detached.
    Residents,
    /// The Kubernetes tables have changed.
    Kubernetes,
    /// The packet filter has changed.
    Filter,
    /// A member's document about sites has changed.
    Document(HostId),
    /// The host has run long enough to have heard from the members. Until then, nothing counts as gone.
    MembersHeard,
}

/// The serial number of a write to the definitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteId(pub(super) u64);

/// An instruction to the driver.
#[derive(Debug)]
pub enum CoordinatorAction {
    /// Start a job, and hand back its result later.
    Run(CoordinatorJob),
    /// Give the proxy for sites these tables.
    SendSiteTables(Arc<ProxyTables>),
    /// Give the mesh proxy these tables.
    SendMeshTables(Arc<MeshTables>),
    /// Ask the service manager to start a proxy, or withdraw that request.
    SignalDemand(ProxyKind, ProxyDemand),
    /// End the tickets of containers that have gone, before others get their addresses.
    EndTickets(Vec<IpAddr>),
    /// Answer queries about sites from this plan.
    ShowSites(Arc<SitesPlan>),
    /// Answer queries about the mesh from this list.
    ShowMesh(Vec<MeshServiceInfo>),
    /// Replace the problems of sites, or those of the mesh.
    ShowProblems(ProxyKind, Vec<Problem>),
    /// Reply to this write and all earlier ones, which are now active on this host.
    AcknowledgeWrites(WriteId),
}

/// Work that takes time. Sites and the mesh each have at most one job in flight.
#[derive(Debug)]
pub enum CoordinatorJob {
    /// Read the definitions and documents from gossip, and call [`SitePlanner::plan`](crate::sites::SitePlanner::plan).
    PlanSites {
        /// The inputs of the plan.
        inputs: SiteInputs,
        /// The members whose documents must be read.
        unread: BTreeSet<HostId>,
    },
    /// Have the director apply the proxies' requirements, and publish this host's document.
    OpenSiteWays {
        /// The requirements, if they have changed.
        facts: Option<Arc<ProxyRequirements>>,
        /// The changes for gossip.
        publication: SitePublication,
    },
    /// Call [`SitePlanner::save`](crate::sites::SitePlanner::save).
    SaveSites,
    /// Call [`MeshPlanJob::run`].
    PlanMesh(MeshPlanJob),
    /// Have the director apply these requirements.
    OpenMeshWays(Arc<MeshRequirements>),
    /// Save this state.
    SaveMesh(SavedMesh),
}

/// The changes that a plan of sites makes in gossip.
#[derive(Debug)]
pub struct SitePublication {
    /// This host's document, if it has changed.
    pub(super) document: Option<EntryParts>,
    /// The members that should get it first.
    pub(super) first_to: Vec<HostId>,
}

impl SitePublication {
    /// Makes the changes.
    pub fn apply(self, gossip: &mut Gossip, now: ClockReading) {
        if let Some(document) = &self.document {
            gossip.publish_table::<SitesTable>(document, &self.first_to, now.instant);
        }
    }
}

/// The result of a [`CoordinatorJob`].
#[derive(Debug)]
pub enum JobResult {
    /// The plan of sites is ready.
    SitesPlanned(Box<PlannedSites>),
    /// The plan of the mesh is ready.
    MeshPlanned(Box<PlannedMesh>),
    /// The packet path has the new requirements.
    WayOpened(ProxyKind),
    /// The state is on disk, or could not be written.
    Saved(ProxyKind, Result<(), ApiError>),
}

/// The mesh's state file. Without it a restarted daemon would balance by connection for a moment, against the services' rules.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedMesh {
    /// The requirements that were active.
    pub facts: MeshRequirements,
    pub(super) proxies: Vec<ProxyEndpoint>,
}
