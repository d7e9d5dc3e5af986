//! Writes the CNI network list once overlayd can serve pods, and keeps it there.
//!
//! The list makes the kubelet report the node Ready, so it comes last. It is never taken away again: running pods need it to
//! be deleted, and new ones get the plugin's explanation while overlayd is away.

use std::convert::Infallible;
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_control::{ApiError, Code, ProblemCode};
use parking_lot::Mutex;

use super::readiness;
use super::state::AgentState;
use crate::migration::network_list::{self as beside_flannel, MigrationState};
use crate::node_files;

/// How often the list is checked.
const INTERVAL: Duration = Duration::from_secs(3);

/// Keeps the list in place, and `outcome` up to date with whether that has worked.
pub(super) async fn run(state: &AgentState, outcome: &Mutex<Result<(), ApiError>>) -> Infallible {
    let mut answers = state.daemon.subscribe();
    loop {
        // It fails only when the state is gone, and that outlives this task.
        let _ = answers.wait_for(|answer| readiness::check_has_tables(answer, &[]).is_ok()).await;
        // overlayd may load saved tables before the agent knows of a migration. The agent sends its own only once it knows.
        let is_informed = matches!(&*answers.borrow(), Some(Ok(status)) if status.position.is_some());
        // A slow disk must not hold up the tables.
        let progress =
            if state.store.lock().is_moving() { MigrationState::InProgress } else { MigrationState::NotSeen };
        let work = tokio::task::spawn_blocking(move || write(progress)).await;
        let (failure, other) = match work.unwrap_or_else(|error| Err(error.into())) {
            Ok(other) => (None, other),
            Err(error) => (Some(not_written(&error)), None),
        };
        *outcome.lock() = match &failure {
            Some(Problem { what, why, next, .. }) => Err(ApiError::new(Code::Io, what, why, next)),
            None if other.is_some() && !is_informed => {
                Err(readiness::not_yet("another network list still comes first"))
            }
            None => Ok(()),
        };
        state.problems.set("network list", failure.into_iter().chain(other.as_deref().map(overridden)).collect());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Writes the list. Returns the path of another one that the container engine takes instead, if there is one.
fn write(progress: MigrationState) -> anyhow::Result<Option<String>> {
    if node_files::write_network_list()? {
        tracing::info!("wrote the network list; the node is ready for pods");
    }
    beside_flannel::reconcile(progress)?;
    Ok(node_files::other_network_list())
}

fn not_written(error: &anyhow::Error) -> Problem {
    Problem {
        code: ProblemCode::KubernetesPlugin.into(),
        what: "the network list cannot be written, so this node may start no pods".to_owned(),
        why: format!("{error:#}"),
        next: "check the directory and the free space on the node; the agent keeps trying".to_owned(),
    }
}

fn overridden(path: &str) -> Problem {
    Problem {
        code: ProblemCode::KubernetesPlugin.into(),
        what: "new pods on this node get another network instead of the overlay".to_owned(),
        why: format!("the container runtime takes the first file by name, which is {path}"),
        next: format!("uninstall the other network plugin, delete {path} on the node, and restart the node's pods"),
    }
}
