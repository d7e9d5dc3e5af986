//! Gives each handler of requests the parts that it uses.

use std::sync::Arc;

use overlay_director::PeerTable;
use overlay_director::coordinator::ProxyKind;
use overlay_plumbing::PlumbingHandle;

use crate::changes::director_handle::DirectorHandle;
use crate::changes::layer_editor::LayerEditor;
use crate::coordinator::{CoordinatorTask, HostReader, JobRunner};
use crate::devices::{DeviceContacts, DeviceReservations, DeviceTask};
use crate::discovery::names::NameState;
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::flow_watch::{FlowRecorder, FlowWatcher};
use crate::health::events::EventLog;
use crate::health::metrics::HttpMetrics;
use crate::health::problem_table::ProblemTable;
use crate::kubernetes::{FlowHistory, HistoryTask, KubernetesState, TableFile};
use crate::membership::MembershipState;
use crate::membership::NamedHosts;
use crate::mesh::MeshState;
use crate::process::upgrades::Upgrades;
use crate::requests::RequestDispatcher;
use crate::requests::change::ConfigRequests;
use crate::requests::container_list::ContainerLister;
use crate::requests::definitions::DefinitionRequests;
use crate::requests::devices::{DeviceArea, DeviceRequests};
use crate::requests::endpoints::EndpointRequests;
use crate::requests::endpoints::dns::DnsRequests;
use crate::requests::endpoints::networks::NetworkRequests;
use crate::requests::endpoints::networks::defined::DefinedNetworks;
use crate::requests::endpoints::pod_admission::PodAdmission;
use crate::requests::endpoints::ports::PortRequests;
use crate::requests::exposure::ExposureRequests;
use crate::requests::health::doctor::DoctorRunner;
use crate::requests::health::firewalls::FirewallReader;
use crate::requests::health::status::StatusReport;
use crate::requests::kubernetes::KubernetesRequests;
use crate::requests::lookup::containers::ContainerLookup;
use crate::requests::membership::MembershipRequests;
use crate::requests::membership::hosts::HostArea;
use crate::requests::peers::PeerReport;
use crate::requests::peers::ask::PeerProber;
use crate::requests::peers::pings::PingRequests;
use crate::requests::policy::PolicyRequests;
use crate::requests::policy::barrier::PolicyBarrier;
use crate::requests::policy::cluster_policy::ClusterPolicyRequests;
use crate::requests::policy::limits::LimitRequests;
use crate::requests::proxy_exits::ProxyExits;
use crate::requests::proxy_link::ProxyLink;
use crate::requests::routes::RouteRequests;
use crate::requests::routes::grants::GrantArea;
use crate::requests::services::definitions::ServiceDefinitions;
use crate::requests::services::edge::EdgeRequests;
use crate::requests::services::mesh::MeshRequests;
use crate::requests::services::sites::SiteRequests;
use crate::requests::setup_record::SetupRecordArea;
use crate::requests::trace::PacketTracer;
use crate::requests::traffic::assessment::ExposureAssessor;
use crate::requests::traffic::capture::CaptureRequests;
use crate::requests::traffic::exposure_context::ExposureReader;
use crate::requests::traffic::flows::FlowRequests;
use crate::requests::traffic::queries::MemberQueries;
use crate::requests::writing::{DefinitionArea, DefinitionWriter};
use crate::requests::{MetricsPage, ServiceRequests};
use crate::sites::SiteState;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::definitions::DefinitionState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::limits::LimitStore;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;
use crate::storage::flows::SaveMetrics;

/// Every part of a running member. Only the code that starts tasks and handlers sees all of them.
#[derive(Debug)]
pub(crate) struct MemberParts {
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) policy_state: Arc<ClusterPolicyState>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) flow_history: Arc<FlowHistory>,
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) sites: Arc<SiteState>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) limits: Arc<LimitStore>,
    pub(crate) http_metrics: Arc<HttpMetrics>,
    pub(crate) flow_saves: Arc<SaveMetrics>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) events: EventLog,
    pub(crate) plumbing: PlumbingHandle,
}

/// Builds a shared handler. Each listed field is a clone of the variable of that name; other fields follow a semicolon.
macro_rules! handler {
    ($handler:ident: $($shared:ident),* $(; $($field:ident: $value:expr),*)?) => {
        Arc::new($handler { $($shared: $shared.clone(),)* $($($field: $value,)*)? })
    };
}

impl RequestDispatcher {
    /// Makes the handlers.
    pub(crate) fn new(parts: &MemberParts) -> Self {
        let MemberParts {
            definitions,
            director,
            edge,
            events,
            flow_history,
            flow_saves,
            gossip_view,
            host_info,
            http_metrics,
            kubernetes,
            limits,
            member_state,
            name_state,
            packet_path,
            peer_table,
            plumbing,
            policy_state,
            problem_table,
            service_state,
            settings,
            sites,
            mesh,
            coordinator,
            upgrades,
        } = parts;
        let layer_editor = handler! { LayerEditor: director, settings };
        let peer_report = handler! { PeerReport: gossip_view, host_info, packet_path, peer_table, settings };
        let prober = handler! { PeerProber:
            director, gossip_view, host_info, packet_path, peer_table, settings, peer_report
        };
        let own_trials = overlay_definitions::trial::OwnTrials::recall(&definitions.current(), host_info.id);
        let writer = handler! { DefinitionWriter:
            definitions, director, prober, service_state; queue: Arc::default(), own_trials: own_trials.into()
        };
        let configuration = handler! { ConfigRequests:
            director, gossip_view, host_info, packet_path, plumbing, policy_state, settings, layer_editor
        };
        let containers = handler! { ContainerLookup: name_state, plumbing, settings };
        let captures = handler! { CaptureRequests: containers, director, gossip_view, packet_path, plumbing };
        let flows = handler! { FlowRequests: containers, director, gossip_view, packet_path };
        let nft_table = settings.config.load().plumbing.nft_table.clone();
        let flow_watch =
            Arc::new(FlowWatcher::new(gossip_view.clone(), name_state.clone(), packet_path.clone(), nft_table));
        let recorder = handler! { FlowRecorder:
            definitions, flow_watch, plumbing, problem_table, service_state, settings, sites;
            directory: Arc::clone(member_state.store.directory()), state: Default::default(), changed: Default::default()
        };
        let host_reader = handler! { HostReader:
            gossip_view, host_info, kubernetes, mesh, packet_path, plumbing, service_state, settings
        };
        let exposure_reader =
            handler! { ExposureReader: definitions, edge, host_reader, name_state, policy_state, sites };
        let member_queries = handler! { MemberQueries:
            coordinator, director, flow_watch, gossip_view, member_state, recorder, exposure_reader, service_state;
            pacer: Default::default(), outputs: Default::default(), counters: Default::default(),
            reports_being_read: Default::default()
        };
        let rates = handler! { LimitRequests: containers, director, limits, packet_path, plumbing };
        let defined_networks = handler! { DefinedNetworks:
            director, events, gossip_view, plumbing, settings, writer; correcting: Default::default()
        };
        let network_requests = handler! { NetworkRequests: defined_networks, director, events, gossip_view, plumbing };
        let policy_barrier = handler! { PolicyBarrier: director, packet_path, plumbing; confirmed: Default::default() };
        let engine_requests =
            Arc::new(crate::requests::endpoints::engines::EngineRequests::open(plumbing.clone(), settings));
        let endpoint_requests = handler! { EndpointRequests:
            director, events, gossip_view, plumbing, service_state, settings, network_requests, rates, policy_barrier;
            admission: PodAdmission::new(kubernetes.clone())
        };
        let policy_requests = handler! { PolicyRequests:
            director, gossip_view, packet_path, policy_state, service_state, settings
        };
        let cluster_requests = handler! { ClusterPolicyRequests:
            writer, gossip_view, host_info, member_state, peer_table, policy_state, settings, policy_requests
        };
        let name_requests =
            handler! { DnsRequests: host_info, name_state, packet_path, plumbing, problem_table, settings };
        let named_hosts = handler! { NamedHosts: definitions, edge, policy_state, settings, sites };
        let member_requests = handler! { MembershipRequests:
            director, gossip_view, host_info, member_state, named_hosts, peer_table, settings, member_queries, writer
        };
        let grant_area = handler! { GrantArea: member_requests };
        let pings = handler! { PingRequests: gossip_view, host_info, packet_path, settings, peer_report };
        let ports = handler! { PortRequests: director, events, plumbing, sites };
        let route_requests = handler! { RouteRequests: gossip_view, settings, layer_editor, member_requests };
        let edge_requests = handler! { EdgeRequests:
            director, gossip_view, service_state, settings, writer; state: edge.clone()
        };
        let service_definitions = handler! { ServiceDefinitions: edge_requests, service_state, settings, writer };
        let service_requests = handler! { ServiceRequests:
            edge_requests, director, events, packet_path, plumbing, service_definitions, service_state, settings
        };
        let job_runner = handler! { JobRunner: director, kubernetes, mesh, sites };
        let coordinator_task = handler! { CoordinatorTask:
            coordinator, events, host_reader, job_runner, mesh, packet_path, problem_table, settings, sites
        };
        let mesh_requests = handler! { MeshRequests:
            coordinator, host_reader, mesh, packet_path; link: ProxyLink::new(ProxyKind::Mesh, coordinator)
        };
        let site_requests = handler! { SiteRequests:
            coordinator, director, edge_requests, host_reader, service_state, settings, sites, writer;
            link: ProxyLink::new(ProxyKind::Sites, coordinator), lookups: Arc::new(tokio::sync::Semaphore::new(8))
        };
        let reservations = handler! { DeviceReservations:
            definitions, director, host_info, plumbing; change_lock: Default::default()
        };
        let contacts = handler! { DeviceContacts:
            events, gossip_view, packet_path, peer_table;
            directory: member_state.store.directory().clone(), table: Default::default()
        };
        let device_task = handler! { DeviceTask:
            contacts, gossip_view, problem_table, reservations, service_state; wake: Default::default()
        };
        let device_area = handler! { DeviceArea:
            device_task, gossip_view, host_info, member_state, plumbing, settings
        };
        let device_requests = handler! { DeviceRequests:
            contacts, device_area, device_task, events, gossip_view, host_info, name_requests, reservations,
            settings, writer
        };
        let areas: Vec<Arc<dyn DefinitionArea>> = vec![
            handler! { HostArea: member_requests },
            grant_area,
            site_requests.clone(),
            cluster_requests.clone(),
            defined_networks,
            service_definitions,
            edge_requests.clone(),
            device_area,
            Arc::new(SetupRecordArea),
        ];
        let firewalls = handler! { FirewallReader:
            plumbing, settings, sites; read_at: Arc::default(), latest: Default::default()
        };
        let tracer = handler! { PacketTracer:
            containers, edge, director, gossip_view, host_info, kubernetes, packet_path, peer_table, plumbing,
            settings, sites, peer_report, service_requests, engine_requests, firewalls
        };
        let status_report = handler! { StatusReport:
            edge, gossip_view, host_info, kubernetes, member_state, name_state, packet_path, peer_table, plumbing,
            problem_table, settings, sites, mesh, coordinator, cluster_requests, member_requests, peer_report, upgrades,
            firewalls; engines: Arc::clone(&engine_requests), was_ready: Default::default()
        };
        let doctor_runner = handler! { DoctorRunner:
            problem_table, gossip_view, host_info, packet_path, peer_table, settings, peer_report, prober,
            status_report
        };
        let metrics_page = handler! { MetricsPage:
            edge, kubernetes, flow_history, flow_saves, gossip_view, host_info, http_metrics, member_state, name_state,
            packet_path, peer_table, plumbing, policy_state, service_state, settings, sites, mesh, coordinator,
            status_report
        };
        Self {
            events: events.clone(),
            packet_path: packet_path.clone(),
            settings: settings.clone(),
            assessor: handler! { ExposureAssessor: coordinator, member_queries, exposure_reader },
            captures,
            cluster_requests,
            configuration,
            container_lister: handler! { ContainerLister:
                gossip_view, name_state, packet_path, plumbing, service_state, settings, sites
            },
            definition_requests: handler! {
                DefinitionRequests: areas, director, gossip_view, member_requests, plumbing, settings, writer
            },
            device_requests,
            edge_requests,
            endpoint_requests,
            engine_requests,
            doctor_runner,
            exposure: handler! { ExposureRequests: events, member_queries, exposure_reader, tracer; survey_lock: Arc::default() },
            flows,
            member_queries,
            kubernetes: KubernetesRequests {
                policy_barrier,
                file: TableFile::new(member_state.store.directory(), host_info.id),
                director: director.clone(),
                gossip_view: gossip_view.clone(),
                problem_table: problem_table.clone(),
                settings: settings.clone(),
                state: kubernetes.clone(),
                history: HistoryTask {
                    director: director.clone(),
                    events: events.clone(),
                    flow_watch,
                    history: flow_history.clone(),
                    lookups: name_state.lookups.clone(),
                    recorder,
                    packet_path: packet_path.clone(),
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
            site_requests,
            mesh_requests,
            proxy_exits: ProxyExits::new(coordinator, &host_reader),
            coordinator_task,
            status_report,
            tracer,
            upgrades: upgrades.clone(),
        }
    }
}
