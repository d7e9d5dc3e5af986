//! Arguments of `overlayctl policy`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;

use super::name::domain_name_or_address;
use super::{NameOr, lifetime, name_or_address};

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// The active rules here, and where they come from.
    #[command(visible_alias = "list")]
    Show,
    /// Check a file of rules. Without a daemon, names are not checked.
    Check {
        /// A file of rules, one per line, `default ACTION` among them; `-` for standard input.
        file: PathBuf,
    },
    /// Apply a file of rules on all hosts, or with --local on this one.
    Apply {
        /// A file of rules, one per line, `default ACTION` among them; `-` for standard input.
        #[arg(required_unless_present = "reset")]
        file: Option<PathBuf>,
        /// Roll back after this time, as in 60s or 5m, unless `policy confirm` is run.
        #[arg(long, value_name = "TIME", value_parser = lifetime, conflicts_with = "local")]
        confirm: Option<Duration>,
        /// This host alone: its own policy, which applies if the cluster has none.
        #[arg(long)]
        local: bool,
        /// With --local: go back to the policy of the configuration file.
        #[arg(long, conflicts_with = "file", requires = "local")]
        reset: bool,
    },
    /// Keep what `policy apply --confirm` applied.
    Confirm,
    /// Apply an earlier revision again on all hosts.
    Rollback {
        /// The revision, as `policy status` lists them; 0: no cluster policy, so each host's own applies.
        revision: u64,
        /// Roll back after this time, unless `policy confirm` is run.
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        confirm: Option<Duration>,
    },
    /// The newest revision, and which hosts have it.
    Status,
    /// Compare a file, or else this host's own policy, with the cluster's.
    Diff {
        /// A file of rules; `-` for standard input.
        file: Option<PathBuf>,
    },
    /// Record the flows of all hosts, for `suggest` and `try`. Without a time, show the recordings.
    Record {
        /// How long to record, as in 30m or 24h; at most 7d. A recording that has ended is replaced.
        #[arg(value_parser = lifetime, group = "action")]
        time: Option<Duration>,
        /// End the recording now, and keep it.
        #[arg(long, group = "action")]
        stop: bool,
        /// End the recording, and remove it from all hosts.
        #[arg(long, group = "action")]
        delete: bool,
    },
    /// Print a policy that allows the recorded flows, and nothing else. Your own rules that refuse traffic are kept.
    Suggest {
        /// Only for this compose project; the policy stays as it is for all other containers.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
        /// Print the current file with only the missing lines added: the shadow policy if one runs, or else the active one.
        #[arg(long, conflicts_with = "project")]
        missing: bool,
    },
    /// List the recorded flows that a file would have refused or newly allowed. Exits with 20 if it refuses one that worked, and with 10 if that is unknown.
    Try {
        /// A file of rules; `-` for standard input.
        file: PathBuf,
    },
    /// Run a file beside the active policy, refusing nothing. Without a file, list the flows that it would have refused; exits like `try`.
    Shadow {
        /// A file of rules; `-` for standard input. It replaces an earlier shadow policy and its findings.
        #[arg(group = "action")]
        file: Option<PathBuf>,
        /// Apply the shadow policy, and end it.
        #[arg(long, group = "action")]
        enforce: bool,
        /// With --enforce: roll back after this time, unless `policy confirm` is run.
        #[arg(long, value_name = "TIME", value_parser = lifetime, requires = "enforce", conflicts_with_all = ["file", "stop"])]
        confirm: Option<Duration>,
        /// End it, and remove its findings.
        #[arg(long, group = "action")]
        stop: bool,
    },
    /// Say what would happen to a packet and which rule decides.
    Test {
        /// The source: a container, pod, service, host, device or address.
        #[arg(value_parser = name_or_address)]
        from: NameOr<IpAddr>,
        /// The destination, which may also be a domain. A service stands for one of its instances, so give the instance's port.
        #[arg(value_parser = domain_name_or_address)]
        to: NameOr<IpAddr>,
        /// `tcp/443`, `udp/53`, `sctp/9000`, `icmp`, `icmpv6` or a protocol number.
        #[arg(default_value = "icmp")]
        protocol: String,
        /// The source port.
        #[arg(long, default_value_t = 40_000)]
        source_port: u16,
        /// Evaluate only this host's policy (the only kind of test so far).
        #[arg(long)]
        local: bool,
    },
}
