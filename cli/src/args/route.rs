//! Arguments of `overlayctl route`.

use std::net::IpAddr;

use clap::Subcommand;
use overlay_wire::Prefix;

#[derive(Debug, Subcommand)]
pub(crate) enum Route {
    /// Every known prefix and its owner.
    List,
    /// The route a packet to an address takes.
    Get {
        /// The address.
        address: IpAddr,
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
    /// Let a member announce a network behind it. Needs the right `policy`.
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
    /// Who claims a prefix or address, and which claim counts.
    #[command(visible_alias = "show")]
    Why {
        /// A prefix or an address.
        target: String,
    },
}
