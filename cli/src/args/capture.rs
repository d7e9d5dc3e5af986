//! Arguments of `overlayctl trace` and `overlayctl capture`.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use super::duration;

#[derive(Debug, clap::Args)]
pub(crate) struct TraceArgs {
    /// Who sends: an address, a container by its name, id or DNS name, a host, a device, or a pod or Service as NAMESPACE/NAME.
    pub(crate) from: String,
    /// The receiver, a domain, or the URL of a request to a site, a service or a container.
    pub(crate) to: String,
    /// With a URL: the request's method; default: GET.
    #[arg(long, short = 'X')]
    pub(crate) method: Option<String>,
    /// With a URL: a header of the request.
    #[arg(long, short = 'H', value_name = "NAME: VALUE")]
    pub(crate) header: Vec<String>,
    /// `tcp`, `udp`, `sctp`, `icmp` or a number; default: `tcp` with a port, else `icmp`.
    #[arg(long, short)]
    pub(crate) protocol: Option<String>,
    /// Destination port.
    #[arg(long = "port", value_name = "PORT")]
    pub(crate) dport: Option<u16>,
    /// Source port.
    #[arg(long = "source-port", value_name = "PORT", default_value_t = 49152)]
    pub(crate) sport: u16,
    /// Length of the packet in bytes; default: the minimum.
    #[arg(long, default_value_t = 0)]
    pub(crate) size: u16,
    /// The packet may be fragmented.
    #[arg(long)]
    pub(crate) fragment: bool,
    /// Also show the verdicts for real packets of the flow; for an echo request, sends one.
    #[arg(long)]
    pub(crate) live: bool,
    /// How long packets are watched with --live.
    #[arg(long = "duration", value_name = "TIME", default_value = "5s", value_parser = duration)]
    pub(crate) watch: Duration,
    /// Show only what refuses the packet, and what would permit it.
    #[arg(long)]
    pub(crate) why_not: bool,
    #[command(flatten)]
    pub(crate) choice: super::NodeChoice,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CaptureVerdictArg {
    /// Packets that pass.
    #[value(alias = "allowed")]
    Allow,
    /// Packets that are dropped.
    #[value(aliases = ["denied", "drop", "dropped"])]
    Deny,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CaptureArgs {
    /// Which packets: `tcp/443 and host web`, `from 10.42.1.0/24 to any`, `not port 22`; default: all.
    pub(crate) filter: Vec<String>,
    /// Packets to and from this peer only.
    #[arg(long, value_name = "NAME")]
    pub(crate) peer: Option<String>,
    /// Packets of this container only (its name, id or DNS name), or of this pod or Service as NAMESPACE/NAME.
    #[arg(long, value_name = "NAME")]
    pub(crate) container: Option<String>,
    /// Packets with this verdict only.
    #[arg(long, value_enum)]
    pub(crate) verdict: Option<CaptureVerdictArg>,
    /// Start with packets from this long ago, if the daemon keeps them.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) since: Option<Duration>,
    /// Bytes of each packet.
    #[arg(long, default_value_t = 65535, value_parser = clap::value_parser!(u32).range(1..=65535))]
    pub(crate) snaplen: u32,
    /// Stop after this many packets.
    #[arg(short, long)]
    pub(crate) count: Option<u64>,
    /// End after this time.
    #[arg(short, long, value_name = "TIME", value_parser = duration)]
    pub(crate) duration: Option<Duration>,
    /// The file; `-` is standard output.
    #[arg(short, long, value_name = "FILE|-")]
    pub(crate) write: PathBuf,
}
