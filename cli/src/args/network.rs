//! Arguments of `overlayctl network` and `overlayctl ipam`.

use std::net::IpAddr;

use clap::{Subcommand, ValueEnum};
use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkMode;

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a network, or join one that another host created.
    #[command(visible_alias = "create")]
    Add(NetworkAddArgs),
    /// Every network of the cluster.
    List,
    /// One network: its blocks on all hosts, its endpoints on this one, hosts that disagree.
    Show {
        /// The network's name.
        name: String,
    },
    /// Take this host out of a network; refused while endpoints here use it. It is deleted when the last host leaves.
    Rm {
        /// The network's name.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct NetworkAddArgs {
    /// The network's name, the same on all hosts.
    pub(crate) name: String,
    /// Confine its addresses to this part of the overlay; a pool of one family makes a network of that family.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    pub(crate) pool: Vec<Prefix>,
    /// No external access, whatever the policy says.
    #[arg(long)]
    pub(crate) internal: bool,
    /// How its containers on one host are linked.
    #[arg(long, value_enum)]
    pub(crate) mode: Option<NetworkModeArg>,
}

/// How containers are linked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum NetworkModeArg {
    /// Each on a link of its own; everything passes the filter.
    Routed,
    /// All on one bridge; nothing is filtered between them.
    Bridge,
}

impl From<NetworkModeArg> for NetworkMode {
    fn from(mode: NetworkModeArg) -> Self {
        match mode {
            NetworkModeArg::Routed => Self::Routed,
            NetworkModeArg::Bridge => Self::Bridge,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum IpamCommand {
    /// How full this host's prefix and the blocks of networks are.
    Show,
    /// Every address that is held or remembered, and for whom.
    List,
    /// Check the leases against the links and each other. Exits with 10 if a fault remains.
    Check {
        /// Fix the problems that are found.
        #[arg(long)]
        fix: bool,
    },
    /// Free an address that is in cooldown, is remembered for a container, or is reserved.
    Release {
        /// The address.
        address: IpAddr,
    },
    /// Reserve an address, so that no container gets it.
    Reserve {
        /// The address.
        address: IpAddr,
    },
}
