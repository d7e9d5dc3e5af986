//! The arguments of `overlayctl container`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ContainerCommand {
    /// Every container of the cluster, with its host, addresses, names, sites and health.
    ///
    /// It names each host whose containers may be missing or out of date, and then exits with 10.
    List {
        /// Only the containers of these hosts.
        #[arg(long, value_name = "HOST", value_delimiter = ',')]
        hosts: Vec<String>,
        /// Only those in this network.
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
    },
    /// The containers that have a name, on all hosts and in full.
    Show {
        /// A container's name, alias or id.
        name: String,
    },
}
