//! The state that the checks judge, and the gatherer that looks it up without changing anything.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use overlay_control::api::Problem;
use overlay_formats::ruleset;
use overlay_forwarder::netlink;
use overlay_forwarder::underlay::route::interface_to;
use overlay_plumbing::endpoint::is_link_name;
use overlay_plumbing::interfaces::HostInterface;
use overlay_plumbing::lease::write_durably;
use overlay_plumbing::sysctl::Sysctl;
use overlay_plumbing::{PlumbingConfig, firewall};
use overlay_wire::HostId;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use serde::{Deserialize, Serialize};

use super::networkd::NetworkdState;
use super::peer_findings::{PathSizes, PeerFindings};
use crate::process::clock::unix_now;

/// Inputs that only the running daemon knows.
#[derive(Debug, Clone, Default)]
pub(crate) struct DaemonInputs {
    /// Underlay addresses of peers.
    pub endpoints: Vec<IpAddr>,
    /// Whether a peer uses IPIP or GRE.
    pub plain_in_use: bool,
    /// Bytes that the largest encapsulation in use adds to a packet.
    pub overhead: u32,
    /// The results of reachability probes.
    pub reach: Vec<ReachResult>,
    /// How far peers' clocks are ahead of ours, in seconds, by name.
    pub clock_offsets: Vec<(String, i64)>,
    /// Packet sizes on the paths to members, by name. Used without `--peer`.
    pub paths: Vec<(String, PathSizes)>,
    /// The results for the peer that `--peer` names.
    pub asked: Option<PeerFindings>,
    /// The location of another machine with this host's identity, if one was seen.
    pub duplicate_identity: Option<String>,
    /// This host's identity.
    pub identity: Option<HostId>,
    /// The identity's key file, if membership comes from the configuration. Other members get a new key by rejoining.
    pub identity_file: Option<PathBuf>,
}

/// The outcome of asking a peer to send one kind of packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReachResult {
    /// The peer.
    pub peer: String,
    /// The kind of packet, as in `UDP port 51821` or `protocol 47`.
    pub what: String,
    /// The transport of that packet.
    pub transport: UnderlayTransport,
    /// Whether it arrived.
    pub arrived: bool,
}

/// The transport of a packet on the underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnderlayTransport {
    /// The daemon's UDP port.
    Udp,
    /// The IP protocol of GRE or IPIP.
    Plain,
}

impl ReachResult {
    /// Whether it is about the UDP port, which every encapsulation needs.
    pub(super) fn is_udp(&self) -> bool {
        self.transport == UnderlayTransport::Udp
    }
}

/// The machine that first used a state directory with its current identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineRecord {
    /// The content of `/etc/machine-id`.
    pub id: String,
    /// Hardware addresses of physical interfaces.
    pub hardware: BTreeSet<Vec<u8>>,
    /// The identity, if it was known. A record without one adopts the current identity when it is loaded.
    pub identity: Option<HostId>,
}

impl MachineRecord {
    /// The file that it is saved in.
    #[must_use]
    pub(crate) fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("machine.json")
    }
}

/// The kernel's table of neighbours for one family, which all network namespaces share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NeighbourTable {
    /// `ipv4` or `ipv6`.
    pub family: &'static str,
    /// Its entries.
    pub entries: u32,
    /// `gc_thresh3`, at which it is full.
    pub limit: u32,
}

impl NeighbourTable {
    /// Only the first network namespace shows these numbers.
    fn read(family: &'static str, statistics: &str) -> Option<Self> {
        let limit =
            fs::read_to_string(format!("/proc/sys/net/{family}/neigh/default/gc_thresh3")).ok()?.trim().parse().ok()?;
        let lines = fs::read_to_string(format!("/proc/net/stat/{statistics}")).ok()?;
        let entries = u32::from_str_radix(lines.lines().nth(1)?.split_whitespace().next()?, 16).ok()?;
        Some(Self { family, entries, limit })
    }
}

/// Everything the checks look at.
#[derive(Debug, Clone, Default)]
pub(crate) struct CheckContext {
    /// `net.ipv4.ip_forward`.
    pub ip_forward: Option<String>,
    /// `net.ipv6.conf.all.forwarding`; absent without IPv6.
    pub ipv6_forwarding: Option<String>,
    /// Whether reverse path filtering on the TUN is strict.
    pub rp_filter_strict: bool,
    /// `rp_filter` of the TUN now.
    pub rp_filter: Option<String>,
    /// The neighbour tables that can be read.
    pub neighbour_tables: Vec<NeighbourTable>,
    /// The nft ruleset, or why it cannot be read.
    pub ruleset: Option<Result<String, String>>,
    /// Firewalls of this host that do not open the UDP port.
    pub closed_input: Vec<Problem>,
    /// Routing rules of others that take the overlay's packets, or why they cannot be read.
    pub rule_conflicts: Option<Result<Vec<Problem>, String>>,
    /// systemd-networkd, where the host uses it.
    pub networkd: Option<NetworkdState>,
    /// Interfaces.
    pub interfaces: Vec<HostInterface>,
    /// Names of the interfaces that lead to peers.
    pub underlay: BTreeSet<String>,
    /// The clock.
    pub now_unix: u64,
    /// Whether the system says that its clock is synchronised.
    pub clock_synchronised: Option<bool>,
    /// This machine.
    pub machine: MachineRecord,
    /// The machine that first used the state directory with this identity.
    pub first_machine: Option<MachineRecord>,
    /// Inputs that only the running daemon knows.
    pub inputs: DaemonInputs,
}

/// Completes `context` by inspecting the host, blocking on external programs. The first run saves the machine in the state directory.
#[must_use]
pub(crate) fn gather(config: &PlumbingConfig, mut context: CheckContext) -> CheckContext {
    if let Ok(sysctl) = Sysctl::open(&config.state_dir) {
        context.ip_forward = sysctl.get("net/ipv4/ip_forward");
        context.ipv6_forwarding = sysctl.get("net/ipv6/conf/all/forwarding");
        context.rp_filter_strict = sysctl.rp_filter_is_strict(&config.interface);
        context.rp_filter = sysctl.get(&format!("net/ipv4/conf/{}/rp_filter", config.interface));
    }
    let tables = [NeighbourTable::read("ipv4", "arp_cache"), NeighbourTable::read("ipv6", "ndisc_cache")];
    context.neighbour_tables = tables.into_iter().flatten().collect();
    context.ruleset = Some(firewall::ruleset().map_err(|error| error.to_string()));
    if let Some(Ok(text)) = &context.ruleset {
        context.closed_input =
            firewall::input::port_problems(&ruleset::tables(text), &config.nft_table, config.listen_port);
    }
    let names = context.interfaces.iter().map(|interface| interface.name.as_str());
    context.networkd =
        NetworkdState::read(Path::new("/"), names.filter(|name| *name == config.interface || is_link_name(name)));
    context.underlay = outgoing_interfaces(&context.inputs.endpoints, config.mark_socket);
    context.now_unix = unix_now();
    context.clock_synchronised = clock_synchronised();
    context.machine = MachineRecord {
        id: fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().to_owned(),
        hardware: context.interfaces.iter().filter_map(|interface| interface.hardware.clone()).collect(),
        identity: context.inputs.identity,
    };
    context.first_machine = first_machine(&config.state_dir, &context.machine);
    context
}

/// The names of the interfaces by which packets to these addresses leave.
#[must_use]
pub(crate) fn outgoing_interfaces(addresses: &[IpAddr], mark: u32) -> BTreeSet<String> {
    let found: BTreeSet<u32> = addresses.iter().filter_map(|address| interface_to(*address, None, mark).ok()).collect();
    found.into_iter().filter_map(interface_name).collect()
}

fn interface_name(index: u32) -> Option<String> {
    let mut request = LinkMessage::default();
    request.header.index = index;
    let answer = netlink::ask(RouteNetlinkMessage::GetLink(request), 0).ok()?;
    let Some(RouteNetlinkMessage::NewLink(link)) = answer else { return None };
    link.attributes.into_iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name),
        _ => None,
    })
}

/// The route to an address in `ip route` syntax, for a command that changes its MTU.
#[must_use]
pub(crate) fn describe_route(addr: IpAddr, mark: u32) -> Option<String> {
    let text = output_of("ip", &["-o", "route", "get", &addr.to_string(), "mark", &mark.to_string()])?;
    let fields: Vec<&str> = text.split_whitespace().collect();
    let behind = |key: &str| fields.windows(2).find(|pair| pair[0] == key).map(|pair| pair[1]);
    let device = behind("dev")?;
    // A gateway need not lie in a prefix of the device, as with a default route set `onlink`.
    Some(match behind("via") {
        Some(gateway) => format!("{addr} via {gateway} dev {device} onlink"),
        None => format!("{addr} dev {device}"),
    })
}

fn clock_synchronised() -> Option<bool> {
    match output_of("timedatectl", &["show", "--property=NTPSynchronized", "--value"])?.trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).env("PATH", super::remedy::PATH).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The saved machine. Saves `now` instead if there is none, or if the identity has changed.
pub(super) fn first_machine(state_dir: &Path, now: &MachineRecord) -> Option<MachineRecord> {
    let path = MachineRecord::path(state_dir);
    let known: Option<MachineRecord> = match fs::read(&path) {
        Ok(bytes) => Some(serde_json::from_slice(&bytes).ok()?),
        Err(_) => None,
    };
    let first = match known.clone() {
        Some(known) if known.identity.is_none_or(|identity| Some(identity) == now.identity) => {
            MachineRecord { identity: now.identity, ..known }
        }
        _ => now.clone(),
    };
    if known.as_ref() != Some(&first) {
        // Where it cannot be written there is nothing to compare with.
        write_durably(&path, &serde_json::to_vec(&first).ok()?).ok()?;
    }
    Some(first)
}
