//! Runs the coordinator's jobs: plans and saves on blocking threads, and calls to the director.

use std::sync::Arc;

use overlay_control::ApiError;
use overlay_director::coordinator::{CoordinatorJob, JobResult, ProxyKind};

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::kubernetes::KubernetesState;
use crate::mesh::MeshState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::sites::SiteState;

#[derive(Debug)]
pub(crate) struct JobRunner {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) sites: Arc<SiteState>,
}

impl JobRunner {
    /// Runs a job. It fails only if the director or a thread has ended.
    pub(super) async fn run(self: Arc<Self>, job: CoordinatorJob) -> Result<JobResult, ApiError> {
        match job {
            CoordinatorJob::PlanSites { inputs, unread } => {
                let update = self.director.call(|done| DirectorRequest::ReadSites(unread, done)).await?;
                let planning = self
                    .sites
                    .with_planner("planner of sites", move |planner| planner.plan(&inputs, &update, unix_ms()));
                Ok(JobResult::SitesPlanned(Box::new(planning.await?)))
            }
            CoordinatorJob::OpenSiteWays { facts, publication } => {
                if let Some(facts) = facts {
                    self.sites.requirements.send_replace(facts);
                }
                self.director.call(|done| DirectorRequest::PublishSites(publication, done)).await?;
                Ok(JobResult::WayOpened(ProxyKind::Sites))
            }
            CoordinatorJob::SaveSites => Ok(JobResult::Saved(ProxyKind::Sites, self.sites.save().await)),
            CoordinatorJob::PlanMesh(job) => {
                let thread = tokio::task::spawn_blocking(move || job.run(&self.kubernetes.receiver, unix_ms()));
                let planned = thread.await.map_err(|_| ended("planner of the mesh"))?;
                Ok(JobResult::MeshPlanned(Box::new(planned)))
            }
            CoordinatorJob::OpenMeshWays(facts) => {
                self.mesh.requirements.send_replace(facts);
                self.director.call(DirectorRequest::Turn).await?;
                Ok(JobResult::WayOpened(ProxyKind::Mesh))
            }
            CoordinatorJob::SaveMesh(saved) => Ok(JobResult::Saved(ProxyKind::Mesh, self.mesh.save(saved).await)),
        }
    }
}
