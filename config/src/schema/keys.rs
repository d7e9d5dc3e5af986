//! The table of keys. Each row declares a field of a checked type and the key that sets it.
//!
//! The entries of a row, in this order:
//!
//! - `name`: the key's name, only where it differs from the field's.
//! - `format`: how the value is read and shown; see `format.rs`.
//! - `default`: the value of a key that is not written, with the reason for it in a comment.
//! - `default_text`, optional: what the manual says instead of that value.
//! - `range`, optional: unit and range, for the manual.
//! - `applies`: `Live` if the daemon applies a new value at a reload, else `Restart`.
//! - `manual`: the key's description in `docs/reference/configuration.md`.
//!
//! Fields after `and` are not keys of the section, and start out empty.

use std::collections::BTreeMap;
use std::convert::identity;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use overlay_wire::gossip::names::is_label;
use overlay_wire::policy::{DefaultPolicy, FilterRule, PolicySet};
use overlay_wire::service::{Registration, ServiceDefinition, is_service_name};
use overlay_wire::{Cipher, Encapsulation, Mtu, Prefix};

use super::choices::{ContainerAccess, LogLevel};
use super::format::{
    AbsolutePath, AutoOr, Boolean, EmptyOr, Integer, InterfacePattern, LinkLocal, List, ListenAddress, Mark, Optional,
    OwnAddresses, PREFIXES, Parsed, PrefixPerFamily, Text, ValueFormat,
};
use super::section::{ConfigSection, KeyReader, section};
use super::{ApplyMode, ConfigKey};
use crate::proxy::HttpProxy;
use crate::reader::{expect, is_name};

const REQUIRED: &str = "required, unless set by `init` or `join`";
const NAME: Text = Text(expect::NAME, is_name);
const SERVICE_NAME: Text = Text(expect::NAME, is_service_name);
/// Clients on this host may ask for anything, so no other host may reach the address.
const LOOPBACK: ListenAddress =
    ListenAddress("a loopback address and port, as in \"127.0.0.1:8500\", or \"off\"", |address| {
        address.ip().is_loopback()
    });

section! {
    /// This host.
    pub struct NodeConfig in "node" {
        /// The host's name: 1 to 63 lower-case letters, digits and hyphens.
        name: String {
            format: NAME,
            default: String::new(),
            default_text: REQUIRED,
            applies: Restart,
            manual: "The host's name. Rules refer to it as `host:NAME`.",
        }
        /// File that holds the Ed25519 identity key.
        identity_file: PathBuf {
            format: AbsolutePath,
            default: PathBuf::new(), // beside the other state that outlives a restart; filled in when the file is read
            default_text: "`<state_dir>/identity.key`",
            applies: Restart,
            manual: "The file with the host's Ed25519 identity, from `overlayctl key generate`.",
        }
        /// The host's own container prefixes, inside the pool. The first address of the first prefix of each family is
        /// the host address.
        prefixes: Vec<Prefix> {
            format: PREFIXES,
            default: Vec::new(),
            default_text: REQUIRED,
            applies: Restart,
            manual: "This host's container prefixes: inside the pool, /29 (/125) or larger, and not overlapping. Each \
                reserves its first four addresses. The first address of each family's first prefix is the host's own, \
                and the containers' gateway.",
        }
        /// Further prefixes behind this host that it announces.
        announce: Vec<Prefix> {
            format: PREFIXES,
            default: Vec::new(), // nothing is announced unasked
            applies: Live,
            manual: "Networks behind this host; at most 46, including those from `overlayctl route add`. Each needs a \
                [grant](../guide/other-networks.md#connect-an-office-lan), or an `allow` entry on the other members.",
        }
        /// Underlay addresses advertised to other members. If empty, they are taken from the routes to them.
        /// [`Config::own_endpoints`](crate::Config::own_endpoints) has the entries that are DNS names too.
        endpoints: Vec<SocketAddr> {
            format: OwnAddresses,
            default: Vec::new(), // found from the routes to the members
            default_text: "`[]`: automatic",
            applies: Live,
            manual: "Where other hosts reach this one, as `ADDRESS:PORT` or `NAME:PORT`; at most 8, the preferred one \
                first. Set it behind a port forwarding. Otherwise the daemon [finds them](#endpoints).",
        }
    }
    and {
        /// Whether the host is a node of a Kubernetes cluster. Only a membership says so.
        is_kubernetes_node: bool,
    }
}

section! {
    /// The overlay network.
    pub struct OverlayConfig in "overlay" {
        /// The cluster's name; hosts of different clusters never talk.
        cluster: String {
            format: NAME,
            default: "default".to_owned(), // one cluster needs no name
            applies: Restart,
            manual: "The cluster's name; the same on all hosts. Different clusters ignore each other.",
        }
        /// Prefixes that all host prefixes are part of.
        pool: Vec<Prefix> {
            format: PREFIXES,
            default: Vec::new(),
            default_text: REQUIRED,
            applies: Restart,
            manual: "The ranges that contain all hosts' prefixes; the same on all hosts. They must not overlap a \
                host's networks or cover every address.",
        }
        /// The name of the TUN device.
        interface: String {
            format: Text("an interface name: 1 to 15 characters without `/` and spaces", is_interface),
            default: "overlay0".to_owned(), // says what it is, and no other program uses it
            applies: Restart,
            manual: "The TUN device's name, up to 15 characters.",
        }
        /// The UDP port for WireGuard and gossip.
        listen_port: u16 {
            format: Integer(1..=65_535),
            default: 51_821, // one above WireGuard's usual port, so that both run side by side
            applies: Restart,
            manual: "The UDP port for WireGuard and gossip.",
        }
        /// MTU of the TUN and of containers; `None`: underlay MTU − 80.
        mtu: Option<Mtu> {
            format: AutoOr("an integer from 576 to 65535, or \"auto\"", |bytes| Mtu::new(bytes).ok()),
            default: None, // the underlay MTU less 80, the cost of WireGuard over IPv6
            range: "bytes, 576–65,535",
            applies: Restart,
            manual: "The MTU of the TUN and containers. `\"auto\"` is the smallest underlay MTU towards a member, up \
                to 9,000, minus 80. With an IPv6 prefix, it is at least 1,280.",
        }
        /// The encapsulation asked for where a peer names none.
        encapsulation: Encapsulation {
            format: Parsed(expect::ENCAPSULATION),
            default: Encapsulation::Wireguard, // encrypted unless the user says otherwise
            applies: Live,
            manual: "The default to request: `\"wireguard\"`, `\"gre\"` or `\"ipip\"`. The last two need \
                `trusted_underlay`, and both ends must ask for one of them.",
        }
        /// The cipher asked for between members.
        cipher: Cipher {
            format: Parsed("\"chacha20-poly1305\" or \"aes-256-gcm\""),
            default: Cipher::ChaCha20Poly1305, // WireGuard has proofs and outside reviews
            applies: Live,
            manual: "`\"aes-256-gcm\"` is [faster, and less proven](../guide/encryption.md). A pair of members uses it if both \
                ask for it.",
        }
        /// Underlay prefixes inside which unencrypted encapsulations are acceptable.
        trusted_underlay: Vec<Prefix> {
            format: PREFIXES,
            default: Vec::new(), // no network is trusted unasked
            applies: Restart,
            manual: "Underlay ranges that may carry unencrypted packets. Both ends must be inside them. Without it, no \
                GRE or IPIP socket is opened.",
        }
        /// Whether members with expired certificates lose their traffic.
        cut_off_expired: bool {
            format: Boolean,
            default: false, // a wrong clock or an absent issuer would take the network down
            applies: Live,
            manual: "[Cut off](membership.md#certificates) members whose certificates have expired by this host's clock.",
        }
        /// Whether to use super-packets (virtio-net headers, segmentation offloads) on the TUN.
        offload: bool {
            format: Boolean,
            default: true, // super-packets are several times faster; the daemon falls back by itself
            applies: Restart,
            manual: "Use super-packets on the TUN, if the kernel can. Without them, GRE and IPIP pass through the \
                host's output chains.",
        }
        /// Whether WireGuard datagrams may be handed to the kernel in runs, where probes do not find that they are
        /// lost.
        udp_segmentation: bool {
            format: Boolean,
            default: true, // runs of datagrams are faster, and probes find where they are lost
            applies: Live,
            manual: "Send WireGuard datagrams in batches. Turn it off if a path to a foreign peer loses them; for \
                members, that is automatic.",
        }
        /// Whether the kernel carries flows that the daemon has allowed.
        fast_path: bool {
            format: Boolean,
            default: true, // such flows are two to three times faster; the daemon falls back by itself
            applies: Restart,
            manual: "Let [the kernel carry](../internals/fast-path.md) allowed TCP and UDP flows within this host and \
                over IPIP or GRE. They continue for up to 10 s while the daemon is down.",
        }
        /// How many packets of a flow the daemon carries itself first.
        fast_path_after_packets: u32 {
            format: Integer(0..=1_000_000),
            default: 16, // most short connections are over by then, and would gain less than the handover costs
            range: "0–1,000,000",
            applies: Restart,
            manual: "Packets before a flow moves to the kernel, once both ends have sent something.",
        }
        /// Threads that carry packets, 1 to 32; `None`: by the number of cores.
        workers: Option<u16> {
            format: AutoOr("an integer from 1 to 32, or \"auto\"", |count| (1..=32).contains(&count).then_some(count)),
            default: None, // by the number of cores
            range: "1–32",
            applies: Restart,
            manual: "Packet threads. `\"auto\"` is one per core up to four, and more on a large host; without `offload`, there is one. They \
                share the WireGuard flows with each member, and the first receives all unencrypted traffic.",
        }
        /// How long a worker looks for the next packet before it sleeps, in microseconds.
        poll_us: u32 {
            format: Integer(0..=1000),
            default: 150, // longer than a round trip within a rack
            range: "microseconds, 0–1,000",
            applies: Live,
            manual: "While packets follow each other this closely, a worker waits for the next without sleeping. That \
                shortens round trips, and uses an otherwise idle core. 0 turns it off.",
        }
        /// File that holds the X25519 key for foreign WireGuard peers; `None`: a fresh key at every start.
        private_key_file: Option<PathBuf> {
            format: Optional(AbsolutePath),
            default: None,
            applies: Restart,
            manual: "A file with a permanent WireGuard key for foreign peers, from `overlayctl key generate --kind \
                wireguard` or `wg genkey`. Without it, the key changes at every start.",
        }
    }
}

section! {
    /// The indirect paths to members that have no direct one.
    pub struct RelayConfig in "relay" {
        /// Whether this host's traffic may pass through other members.
        uses: bool {
            name: "use",
            format: Boolean,
            default: true, // every host reaches every other without a server to run
            applies: Live,
            manual: "Reach members through other members where there is no direct path, and accept what comes that way.",
        }
        /// Whether this host relays for others.
        serve: bool {
            format: Boolean,
            default: true, // for the same reason
            applies: Live,
            manual: "Relay for other members, and pass on requests to join.",
        }
        /// The most that it relays, in Mbit/s; 0 for no limit.
        rate: u32 {
            format: Integer(0..=1_000_000),
            default: 100, // enough for most work, and bounded where traffic is billed
            range: "Mbit/s, 0–1,000,000",
            applies: Live,
            manual: "The most that this host relays, shared evenly among the senders; 0 for no limit.",
        }
        /// The `KEY=VALUE` that a relay's certificate must have; empty for none.
        label: String {
            format: EmptyOr(Text("a label, as in \"role=relay\"", is_key_and_value)),
            default: String::new(),
            applies: Live,
            manual: "Only members whose certificate has this `KEY=VALUE` relay for this host, and this host relays \
                only if it has it too.",
        }
        /// Where streams are accepted; `None`: nowhere.
        listen: Option<SocketAddr> {
            format: ListenAddress("an address and port, as in \"[::]:443\", or \"off\"", |_| true),
            default: None, // port 443 is often taken, and needs a capability
            applies: Restart,
            manual: "The TCP `ADDRESS:PORT` at which hosts without UDP connect, such as `\"[::]:443\"`.",
        }
        /// The port that callers use; `None`: that of `listen`.
        public_port: Option<u16> {
            format: Optional(Integer(1..=65_535)),
            default: None,
            applies: Live,
            manual: "The port that those hosts call, if a router or web server passes it on to another in `listen`.",
        }
        /// Listeners to call before any member has been heard.
        connect: Vec<SocketAddr> {
            format: List("an address and port, as in \"192.0.2.1:443\"", identity::<SocketAddr>),
            default: Vec::new(), // `join` remembers its listener, and gossip names the others
            applies: Live,
            manual: "Listeners to call while a member has no direct path. Only a host without UDP whose members are \
                listed in this file needs them.",
        }
        /// The HTTP proxy for those calls.
        proxy: Option<HttpProxy> {
            format: Optional(Parsed("a proxy, as in \"http://proxy.example.com:3128\"")),
            default: None,
            applies: Live,
            manual: "The HTTP proxy for those calls: `http://[USER:PASSWORD@]HOST:PORT`. Otherwise the one that `join` \
                used, or else the daemon's `HTTPS_PROXY`.",
        }
    }
}

section! {
    /// Numbers and names used in the host's kernel; configurable so that they never collide with another program's.
    pub struct HostPlumbingConfig in "plumbing" {
        /// Route table of local containers.
        table_local: u32 {
            name: "tables.local",
            format: Integer(1..=4_294_967_295),
            default: 1001, // outside the tables of the kernel and of common tools
            range: "1–4,294,967,295, not 253–255",
            applies: Restart,
            manual: "The route table for this host's containers.",
        }
        /// Route table of the overlay prefixes.
        table_overlay: u32 {
            name: "tables.overlay",
            format: Integer(1..=4_294_967_295),
            default: 1002, // next to plumbing.tables.local
            range: "the same; three different ones",
            applies: Restart,
            manual: "The route table for overlay prefixes.",
        }
        /// Route table for what containers send.
        table_egress: u32 {
            name: "tables.egress",
            format: Integer(1..=4_294_967_295),
            default: 1003, // next to plumbing.tables.local
            range: "the same",
            applies: Restart,
            manual: "The route table for packets from containers.",
        }
        /// Priority of the first of our rules; up to 20 behind it are used.
        rule_priority: u32 {
            format: Integer(1..=32_000),
            default: 100, // before the main table (32766), room for the user in front
            range: "1–32,000",
            applies: Restart,
            manual: "The first routing rule's priority. The next 20 are reserved too.",
        }
        /// Route protocol number that marks our routes.
        route_protocol: u8 {
            format: Integer(5..=255),
            default: 99, // not assigned in rt_protos
            range: "5–255",
            applies: Restart,
            manual: "Identifies the daemon's routes and rules.",
        }
        /// Packet mark bit set on what containers send.
        mark_container: u32 {
            format: Mark,
            default: 0x100, // with 0x4b in the top byte, a mark that no other program uses
            range: "one bit",
            applies: Restart,
            manual: "Marks packets from containers, together with the top byte `0x4b`.",
        }
        /// Packet mark bit of our own underlay sockets.
        mark_socket: u32 {
            format: Mark,
            default: 0x200, // next to plumbing.mark_container
            range: "another bit",
            applies: Restart,
            manual: "Marks packets from the daemon's sockets.",
        }
        /// Device group of container links.
        group: u32 {
            format: Integer(1..=4_294_967_295),
            default: 42, // a device group number of our own
            range: "1–4,294,967,295",
            applies: Restart,
            manual: "The interface group of container links.",
        }
        /// Name of our nft table.
        nft_table: String {
            format: Text("a name of letters, digits and `_`, at most 31", is_nft_name),
            default: "overlay".to_owned(), // says what it is
            range: "letters, digits, `_`; at most 31",
            applies: Restart,
            manual: "Names the `inet` and `arp` tables, and prefixes the others.",
        }
        /// Whether containers reach the outside through the host's address.
        masquerade: bool {
            format: Boolean,
            default: true, // containers reach the outside
            applies: Restart,
            manual: "Give containers the host's address towards the outside and networks that this host announces.",
        }
        /// Whether that includes what other hosts send into a network that this host announces.
        masquerade_remote: bool {
            format: Boolean,
            default: true, // announced networks need no route back
            applies: Restart,
            manual: "Also masquerade other hosts' traffic into networks that this host announces.",
        }
        /// Destinations that see the addresses of containers.
        masquerade_except: Vec<Prefix> {
            format: PREFIXES,
            default: Vec::new(), // no outside network is known to have a route back
            applies: Restart,
            manual: "Destinations that see a container's own address. They need a route to each host's prefix through \
                that host, and can only reply.",
        }
        /// Outside sources that may send to the overlay's addresses.
        trusted_sources: Vec<Prefix> {
            format: PREFIXES,
            default: Vec::new(), // the overlay is closed to the underlay
            applies: Restart,
            manual: "Outside ranges that may [route into the overlay](../guide/kubernetes.md#route-into-the-cluster) \
                through this host. The policy still applies.",
        }
        /// Interfaces whose packets may go to the overlay's addresses.
        trusted_interfaces: Vec<String> {
            format: List("an interface name, which may end in `*`", |name: InterfacePattern| name.0),
            default: Vec::new(), // as for the sources
            applies: Restart,
            manual: "Likewise for everything that arrives on these interfaces, such as a VPN's. A name may end in `*`.",
        }
        /// Link-local addresses beyond this host that its containers may call.
        link_local: Vec<IpAddr> {
            format: List("an address in 169.254.0.0/16, or that of a cloud's metadata service", |address: LinkLocal| address.0),
            default: Vec::new(), // a metadata service hands out the host's credentials
            applies: Restart,
            manual: "Link-local addresses beyond this host, and those of clouds' metadata services, that containers may call. \
                A metadata service gives them the host's credentials.",
        }
        /// Whether a Kubernetes node opens iptables' forward chain for the overlay.
        open_forward_chain: bool {
            format: Boolean,
            default: true, // Docker leaves that chain closed, and nobody logs in to a node to open it
            applies: Restart,
            manual: "On a Kubernetes node, accept the overlay's packets in iptables' `FORWARD` chain if that drops them.",
        }
    }
}

section! {
    impl PolicySet in "policy" {
        default: DefaultPolicy {
            format: Parsed(expect::DEFAULT_POLICY),
            default: DefaultPolicy::Members, // containers of members talk, everything else is rejected
            applies: Live,
            manual: "What happens if no rule matches: `\"open\"`, `\"members\"` or `\"deny\"`.",
        }
        rules: Vec<FilterRule> {
            format: List(expect::RULE, identity::<FilterRule>),
            default: Vec::new(), // the default action decides
            applies: Live,
            manual: "The rules. The first match decides.",
        }
    }
}

section! {
    /// Bounds of tables.
    pub struct LimitsConfig in "limits" {
        /// Flows tracked at most.
        conntrack_entries: u32 {
            format: Integer(1024..=16_777_216),
            default: 262_144, // about 64 MiB when full
            range: "flows, 1,024–16,777,216",
            applies: Restart,
            manual: "The size of the flow table. Each flow takes 256 bytes, which are used only as flows arrive.",
        }
        /// Seconds of packets kept for `overlayctl capture --since`; 0: none.
        capture_back_seconds: u32 {
            format: Integer(0..=300),
            default: 0, // keeping packets costs a copy of each
            range: "seconds, 0–300",
            applies: Restart,
            manual: "History for `overlayctl capture --since`: 256 bytes of each packet, up to 16 MiB.",
        }
    }
}

section! {
    /// Where files are; all absolute.
    pub struct PathsConfig in "paths" {
        /// State that outlives a restart.
        state_dir: PathBuf {
            format: AbsolutePath,
            default: "/var/lib/overlay".into(), // Filesystem Hierarchy Standard, 5.8
            applies: Restart,
            manual: "Holds the [state files](state-files.md). Only the daemon's user may write there.",
        }
        /// State that does not outlive a boot.
        runtime_dir: PathBuf {
            format: AbsolutePath,
            default: "/run/overlay".into(), // Filesystem Hierarchy Standard, 3.15
            applies: Restart,
            manual: "Holds the lock, the socket and the newest service connections. It need not survive a reboot.",
        }
        /// The control socket.
        socket: PathBuf {
            format: AbsolutePath,
            default: PathBuf::new(), // inside paths.runtime_dir; filled in when the file is read
            default_text: "`<runtime_dir>/overlayd.sock`",
            applies: Restart,
            manual: "The control socket. Give `overlayctl` a changed path with `--socket` or `OVERLAY_SOCKET`.",
        }
    }
}

section! {
    /// Logging.
    pub struct LogConfig in "log" {
        /// The least severe level that is written.
        level: LogLevel {
            format: Parsed("\"error\", \"warn\", \"info\", \"debug\" or \"trace\""),
            default: LogLevel::Info, // one line per change of state
            applies: Live,
            manual: "`\"error\"`, `\"warn\"`, `\"info\"`, `\"debug\"` or `\"trace\"`.",
        }
    }
}

section! {
    /// The page of metrics for a collector.
    pub struct MetricsConfig in "metrics" {
        /// Where it is served; `None`: nowhere.
        listen: Option<SocketAddr> {
            format: ListenAddress("an address and port, as in \"127.0.0.1:9821\", or \"off\"", |_| true),
            // for a collector on this host; nothing is open to others
            default: Some((Ipv4Addr::LOCALHOST, 9821).into()),
            applies: Restart,
            manual: "The `ADDRESS:PORT` that serves [metrics](metrics.md), or `\"off\"`.",
        }
    }
}

section! {
    /// The server of names.
    pub struct DnsConfig in "dns" {
        /// Whether it runs.
        enabled: bool {
            format: Boolean,
            default: true, // containers find each other by name; nothing else uses it unasked
            applies: Restart,
            manual: "Answer DNS queries on this host.",
        }
        /// The domain of hosts and containers, in lower case.
        domain: String {
            format: Text("a domain of lower-case labels, as in \"overlay.internal\"", is_domain),
            default: "overlay.internal".to_owned(), // `internal` is reserved for private use
            applies: Restart,
            manual: "The domain for hosts and containers; the same on all hosts.",
        }
        /// Servers that are asked about everything else; `None`: those of the host's `/etc/resolv.conf`.
        forward: Option<Vec<IpAddr>> {
            format: Optional(List("an address of a server, as in \"192.0.2.53\"", identity::<IpAddr>)),
            default: None,
            default_text: "absent",
            applies: Restart,
            manual: "Up to three servers for other names, by default those in `/etc/resolv.conf`. `[]` turns \
                forwarding off.",
        }
    }
}

section! {
    /// Services: where they are found, and those that the file names.
    pub struct ServicesConfig in "services" {
        /// Virtual addresses come from these, at most one of each family; none: services have no addresses of their
        /// own.
        cidr: Vec<Prefix> {
            format: PrefixPerFamily,
            // private, and not what containers usually have
            default: ["10.96.0.0/16", "fd96:6f76:6c00::/112"].iter().filter_map(|text| text.parse().ok()).collect(),
            applies: Live,
            manual: "Service addresses: at most one prefix per family, the same on all hosts, or `[]` for none. It \
                must not overlap the pool or Kubernetes' Service range, often 10.96.0.0/12.",
        }
        /// The datacenter reported to Consul's clients.
        datacenter: String {
            format: SERVICE_NAME,
            default: "overlay".to_owned(), // clients of Consul ask for one
            applies: Live,
            manual: "The datacenter name that Consul clients see.",
        }
        /// Where HTTP is served; `None`: nowhere.
        http: Option<SocketAddr> {
            format: LOOPBACK,
            // where clients of Consul look; only this host is answered
            default: Some((Ipv4Addr::LOCALHOST, 8500).into()),
            applies: Restart,
            manual: "The loopback address of the [HTTP API](http-api.md), or `\"off\"`.",
        }
        /// Whether administrators may make every change over loopback, and not only register services.
        changes_over_loopback: bool {
            format: Boolean,
            default: false, // a container on the host's network cannot be told from the host's root
            applies: Restart,
            manual: "Let root and `overlay-admin` change the policy, service definitions and maintenance at `http`. A \
                container on the host's network that runs as root can then do so too.",
        }
        /// The rights of containers on the HTTP interface.
        containers: ContainerAccess {
            format: Parsed("\"off\", \"read\" or \"register\""),
            // they can find services; an instance that they registered would get that service's clients
            default: ContainerAccess::Read,
            applies: Restart,
            manual: "What local containers may do through the HTTP API: `\"off\"`, `\"read\"`, or `\"register\"` \
                themselves.",
        }
        /// Where names below `.consul` are answered; `None`: nowhere.
        consul_dns: Option<SocketAddr> {
            format: LOOPBACK,
            default: Some((Ipv4Addr::LOCALHOST, 8600).into()), // where Consul answers DNS queries
            applies: Restart,
            manual: "The loopback address that answers `.consul` names, or `\"off\"`.",
        }
        /// The file that gets a line for each connection through a service's address that ended; `None`: none.
        flow_log: Option<PathBuf> {
            format: Optional(AbsolutePath),
            default: None,
            applies: Live,
            manual: "A file with one JSON line per finished connection. The systemd unit allows only \
                `/var/log/overlay`.",
        }
        /// The zone this host is in; empty: none.
        zone: String {
            format: EmptyOr(SERVICE_NAME),
            default: String::new(),
            applies: Live,
            manual: "This host's zone, for services that prefer nearby instances.",
        }
        /// The region of that zone; empty: none.
        region: String {
            format: EmptyOr(SERVICE_NAME),
            default: String::new(),
            applies: Live,
            manual: "This host's region.",
        }
    }
    and {
        /// Service definitions, by name.
        definitions: BTreeMap<String, ServiceDefinition>,
        /// Instances on this host.
        instances: Vec<Registration>,
    }
}

pub(super) fn by_section() -> Vec<Vec<ConfigKey>> {
    vec![
        NodeConfig::keys(),
        OverlayConfig::keys(),
        RelayConfig::keys(),
        HostPlumbingConfig::keys(),
        PolicySet::keys(),
        LimitsConfig::keys(),
        PathsConfig::keys(),
        LogConfig::keys(),
        MetricsConfig::keys(),
        DnsConfig::keys(),
        ServicesConfig::keys(),
    ]
}

impl Default for ServicesConfig {
    fn default() -> Self {
        Self::defaults()
    }
}

fn is_interface(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && name != "."
        && name != ".."
        && name.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':' | b'%'))
}

fn is_key_and_value(text: &str) -> bool {
    text.split_once('=').is_some_and(|(key, _)| !key.is_empty())
}

fn is_nft_name(name: &str) -> bool {
    name.len() <= 31
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn is_domain(text: &str) -> bool {
    text.len() <= 64 && text.split('.').all(is_label)
}
