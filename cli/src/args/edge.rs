//! Arguments of `overlayctl edge` and `egress`, and those of `service` that are about public addresses.

use std::net::IpAddr;

use clap::{Subcommand, ValueEnum};
use overlay_wire::Prefix;
use overlay_wire::edge::TrafficPolicy;

use super::{NameOr, name_or_address};

#[derive(Debug, Subcommand)]
pub(crate) enum EdgeCommand {
    /// Every public address and egress address, and the host that announces it.
    List,
    /// One address.
    Show {
        /// The address, or the name of the service or egress rule that has it.
        #[arg(value_name = "NAME", value_parser = name_or_address)]
        address: NameOr<IpAddr>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum EgressCommand {
    /// Give containers a fixed source address for egress traffic. A rule of the same name is replaced.
    Add(Box<EgressArgs>),
    /// Remove a rule. Its containers use their host's source address again.
    Rm {
        /// Its name.
        name: String,
    },
    /// Every rule. The first that matches a packet is used.
    List,
    /// One rule, with the containers on this host that it selects.
    Show {
        /// Its name.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct EgressArgs {
    /// The rule's name.
    pub(crate) name: String,
    /// A label that a container must have; with several, it must have all.
    #[arg(long = "label", value_name = "KEY=VALUE", required = true)]
    pub(crate) labels: Vec<String>,
    /// The source address: a free one in the network of its hosts. One of each family, with a comma.
    #[arg(long = "address", value_name = "ADDRESS", value_delimiter = ',', required = true)]
    pub(crate) addresses: Vec<IpAddr>,
    /// The hosts that may be the egress gateway, with commas. Only one is active at a time.
    #[arg(long = "hosts", value_name = "HOST", value_delimiter = ',', required = true)]
    pub(crate) via: Vec<String>,
    /// Only for these destinations; default: all outside the cluster.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    pub(crate) to: Vec<Prefix>,
    /// Not for these destinations.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    pub(crate) except: Vec<Prefix>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Public address")]
pub(crate) struct PublicAddressArgs {
    /// A free address in the hosts' own network, at which machines outside reach it. One of each family, with a comma.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) public: Vec<IpAddr>,
    /// The hosts that may announce it, with commas, or `all` (the default).
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) public_hosts: Vec<String>,
    /// Which instances its clients get.
    #[arg(long, value_enum, value_name = "WHICH")]
    pub(crate) public_traffic: Option<TrafficArg>,
    /// Remove the public address.
    #[arg(long, conflicts_with_all = ["public", "public_hosts", "public_traffic"])]
    pub(crate) no_public: bool,
}

/// Which instances the clients of a public address get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum TrafficArg {
    /// Any instance. It sees an address of the announcing host (the default).
    Cluster,
    /// Containers on the announcing host. They see the client's address.
    Local,
}

impl From<TrafficArg> for TrafficPolicy {
    fn from(word: TrafficArg) -> Self {
        match word {
            TrafficArg::Cluster => Self::Cluster,
            TrafficArg::Local => Self::Local,
        }
    }
}
