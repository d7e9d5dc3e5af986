//! The options that choose a Kubernetes cluster and its node.

use std::path::PathBuf;

use clap::Args;

/// Sends a command to a cluster's nodes. A machine without a daemon does so by itself.
#[derive(Debug, Args)]
pub(crate) struct NodeChoice {
    /// Ask this Kubernetes node, through `kubectl`.
    #[arg(long, value_name = "NAME")]
    pub(crate) node: Option<String>,
    #[command(flatten)]
    pub(crate) access: ClusterAccess,
}

/// Which cluster `kubectl` talks to.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterAccess {
    /// The kubeconfig file, if not the one that `kubectl` finds by itself.
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// The context of the kubeconfig, if not the current one.
    #[arg(long, value_name = "NAME")]
    pub(crate) context: Option<String>,
}
