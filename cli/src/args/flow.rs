//! Arguments of `overlayctl flow watch`.

use std::time::Duration;

use clap::ValueEnum;

use super::{NodeChoice, duration};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum VerdictArg {
    /// New flows that the policy lets pass.
    #[value(alias = "allow")]
    Allowed,
    /// New flows that it refuses.
    #[value(alias = "deny")]
    Denied,
    /// Packets that are dropped for other reasons.
    #[value(alias = "drop")]
    Dropped,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FlowWatchArgs {
    /// A container, pod, service, host, device, address or prefix at either end. A name may end in `*`.
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// The same, as the source.
    #[arg(long, value_name = "NAME")]
    pub(crate) from: Vec<String>,
    /// The same, as the destination.
    #[arg(long, value_name = "NAME")]
    pub(crate) to: Vec<String>,
    /// The Kubernetes namespace of either end.
    #[arg(short, long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// The network of either end.
    #[arg(long, value_name = "NAME")]
    pub(crate) network: Option<String>,
    /// `tcp`, `udp`, `sctp`, `icmp`, `icmpv6` or a number.
    #[arg(short, long)]
    pub(crate) protocol: Option<String>,
    /// The destination port, or the service's.
    #[arg(long)]
    pub(crate) port: Option<u16>,
    /// Only these verdicts.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) verdict: Vec<VerdictArg>,
    /// Ask only these hosts.
    #[arg(long = "hosts", value_name = "HOST", value_delimiter = ',')]
    pub(crate) host: Vec<String>,
    /// Ask only this host. Only administrators may ask others.
    #[arg(long, conflicts_with = "host")]
    pub(crate) local: bool,
    /// Begin this long ago.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) since: Option<Duration>,
    /// Show past flows and exit; the last five minutes without --since. Exits with 10 if lines are missing.
    #[arg(long)]
    pub(crate) once: bool,
    /// Stop after this many lines.
    #[arg(short, long)]
    pub(crate) count: Option<u64>,
    #[command(flatten)]
    pub(crate) choice: NodeChoice,
}
