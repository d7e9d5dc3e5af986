//! Arguments of `overlayctl setup`.

use std::path::PathBuf;

use overlay_wire::Prefix;

// The options of every command that makes a host a member.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct NewMemberArgs {
    /// The host's name in the cluster; default: the machine's.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Use the pool even if it overlaps a network of the host. The addresses that both have become unreachable in that network.
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Default, clap::Args)]
pub(crate) struct SetupArgs {
    /// Join a cluster with what `overlayctl invite` printed; `@FILE` reads it from a file, `-` from standard input.
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["cluster", "pool", "domain"])]
    pub(crate) join: Option<String>,
    /// With --join: also ask at this address or name, with or without a port.
    #[arg(long, value_name = "ADDRESS", requires = "join")]
    pub(crate) at: Vec<String>,
    /// The name of the new cluster; default: overlay.
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: Option<String>,
    #[command(flatten)]
    pub(crate) member: NewMemberArgs,
    /// The addresses of all containers: a prefix of IPv4, and one of IPv6 where wanted; default: a free range of IPv4.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    pub(crate) pool: Vec<Prefix>,
    /// Serve HTTPS for this domain and the names below it, which containers claim with a label. This agrees to the terms of the
    /// certificate authority.
    #[arg(long)]
    pub(crate) domain: Option<String>,
    /// The contact address for the certificate authority.
    #[arg(long, value_name = "ADDRESS", requires = "domain", conflicts_with = "join")]
    pub(crate) acme_email: Option<String>,
    /// Use the DNS challenge, which gives wildcards and needs no open port. Put the DNS provider's credentials into
    /// /etc/overlay-proxy/acme.env.
    #[arg(long, requires = "domain", conflicts_with = "join")]
    pub(crate) acme_dns: bool,
    /// The directory of the certificate authority; default: OVERLAY_ACME_DIRECTORY, or Let's Encrypt.
    #[arg(long, value_name = "URL", requires = "domain", conflicts_with = "join")]
    pub(crate) acme_directory: Option<String>,
    /// The certificates to trust for that directory, in PEM; default: OVERLAY_ACME_CA, or the system's.
    #[arg(long, value_name = "FILE", requires = "domain", conflicts_with = "join")]
    pub(crate) acme_ca: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) steps: SetupStepArgs,
}

// The options that `setup` and `node add` share.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SetupStepArgs {
    /// Leave the host's Docker, podman and containerd alone.
    #[arg(long)]
    pub(crate) no_engines: bool,
    /// Leave the host's firewall alone.
    #[arg(long)]
    pub(crate) no_firewall: bool,
    /// Do not restart Docker, even if it needs that.
    #[arg(long)]
    pub(crate) no_restart: bool,
    /// Show the plan, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Carry the plan out without asking.
    #[arg(short, long)]
    pub(crate) yes: bool,
}
