//! Arguments of `overlayctl exposure`.

use super::cluster_access::ClusterAccess;

#[derive(Debug, clap::Args)]
pub(crate) struct ExposureArgs {
    /// List what this container, pod, project, device or address can reach.
    #[arg(long, value_name = "SOURCE")]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    pub(crate) access: ClusterAccess,
}
