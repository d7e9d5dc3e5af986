//! Gives each handler of requests the parts that it uses.

use std::sync::Arc;

use overlay_plumbing::PlumbingHandle;

use super::Api;
use crate::changes::director_handle::DirectorHandle;
use crate::changes::layer_editor::LayerEditor;
use crate::discovery::names::NameState;
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::health::events::EventLog;
use crate::health::metrics::HttpFigures;
use crate::health::problem_board::ProblemBoard;
use crate::kubernetes::{FlowHistory, HistoryKeeper, KubernetesState};
use crate::membership::MembershipState;
use crate::requests::ask::Prober;
use crate::requests::capture::CaptureRequests;
use crate::requests::change::ConfigRequests;
use crate::requests::cluster_policy::ClusterPolicyRequests;
use crate::requests::containers::ContainerLookup;
use crate::requests::dns::DnsRequests;
use crate::requests::doctor::Examiner;
use crate::requests::edge::EdgeRequests;
use crate::requests::endpoints::EndpointRequests;
use crate::requests::flows::FlowRequests;
use crate::requests::in_force::InForce;
use crate::requests::kubernetes::KubernetesRequests;
use crate::requests::limits::LimitRequests;
use crate::requests::membership::MembershipRequests;
use crate::requests::networks::NetworkRequests;
use crate::requests::peers::PeerReport;
use crate::requests::pings::PingRequests;
use crate::requests::pod_admission::PodAdmission;
use crate::requests::policy::PolicyRequests;
use crate::requests::ports::PortRequests;
use crate::requests::routes::RouteRequests;
use crate::requests::status::StatusReport;
use crate::requests::trace::Tracer;
use crate::requests::{MetricsPage, ServiceRequests};
use crate::state::cluster_policy::ClusterPolicy;
use crate::state::gossip_view::GossipView;
use crate::state::host_facts::HostFacts;
use crate::state::limits::Limits;
use crate::state::packet_path::PacketPath;
use crate::state::peer_table::PeerTable;
use crate::state::settings::Settings;
use crate::storage::flows::SaveFigures;

/// Every part of a running member. Only the code that starts tasks and handlers sees all of them.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) settings: Arc<Settings>,
    pub(crate) host_facts: Arc<HostFacts>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) policy_state: Arc<ClusterPolicy>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) problem_board: Arc<ProblemBoard>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) flow_history: Arc<FlowHistory>,
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) http_figures: Arc<HttpFigures>,
    pub(crate) flow_saves: Arc<SaveFigures>,
    pub(crate) events: EventLog,
    pub(crate) plumbing: PlumbingHandle,
}

impl Api {
    /// Makes the handlers.
    pub(crate) fn new(parts: &Parts) -> Self {
        let layer_editor = Arc::new(LayerEditor { director: parts.director.clone(), settings: parts.settings.clone() });
        let peer_report = Arc::new(PeerReport {
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            packet_path: parts.packet_path.clone(),
            peer_table: parts.peer_table.clone(),
            settings: parts.settings.clone(),
        });
        let prober = Arc::new(Prober {
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            packet_path: parts.packet_path.clone(),
            peer_table: parts.peer_table.clone(),
            settings: parts.settings.clone(),
            peer_report: Arc::clone(&peer_report),
        });
        let configuration = Arc::new(ConfigRequests {
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
            policy_state: parts.policy_state.clone(),
            settings: parts.settings.clone(),
            layer_editor: Arc::clone(&layer_editor),
        });
        let containers = Arc::new(ContainerLookup {
            name_state: parts.name_state.clone(),
            plumbing: parts.plumbing.clone(),
            settings: parts.settings.clone(),
        });
        let captures = Arc::new(CaptureRequests {
            containers: Arc::clone(&containers),
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
        });
        let flows = Arc::new(FlowRequests {
            containers: Arc::clone(&containers),
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
        });
        let rates = Arc::new(LimitRequests {
            containers: Arc::clone(&containers),
            director: parts.director.clone(),
            limits: parts.limits.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
        });
        let network_requests = Arc::new(NetworkRequests {
            director: parts.director.clone(),
            events: parts.events.clone(),
            gossip_view: parts.gossip_view.clone(),
            plumbing: parts.plumbing.clone(),
            settings: parts.settings.clone(),
        });
        let in_force = Arc::new(InForce {
            director: parts.director.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
            confirmed: Default::default(),
        });
        let engine_requests = Arc::new(super::engines::EngineRequests::open(parts.plumbing.clone(), &parts.settings));
        let endpoint_requests = Arc::new(EndpointRequests {
            director: parts.director.clone(),
            events: parts.events.clone(),
            gossip_view: parts.gossip_view.clone(),
            plumbing: parts.plumbing.clone(),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
            network_requests: Arc::clone(&network_requests),
            rates: Arc::clone(&rates),
            in_force: Arc::clone(&in_force),
            admission: PodAdmission::new(parts.kubernetes.clone()),
        });
        let policy_requests = Arc::new(PolicyRequests {
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
            policy_state: parts.policy_state.clone(),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
        });
        let cluster_requests = Arc::new(ClusterPolicyRequests {
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            member_state: parts.member_state.clone(),
            peer_table: parts.peer_table.clone(),
            policy_state: parts.policy_state.clone(),
            settings: parts.settings.clone(),
            policy_requests: Arc::clone(&policy_requests),
        });
        let name_requests = Arc::new(DnsRequests {
            host_facts: parts.host_facts.clone(),
            name_state: parts.name_state.clone(),
            plumbing: parts.plumbing.clone(),
            problem_board: parts.problem_board.clone(),
            settings: parts.settings.clone(),
        });
        let member_requests = Arc::new(MembershipRequests {
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            member_state: parts.member_state.clone(),
            peer_table: parts.peer_table.clone(),
            settings: parts.settings.clone(),
        });
        let pings = Arc::new(PingRequests {
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            packet_path: parts.packet_path.clone(),
            settings: parts.settings.clone(),
            peer_report: Arc::clone(&peer_report),
        });
        let ports = Arc::new(PortRequests {
            director: parts.director.clone(),
            events: parts.events.clone(),
            plumbing: parts.plumbing.clone(),
        });
        let route_requests = Arc::new(RouteRequests {
            gossip_view: parts.gossip_view.clone(),
            settings: parts.settings.clone(),
            layer_editor: Arc::clone(&layer_editor),
            member_requests: Arc::clone(&member_requests),
        });
        let edge_requests = Arc::new(EdgeRequests {
            defining: tokio::sync::Mutex::new(()),
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            prober: Arc::clone(&prober),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
            state: parts.edge.clone(),
        });
        let service_requests = Arc::new(ServiceRequests {
            edge_requests: Arc::clone(&edge_requests),
            director: parts.director.clone(),
            events: parts.events.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
            prober: Arc::clone(&prober),
        });
        let tracer = Arc::new(Tracer {
            containers: Arc::clone(&containers),
            edge: parts.edge.clone(),
            director: parts.director.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            kubernetes: parts.kubernetes.clone(),
            packet_path: parts.packet_path.clone(),
            peer_table: parts.peer_table.clone(),
            plumbing: parts.plumbing.clone(),
            settings: parts.settings.clone(),
            peer_report: Arc::clone(&peer_report),
            service_requests: Arc::clone(&service_requests),
        });
        let status_report = Arc::new(StatusReport {
            engines: Arc::clone(&engine_requests),
            edge: parts.edge.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            kubernetes: parts.kubernetes.clone(),
            member_state: parts.member_state.clone(),
            name_state: parts.name_state.clone(),
            packet_path: parts.packet_path.clone(),
            peer_table: parts.peer_table.clone(),
            plumbing: parts.plumbing.clone(),
            problem_board: parts.problem_board.clone(),
            settings: parts.settings.clone(),
            cluster_requests: Arc::clone(&cluster_requests),
            member_requests: Arc::clone(&member_requests),
            peer_report: Arc::clone(&peer_report),
            was_ready: Default::default(),
        });
        let examiner = Arc::new(Examiner {
            problem_board: parts.problem_board.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            packet_path: parts.packet_path.clone(),
            peer_table: parts.peer_table.clone(),
            settings: parts.settings.clone(),
            peer_report: Arc::clone(&peer_report),
            prober: Arc::clone(&prober),
            status_report: Arc::clone(&status_report),
        });
        let metrics_page = Arc::new(MetricsPage {
            edge: parts.edge.clone(),
            kubernetes: parts.kubernetes.clone(),
            flow_history: parts.flow_history.clone(),
            flow_saves: parts.flow_saves.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            http_figures: parts.http_figures.clone(),
            member_state: parts.member_state.clone(),
            name_state: parts.name_state.clone(),
            packet_path: parts.packet_path.clone(),
            peer_table: parts.peer_table.clone(),
            plumbing: parts.plumbing.clone(),
            policy_state: parts.policy_state.clone(),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
            status_report: Arc::clone(&status_report),
        });
        Self {
            events: parts.events.clone(),
            packet_path: parts.packet_path.clone(),
            settings: parts.settings.clone(),
            captures,
            cluster_requests,
            configuration,
            edge_requests,
            endpoint_requests,
            engine_requests,
            examiner,
            flows,
            kubernetes: KubernetesRequests {
                in_force,
                director: parts.director.clone(),
                gossip_view: parts.gossip_view.clone(),
                problem_board: parts.problem_board.clone(),
                settings: parts.settings.clone(),
                state: parts.kubernetes.clone(),
                history: HistoryKeeper {
                    director: parts.director.clone(),
                    events: parts.events.clone(),
                    history: parts.flow_history.clone(),
                    packet_path: parts.packet_path.clone(),
                },
            },
            layer_editor,
            member_requests,
            metrics_page,
            name_requests,
            network_requests,
            peer_report,
            pings,
            policy_requests,
            ports,
            rates,
            route_requests,
            service_requests,
            status_report,
            tracer,
        }
    }
}
