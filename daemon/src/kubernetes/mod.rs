//! Kubernetes, as far as the daemon is concerned: the tables that `overlay-kubernetes` sends, their copy on disk, and the frontends that
//! the packet path gets from them. The daemon itself never talks to the API server.

mod external;
mod file;
mod frontends;
mod history;
mod kube_proxy;
mod learned;
mod pods;
mod policies;
mod policy_problems;
mod state;
mod task;

pub(crate) use external::ThisNode;
pub(crate) use file::{Restored, TableFile};
pub(crate) use frontends::Frontends;
pub(crate) use history::{FlowHistory, HistoryKeeper};
pub(crate) use learned::{LearnedFile, LearnedTask, local_pods, trusted_dns};
pub(crate) use pods::{OwnPods, Roster};
pub(crate) use policies::NodePolicies;
pub(crate) use policy_problems::{blanket_rule, pod_problems};
pub(crate) use state::KubernetesState;
pub(crate) use task::KubernetesTask;
