//! Dispatches requests from the control socket to their handlers.

mod change;
mod container_list;
mod definitions;
mod devices;
mod endpoints;
mod exposure;
mod health;
mod kubernetes;
mod lookup;
mod membership;
mod peers;
mod policy;
mod proxy_exits;
mod proxy_link;
mod routes;
mod services;
mod setup_record;
mod trace;
mod traffic;
mod wiring;
mod writing;

use std::sync::Arc;

use overlay_control::api::{
    CaptureRequest, DnsRequest, Event, IpamRequest, MembershipRequest, MeshRequest, Request, Response, SiteRequest,
};
use overlay_control::{ApiError, Code};
use overlay_wire::PeerIndex;
use tokio::sync::broadcast;

use crate::changes::layer_editor::LayerEditor;
use crate::control_socket::{PeerCredentials, RequestHandler};
use crate::coordinator::CoordinatorTask;
use crate::health::events::EventLog;
use crate::process::upgrades::Upgrades;
use crate::requests::change::ConfigRequests;
use crate::requests::container_list::ContainerLister;
use crate::requests::definitions::DefinitionRequests;
use crate::requests::devices::DeviceRequests;
use crate::requests::endpoints::EndpointRequests;
use crate::requests::endpoints::dns::DnsRequests;
use crate::requests::endpoints::engines::EngineRequests;
use crate::requests::endpoints::networks::NetworkRequests;
use crate::requests::endpoints::ports::PortRequests;
use crate::requests::exposure::ExposureRequests;
use crate::requests::health::doctor::DoctorRunner;
use crate::requests::health::status::StatusReport;
use crate::requests::kubernetes::KubernetesRequests;
use crate::requests::peers::PeerReport;
use crate::requests::peers::pings::PingRequests;
use crate::requests::policy::PolicyRequests;
use crate::requests::policy::cluster_policy::ClusterPolicyRequests;
use crate::requests::policy::limits::LimitRequests;
use crate::requests::proxy_exits::ProxyExits;
use crate::requests::routes::RouteRequests;
use crate::requests::services::edge::EdgeRequests;
use crate::requests::services::mesh::MeshRequests;
use crate::requests::services::sites::SiteRequests;
use crate::requests::trace::PacketTracer;
use crate::requests::traffic::assessment::{ExposureAssessor, SurveyPurpose};
use crate::requests::traffic::capture::CaptureRequests;
use crate::requests::traffic::flows::FlowRequests;
use crate::requests::traffic::queries::MemberQueries;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;
use traffic::capture::CaptureSession;

pub(crate) use endpoints::networks::defined::DefinedNetworks;
pub(crate) use {
    health::metrics::MetricsPage, membership::MembershipRequests, services::ServiceRequests, wiring::MemberParts,
};

/// Hands each request to the handler of its area.
#[derive(Debug)]
pub(crate) struct RequestDispatcher {
    pub(crate) events: EventLog,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) settings: Arc<DaemonSettings>,
    assessor: Arc<ExposureAssessor>,
    pub(crate) captures: Arc<CaptureRequests>,
    pub(crate) cluster_requests: Arc<ClusterPolicyRequests>,
    pub(crate) configuration: Arc<ConfigRequests>,
    container_lister: Arc<ContainerLister>,
    definition_requests: Arc<DefinitionRequests>,
    pub(crate) device_requests: Arc<DeviceRequests>,
    pub(crate) edge_requests: Arc<EdgeRequests>,
    pub(crate) endpoint_requests: Arc<EndpointRequests>,
    pub(crate) engine_requests: Arc<EngineRequests>,
    pub(crate) doctor_runner: Arc<DoctorRunner>,
    pub(crate) exposure: Arc<ExposureRequests>,
    pub(crate) flows: Arc<FlowRequests>,
    pub(crate) kubernetes: KubernetesRequests,
    pub(crate) layer_editor: Arc<LayerEditor>,
    pub(crate) member_queries: Arc<MemberQueries>,
    pub(crate) member_requests: Arc<MembershipRequests>,
    pub(crate) metrics_page: Arc<MetricsPage>,
    pub(crate) name_requests: Arc<DnsRequests>,
    pub(crate) network_requests: Arc<NetworkRequests>,
    pub(crate) peer_report: Arc<PeerReport>,
    pub(crate) pings: Arc<PingRequests>,
    pub(crate) policy_requests: Arc<PolicyRequests>,
    pub(crate) ports: Arc<PortRequests>,
    pub(crate) rates: Arc<LimitRequests>,
    pub(crate) route_requests: Arc<RouteRequests>,
    pub(crate) service_requests: Arc<ServiceRequests>,
    site_requests: Arc<SiteRequests>,
    mesh_requests: Arc<MeshRequests>,
    proxy_exits: Arc<ProxyExits>,
    pub(crate) coordinator_task: Arc<CoordinatorTask>,
    pub(crate) status_report: Arc<StatusReport>,
    pub(crate) tracer: Arc<PacketTracer>,
    pub(crate) upgrades: Arc<Upgrades>,
}

impl RequestHandler for RequestDispatcher {
    type Batches = CaptureSession;

    async fn handle(&self, caller: PeerCredentials, request: Request) -> Result<Response, ApiError> {
        let Request::Assess { request, refuse_opening } = request else {
            return Box::pin(self.dispatch(caller, request)).await;
        };
        let purpose = match &*request {
            request if !request.can_be_assessed() => return Err(not_assessed()),
            _ if refuse_opening => SurveyPurpose::Refuse,
            request if request.is_change() => SurveyPurpose::Inform,
            _ => SurveyPurpose::Preview,
        };
        self.assessor.run(purpose, Box::pin(self.dispatch(caller, *request))).await
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    async fn capture(&self, request: &CaptureRequest) -> Result<CaptureSession, ApiError> {
        tracing::info!(filter = %request.filter, "capture begins");
        self.captures.begin_capture(request).await
    }
}

impl RequestDispatcher {
    async fn dispatch(&self, caller: PeerCredentials, request: Request) -> Result<Response, ApiError> {
        self.proxy_exits.watch(caller, &request);

        // A proxy, a tap and a watcher ask all the time, and change nothing.
        if request.is_change()
            && !matches!(
                request,
                Request::Proxy(_)
                    | Request::MeshProxy(_)
                    | Request::FlowWatch(_)
                    | Request::Site(SiteRequest::Tap { from: Some(_) })
                    | Request::Mesh(MeshRequest::Tap { from: Some(_) })
            )
        {
            log_change(caller, &request);
            self.packet_path.offloader.take_over();
        }
        if matches!(request, Request::PeerList | Request::PeerShow { .. } | Request::FlowList { .. }) {
            self.packet_path.offloader.refresh();
        }
        match request {
            Request::Status => Ok(Response::Status(Box::new(self.status_report.status().await))),
            Request::PeerList => Ok(Response::Peers(self.peer_report.peers())),
            Request::PeerShow { name } => self
                .peer_report
                .peers()
                .into_iter()
                .find(|peer| peer.name == name)
                .map(|peer| Response::Peer(Box::new(peer)))
                .ok_or_else(|| not_found("peer", &name, "overlayctl peer list")),
            Request::PeerAdd { peer } => self.configuration.peer_add(peer).await,
            Request::PeerRemove { name } => self.configuration.peer_remove(&name).await,
            Request::PeerSet { name, encapsulation } => self.configuration.peer_set(name, encapsulation).await,
            Request::PeerEndpoint { name, endpoint } => {
                self.configuration.peer_endpoint(&name, endpoint.as_deref()).await
            }
            Request::RouteList => Ok(Response::Routes(self.route_requests.routes())),
            Request::RouteGet { address } => self.route_requests.route_get(address),
            Request::RouteAdd { prefix } => self.route_requests.route_add(prefix).await,
            Request::RouteRemove { prefix } => self.route_requests.route_remove(prefix).await,
            Request::RouteWhy { prefix } => Ok(self.route_requests.route_why(prefix)),
            Request::PolicyShow => Ok(self.policy_requests.policy_show()),
            Request::PolicyCheck { policy } => self.policy_requests.policy_check(&policy),
            Request::PolicyApply { policy } => self.configuration.policy_apply(policy).await,
            Request::ClusterPolicy(request) => self.cluster_requests.cluster_policy(request).await,
            Request::PolicyTest(mut test) => {
                let instance = self.tracer.instance_behind(&test);
                if let Some(instance) = instance {
                    (test.to, test.port) = (instance.ip(), Some(instance.port()));
                }
                let at_own_port = async |called| self.tracer.at_any_own_port(&called).await;
                let mut response = self.policy_requests.policy_test(&test, at_own_port).await;
                if let Response::Verdict(result) = &mut response {
                    result.steps.splice(..0, instance.map(|at| format!("service: the address leads to {at}")));
                    self.tracer.complete_verdict(&test, result).await;
                }
                Ok(response)
            }
            Request::DomainTest(test) => {
                let path = self.tracer.to_domain(&test).await?;
                let (ends, first) = ([path.tuple.src, path.tuple.dst], vec![format!("dns: {}", path.query)]);
                Ok(self.policy_requests.verdict(&path.tables, ends, &path.tuple, &path.steps, first))
            }
            Request::Limit(request) => self.rates.limit(request).await,
            Request::Trace(request) => self.tracer.trace(&request).await,
            Request::Exposure(request) => self.exposure.handle(request).await.map(Response::Exposure),
            Request::Assess { .. } => Err(not_assessed()),
            Request::Resolve { name } => self.tracer.resolve(&name).await.map(Response::ResolvedName),
            Request::FlowList { selector, limit } => self.flows.flow_list(&selector, limit).await,
            Request::FlowWatch(request) => {
                let own = self.settings.config.load().node.name.clone();
                traffic::watch::round(&self.member_queries, &own, *request).await.map(Response::Watched)
            }
            Request::Recording(request) => {
                let own = self.settings.config.load().node.name.clone();
                Ok(Response::Recordings(traffic::recordings::ask(&self.member_queries, &own, request).await))
            }
            Request::FlowKill { selector } => self.flows.flow_kill(&selector),
            Request::EndpointPrepare(request) => self.endpoint_requests.endpoint_prepare(request, None).await,
            Request::EndpointCommit { lease } => self.endpoint_requests.endpoint_commit(lease).await,
            Request::EndpointAbort { lease } => self.endpoint_requests.endpoint_abort(lease).await,
            Request::EndpointRemove { name } => self.endpoint_requests.endpoint_remove(&name).await,
            Request::EndpointLabel(change) => self.endpoint_requests.endpoint_label(change).await,
            Request::EndpointList => self.endpoint_requests.endpoint_list().await,
            Request::ContainerList => self.container_lister.list().await.map(Response::Containers),
            Request::Engine(report) => self.engine_requests.report(report).await,
            Request::AddressHold(requested) => self.endpoint_requests.address_hold(requested, None).await,
            Request::AddressRelease { owner, address } => {
                self.endpoint_requests.address_release(owner, address, None).await
            }
            Request::AddressList => self.endpoint_requests.address_list().await,
            Request::Nat(request) => self.ports.nat(request).await,
            Request::Dns(request) => self.name_requests.dns(request).await,
            Request::Definition(request) => self.definition_requests.handle(request).await,
            Request::Device(request) => self.device_requests.handle(request).await,
            Request::Service(request) => self.service_requests.service(request).await,
            Request::Edge(request) => Ok(self.edge_requests.handle(request)),
            Request::Site(request) => self.site_requests.site(request).await,
            Request::Proxy(request) => self.site_requests.proxy(request).await,
            Request::Mesh(request) => self.mesh_requests.mesh(request).await,
            Request::MeshProxy(request) => Ok(self.mesh_requests.proxy(request).await),
            Request::Kubernetes(request) => self.kubernetes.handle(request).await,
            Request::Network(request) => self.network_requests.network(request).await,
            Request::Ipam(request) => self.endpoint_requests.ipam(request).await,
            Request::ConfigCheck { text } => self.configuration.config_check(text),
            Request::ConfigShow => Ok(Response::Settings(self.settings.config.load().settings())),
            Request::ConfigDiff => self.configuration.config_diff(),
            Request::ConfigReload => self.configuration.config_reload().await,
            Request::Membership(request) => self.member_requests.membership(request).await,
            Request::PingStart { target, count, size, interval_ms } => {
                self.pings.ping_start(&target, count, size, interval_ms)
            }
            Request::PingPoll { id } => self
                .packet_path
                .shared
                .pings
                .progress(id)
                .map(Response::Ping)
                .ok_or_else(|| not_found("ping", &id.to_string(), "overlayctl ping PEER")),
            Request::WaitReady => Ok(self.status_report.ready()),
            Request::Doctor { mode, peer } => self.doctor_runner.doctor(mode, peer).await,
            // The server follows events and packets itself; this opens the stream.
            Request::EventsFollow | Request::Capture(_) => Ok(Response::Done { changed: false, notes: Vec::new() }),
            Request::EventList => Ok(Response::Events(self.events.history())),
            Request::Upgrade => self.upgrades.start_successor(caller.uid).map(Response::Upgrade),
            Request::UpgradeStatus => Ok(Response::Upgrade(self.upgrades.status())),
            Request::Version => Ok(Response::Version(self.status_report.version())),
        }
    }
}

/// Logs who asked for a change.
fn log_change(caller: PeerCredentials, request: &Request) {
    let PeerCredentials { uid, pid, .. } = caller;
    let is_routine = match request {
        // `overlay-kubernetes` sends these constantly, without any user action.
        Request::Kubernetes(_) | Request::Membership(MembershipRequest::Custody(_)) => return,
        // Plugins repeat these for each container.
        Request::EndpointPrepare(endpoint) => endpoint.owner.is_some(),
        Request::AddressHold(_)
        | Request::AddressRelease { .. }
        | Request::Ipam(
            IpamRequest::PrepareFor { .. } | IpamRequest::HoldFor { .. } | IpamRequest::ReleaseFor { .. },
        )
        | Request::Dns(DnsRequest::SetNames { .. })
        | Request::EndpointCommit { .. }
        | Request::Engine(_) => true,
        _ => false,
    };
    if is_routine {
        tracing::debug!(uid, pid, request = %request_name(request), "change requested");
    } else {
        tracing::info!(uid, pid, request = %request_name(request), "change requested");
    }
}

fn request_name(request: &Request) -> String {
    let text = format!("{request:?}");
    text.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default().to_owned()
}

fn not_found(what: &str, name: &str, list: &str) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("there is no {what} `{name}`"),
        format!("no {what} of this name is known here"),
        format!("list them with `{list}`"),
    )
}

fn not_assessed() -> ApiError {
    let why = "the daemon can tell that only for changes of definitions and policies";
    ApiError::new(Code::Usage, "it is not known what this request opens", why, "send it by itself")
}

fn done(changed: bool, notes: Vec<String>) -> Response {
    Response::Done { changed, notes }
}

/// The peer that has this name now.
fn peer_named(packet_path: &PacketPath, name: &str) -> Result<PeerIndex, ApiError> {
    let found = packet_path.shared.snapshot.load().named(name);
    found.ok_or_else(|| not_found("peer", name, "overlayctl peer list"))
}
