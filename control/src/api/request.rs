//! The table of requests and their answers.

use std::net::IpAddr;

use overlay_config::{Change, ForeignPeer, Setting};
use overlay_wire::policy::PolicySet;
use overlay_wire::{Encapsulation, Prefix};
use serde::{Deserialize, Serialize};

use super::address::{AddressBook, AddressHold, HeldAddress};
use super::capture::{CaptureRequest, Captured};
use super::dns::{DnsRequest, DnsStatus};
use super::edge::{EdgeReport, EdgeRequest};
use super::endpoint::{EndpointInfo, EndpointLease, EndpointRequest, LabelChange};
use super::engine::EngineReport;
use super::kubernetes::{KubernetesRequest, KubernetesStatus};
use super::limit::{LimitInfo, LimitRequest};
use super::membership::{MembershipRequest, MembershipResponse};
use super::nat::{NatRequest, PublishedPort};
use super::network::{
    DoctorMode, Event, Finding, Flow, FlowSelector, PingProgress, PolicyTest, PolicyView, RouteAdded, RouteEntry,
    RouteWhy, TestVerdict,
};
use super::networks::{IpamRequest, IpamResponse, NetworkInfo, NetworkRequest};
use super::policy::{ClusterPolicyStatus, PolicyRequest, PolicyTexts, PolicyWritten};
use super::request_table::requests;
use super::service::{ServiceRequest, ServiceResponse};
use super::status::{PeerStatus, Status, VersionInfo};
use super::trace::{Trace, TraceRequest};

/// An encapsulation, or the one the configuration file asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EncapsulationSetting {
    /// Drop the change made by the command line.
    Config,
    /// Use this one.
    #[serde(untagged)]
    Use(Encapsulation),
}

/// A configuration text sent by a caller that read the file itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigText {
    /// Its name in error messages.
    pub name: String,
    /// The text.
    pub text: String,
}

requests! {
    /// A request to the daemon.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Request {
        /// Everything about the host and its peers. Answer: `Status`.
        Status => changes: false,
        /// Every peer. Answer: `Peers`.
        PeerList => changes: false,
        /// One peer. Answer: `Peer`.
        PeerShow {
            /// Its name.
            name: String,
        } => changes: false,
        /// Adds a foreign peer, kept in the CLI layer. Answer: `Done`.
        PeerAdd {
            /// The peer.
            peer: ForeignPeer,
        } => changes: true,
        /// Removes a foreign peer that the command line added. Answer: `Done`.
        PeerRemove {
            /// Its name.
            name: String,
        } => changes: true,
        /// Sets the encapsulation with a member, or the default one, kept in the CLI layer. Answer: `Done`.
        PeerSet {
            /// The member's name; absent: the default of all that name none.
            name: Option<String>,
            /// The encapsulation.
            encapsulation: EncapsulationSetting,
        } => changes: true,
        /// Sets a member's endpoint, kept in the CLI layer. Answer: `Done`.
        PeerEndpoint {
            /// The member's name.
            name: String,
            /// An address or a name, with or without a port; absent: as without this.
            endpoint: Option<String>,
        } => changes: true,
        /// Every known prefix. Answer: `Routes`.
        RouteList => changes: false,
        /// The route a packet to an address takes. Answer: `Route`.
        RouteGet {
            /// The address.
            address: IpAddr,
        } => changes: false,
        /// Announces a prefix behind this host, kept in the CLI layer. Answer: `RouteAdded`.
        RouteAdd {
            /// The prefix.
            prefix: Prefix,
        } => changes: true,
        /// Withdraws a prefix that the command line announced. Answer: `Done`.
        RouteRemove {
            /// The prefix.
            prefix: Prefix,
        } => changes: true,
        /// The claims on a prefix, and the best path. Answer: `RouteWhy`.
        RouteWhy {
            /// The prefix; a single address as /32 or /128.
            prefix: Prefix,
        } => changes: false,
        /// The policy in force. Answer: `Policy`.
        PolicyShow => changes: false,
        /// Whether a policy would be accepted. Answer: `Done`.
        PolicyCheck {
            /// The policy.
            policy: PolicySet,
        } => changes: false,
        /// Replaces the policy of the CLI layer, which counts where the cluster has none. Answer: `Done`.
        PolicyApply {
            /// The policy; absent: drop the one of the CLI layer.
            policy: Option<PolicySet>,
        } => changes: true,
        /// The policy of the whole cluster.
        ClusterPolicy(request: PolicyRequest) => changes: request.is_change(),
        /// Judges a packet. Answer: `Verdict`.
        PolicyTest(request: PolicyTest) => changes: false,
        /// The path of a packet, on this host and on the other. Answer: `Trace`.
        Trace(request: TraceRequest) => changes: request.send,
        /// Limits on rates.
        Limit(request: LimitRequest) => changes: request.is_change(),
        /// Tracked flows. Answer: `Flows`.
        FlowList {
            /// The selection.
            selector: FlowSelector,
            /// At most this many.
            limit: u32,
        } => changes: false,
        /// Cuts flows. Answer: `Killed`.
        FlowKill {
            /// The selection.
            selector: FlowSelector,
        } => changes: true,
        /// Begins to attach a container. Answer: `Lease`.
        EndpointPrepare(request: EndpointRequest) => changes: true,
        /// The caller has configured the namespace. Answer: `Done`.
        EndpointCommit {
            /// The lease.
            lease: u64,
        } => changes: true,
        /// The caller could not configure the namespace. Answer: `Done`.
        EndpointAbort {
            /// The lease.
            lease: u64,
        } => changes: true,
        /// Detaches a container. Answer: `Done`.
        EndpointRemove {
            /// Its name.
            name: String,
        } => changes: true,
        /// Changes the labels of a container. Answer: `Done`.
        EndpointLabel(request: LabelChange) => changes: true,
        /// Every container on this host. Answer: `Endpoints`.
        EndpointList => changes: false,
        /// Reports what a container did not get. Answer: `Done`.
        Engine(report: EngineReport) => changes: true,
        /// Holds an address for a plugin. Answer: `Held`.
        AddressHold(request: AddressHold) => changes: true,
        /// Releases a held address; one that is not held is fine. Answer: `Done`.
        AddressRelease {
            /// The owner that it was held for.
            owner: String,
            /// The address.
            address: IpAddr,
        } => changes: true,
        /// Where addresses come from and which are held. Answer: `Addresses`.
        AddressList => changes: false,
        /// Published ports.
        Nat(request: NatRequest) => changes: request.is_change(),
        /// Names of containers.
        Dns(request: DnsRequest) => changes: request.is_change(),
        /// Services. Answer: `Service`, or `Done`.
        Service(request: ServiceRequest) => changes: request.is_change(),
        /// Public addresses and egress rules. Answer: `Edge`, or `Done`.
        Edge(request: EdgeRequest) => changes: request.is_change(),
        /// The tables of a Kubernetes cluster.
        Kubernetes(request: KubernetesRequest) => changes: request.is_change(),
        /// Networks of the cluster. Answer: `Networks`, or `Done`.
        Network(request: NetworkRequest) => changes: request.is_change(),
        /// Addresses of this host. Answer: `Ipam`, or `Done`.
        Ipam(request: IpamRequest) => changes: request.is_change(),
        /// Checks a configuration, or the daemon's own file again. Answer: `Done`.
        ConfigCheck {
            /// The text; absent: the daemon's own file.
            text: Option<ConfigText>,
        } => changes: false,
        /// Every value in force with its origin. Answer: `Settings`.
        ConfigShow => changes: false,
        /// The changes that a reload would make. Answer: `Changes`.
        ConfigDiff => changes: false,
        /// Reads the file again and applies it whole or not at all. Answer: `Changes`.
        ConfigReload => changes: true,
        /// Begins to ping a peer by name or address. Answer: `PingStarted`.
        PingStart {
            /// A peer's name or an overlay address.
            target: String,
            /// How many probes, 1 to 1000.
            count: u32,
            /// Inner packet size in bytes.
            size: u16,
            /// The time between probes, in milliseconds.
            interval_ms: u32,
        } => changes: false,
        /// How far a ping is. Answer: `Ping`.
        PingPoll {
            /// The selection.
            id: u64,
        } => changes: false,
        /// Whether the host is ready. Answer: `Ready`.
        WaitReady => changes: false,
        /// Checks the daemon's environment for faults. Answer: `Findings`.
        Doctor {
            /// Check, fix or undo.
            mode: DoctorMode,
            /// Ask this peer right now.
            peer: Option<String>,
        } => changes: *mode != DoctorMode::Check,
        /// Membership, certificates and tokens. Answer: `Membership`, or `Done`.
        Membership(request: MembershipRequest) => changes: request.is_change(),
        /// Follow packets: `Done`, then a `Captured` for each batch until the connection closes.
        Capture(request: CaptureRequest) => changes: true,
        /// Follow events: `Done`, then an `Event` for each until the connection closes.
        EventsFollow => changes: false,
        /// The newest events since the daemon started, oldest first. Answer: `Events`.
        EventList => changes: false,
        /// The daemon's version. Answer: `Version`.
        Version => changes: false,
    }
}

/// The answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// It was done.
    Done {
        /// Whether anything changed.
        changed: bool,
        /// The changes, one sentence each; also notes worth showing.
        notes: Vec<String>,
    },
    /// Everything about the host.
    Status(Box<Status>),
    /// Peers.
    Peers(Vec<PeerStatus>),
    /// One peer.
    Peer(Box<PeerStatus>),
    /// Routes.
    Routes(Vec<RouteEntry>),
    /// One route.
    Route(RouteEntry),
    /// The outcome of an announcement.
    RouteAdded(RouteAdded),
    /// Claims and refusals.
    RouteWhy(RouteWhy),
    /// The policy in force.
    Policy(PolicyView),
    /// The policy of the whole cluster, and who has it.
    ClusterPolicy(Box<ClusterPolicyStatus>),
    /// A revision that was published.
    PolicyWritten(PolicyWritten),
    /// Policies to compare.
    PolicyTexts(Box<PolicyTexts>),
    /// The outcome of a policy test.
    Verdict(TestVerdict),
    /// Limits on rates.
    Limits(Vec<LimitInfo>),
    /// The path of a packet.
    Trace(Box<Trace>),
    /// Flows.
    Flows {
        /// The flows, at most as many as asked for.
        flows: Vec<Flow>,
        /// Whether there are more.
        more: bool,
    },
    /// Flows cut.
    Killed {
        /// How many.
        count: u64,
    },
    /// The settings that the caller must apply in the namespace.
    Lease(EndpointLease),
    /// Containers.
    Endpoints(Vec<EndpointInfo>),
    /// An address that is held now.
    Held(HeldAddress),
    /// Prefixes and held addresses.
    Addresses(AddressBook),
    /// Published ports.
    PublishedPorts(Vec<PublishedPort>),
    /// The server of names.
    Dns(DnsStatus),
    /// Services, checks, choices.
    Service(Box<ServiceResponse>),
    /// Public addresses and egress rules.
    Edge(EdgeReport),
    /// The Kubernetes tables in force.
    Kubernetes(KubernetesStatus),
    /// The effect of changed policies on the flows of this node.
    PolicyTrial(super::trial::PolicyTrial),
    /// Networks.
    Networks(Vec<NetworkInfo>),
    /// Addresses of this host.
    Ipam(IpamResponse),
    /// Values in force.
    Settings(Vec<Setting>),
    /// Values that differ.
    Changes(Vec<Change>),
    /// A ping has begun.
    PingStarted {
        /// Names it.
        id: u64,
    },
    /// How far a ping is.
    Ping(PingProgress),
    /// Whether the host is ready.
    Ready {
        /// Ready or not.
        ready: bool,
        /// The conditions that are not met yet.
        missing: Vec<String>,
    },
    /// What `doctor` found.
    Findings(Vec<Finding>),
    /// An answer about membership.
    Membership(MembershipResponse),
    /// Packets of a capture.
    Captured(Box<Captured>),
    /// One event of a stream.
    Event(Event),
    /// Past events.
    Events(Vec<Event>),
    /// The daemon's version.
    Version(VersionInfo),
}

impl Response {
    /// The name of the variant.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Done { .. } => "done",
            Self::Status(_) => "status",
            Self::Peers(_) => "peers",
            Self::Peer(_) => "peer",
            Self::Routes(_) => "routes",
            Self::Route(_) => "route",
            Self::RouteAdded(_) => "route_added",
            Self::RouteWhy(_) => "route_why",
            Self::Policy(_) => "policy",
            Self::ClusterPolicy(_) => "cluster_policy",
            Self::PolicyWritten(_) => "policy_written",
            Self::PolicyTexts(_) => "policy_texts",
            Self::Verdict(_) => "verdict",
            Self::Limits(_) => "limits",
            Self::Trace(_) => "trace",
            Self::Flows { .. } => "flows",
            Self::Killed { .. } => "killed",
            Self::Lease(_) => "lease",
            Self::Endpoints(_) => "endpoints",
            Self::Held(_) => "held",
            Self::Addresses(_) => "addresses",
            Self::PublishedPorts(_) => "published_ports",
            Self::Dns(_) => "dns",
            Self::Service(_) => "service",
            Self::Edge(_) => "edge",
            Self::Kubernetes(_) => "kubernetes",
            Self::PolicyTrial(_) => "policy_trial",
            Self::Networks(_) => "networks",
            Self::Ipam(_) => "ipam",
            Self::Settings(_) => "settings",
            Self::Changes(_) => "changes",
            Self::PingStarted { .. } => "ping_started",
            Self::Ping(_) => "ping",
            Self::Ready { .. } => "ready",
            Self::Findings(_) => "findings",
            Self::Membership(response) => response.name(),
            Self::Captured(_) => "captured",
            Self::Event(_) => "event",
            Self::Events(_) => "events",
            Self::Version(_) => "version",
        }
    }
}
