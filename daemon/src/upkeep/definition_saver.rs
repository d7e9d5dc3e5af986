//! The task that saves the definitions that arrive from members.

use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_control::{ApiError, ProblemCode};
use overlay_wire::definition::DefinitionKind;
use tokio::sync::watch;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest, StoreRequest};
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::state::coordinator::SharedCoordinator;
use crate::state::definitions::{DefinitionSnapshot, DefinitionState};

/// The pause after a failed write.
const RETRY: Duration = Duration::from_secs(2);
/// The longest that the acknowledgement of a change waits for the planner of sites.
const PLANNING_TIME: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct DefinitionSaver {
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) problem_table: Arc<ProblemTable>,
}

impl DefinitionSaver {
    /// Saves after every change, and once more when `stop` is set.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut changes = self.definitions.latest.subscribe();
        let mut is_stopping = false;
        let mut acknowledged = self.definitions.current();

        loop {
            let file = self.definitions.lock_file().await;
            let DefinitionSnapshot { definitions, generation } = changes.borrow_and_update().clone();
            let failure = file.save(definitions.clone()).await.err();
            self.report(failure.as_ref());
            if is_stopping {
                return;
            }

            // An author takes the acknowledgement to mean that its change is active here.
            if !DefinitionKind::HTTP.iter().all(|kind| definitions.has_same(&acknowledged, *kind)) {
                tokio::select! {
                    _ = stop.wait_for(|is_set| *is_set) => is_stopping = true,
                    _ = tokio::time::timeout(PLANNING_TIME, self.coordinator.apply_write()) => {}
                }
            }
            if is_stopping {
                continue;
            }
            acknowledged = definitions;

            let update =
                if failure.is_none() { StoreRequest::Saved(generation) } else { StoreRequest::Unsaved(generation) };
            // The driver may have ended.
            let _ = self.director.changes.send(DirectorRequest::Definitions(update)).await;

            tokio::select! {
                _ = stop.changed() => is_stopping = true,
                _ = changes.changed() => {}
                () = tokio::time::sleep(RETRY), if failure.is_some() => {}
            }
        }
    }

    fn report(&self, failure: Option<&ApiError>) {
        let problem = failure.map(|error| Problem {
            code: ProblemCode::StateNotSaved.into(),
            what: "the cluster's definitions cannot be saved, so this host would restart with older ones".to_owned(),
            why: error.why.clone(),
            next: error.next.clone(),
        });

        let before = self.problem_table.set(ProblemSource::DefinitionFile, problem);
        if before.is_empty()
            && let Some(error) = failure
        {
            tracing::warn!(cause = %error.why, "the definitions are active but not saved yet");
        }
    }
}
