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

pub use address::{AddressBook, AddressHold, HeldAddress};
pub use answer::{Done, Flows, Killed, PingStarted, Ready};
pub use capture::{CaptureRequest, CaptureVerdict, Captured, CapturedPacket, MAX_SNAPLEN};
pub use container::{ContainerEnds, ContainerMatch, display_name, short_id};
pub use container_list::{ContainerHealth, ContainerHost, ContainerInfo, ContainerList};
pub use definition::{
    Base, ChangeReport, ChangeSet, ChangeSource, DefinitionChange, DefinitionFault, DefinitionInfo, DefinitionList,
    DefinitionRequest, LostVersion, NetworkDefinition, Pruning, RunningTrial, SETUP_RECORD, VersionSummary,
};
pub use device::{
    DeviceAdded, DeviceDefinition, DeviceExpiry, DeviceInfo, DeviceList, DeviceRequest, DeviceStatus, DeviceTunnel,
    NewDevice,
};
pub use dns::{DnsRequest, DnsStatus};
pub use dry_run::{DryRunEffect, DryRunRequest, DryRunResult, TriedFlow};
pub use edge::{EdgeAddress, EdgePart, EdgeReport, EdgeRequest, EgressInfo};
pub use endpoint::{
    CNI_OWNER, EndpointInfo, EndpointLease, EndpointRequest, EndpointState, EngineNetwork, LabelChange, MAX_POD_WAIT,
    PODMAN_OWNER, cni_container, link_alias,
};
pub use engine::{EngineReport, Omission, StoppedContainer};
pub use error::{ApiError, Problem};
pub use exposure::{
    EntryPoint, EntryPointKind, Exposure, ExposureChange, ExposureRequest, INGRESSES_ELSEWHERE, Openness,
    UnansweredHost,
};
pub use gateway::{
    GATEWAY_CONTROLLER, GatewayHello, GatewayProxyReport, GatewayRouting, GatewayUpdate, MAX_PROXY_REPORT_BYTES,
    MAX_UPDATE_BYTES,
};
pub use gateway_report::{GatewayReport, ProxySetReport};
pub use kubernetes::{
    Handler, IssuerMetrics, KubeProxy, KubeProxyMode, KubernetesRequest, KubernetesStatus, NetworkPolicyStatus,
    ProgramMetrics, ServiceTraffic,
};
pub use limit::{LimitInfo, LimitRate, LimitRequest};
pub use membership::{
    CertificateInfo, Export, InitRequest, Invitation, InviteRequest, Joined, MembershipRequest, MembershipResponse,
    Promotion, RestoreRequest, TokenInfo, Validity,
};
pub use mesh::{
    MESH_NAME, MESH_NEEDED_FILE, MeshFigure, MeshProxyRequest, MeshRequest, MeshRules, MeshRun, MeshService,
    MeshServiceInfo, MeshStatus, MeshTables, MeshUpdate, TicketInfo, caller_key,
};
pub use nat::{NatRequest, PortProtocol, PortSelector, PublishRequest, PublishedPort, UnknownProtocol};
pub use network::{
    DoctorMode, DomainTest, Event, Finding, FindingStatus, Flow, FlowSelector, KubernetesNames, PingProgress,
    PingReply, PolicyTest, PolicyView, Refusal, RefusedBy, RouteAdded, RouteEntry, RouteRole, RouteWhy, RuleMatch,
    Severity, TestVerdict, Verdict,
};
pub use networks::{
    AddressState, IpamAddress, IpamFinding, IpamRequest, IpamResponse, IpamUsage, NetworkCreate, NetworkHost,
    NetworkInfo, NetworkRequest, RememberedAddress,
};
pub use node_membership::{
    CertifiedNode, Contact, Ledger, LedgerNode, Lending, NodeMembership, NodeMembershipRequest, NodeMembershipResponse,
    NodeMembershipStatus,
};
pub use policy::{
    ClusterPolicyStatus, PolicyHost, PolicyHostState, PolicyRequest, PolicyRevision, PolicyStage, PolicyTexts,
    PolicyWritten, ShadowPolicy,
};
pub use proxy::{
    CertificateState, DeviceGroup, FormerInstance, ListedClients, PROXY_NAME, PROXY_NEEDED_FILE, PoolInstance,
    PoolShares, ProxyHost, ProxyPeer, ProxyReport, ProxyRequest, ProxyRun, ProxyState, ProxyTables, RequestLine,
    STREAM_NAME, SiteFigure, SiteText, UpstreamFailure, WAIT_BOUNDS_MS, pool_key,
};
pub use recording::{RecordingAction, RecordingAnswer, RecordingRequest};
pub use recovery::{RecoverRequest, RecoveredAuthority, Recovery, RecoveryHost, RecoveryKeyInfo};
pub use request::{Answer, Assessed, ConfigText, EncapsulationSetting, Request, Response};
pub use request_log::RequestLog;
pub use request_table::Row;
pub use resolve::{ResolvedAddress, ResolvedName};
pub use secret::SecretText;
pub use service::{
    Candidate, CheckInfo, Choice, EndpointServices, EngineKind, InstanceInfo, SaidBy, ServiceInfo, ServiceRequest,
    ServiceResponse,
};
pub use site::{
    ProxyInfo, RefusedDevice, RuleOrigin, SiteDefinition, SiteDetail, SiteInfo, SiteList, SiteRequest, Tapped,
};
pub use status::{
    ControlState, DataState, FastPathStatus, FlowUse, Health, HostInfo, PeerKind, PeerStatus, Status, VersionInfo,
};
pub use trace::{MESH_STEP, REQUESTS_STEP, Trace, TraceOutcome, TraceReceiver, TraceRequest, TraceStep};
pub use upgrade::{TakeOver, UpgradeStatus};
pub use watch::{
    EndKind, FlowGap, FlowLine, FlowVerdict, WatchCursor, WatchFilter, WatchRequest, Watched, WatchedEnd, WatchedHosts,
};

#[doc(hidden)]
pub use crate::former_names::api::*;
