//! One run of the mesh's planner, packed so that another thread can make it.

use std::sync::Arc;

use overlay_services::Catalogue;
use overlay_services::kubernetes::TableReceiver;
use parking_lot::Mutex;

use super::{MeshPlan, MeshPlanner, MeshedPorts};
use crate::sites::MeshDefinitions;

/// The planner with its inputs.
#[derive(Debug)]
pub struct MeshPlanJob {
    pub(crate) planner: MeshPlanner,
    pub(crate) definitions: Arc<MeshDefinitions>,
    pub(crate) catalogue: Arc<Catalogue>,
    /// This host's name.
    pub(crate) host: String,
}

/// The planner with its result.
#[derive(Debug)]
pub struct PlannedMesh {
    pub(crate) planner: MeshPlanner,
    pub(crate) plan: MeshPlan,
    /// The proxy's settings. A definition takes precedence over those from Kubernetes.
    pub(crate) settings: Option<String>,
}

impl MeshPlanJob {
    /// Makes the plan. The Kubernetes tables are locked only while they are read.
    #[must_use]
    pub fn run(self, kubernetes: &Mutex<TableReceiver>, now_ms: u64) -> PlannedMesh {
        let Self { mut planner, definitions, catalogue, host } = self;
        let mut switched = MeshedPorts { host, ..MeshedPorts::default() };
        switched.add_own(&definitions, &catalogue);
        // The endpoints of Kubernetes are not followed, because they keep their connections.
        switched.former = planner.former.update(&switched.pools, &catalogue, now_ms);

        let receiver = kubernetes.lock();
        switched.add_kubernetes_avoiding(receiver.tables(), &catalogue.down_prefixes);
        let settings = definitions.settings.clone().or_else(|| receiver.tables().cluster().mesh_settings.clone());
        drop(receiver);

        let plan = planner.plan(switched, now_ms);
        PlannedMesh { planner, plan, settings }
    }
}
