//! Arguments of `overlayctl service`, `instance`, `check` and `lb`.

use std::net::IpAddr;

use clap::{Subcommand, ValueEnum};
use overlay_wire::service::{BalancingAlgorithm, Health, LocalityMode, OnFail, ServicePort, TimeSpan};

use super::{NameOr, name_or_address};

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Define a service for the whole cluster. One of the same name is replaced.
    Add(Box<ServiceArgs>),
    /// Change some settings of a service.
    Set(Box<ServiceArgs>),
    /// Remove a service. Its rules for requests go too, and its instances stay registered.
    Rm {
        /// Its name.
        name: String,
    },
    /// Every service.
    List,
    /// One service with its instances.
    Show {
        /// Its name.
        name: String,
    },
    /// Services that hosts define differently.
    Conflicts,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ServiceArgs {
    /// Its name: one label of a domain name.
    pub(crate) name: String,
    /// A port, as `[NAME=]PORT[:TARGET][/tcp|udp]`; several with commas. Without one, those of its instances.
    #[arg(short, long = "port", value_name = "PORT", value_delimiter = ',')]
    pub(crate) ports: Vec<ServicePort>,
    /// No address of its own: its name resolves to its instances.
    #[arg(long)]
    pub(crate) headless: bool,
    /// Its own address, instead of the one derived from its name.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) vip: Vec<IpAddr>,
    /// How an instance is chosen: rr, random, least_conn, maglev, source_hash or ewma.
    #[arg(long, value_name = "ALGORITHM")]
    pub(crate) lb: Option<BalancingAlgorithm>,
    /// How long a client keeps its instance after its last connection; 0s: not at all.
    #[arg(long, value_name = "TIME")]
    pub(crate) affinity: Option<TimeSpan>,
    /// When nearby instances are preferred.
    #[arg(long, value_enum)]
    pub(crate) locality: Option<LocalityArg>,
    /// How long connections may last once their instance is out of rotation.
    #[arg(long, value_name = "TIME")]
    pub(crate) drain: Option<TimeSpan>,
    /// What becomes of the connections of an instance that fails its checks.
    #[arg(long, value_enum)]
    pub(crate) on_fail: Option<OnFailArg>,
    /// How many other instances are tried when a connection attempt fails.
    #[arg(long, value_name = "COUNT")]
    pub(crate) connect_retries: Option<u8>,
    /// The most connections from one host at once; 0: no limit.
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_connections: Option<u32>,
    /// The most new connections from one host in a second; 0: no limit.
    #[arg(long, value_name = "COUNT")]
    pub(crate) connects_per_sec: Option<u32>,
    #[command(flatten)]
    pub(crate) public: super::PublicAddressArgs,
    #[command(flatten)]
    pub(crate) mesh: super::HttpArgs,
}

impl ServiceArgs {
    /// Whether any option concerns the service's definition.
    pub(crate) fn are_about_definition(&self) -> bool {
        let Self {
            name: _,
            public: _,
            mesh: _,
            ports,
            headless,
            vip,
            lb,
            affinity,
            locality,
            drain,
            on_fail,
            connect_retries,
            max_connections,
            connects_per_sec,
        } = self;
        let balancing = [lb.is_some(), affinity.is_some(), locality.is_some(), drain.is_some(), on_fail.is_some()];
        let limits = [connect_retries.is_some(), max_connections.is_some(), connects_per_sec.is_some()];
        !ports.is_empty() || *headless || !vip.is_empty() || balancing.contains(&true) || limits.contains(&true)
    }
}

/// When nearby instances are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LocalityArg {
    /// Never.
    Off,
    /// While enough of them are healthy.
    Failover,
    /// Always.
    Strict,
}

impl From<LocalityArg> for LocalityMode {
    fn from(word: LocalityArg) -> Self {
        match word {
            LocalityArg::Off => Self::Off,
            LocalityArg::Failover => Self::Failover,
            LocalityArg::Strict => Self::Strict,
        }
    }
}

/// What becomes of the connections of an instance that fails its checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnFailArg {
    /// They are reset at once.
    Reset,
    /// They stay open as long as possible.
    Keep,
}

impl From<OnFailArg> for OnFail {
    fn from(word: OnFailArg) -> Self {
        match word {
            OnFailArg::Reset => Self::Reset,
            OnFailArg::Keep => Self::Keep,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum InstanceCommand {
    /// Register an instance on this host, or replace it whole.
    Add(Box<InstanceArgs>),
    /// Remove an instance from this host.
    Rm {
        /// Its id.
        id: String,
    },
    /// Every instance of the cluster.
    List,
    /// One instance in full. Ids are unique on a host only, so there may be several.
    Show {
        /// Its id.
        id: String,
        /// Only the instance on this host.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
    },
    /// Set an instance's share of new connections.
    Weight {
        /// Its id.
        id: String,
        /// 0 to 256.
        #[arg(value_parser = clap::value_parser!(u16).range(0..=256))]
        weight: u16,
    },
    /// Send an instance no new connections, and let its open ones finish.
    Drain {
        /// Its id.
        id: String,
        /// Give it new connections again.
        #[arg(long)]
        undo: bool,
    },
    /// Put an instance in maintenance, or this whole host without an id.
    Maint {
        /// Its id.
        id: Option<String>,
        /// Why.
        #[arg(long, default_value = "asked for on the command line")]
        reason: String,
        /// Take it out of maintenance.
        #[arg(long)]
        undo: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct InstanceArgs {
    /// The service.
    pub(crate) service: String,
    /// Where it listens: a container of this host or its address, with a port unless the service has one.
    #[arg(value_name = "NAME[:PORT]")]
    pub(crate) address: String,
    /// Unique on this host; default: the service's name.
    #[arg(long)]
    pub(crate) id: Option<String>,
    /// Its share of new connections.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(0..=256))]
    pub(crate) weight: u16,
    /// Tags.
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',')]
    pub(crate) tags: Vec<String>,
    /// Its address lies outside this host's prefixes.
    #[arg(long)]
    pub(crate) external: bool,
    /// Claim a site with the same keys as a container's labels: --site host=a.example.com --site settings=login.
    #[arg(long, value_name = "WORD=VALUE")]
    pub(crate) site: Vec<String>,
    /// Check it by connecting to this address or local container, or to itself with `-`.
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) check_tcp: Option<String>,
    /// Check it by requesting this page: a URL, or a path at its own address.
    #[arg(long, value_name = "URL")]
    pub(crate) check_http: Option<String>,
    /// A TTL check, which must be marked as passing at least this often: `overlayctl check pass`.
    #[arg(long, value_name = "TIME")]
    pub(crate) check_ttl: Option<TimeSpan>,
    /// The time between two checks.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub(crate) interval: TimeSpan,
    /// The timeout for each check.
    #[arg(long, value_name = "TIME", default_value = "2s")]
    pub(crate) timeout: TimeSpan,
    /// Failures in a row until it is critical.
    #[arg(long, default_value_t = 3)]
    pub(crate) fall: u8,
    /// Successes in a row until it is healthy again.
    #[arg(long, default_value_t = 2)]
    pub(crate) rise: u8,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// The checks of this host.
    List,
    /// One check, with its settings and its last output.
    Show {
        /// The check's id.
        id: String,
    },
    /// Mark a TTL check as passing.
    Pass(CheckReportArgs),
    /// Mark a TTL check as warning.
    Warn(CheckReportArgs),
    /// Mark a TTL check as failing.
    Fail(CheckReportArgs),
}

impl CheckCommand {
    /// What is told.
    pub(crate) fn report(self) -> Option<(Health, CheckReportArgs)> {
        match self {
            Self::List | Self::Show { .. } => None,
            Self::Pass(report) => Some((Health::Passing, report)),
            Self::Warn(report) => Some((Health::Warning, report)),
            Self::Fail(report) => Some((Health::Critical, report)),
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct CheckReportArgs {
    /// The check's id.
    pub(crate) id: String,
    /// A human-readable note.
    #[arg(long, default_value = "")]
    pub(crate) note: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum LbCommand {
    /// Which instance a client would get on this host, and why not the others.
    Explain {
        /// The service.
        service: String,
        /// The client: a container, pod, host, device or address.
        #[arg(long = "from", value_name = "NAME", value_parser = name_or_address)]
        client: NameOr<IpAddr>,
    },
}
