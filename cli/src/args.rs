//! The command line as `clap` parses it.

mod capture;
mod changes;
mod cluster_access;
mod cluster_file;
mod container;
mod device;
mod dns;
mod edge;
mod examples;
mod exposure;
mod flow;
mod groups;
mod kubernetes;
mod limit;
mod membership;
mod mesh;
mod name;
mod nat;
mod network;
mod plugin;
mod policy;
mod route;
mod service;
mod setup;
mod site;
mod tree;
mod vocabulary;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use overlay_config::PublicKey;
use overlay_wire::{Encapsulation, Prefix};

pub(crate) use container::ContainerCommand;
pub(crate) use device::{DeviceAddArgs, DeviceCommand, DeviceSetArgs};
pub(crate) use dns::DnsCommand;
pub(crate) use edge::{EdgeCommand, EgressArgs, EgressCommand, PublicAddressArgs};
pub(crate) use nat::{HostPort, NatCommand, NatTarget};
pub(crate) use plugin::{CniArgs, CniCommand, DockerArgs, DockerCommand, PluginCommand, PodmanArgs, PodmanCommand};

pub(crate) use capture::{CaptureArgs, CaptureVerdictArg, TraceArgs};
pub(crate) use changes::{ChangesCommand, LostVersionArgs};
pub(crate) use cluster_access::{ClusterAccess, NodeChoice};
pub(crate) use cluster_file::{ApplyArgs, DiffArgs};
pub(crate) use exposure::ExposureArgs;
pub(crate) use flow::{FlowWatchArgs, VerdictArg};
#[cfg(test)]
pub(crate) use groups::GROUPS;
pub(crate) use kubernetes::{
    ClusterCheckArgs, ClusterRemoveArgs, KubernetesCommand, KubernetesPolicyCommand, PolicyTryArgs,
};
pub(crate) use limit::{LimitCommand, LimitDirection};
pub(crate) use membership::{
    CaCommand, CertCommand, InitArgs, InviteArgs, JoinArgs, LeaveArgs, NodeAddArgs, NodeCommand, RecoverArgs,
    RecoveryKeyArgs, TokenCommand,
};
pub(crate) use mesh::{HttpArgs, MeshCommand};
pub(crate) use name::{NameOr, is_name, name_or_address, name_or_prefix};
pub(crate) use network::{IpamCommand, NetworkCommand};
pub(crate) use policy::PolicyCommand;
pub(crate) use route::RouteCommand;
pub(crate) use service::{CheckCommand, InstanceArgs, InstanceCommand, LbCommand, ServiceArgs, ServiceCommand};
pub(crate) use setup::{NewMemberArgs, SetupArgs, SetupStepArgs};
pub(crate) use site::{
    ProxyArgs, ProxyCommand, RemoveArgs, SettingArgs, SharedSettingsArgs, SharedSettingsCommand, SiteArgs, SiteCommand,
    TapArgs, TopArgs, TrialArgs,
};
pub(crate) use tree::{parse, tree, usage_error};

/// Shows and changes the overlay network of this host.
#[derive(Debug, Parser)]
#[command(name = "overlayctl", version = overlay_commit::version!(), max_term_width = 100, infer_subcommands = false)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    /// Without a command: `status`.
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// The command's words, as in `nat add`.
    #[arg(skip)]
    pub(crate) path: String,
}

/// Options of every command.
#[derive(Debug, clap::Args)]
#[command(next_display_order = 900)]
pub(crate) struct GlobalArgs {
    /// Print JSON with a `schema` field.
    #[arg(short, long, global = true)]
    pub(crate) json: bool,
    /// The control socket of the daemon.
    #[arg(long, global = true, value_name = "PATH", env = "OVERLAY_SOCKET", default_value = overlay_config::defaults::SOCKET)]
    pub(crate) socket: PathBuf,
    /// Print nothing but what was asked for: changes succeed silently.
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
    /// Refuse a change that exposes more of the cluster, or might.
    #[arg(long, global = true)]
    pub(crate) refuse_opening: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// This host, its peers, and what is wrong.
    Status {
        /// Exit with 10 when degraded and 11 when unhealthy.
        #[arg(long)]
        check: bool,
        /// Show the problems only.
        #[arg(long)]
        problems: bool,
    },
    /// Set this host up, in a new cluster or an existing one.
    ///
    /// It creates or joins the cluster, opens the firewall, connects the container engines, and tests it all.
    /// It shows its plan and asks before it changes anything. A second run does only what is still missing.
    Setup(Box<SetupArgs>),
    /// Create a cluster, with this host as its first member and issuer.
    Init(InitArgs),
    /// Create a token with which a host can join.
    Invite(InviteArgs),
    /// Join a cluster with a token.
    Join(JoinArgs),
    /// Leave the cluster.
    Leave(LeaveArgs),
    /// Print the cluster's definitions as one file, without secrets.
    Export,
    /// Compare a cluster file with the active definitions.
    ///
    /// It exits with 0 if they are the same, with 1 if they differ, and with a higher code after an error.
    Diff(DiffArgs),
    /// Apply a cluster file: all of it, or nothing.
    Apply(ApplyArgs),
    /// Tokens of this issuer.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Certificates of the members.
    #[command(subcommand)]
    Cert(CertCommand),
    /// Add, list and remove the hosts of the cluster.
    #[command(subcommand, visible_alias = "host")]
    Node(NodeCommand),
    /// The authority's key.
    #[command(subcommand)]
    Ca(CaCommand),
    /// Peers: members of the cluster and foreign ones.
    #[command(subcommand)]
    Peer(PeerCommand),
    /// Laptops and phones that connect with a WireGuard client.
    #[command(subcommand)]
    Device(DeviceCommand),
    /// Prefixes, who owns them and why.
    #[command(subcommand)]
    Route(RouteCommand),
    /// Rules for who may connect to whom.
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Watch, list and cut connections.
    #[command(subcommand)]
    Flow(FlowCommand),
    /// The containers of all hosts.
    #[command(subcommand)]
    Container(ContainerCommand),
    /// Containers attached to the overlay on this host.
    #[command(subcommand)]
    Endpoint(EndpointCommand),
    /// Services: one name and one address for several instances.
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Instances of services.
    #[command(subcommand)]
    Instance(InstanceCommand),
    /// Health checks of this host's instances.
    #[command(subcommand)]
    Check(CheckCommand),
    /// How connections are spread over instances.
    #[command(subcommand)]
    Lb(LbCommand),
    /// Public and egress addresses, and the hosts that announce them.
    #[command(subcommand)]
    Edge(EdgeCommand),
    /// Fixed source addresses for connections to the outside.
    #[command(subcommand)]
    Egress(EgressCommand),
    /// Sites: names that the proxies serve over HTTP and HTTPS.
    #[command(subcommand)]
    Site(SiteCommand),
    /// Proxies: the hosts that serve sites.
    #[command(subcommand)]
    Proxy(ProxyCommand),
    /// Requests between services, through a proxy on each host.
    #[command(subcommand)]
    Mesh(MeshCommand),
    /// Follow the requests that this host's proxy finishes.
    Tap(TapArgs),
    /// Request rates, errors and latency on this host.
    ///
    /// It shows each site, and each pair of client and service in the mesh.
    Top(TopArgs),
    /// Changes that are on trial or were overwritten.
    Changes {
        #[command(subcommand)]
        verb: Option<ChangesCommand>,
    },
    /// Bandwidth and packet rate limits.
    #[command(subcommand)]
    Limit(LimitCommand),
    /// Ports of this host that are forwarded to containers.
    #[command(subcommand)]
    Nat(NatCommand),
    /// Names of hosts and containers.
    #[command(subcommand)]
    Dns(DnsCommand),
    /// Networks that keep groups of containers apart.
    ///
    /// Containers in different networks cannot talk unless the policy allows it.
    #[command(subcommand)]
    Network(NetworkCommand),
    /// The addresses that this host gives to containers.
    #[command(subcommand)]
    Ipam(IpamCommand),
    /// Plugins of container engines.
    #[command(subcommand)]
    Plugin(PluginCommand),
    /// The overlay as the network of a Kubernetes cluster.
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
    /// The links, routes and tables that overlayd has made.
    #[command(subcommand)]
    Plumbing(PlumbingSubcommand),
    /// The active configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Measure the round trip to a host or container.
    Ping {
        /// A peer, container, pod, service or device, or an overlay address.
        target: String,
        /// How many probes.
        #[arg(short, long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
        count: u32,
        /// Inner packet size in bytes.
        #[arg(long, default_value_t = 84, value_parser = clap::value_parser!(u16).range(28..))]
        size: u16,
        /// The time between probes.
        #[arg(long, default_value = "200ms", value_parser = duration)]
        interval: Duration,
    },
    /// List every entry point to the cluster, and who may use it.
    ///
    /// It asks all hosts, and exits with 10 if one does not answer. What is open to anybody comes first.
    Exposure(ExposureArgs),
    /// Explain what happens to a packet or an HTTP request.
    ///
    /// It shows every decision in order, on this host and on the other.
    Trace(TraceArgs),
    /// Capture packets and their verdicts, as pcapng.
    Capture(CaptureArgs),
    /// Wait until this host is ready.
    #[command(subcommand)]
    Wait(WaitCommand),
    /// Find problems in this host's set-up, and fix them.
    Doctor {
        /// Fix what can be fixed automatically.
        #[arg(long, conflicts_with = "undo")]
        fix: bool,
        /// Undo what `--fix` did.
        #[arg(long)]
        undo: bool,
        /// Probe this peer now: its UDP port, the data path, packet sizes and its clock. Takes at most 15 s.
        #[arg(long, value_name = "NAME")]
        peer: Option<String>,
    },
    /// Prove with real packets that this host works (needs root).
    ///
    /// Two scratch containers try names, a service, the fast path, every member at the full MTU, and a refusal by the policy. A real
    /// container of each connected engine then tries names and traffic. All are removed afterwards, also if the command is interrupted.
    /// It exits with 1 if a check fails.
    Selftest {
        /// Be an engine's container, and look up this name.
        #[arg(long, hide = true)]
        find: Option<String>,
        /// Also call this port there.
        #[arg(long, hide = true, requires = "find")]
        call: Option<u16>,
    },
    /// Write an archive for a bug report, without keys or tokens.
    Report {
        /// The file to create.
        #[arg(default_value = "overlay-report.tar.gz")]
        file: PathBuf,
    },
    /// The last 1,000 events since the daemon started, oldest first.
    Events {
        /// Print new events instead, as they happen, until interrupted.
        #[arg(short, long)]
        follow: bool,
        /// Print only the newest COUNT events; with --follow, end after that many.
        #[arg(short, long, value_name = "COUNT")]
        count: Option<u64>,
    },
    /// Switch to the installed daemon without losing a packet.
    ///
    /// This also applies the settings that need a restart. If the new daemon fails, the running one carries on. If its unit
    /// has changed, the service is restarted.
    Upgrade,
    /// The release of this program and of the daemon.
    Version,
    /// Generate and read key files.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Print completions for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages.
    ///
    /// There is one for each command, and overlayd(8) and overlayd.toml(5).
    Man {
        /// The directory to write to; it must exist.
        directory: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PeerCommand {
    /// Every peer.
    List,
    /// One peer in full.
    Show {
        /// Its name.
        name: String,
    },
    /// Add a foreign peer, one that does not run this daemon.
    Add(PeerAddArgs),
    /// Remove a peer that `peer add` added.
    Rm {
        /// Its name.
        name: String,
    },
    /// Change a member's endpoint or encapsulation.
    Set {
        /// The member's name.
        #[arg(required_unless_present = "default")]
        name: Option<String>,
        /// Change the default for all members without an encapsulation of their own.
        #[arg(long)]
        default: bool,
        /// `wireguard`, `gre` or `ipip`, or `config` to go back to the file.
        #[arg(long, short, value_name = "KIND")]
        encapsulation: Option<String>,
        /// `endpoint=ADDRESS[:PORT]` or `endpoint=NAME[:PORT]` says where the member is reached, also
        /// one by certificate; `endpoint=config` reverts that. `encapsulation=KIND` is the same as --encapsulation.
        #[arg(long, value_name = "KEY=VALUE")]
        set: Vec<String>,
        /// The same as --set.
        #[arg(value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct PeerAddArgs {
    /// Its name.
    pub(crate) name: String,
    /// How it is reached.
    #[arg(long, short, default_value = "wireguard")]
    pub(crate) encapsulation: Encapsulation,
    /// ADDRESS:PORT or NAME:PORT, or ADDRESS for gre and ipip. A name is looked up once; one in the configuration file is
    /// looked up again when the peer falls silent.
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) endpoint: Option<String>,
    /// Prefixes behind it.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',', required = true)]
    pub(crate) allowed_ips: Vec<Prefix>,
    /// Its WireGuard public key.
    #[arg(long, value_name = "KEY")]
    pub(crate) public_key: Option<PublicKey>,
    /// A file of mode 0600 that holds the preshared key, readable by the daemon.
    #[arg(long, value_name = "PATH")]
    pub(crate) preshared_key_file: Option<PathBuf>,
    /// Seconds between keepalives.
    #[arg(long, value_name = "SECONDS")]
    pub(crate) persistent_keepalive: Option<u16>,
    /// The GRE key.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) gre_key: Option<u32>,
    /// Send GRE checksums.
    #[arg(long)]
    pub(crate) gre_checksum: bool,
    /// Send GRE sequence numbers.
    #[arg(long)]
    pub(crate) gre_sequence: bool,
}

/// Selects flows; every option given must match.
#[derive(Debug, clap::Args)]
pub(crate) struct FlowFilterArgs {
    /// The source: a container, pod, service, host, device, address or prefix.
    #[arg(long, value_name = "NAME", value_parser = name_or_prefix)]
    pub(crate) from: Option<NameOr<Prefix>>,
    /// The same, as the destination.
    #[arg(long, value_name = "NAME", value_parser = name_or_prefix)]
    pub(crate) to: Option<NameOr<Prefix>>,
    /// `tcp`, `udp`, `sctp`, `icmp`, `icmpv6` or a number.
    #[arg(long, short)]
    pub(crate) protocol: Option<String>,
    /// Destination port.
    #[arg(long)]
    pub(crate) port: Option<u16>,
    /// The peer the flow crosses to.
    #[arg(long)]
    pub(crate) peer: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum FlowCommand {
    /// Tracked flows.
    List {
        #[command(flatten)]
        select: FlowFilterArgs,
        /// At most this many.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=4000))]
        limit: u32,
        #[command(flatten)]
        choice: NodeChoice,
    },
    /// Follow new flows and drops on all hosts, with their names and the rule that decided.
    Watch(Box<FlowWatchArgs>),
    /// Cut flows.
    Kill {
        #[command(flatten)]
        select: FlowFilterArgs,
        /// Cut every flow; needed when nothing else is given.
        #[arg(long)]
        all: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlumbingSubcommand {
    /// Clear the host after overlayd was stopped. Containers have no network until it starts again.
    Remove {
        /// The daemon's configuration file, which names the state directory.
        #[arg(long, value_name = "FILE", default_value = overlay_config::defaults::CONFIG_FILE)]
        config: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Attach a network namespace to the overlay (needs root).
    Add(EndpointAddArgs),
    /// Detach an endpoint from the overlay.
    Rm {
        /// The endpoint, or a container by its name, id or DNS name.
        name: String,
    },
    /// Add or remove a container's labels. This applies at once, also to open connections.
    Label {
        /// The endpoint, or a container by its name, id or DNS name.
        name: String,
        /// Labels to set (KEY=VALUE) and keys to remove (KEY-).
        #[arg(required = true, value_name = "KEY=VALUE|KEY-")]
        labels: Vec<String>,
    },
    /// Every container on this host.
    List {
        /// Show links, namespaces and the endpoint names of engines, even if the lines get too long.
        #[arg(long)]
        wide: bool,
    },
    /// One container in full.
    Show {
        /// The endpoint, or a container by its name, id or DNS name.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct EndpointAddArgs {
    /// The endpoint's name; default: the namespace's.
    pub(crate) name: Option<String>,
    /// The namespace: a name below /run/netns, or a path; default: the endpoint's name.
    #[arg(long, value_name = "NAME|PATH", required_unless_present_any = ["pid", "name"], conflicts_with = "pid")]
    pub(crate) netns: Option<String>,
    /// The namespace of this process.
    #[arg(long)]
    pub(crate) pid: Option<u32>,
    /// The interface's name inside.
    #[arg(long, default_value = "eth0")]
    pub(crate) interface: String,
    /// An address for it, one per family; default: the next free.
    #[arg(long = "address", value_name = "ADDRESS")]
    pub(crate) addresses: Vec<IpAddr>,
    /// Its network; default: `default`.
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: Option<String>,
    /// A label that rules can name. Repeat it for more.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub(crate) labels: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check a file without touching anything; works without a daemon.
    Check {
        /// The file; default: /etc/overlay/overlayd.toml.
        file: Option<PathBuf>,
    },
    /// The active values.
    #[command(visible_alias = "list")]
    Show {
        /// Also where each came from.
        #[arg(long)]
        origin: bool,
    },
    /// What a reload would change.
    Diff,
    /// Reload the file and apply it: all of it, or nothing.
    Reload,
    /// Print an example configuration to start from.
    Example,
}

#[derive(Debug, Subcommand)]
pub(crate) enum WaitCommand {
    /// Wait until the device, sockets and routes are set up, and every member has been tried.
    Ready {
        /// Give up after this time.
        #[arg(long, default_value = "30s", value_parser = duration)]
        timeout: Duration,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum KeyKind {
    /// The Ed25519 identity of a host.
    Identity,
    /// An X25519 key for foreign WireGuard peers.
    Wireguard,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Write a new secret key to a file of mode 0600 and print its public half.
    Generate {
        /// The file; an existing one is never overwritten.
        #[arg(long, value_name = "PATH")]
        out: PathBuf,
        /// What the key is for.
        #[arg(long, value_enum, default_value = "identity")]
        kind: KeyKind,
    },
    /// Print the public half of a secret key file.
    #[command(visible_alias = "show")]
    Public {
        /// The file.
        file: PathBuf,
        /// What the key is for.
        #[arg(long, value_enum, default_value = "identity")]
        kind: KeyKind,
    },
}

/// Parses a time span of up to a year, as in `1h` or `7d`; seconds without a unit.
pub(crate) fn lifetime(text: &str) -> Result<Duration, String> {
    let expected = || "expected a number and a unit, as in 90s, 30m, 1h or 7d, at most 365d".to_owned();
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let number: u64 = number.parse().map_err(|_| expected())?;
    let unit = match unit {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return Err(expected()),
    };
    let seconds = number.checked_mul(unit).filter(|seconds| (1..=31_536_000).contains(seconds));
    seconds.map(Duration::from_secs).ok_or_else(expected)
}

/// Parses `500ms`, `2s`, `1m`, or seconds without a unit.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let expected = || "expected a number and a unit, as in 500ms, 2s or 1m".to_owned();
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let number: u64 = number.parse().map_err(|_| expected())?;
    let ms = match unit {
        "ms" => Some(number),
        "" | "s" => number.checked_mul(1000),
        "m" => number.checked_mul(60_000),
        "h" => number.checked_mul(3_600_000),
        _ => None,
    };
    // A day is longer than anyone waits, and keeps later sums far from overflow.
    ms.filter(|ms| *ms <= 86_400_000).map(Duration::from_millis).ok_or_else(expected)
}

/// Parses a prefix, or an address as a prefix of one.
pub(crate) fn prefix_or_address(text: &str) -> Result<Prefix, String> {
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(Prefix::host(address)),
        Err(_) => text.parse::<Prefix>().map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_tree_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn lifetimes_parse_and_odd_ones_are_refused() {
        assert_eq!(lifetime("90"), Ok(Duration::from_secs(90)));
        assert_eq!(lifetime("1h"), Ok(Duration::from_secs(3600)));
        assert_eq!(lifetime("365d"), Ok(Duration::from_secs(31_536_000)));
        for text in ["", "0", "h", "1 h", "-1h", "366d", "1w", "99999999999999999999d"] {
            assert!(lifetime(text).is_err(), "{text} was accepted");
        }
    }

    #[test]
    fn durations_parse_and_odd_ones_are_refused() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("2s"), Ok(Duration::from_secs(2)));
        assert_eq!(duration("3"), Ok(Duration::from_secs(3)));
        for text in ["", "s", "2 s", "-1s", "1d", "99999999999999999999s", "25h"] {
            assert!(duration(text).is_err(), "{text} was accepted");
        }
    }
}
