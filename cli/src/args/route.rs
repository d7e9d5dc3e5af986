//! Arguments of `overlayctl route`.

use std::net::IpAddr;

use clap::Subcommand;
use overlay_wire::Prefix;

use super::{NameOr, name_or_address, name_or_prefix};

#[derive(Debug, Subcommand)]
pub(crate) enum RouteCommand {
    /// Every known prefix and its owner.
    List,
    /// The route a packet to an address takes.
    Get {
        /// A container, pod, service, host, device or address.
        #[arg(value_name = "NAME", value_parser = name_or_address)]
        address: NameOr<IpAddr>,
    },
    /// Announce a prefix behind this host.
    Add {
        /// The prefix.
        prefix: Prefix,
    },
    /// Withdraw a prefix that `route add` announced.
    Rm {
        /// The prefix.
        prefix: Prefix,
    },
    /// Let a member announce a network behind it. Needs the `policy` permission.
    Grant {
        /// The network, outside the pool.
        prefix: Prefix,
        /// The member's name or host id.
        member: String,
    },
    /// End a grant: all hosts stop routing the network to that member.
    Revoke {
        /// The network, as it was granted.
        prefix: Prefix,
        /// The member's name or host id.
        member: String,
    },
    /// Who claims a prefix or address, and which claim wins.
    #[command(visible_alias = "show")]
    Why {
        /// A container, pod, service, host, device, address or prefix.
        #[arg(value_name = "NAME", value_parser = name_or_prefix)]
        target: NameOr<Prefix>,
    },
}
