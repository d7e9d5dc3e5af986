//! Requests, responses and events. Fields are only added, never renamed, within one protocol version.

mod address;
mod answer;
pub mod call;
mod capture;
mod container;
mod container_list;
mod definition;
mod device;
mod dns;
mod dry_run;
mod edge;
mod endpoint;
mod engine;
mod error;
mod exposure;
mod gateway;
mod gateway_report;
mod kubernetes;
mod limit;
mod membership;
mod mesh;
mod nat;
mod network;
mod networks;
mod node_membership;
mod policy;
mod proxy;
mod recording;
mod recovery;
mod request;
mod request_log;
mod request_table;
mod resolve;
mod secret;
mod service;
mod site;
mod status;
mod trace;
mod upgrade;
mod watch;

pub use address::{AddressHold, AddressInventory, HeldAddress};
pub use answer::{Done, Flows, Killed, PingStarted, Ready};
pub use capture::{CaptureBatch, CaptureRequest, CaptureVerdict, CapturedPacket, MAX_SNAPLEN};
pub use container::{ContainerEnds, ContainerMatch, display_name, short_id};
pub use container_list::{ContainerHealth, ContainerHost, ContainerInfo, ContainerList};
pub use definition::{
    BaseVersion, ChangeReport, ChangeSet, ChangeSource, DefinitionChange, DefinitionFault, DefinitionInfo,
    DefinitionList, DefinitionRequest, LostVersion, NamedKeys, NetworkDefinition, PruneRequest, RunningTrial,
    SETUP_RECORD, VersionSummary,
};
pub use device::{
    DeviceAdded, DeviceDefinition, DeviceExpiry, DeviceInfo, DeviceList, DeviceRequest, DeviceStatus, DeviceTunnel,
    NewDevice,
};
pub use dns::{DnsRequest, DnsStatus};
pub use dry_run::{DryRunEffect, DryRunFlow, DryRunRequest, DryRunResult};
pub use edge::{EdgeAddress, EdgeReport, EdgeRequest, EgressInfo, LocalEdgeRole};
pub use endpoint::{
    CNI_OWNER, DOCKER_OWNER, EndpointInfo, EndpointLease, EndpointRequest, EndpointState, EngineNetwork, LabelChange,
    MAX_POD_WAIT, PODMAN_OWNER, cni_container, link_alias,
};
pub use engine::{EngineReport, OmittedPart, StoppedContainer};
pub use error::{ApiError, Problem};
pub use exposure::{
    EntryPoint, EntryPointKind, ExposureChange, ExposureReport, ExposureRequest, INGRESSES_ELSEWHERE, Openness,
    UnansweredHost,
};
pub use gateway::{
    GATEWAY_CONTROLLER, GatewayHello, GatewayProxyReport, GatewayRouting, GatewayUpdate, MAX_PROXY_REPORT_BYTES,
    MAX_UPDATE_BYTES,
};
pub use gateway_report::{GatewayReport, ProxySetReport};
pub use kubernetes::{
    IssuerMetrics, KubeProxy, KubeProxyMode, KubernetesRequest, KubernetesStatus, NetworkPolicyStatus, ProgramMetrics,
    ServiceTraffic, TrafficHandler,
};
pub use limit::{LimitInfo, LimitRate, LimitRequest};
pub use membership::{
    AuthorityExport, CertificateInfo, CertificateValidity, InitRequest, Invitation, InviteRequest, MembershipRequest,
    MembershipResponse, NewMembership, PromotionKind, RestoreRequest, TokenInfo,
};
pub use mesh::{
    MESH_NAME, MESH_NEEDED_FILE, MeshProxyRequest, MeshRequest, MeshRules, MeshRunState, MeshService, MeshServiceInfo,
    MeshStats, MeshStatus, MeshTables, MeshUpdate, TicketInfo, caller_key,
};
pub use nat::{
    MAX_PUBLISHED_PORTS, NatRequest, PortProtocol, PortSelector, PublishRequest, PublishedPort, RELAY_MARK,
    RELAY_SOURCE, UnknownProtocol,
};
pub use network::{
    DoctorMode, DomainTest, Event, Finding, FindingStatus, FlowInfo, FlowSelector, KubernetesNames, PingProgress,
    PingReply, PolicyTest, PolicyTestResult, PolicyTestVerdict, PolicyView, RefusedRoute, RefusingMember, RouteAdded,
    RouteDetail, RouteEntry, RouteRole, RuleMatch, Severity,
};
pub use networks::{
    AddressState, IpamAddress, IpamFinding, IpamRequest, IpamResponse, IpamUsage, NetworkCreate, NetworkHost,
    NetworkInfo, NetworkRequest, RememberedAddress,
};
pub use node_membership::{
    CertifiedNode, IssuerStateLoan, LedgerInfo, LedgerNode, MemberContact, NodeMembership, NodeMembershipRequest,
    NodeMembershipResponse, NodeMembershipStatus,
};
pub use policy::{
    ClusterPolicyStatus, PolicyHost, PolicyHostState, PolicyRequest, PolicyRevision, PolicyStage, PolicyTexts,
    PublishedRevision, ShadowPolicy,
};
pub use proxy::{
    CertificateState, ContainerAccess, DeviceGroup, FormerInstance, ListedClients, PROXY_NAME, PROXY_NEEDED_FILE,
    PoolInstance, PoolShares, ProxyHost, ProxyPeer, ProxyReport, ProxyRequest, ProxyRunState, ProxyState, ProxyTables,
    RequestLine, STREAM_NAME, SiteStats, SiteText, UpstreamFailure, WAIT_BOUNDS_MS, pool_key,
};
pub use recording::{RecordingAction, RecordingAnswer, RecordingRequest};
pub use recovery::{RecoverRequest, RecoveredAuthority, RecoveryHost, RecoveryKeyInfo, RecoveryReport};
pub use request::{Answer, AssessedResponse, ConfigText, EncapsulationSetting, Request, Response};
pub use request_log::RequestLog;
pub use request_table::RequestRow;
pub use resolve::{ResolvedAddress, ResolvedName};
pub use secret::SecretText;
pub use service::{
    BalancerCandidate, BalancerChoice, CheckInfo, DefinitionAuthor, EndpointServices, EngineKind, InstanceInfo,
    ServiceInfo, ServiceRequest, ServiceResponse,
};
pub use site::{
    KeptGuardInfo, ProxyInfo, RefusedDevice, RuleOrigin, SiteDefinition, SiteDetail, SiteInfo, SiteList, SiteRequest,
    TapBatch,
};
pub use status::{
    ControlState, DataState, FastPathStatus, FlowTableUsage, HostInfo, OverallHealth, PeerKind, PeerStatus, Status,
    VersionInfo,
};
pub use trace::{MESH_STEP, REQUESTS_STEP, Trace, TraceOutcome, TraceReceiver, TraceRequest, TraceStep};
pub use upgrade::{TakeOver, UpgradeStatus};
pub use watch::{
    EndKind, FlowGap, FlowLine, FlowVerdict, WatchBatch, WatchCursor, WatchFilter, WatchRequest, WatchedEnd,
    WatchedHosts,
};
