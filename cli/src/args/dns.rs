//! The commands about names.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum DnsCommand {
    /// This host's DNS server.
    #[command(visible_alias = "show")]
    Status,
    /// Replace the extra names of an endpoint on this host.
    Name {
        /// The endpoint, or a container by its name, id or DNS name.
        endpoint: String,
        /// Its names; with none, its names are removed.
        names: Vec<String>,
    },
    /// Let this host itself resolve overlay names: through systemd-resolved if it runs (needs root), else the lines to add
    /// are shown. resolv.conf is never written.
    Host {
        /// Undo it.
        #[arg(long)]
        undo: bool,
    },
}
