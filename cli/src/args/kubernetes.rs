//! `overlayctl kubernetes`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{ClusterAccess, NodeChoice};

#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Look at a cluster before installing the overlay; changes nothing. Runs `kubectl`.
    Check(ClusterCheckArgs),
    /// On a node, the Services and network policies in effect. Elsewhere, the health of all nodes and the gateway; runs `kubectl`.
    ///
    /// Exits with 10 if the gateway is degraded, and with 11 if it is unhealthy.
    #[command(visible_alias = "show")]
    Status(NodeChoice),
    /// The same as `overlayctl trace`.
    Trace(super::TraceArgs),
    /// Prove with real packets that pods on all nodes work. Runs `kubectl`.
    ///
    /// A scratch pod on each node tries a name, a Service, every other node at the full MTU, and a refusal by a NetworkPolicy. The
    /// pods are removed afterwards, also if the command is interrupted. It exits with 1 if a check fails.
    Selftest {
        #[command(flatten)]
        access: ClusterAccess,
        /// How long to wait for the pods to start.
        #[arg(long, default_value = "1m", value_parser = super::duration)]
        timeout: Duration,
    },
    /// Be a scratch pod of `selftest`.
    #[command(hide = true)]
    SelftestPod,
    /// Send the packets of one scratch pod. `selftest` runs this in each, with the targets on standard input.
    #[command(hide = true)]
    SelftestHere,
    /// Print the report of the gateway's controller. `status` runs this in its pod.
    #[command(hide = true)]
    GatewayHere,
    /// List the entry points of Ingresses and Gateways, in the pod of their controller.
    #[command(hide = true)]
    ExposureHere,
    /// Uninstall the overlay from every node and from the cluster. Runs `kubectl`.
    Remove(ClusterRemoveArgs),
    /// NetworkPolicies and ClusterNetworkPolicies.
    #[command(subcommand)]
    Policy(KubernetesPolicyCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum KubernetesPolicyCommand {
    /// Say which flows of the last hour a change would forbid or newly allow; changes nothing. Runs `kubectl`.
    ///
    /// Exits with 20 if a flow would be forbidden, otherwise with 10 if the result is incomplete.
    Try(PolicyTryArgs),
    /// Answer for this node alone. `try` runs this in each overlayd pod, with the changes on standard input.
    #[command(hide = true)]
    TryHere,
}

#[derive(Debug, Args)]
pub(crate) struct PolicyTryArgs {
    /// The policies, in YAML or JSON as for `kubectl apply`; `-` reads standard input.
    pub(crate) file: PathBuf,
    /// The namespace of NetworkPolicies that name none, if not the context's.
    #[arg(short, long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// Try deleting these policies instead of applying them.
    #[arg(long)]
    pub(crate) delete: bool,
    #[command(flatten)]
    pub(crate) access: ClusterAccess,
}

#[derive(Debug, Args)]
pub(crate) struct ClusterRemoveArgs {
    #[command(flatten)]
    pub(crate) access: ClusterAccess,
    /// Do not ask first.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// The image that clears the nodes; by default the DaemonSet's. With it, nodes are cleared even if nothing is installed.
    #[arg(long, value_name = "NAME")]
    pub(crate) image: Option<String>,
    /// How long to wait for the nodes to stop overlayd, and again to clear themselves.
    #[arg(long, default_value = "2m", value_parser = super::duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct ClusterCheckArgs {
    #[command(flatten)]
    pub(crate) access: ClusterAccess,
    /// Also fail if an Ingress would be refused or served differently, or could not be compared or verified.
    #[arg(long)]
    pub(crate) strict: bool,
    /// Print only the chart's values that match ingress-nginx, as a file for `helm -f`.
    #[arg(long)]
    pub(crate) print_values: bool,
    /// Check for the gateway alone, on the network plugin that the cluster has.
    #[arg(long)]
    pub(crate) gateway_only: bool,
}
