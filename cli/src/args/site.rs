//! Arguments of `overlayctl site`, `proxy`, `tap` and `top`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use overlay_control::api::PROXY_NAME;

use super::duration;

#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// Serve a name from a service. A site of the same name is replaced.
    Add(SiteArgs),
    /// Change some settings of a site.
    Set(SiteArgs),
    /// Remove a site.
    Rm(RemoveArgs),
    /// Every site, and the names that labels may claim.
    List,
    /// One site, with its instances and certificates.
    Show {
        /// Its name, or a host name that it serves.
        name: String,
    },
    /// Let the labels of containers claim a name, or all names under a wildcard.
    Allow {
        /// The name, such as '*.apps.example.com'.
        name: String,
        /// The hosts whose containers may, with commas, or `all`.
        #[arg(long, value_name = "HOST", value_delimiter = ',', required = true)]
        hosts: Vec<String>,
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Stop labels from claiming a name.
    Disallow(RemoveArgs),
    /// Drop the guards that stopped or displaced containers have left on a name.
    Forget {
        /// The name, or a wildcard for all names below it.
        name: String,
    },
    /// Named sets of keys, such as a login, for sites and labels to share.
    #[command(subcommand)]
    Settings(SharedSettingsCommand),
    /// Apply the definitions of a TOML file, all or none.
    Apply {
        /// The file; `-` for standard input.
        file: PathBuf,
        /// Also remove the sites that the file lacks, unless it is only about the mesh. If it has rules of services, remove those of the
        /// other services too.
        #[arg(long)]
        prune: bool,
        #[command(flatten)]
        trial: TrialArgs,
    },
    /// Check a TOML file of definitions, without a daemon.
    Check {
        /// The file; `-` for standard input.
        file: PathBuf,
    },
    /// Print these definitions as a TOML file.
    Export,
    /// Keep the changes to sites, proxies and the mesh that are on trial. `changes confirm` keeps those of every kind.
    Confirm,
    /// Roll back the changes to sites, proxies and the mesh that are on trial.
    Rollback,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SiteArgs {
    /// The site's name, such as shop.example.com or '*.example.com'.
    pub(crate) name: String,
    /// The service that gets its requests, or a URL such as `https://nas.lan:5001`; several with weights, as in shop=90,shop-next=10.
    #[arg(long, value_name = "SERVICE[:PORT][=WEIGHT]", value_delimiter = ',')]
    pub(crate) to: Vec<String>,
    /// The hosts whose instances may serve it, with commas, or `all`; default: those with the `policy` permission, or else those that have one now. For a URL on localhost, its host; default: this one.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) hosts: Vec<String>,
    #[command(flatten)]
    pub(crate) settings: SettingArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SharedSettingsCommand {
    /// Define a set. One of the same name is replaced.
    Add(SharedSettingsArgs),
    /// Change some keys of a set.
    Set(SharedSettingsArgs),
    /// Remove a set. The sites that still name it refuse all requests.
    Rm(RemoveArgs),
    /// Every set.
    List,
    /// One set.
    Show {
        /// Its name.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SharedSettingsArgs {
    /// The set's name, such as login.
    pub(crate) name: String,
    /// The hosts whose instances may serve the services that it names, with commas, or `all`; default: as for a site.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) hosts: Vec<String>,
    #[command(flatten)]
    pub(crate) settings: SettingArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SettingArgs {
    /// Set a key, as a line of TOML. KEY=@FILE reads the value from a file.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Remove a setting.
    #[arg(long, value_name = "KEY")]
    pub(crate) unset: Vec<String>,
    #[command(flatten)]
    pub(crate) trial: TrialArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Name a guard that other sites or a wider name may lose.
    #[arg(long, value_name = "KEY")]
    pub(crate) unset: Vec<String>,
    /// Its name.
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) trial: TrialArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TrialArgs {
    /// Roll the change back after this time, unless `changes confirm` is run.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) confirm: Option<Duration>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ProxyCommand {
    /// Run a proxy on some hosts, at their ports 80 and 443. A proxy of the same name is replaced.
    Add(Box<ProxyArgs>),
    /// Change some settings of a proxy.
    Set(Box<ProxyArgs>),
    /// Stop a proxy on all its hosts. Its sites and certificates stay.
    Rm(RemoveArgs),
    /// Every proxy, with the state of its hosts.
    List,
    /// One proxy.
    Show {
        /// Its name.
        name: String,
    },
    /// Print the addresses that applications should trust as their proxies, one on each line.
    ///
    /// Each host's proxy keeps its address, and no container ever gets it. Exits with 10 if that of a host is not known.
    Addresses {
        /// Only those of this proxy.
        name: Option<String>,
    },
    /// Print the certificates that clients must trust for inner names and for the proxy's `local_domains`.
    Ca {
        /// Only that for the local domains. A phone imports one certificate from a file.
        #[arg(long)]
        local: bool,
    },
    /// Replace the authorities that `status` shows as `OLD_AUTHORITY`, on all hosts of a proxy.
    ///
    /// Clients must then install the new root, and remove the old one. It cannot be undone. Exits with 10 if a running host has not finished after a minute.
    ReplaceCa {
        /// The proxy's name.
        name: String,
    },
    /// Prepare the network namespace of this host's proxy. systemd runs this.
    Attach(ProxyNamespace),
    /// Remove that namespace. systemd runs this.
    Detach(ProxyNamespace),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProxyNamespace {
    /// The namespace's name.
    #[arg(long = "netns", value_name = "NAME", default_value = PROXY_NAME)]
    pub(crate) name: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProxyArgs {
    /// The proxy's name.
    pub(crate) name: String,
    /// The hosts that run it, with commas.
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) hosts: Vec<String>,
    /// A free address in the hosts' own network, which moves to another of them when one fails. One of each family, with a comma.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) public: Vec<IpAddr>,
    /// Get certificates from Let's Encrypt, and agree to its terms. `--set acme.directory=URL` chooses another authority.
    #[arg(long)]
    pub(crate) acme: bool,
    /// The same with the DNS challenge, which gives wildcards and needs no open port. Put the DNS provider's credentials into
    /// /etc/overlay-proxy/acme.env.
    #[arg(long)]
    pub(crate) acme_dns: bool,
    #[command(flatten)]
    pub(crate) settings: SettingArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TapArgs {
    /// Only the requests for this site or host name; in the mesh, for this service.
    pub(crate) site: Option<String>,
    /// Only the requests between services. They are also shown if you name a service or a client, and on a host that serves no sites.
    #[arg(long)]
    pub(crate) mesh: bool,
    /// Only those of this client: a container, pod, service, host, device or address.
    #[arg(long = "from", value_name = "NAME")]
    pub(crate) client: Option<String>,
    /// Only those that went to this service.
    #[arg(long)]
    pub(crate) service: Option<String>,
    /// Only those with a status of 400 or more.
    #[arg(long)]
    pub(crate) errors: bool,
    /// End after this many.
    #[arg(short, long)]
    pub(crate) count: Option<u64>,
    #[command(flatten)]
    pub(crate) access: super::ClusterAccess,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Only the requests between services.
    #[arg(long)]
    pub(crate) mesh: bool,
    /// The time that each table covers. The proxy reports once a second.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = duration)]
    pub(crate) interval: Duration,
    /// End after this many tables.
    #[arg(short, long)]
    pub(crate) count: Option<u64>,
    #[command(flatten)]
    pub(crate) access: super::ClusterAccess,
}
