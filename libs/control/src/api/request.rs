//! The table of requests and their answers.

use std::net::IpAddr;

use overlay_config::{ConfigChange, EffectiveSetting, ForeignPeer};
use overlay_wire::policy::PolicySet;
use overlay_wire::{Encapsulation, Prefix};
use serde::{Deserialize, Serialize};

use super::address::{AddressInventory, HeldAddress};
use super::answer::{Done, Flows, Killed, PingStarted, Ready};
use super::capture::{CaptureBatch, CaptureRequest};
use super::definition::{ChangeReport, DefinitionList, DefinitionRequest, LostVersion, RunningTrial};
use super::device::{DeviceAdded, DeviceList, DeviceRequest, DeviceTunnel};
use super::dns::{DnsRequest, DnsStatus};
use super::dry_run::DryRunResult;
use super::edge::{EdgeReport, EdgeRequest};
use super::endpoint::{EndpointInfo, EndpointLease, EndpointRequest, LabelChange};
use super::engine::EngineReport;
use super::exposure::{ExposureChange, ExposureReport, ExposureRequest};
use super::gateway::GatewayRouting;
use super::gateway_report::GatewayReport;
use super::kubernetes::{KubernetesRequest, KubernetesStatus};
use super::limit::{LimitInfo, LimitRequest};
use super::membership::{
    AuthorityExport, CertificateInfo, Invitation, MembershipRequest, MembershipResponse, NewMembership, TokenInfo,
};
use super::mesh::{MeshProxyRequest, MeshRequest, MeshStats, MeshStatus, MeshTables, MeshUpdate, TicketInfo};
use super::nat::{NatRequest, PublishedPort};
use super::network::{
    DoctorMode, Event, Finding, FlowInfo, FlowSelector, PingProgress, PolicyTestResult, PolicyView, RouteAdded,
    RouteDetail, RouteEntry,
};
use super::networks::{IpamAddress, IpamFinding, IpamRequest, IpamResponse, IpamUsage, NetworkInfo, NetworkRequest};
use super::node_membership::NodeMembershipResponse;
use super::policy::{ClusterPolicyStatus, PolicyRequest, PolicyTexts, PublishedRevision};
use super::proxy::{ProxyRequest, ProxyTables, SiteStats};
use super::recording::{RecordingAnswer, RecordingRequest};
use super::recovery::{RecoveryKeyInfo, RecoveryReport};
use super::request_table::{RequestRow, requests};
use super::resolve::ResolvedName;
use super::service::{BalancerChoice, CheckInfo, ServiceInfo, ServiceRequest, ServiceResponse};
use super::site::{SiteDefinition, SiteDetail, SiteList, SiteRequest, TapBatch};
use super::status::{PeerStatus, Status, VersionInfo};
use super::trace::{Trace, TraceRequest};
use super::upgrade::UpgradeStatus;
use super::watch::{WatchBatch, WatchRequest, WatchedHosts};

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
    pub enum Request, mod calls {
        /// Everything about the host and its peers.
        Status => changes: false; answer: Box<Status> as Status,
        /// Every peer.
        PeerList => changes: false; answer: Vec<PeerStatus> as Peers,
        /// One peer.
        PeerShow {
            /// Its name.
            name: String,
        } => changes: false; answer: Box<PeerStatus> as Peer,
        /// Adds a foreign peer, kept in the CLI layer.
        PeerAdd {
            /// The peer.
            peer: ForeignPeer,
        } => changes: true; answer: Done,
        /// Removes a foreign peer that the command line added.
        PeerRemove {
            /// Its name.
            name: String,
        } => changes: true; answer: Done,
        /// Sets the encapsulation with a member, or the default one, kept in the CLI layer.
        PeerSet {
            /// The member's name; absent: the default of all that name none.
            name: Option<String>,
            /// The encapsulation.
            encapsulation: EncapsulationSetting,
        } => changes: true; answer: Done,
        /// Sets a member's endpoint, kept in the CLI layer.
        PeerEndpoint {
            /// The member's name.
            name: String,
            /// An address or a name, with or without a port; absent: as without this.
            endpoint: Option<String>,
        } => changes: true; answer: Done,
        /// Every known prefix.
        RouteList => changes: false; answer: Vec<RouteEntry> as Routes,
        /// The route a packet to an address takes.
        RouteGet {
            /// The address.
            address: IpAddr,
        } => changes: false; answer: RouteEntry as Route,
        /// Announces a prefix behind this host, kept in the CLI layer.
        RouteAdd {
            /// The prefix.
            prefix: Prefix,
        } => changes: true; answer: RouteAdded as RouteAdded,
        /// Withdraws a prefix that the command line announced.
        RouteRemove {
            /// The prefix.
            prefix: Prefix,
        } => changes: true; answer: Done,
        /// The claims on a prefix, and the best path.
        RouteWhy {
            /// The prefix; a single address as /32 or /128.
            prefix: Prefix,
        } => changes: false; answer: RouteDetail as RouteWhy,
        /// The active policy.
        PolicyShow => changes: false; answer: PolicyView as Policy,
        /// Whether a policy would be accepted.
        PolicyCheck {
            /// The policy.
            policy: PolicySet,
        } => changes: false; answer: Done,
        /// Replaces the policy of the CLI layer, which counts where the cluster has none.
        PolicyApply {
            /// The policy; absent: drop the one of the CLI layer.
            policy: Option<PolicySet>,
        } => changes: true; answer: Done,
        /// The policy of the whole cluster.
        ClusterPolicy(request: PolicyRequest) => changes: request.is_change(),
        /// Judges a packet.
        PolicyTest(request: crate::api::PolicyTest) => changes: false; answer: PolicyTestResult as Verdict,
        /// Judges a container's query for a domain, and its connection to the answer.
        DomainTest(request: crate::api::DomainTest) => changes: false; answer: PolicyTestResult,
        /// The path of a packet, on this host and on the other.
        Trace(request: TraceRequest) => changes: request.send; answer: Box<Trace> as Trace,
        /// The exposure report: the cluster's entry points, and who can use them.
        Exposure(request: ExposureRequest) => changes: request.is_change(),
        /// Carries out a request for which [`Request::can_be_assessed`] holds, and says which entry points it opens and closes.
        Assess {
            /// The request.
            request: Box<Request>,
            /// Whether it fails with `WOULD_OPEN` unless it is certain to open none.
            refuse_opening: bool,
        } => changes: request.is_change(); answer: Box<AssessedResponse> as Assessed,
        /// The addresses behind a name that a trace would accept.
        Resolve {
            /// The name.
            name: String,
        } => changes: false; answer: ResolvedName as ResolvedName,
        /// Limits on rates.
        Limit(request: LimitRequest) => changes: request.is_change(),
        /// Tracked flows.
        FlowList {
            /// The selection.
            selector: FlowSelector,
            /// At most this many.
            limit: u32,
        } => changes: false; answer: Flows,
        /// The flows and drops since the last round. Only administrators may ask other hosts.
        FlowWatch(request: Box<WatchRequest>) => changes: request.hosts != WatchedHosts::Local; answer: WatchBatch as Watched,
        /// Starts, ends or reads the recordings of flows.
        Recording(request: RecordingRequest) => changes: true; answer: Vec<RecordingAnswer> as Recordings,
        /// Cuts flows.
        FlowKill {
            /// The selection.
            selector: FlowSelector,
        } => changes: true; answer: Killed,
        /// Begins to attach a container.
        EndpointPrepare(request: EndpointRequest) => changes: true; answer: EndpointLease as Lease,
        /// The caller has configured the namespace.
        EndpointCommit {
            /// The lease.
            lease: u64,
        } => changes: true; answer: Done,
        /// The caller could not configure the namespace.
        EndpointAbort {
            /// The lease.
            lease: u64,
        } => changes: true; answer: Done,
        /// Detaches a container.
        EndpointRemove {
            /// Its name.
            name: String,
        } => changes: true; answer: Done,
        /// Changes the labels of a container.
        EndpointLabel(request: LabelChange) => changes: true; answer: Done,
        /// Every container on this host.
        EndpointList => changes: false; answer: Vec<EndpointInfo> as Endpoints,
        /// The containers of all hosts.
        ContainerList => changes: false; answer: crate::api::ContainerList as Containers,
        /// Reports what a container did not get.
        Engine(report: EngineReport) => changes: true; answer: Done,
        /// Holds an address for a plugin.
        AddressHold(request: crate::api::AddressHold) => changes: true; answer: HeldAddress as Held,
        /// Releases a held address; one that is not held is fine.
        AddressRelease {
            /// The owner that it was held for.
            owner: String,
            /// The address.
            address: IpAddr,
        } => changes: true; answer: Done,
        /// Where addresses come from and which are held.
        AddressList => changes: false; answer: AddressInventory as Addresses,
        /// Published ports.
        Nat(request: NatRequest) => changes: request.is_change(),
        /// Names of containers.
        Dns(request: DnsRequest) => changes: request.is_change(),
        /// The cluster's definitions of every kind.
        Definition(request: DefinitionRequest) => changes: request.is_change(),
        /// Laptops and phones.
        Device(request: DeviceRequest) => changes: request.is_change(),
        /// Services.
        Service(request: ServiceRequest) => changes: request.is_change(),
        /// Public addresses and egress rules.
        Edge(request: EdgeRequest) => changes: request.is_change(),
        /// Sites and their proxies.
        Site(request: SiteRequest) => changes: request.is_change(),
        /// The requests of this host's proxy.
        Proxy(request: ProxyRequest) => changes: request.is_change(),
        /// The mesh.
        Mesh(request: MeshRequest) => changes: request.is_change(),
        /// The requests of this host's mesh proxy.
        MeshProxy(request: MeshProxyRequest) => changes: request.is_change(),
        /// The tables of a Kubernetes cluster.
        Kubernetes(request: KubernetesRequest) => changes: request.is_change(),
        /// Networks of the cluster.
        Network(request: NetworkRequest) => changes: request.is_change(),
        /// Addresses of this host.
        Ipam(request: IpamRequest) => changes: request.is_change(),
        /// Checks a configuration, or the daemon's own file again.
        ConfigCheck {
            /// The text; absent: the daemon's own file.
            text: Option<ConfigText>,
        } => changes: false; answer: Done,
        /// Every value in effect with its origin.
        ConfigShow => changes: false; answer: Vec<EffectiveSetting> as Settings,
        /// The changes that a reload would make.
        ConfigDiff => changes: false; answer: Vec<ConfigChange> as Changes,
        /// Reads the file again and applies it whole or not at all.
        ConfigReload => changes: true; answer: Vec<ConfigChange>,
        /// Begins to ping a peer by name or address.
        PingStart {
            /// A peer's name or an overlay address.
            target: String,
            /// How many probes, 1 to 1000.
            count: u32,
            /// Inner packet size in bytes.
            size: u16,
            /// The time between probes, in milliseconds.
            interval_ms: u32,
        } => changes: false; answer: PingStarted,
        /// How far a ping is.
        PingPoll {
            /// The number from `PingStarted`.
            id: u64,
        } => changes: false; answer: PingProgress as Ping,
        /// Whether the host is ready.
        WaitReady => changes: false; answer: Ready,
        /// Checks the daemon's environment for faults.
        Doctor {
            /// Check, fix or undo.
            mode: DoctorMode,
            /// Ask this peer right now.
            peer: Option<String>,
        } => changes: *mode != DoctorMode::Check; answer: Vec<Finding> as Findings,
        /// Membership, certificates and tokens.
        Membership(request: MembershipRequest) => changes: request.is_change(),
        /// Follow packets: `Done`, then a `CaptureBatch` for each batch until the connection closes.
        Capture(request: CaptureRequest) => changes: true; answer: Done,
        /// Follow events: `Done`, then an `Event` for each until the connection closes.
        EventsFollow => changes: false; answer: Done,
        /// The newest events since the daemon started, oldest first.
        EventList => changes: false; answer: Vec<Event> as Events,
        /// Starts the installed program as this daemon's successor, and answers at once. Only root and the daemon's user may ask.
        Upgrade => changes: true; answer: UpgradeStatus,
        /// How the last take-over went.
        UpgradeStatus => changes: false; answer: UpgradeStatus as Upgrade,
        /// The daemon's version.
        Version => changes: false; answer: VersionInfo as Version,
    }

    /// An answer of the daemon. Each variant holds a different type, by which a typed call finds it.
    // Rows of the table above add the other variants.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Response {
        /// The outcome of a change.
        Done { changed: bool, notes: Vec<String> },
        /// The policy of the whole cluster, and who has it.
        ClusterPolicy(Box<ClusterPolicyStatus>),
        /// A revision that was published.
        PolicyWritten(PublishedRevision),
        /// Policies to compare.
        PolicyTexts(Box<PolicyTexts>),
        /// Limits on rates.
        Limits(Vec<LimitInfo>),
        /// Flows.
        Flows { flows: Vec<FlowInfo>, more: bool },
        /// Flows cut.
        Killed { count: u64 },
        /// Open entry points.
        Exposure(ExposureReport),
        /// Published ports.
        PublishedPorts(Vec<PublishedPort>),
        /// The server of names.
        Dns(DnsStatus),
        /// Definitions.
        Definitions(DefinitionList),
        /// The effect of changes to them.
        DefinitionChanges(ChangeReport),
        /// Their lost versions.
        LostVersions(Vec<LostVersion>),
        /// The trials that are running.
        Trials(Vec<RunningTrial>),
        /// Devices.
        Devices(DeviceList),
        /// A new device.
        DeviceAdded(DeviceAdded),
        /// This host's side of their tunnels.
        DeviceTunnel(DeviceTunnel),
        /// Services, checks, choices.
        Service(Box<ServiceResponse>),
        /// Public addresses and egress rules.
        Edge(EdgeReport),
        /// Sites, proxies and delegations.
        Sites(SiteList),
        /// One site.
        Site(Box<SiteDetail>),
        /// Their definitions.
        SiteDefinitions(Vec<SiteDefinition>),
        /// The Gateways of Kubernetes that listen for a request.
        GatewayWays(Option<Vec<GatewayRouting>>),
        /// The report of their controller.
        GatewayReport(Option<GatewayReport>),
        /// The counters of a proxy.
        SiteFigures(Vec<SiteStats>),
        /// Requests that it has finished.
        Tapped(TapBatch),
        /// Its tables, if they have changed.
        ProxyTables(Option<Box<ProxyTables>>),
        /// The mesh.
        Mesh(MeshStatus),
        /// The tables of its proxy.
        MeshTables(Box<MeshTables>),
        /// That proxy's counters.
        MeshFigures(Vec<MeshStats>),
        /// The update for that proxy.
        MeshNews(MeshUpdate),
        /// The meaning of a ticket, if it is valid.
        Ticket(Option<Box<TicketInfo>>),
        /// The addresses of a name.
        Resolved(Vec<IpAddr>),
        /// The addresses and ports of a server.
        Located(Vec<std::net::SocketAddr>),
        /// The Kubernetes tables in effect.
        Kubernetes(KubernetesStatus),
        /// The effect of changed policies on the flows of this node.
        PolicyTrial(DryRunResult),
        /// Networks.
        Networks(Vec<NetworkInfo>),
        /// Addresses of this host.
        Ipam(IpamResponse),
        /// A ping has begun.
        PingStarted { id: u64 },
        /// Whether the host is ready.
        Ready { ready: bool, missing: Vec<String> },
        /// An answer about membership.
        Membership(MembershipResponse),
        /// Packets of a capture.
        Captured(Box<CaptureBatch>),
        /// One event of a stream.
        Event(Event),
    }
}

// The answers that are nested in the enum of their area.
requests!(@answer ServiceResponse, Response::Service(answer) => *answer);
requests!(@answer NewMembership, MembershipResponse::Joined(answer) => answer);
requests!(@answer Invitation, MembershipResponse::Invitation(answer) => answer);
requests!(@answer Vec<TokenInfo>, MembershipResponse::Tokens(answer) => answer);
requests!(@answer Vec<CertificateInfo>, MembershipResponse::Certificates(answer) => answer);
requests!(@answer AuthorityExport, MembershipResponse::Export(answer) => answer);
requests!(@answer RecoveryKeyInfo, MembershipResponse::RecoveryKey(answer) => answer);
requests!(@answer RecoveryReport, MembershipResponse::Recovery(answer) => answer);
requests!(@answer NodeMembershipResponse, MembershipResponse::Custody(answer) => answer);
requests!(@answer Vec<IpamUsage>, IpamResponse::Usage(answer) => answer);
requests!(@answer Vec<IpamAddress>, IpamResponse::Addresses(answer) => answer);
requests!(@answer Vec<super::networks::RememberedAddress>, IpamResponse::Remembered(answer) => answer);
requests!(@answer Vec<IpamFinding>, IpamResponse::Findings(answer) => answer);
requests!(@answer Vec<ServiceInfo>, ServiceResponse::Services(answer) => answer);
requests!(@answer Vec<CheckInfo>, ServiceResponse::Checks(answer) => answer);
requests!(@answer Vec<BalancerChoice>, ServiceResponse::Choice(answer) => answer);

/// The content of one variant of [`Response`].
pub trait Answer: Sized {
    /// Takes it out of a response; `None` for another variant.
    fn extract(response: Response) -> Option<Self>;
}

impl Answer for Response {
    fn extract(response: Response) -> Option<Self> {
        Some(response)
    }
}

/// The answer to a change, with its effect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AssessedResponse {
    /// The answer that the request would have had by itself.
    pub response: Response,
    /// The effect.
    pub exposure: ExposureChange,
    /// The notes of the response that say where the change has not become active, although that host can be reached.
    #[serde(default)]
    pub shortfalls: Vec<String>,
}

/// A plain request accepts any response.
impl RequestRow for Request {
    type Table = Self;
    type Answer = Response;

    fn into_variant(self) -> Self {
        self
    }
}

impl Request {
    /// Whether the daemon can work out which entry points it opens: it changes definitions or the host's own policy, or checks such a change.
    #[must_use]
    pub fn can_be_assessed(&self) -> bool {
        match self {
            Self::Assess { .. } => false,
            Self::PolicyApply { .. } | Self::Definition(DefinitionRequest::Check(_)) => true,
            _ => self.writes_definitions(),
        }
    }

    /// Whether it may change the cluster's definitions. Such requests wait for each other, also across hosts.
    #[must_use]
    pub fn writes_definitions(&self) -> bool {
        match self {
            Self::Assess { request, .. } => request.writes_definitions(),
            // Plugins send these, which concern only this host's part in a network.
            Self::Network(NetworkRequest::Create(_) | NetworkRequest::Remove { .. }) => false,
            Self::Definition(_) | Self::ClusterPolicy(_) | Self::Device(_) | Self::Network(_) => self.is_change(),
            Self::Service(ServiceRequest::Define { .. } | ServiceRequest::Remove { .. })
            | Self::Site(SiteRequest::Forget { .. } | SiteRequest::Confirm | SiteRequest::Rollback)
            | Self::Membership(MembershipRequest::RouteGrant { .. } | MembershipRequest::RouteRevoke { .. }) => true,
            _ => false,
        }
    }
}

impl Response {
    /// The name of the variant, as in the JSON.
    #[must_use]
    pub fn name(&self) -> String {
        let mut name = String::new();
        for letter in self.variant().chars() {
            name.extend((letter.is_ascii_uppercase() && !name.is_empty()).then_some('_'));
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}
