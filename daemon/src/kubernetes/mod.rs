//! Kubernetes, as far as the daemon is concerned: the tables that `overlay-kubernetes` sends, and their copy on disk.
//! The daemon itself never talks to the API server.

mod file;
mod history;
mod kube_proxy;
mod learned;
mod metrics;
mod policy_problems;
mod state;
mod task;

pub(crate) use file::{RestoredTables, TableFile};
pub(crate) use history::{FlowHistory, HistoryTask};
pub(crate) use learned::{LearnedFile, LearnedTask, SavedPod, local_pods, trusted_dns};
pub(crate) use policy_problems::{allow_all_problem, pod_problems};
pub(crate) use state::KubernetesState;
pub(crate) use task::KubernetesTask;
