//! One run of the mesh's planner, packed so that another thread can make it.

use std::sync::Arc;

use overlay_services::Catalogue;
use overlay_services::kubernetes::Receiver;
use parking_lot::Mutex;

use super::{MeshPlan, MeshPlanner, Switched};
use crate::sites::MeshDefinitions;

/// The planner with its inputs.
#[derive(Debug)]
pub struct MeshPlanJob {
    pub(crate) planner: MeshPlanner,
    pub(crate) definitions: Arc<MeshDefinitions>,
    pub(crate) catalogue: Arc<Catalogue>,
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
    pub fn run(self, kubernetes: &Mutex<Receiver>, now_ms: u64) -> PlannedMesh {
        let Self { mut planner, definitions, catalogue } = self;
        let mut switched = Switched::default();
        switched.add_own(&definitions, &catalogue);

        let receiver = kubernetes.lock();
        switched.add_kubernetes(receiver.tables());
        let settings = definitions.settings.clone().or_else(|| receiver.tables().cluster().mesh_settings.clone());
        drop(receiver);

        let plan = planner.plan(switched, now_ms);
        PlannedMesh { planner, plan, settings }
    }
}
