//! The tasks and servers of a member: the order in which they start and stop, and the parts that each is given.

use std::sync::Arc;
use std::thread::JoinHandle;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_plumbing::ports::table::OwnServer;
use tokio::sync::watch;
use tokio::task;

use super::Process;
use crate::discovery::names::{self, InternalClients, NameParts};
use crate::discovery::services::checks::CheckParts;
use crate::discovery::services::{self, ServiceFlowFile};
use crate::driver::Driver;
use crate::health::metrics;
use crate::health::problem_board::Reporter;
use crate::http::HttpParts;
use crate::kubernetes::{KubernetesTask, LearnedFile, LearnedTask, TableFile};
use crate::membership::{IssuerTask, SavedMembership, keep, save_epoch};
use crate::requests::{Api, Parts};
use crate::uapi::WgDevice;
use crate::{http, storage};

pub(super) struct Starting {
    pub(super) director: Driver,
    pub(super) issuer: IssuerTask,
    pub(super) boot_epoch: storage::BootEpoch,
    pub(super) membership: watch::Receiver<Option<SavedMembership>>,
    pub(super) service_flows: ServiceFlowFile,
}

/// The running tasks.
pub(super) struct Tasks {
    stop: watch::Sender<bool>,
    director: task::JoinHandle<()>,
    checks: task::JoinHandle<()>,
    issuer: task::JoinHandle<()>,
    keeper: task::JoinHandle<()>,
    kubernetes: task::JoinHandle<()>,
    api: task::JoinHandle<()>,
    names: Option<JoinHandle<()>>,
    http: Option<JoinHandle<()>>,
    uapi: Option<task::JoinHandle<()>>,
    figures: Option<task::JoinHandle<()>>,
}

impl Tasks {
    /// Starts them all; a server that cannot start becomes a problem.
    pub(super) async fn start(process: &Process, parts: &Parts, backend: &Arc<Api>, starting: Starting) -> Self {
        let Starting { director, issuer, boot_epoch, membership, service_flows } = starting;
        let (stop, stopped) = watch::channel(false);
        let director = tokio::spawn(director.run(stopped.clone()));
        let issuer = tokio::spawn(issuer.run(stopped.clone()));
        let epoch = save_epoch(
            parts.events.clone(),
            parts.problem_board.clone(),
            parts.settings.clone(),
            boot_epoch,
            stopped.clone(),
        );
        let keeper =
            keep(parts.events.clone(), parts.problem_board.clone(), process.store.clone(), membership, stopped.clone());
        let keeper = tokio::spawn(async move {
            tokio::join!(keeper, epoch);
        });
        let kubernetes = KubernetesTask {
            state: parts.kubernetes.clone(),
            file: TableFile::new(process.store.directory(), parts.host_facts.id),
            member_state: parts.member_state.clone(),
            problem_board: parts.problem_board.clone(),
        };
        let learned = LearnedTask {
            packet_path: parts.packet_path.clone(),
            file: LearnedFile::new(process.store.directory(), parts.host_facts.id),
            events: parts.events.clone(),
        };
        let (kubernetes, learned) = (kubernetes.run(stopped.clone()), learned.run(stopped.clone()));
        let history = backend.kubernetes.history.clone().run(stopped.clone());
        let kubernetes = tokio::spawn(async move {
            tokio::join!(kubernetes, learned, history);
        });
        let api = tokio::spawn(Arc::clone(&process.server).run(Arc::clone(backend), stopped.clone()));
        let wg = Arc::new(WgDevice {
            events: parts.events.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_facts: parts.host_facts.clone(),
            peer_table: parts.peer_table.clone(),
            settings: parts.settings.clone(),
            layer_editor: Arc::clone(&backend.layer_editor),
        });
        let uapi = uapi(parts).map(|server| tokio::spawn(server.run(wg, stopped.clone())));
        let mut servers = Vec::new();
        let http = serve_http(parts, backend, stopped.clone(), &mut servers);
        let figures = figures(parts)
            .await
            .map(|server| tokio::spawn(server.run(Arc::clone(&backend.metrics_page), stopped.clone())));
        let names = serve_names(parts, stopped.clone(), &mut servers);
        let led = parts.plumbing.change(async move |plumber| {
            plumber.set_servers(servers).await;
            Ok(())
        });
        if led.await.is_err() {
            tracing::warn!("questions of containers are not led to this host's servers: the host plumbing has stopped");
        }
        let check_parts = Arc::new(CheckParts {
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
            problem_board: parts.problem_board.clone(),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
        });
        let checks = tokio::spawn(services::checks::run(check_parts, service_flows, stopped.clone()));
        Self { stop, director, names, http, checks, issuer, keeper, kubernetes, api, uapi, figures }
    }

    /// Tells them to stop, and waits for each.
    pub(super) async fn stop(self) {
        let Self { stop, director, names, http, checks, issuer, keeper, kubernetes, api, uapi, figures } = self;
        let _ = stop.send(true);
        let _ = director.await;
        for thread in [names, http].into_iter().flatten() {
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
        let _ = checks.await;
        let _ = issuer.await;
        let _ = keeper.await;
        let _ = kubernetes.await;
        let _ = api.await;
        for server in [uapi, figures].into_iter().flatten() {
            let _ = server.await;
        }
    }
}

/// Starts the socket for the `wg` tools. A failure is not fatal.
fn uapi(parts: &Parts) -> Option<crate::uapi::Server> {
    let path = crate::uapi::socket_path(&parts.settings.config.load().overlay.interface);
    match crate::uapi::Server::bind(&path) {
        Ok(server) => Some(server),
        Err(problem) => {
            parts.problem_board.not_started(Reporter::WgTools, problem);
            None
        }
    }
}

/// Starts the DNS server and adds its redirects to `asked`. A failure is not fatal.
fn serve_names(parts: &Parts, stop: watch::Receiver<bool>, asked: &mut Vec<OwnServer>) -> Option<JoinHandle<()>> {
    if !parts.settings.config.load().dns.enabled {
        return None;
    }
    let name_parts = NameParts {
        zone: Arc::clone(&parts.name_state.zone),
        counters: Arc::clone(&parts.name_state.counters),
        upstreams: Arc::clone(&parts.name_state.upstreams),
        addresses: parts.host_facts.addresses.clone(),
        internal_clients: InternalClients {
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
        },
    };
    match names::start(name_parts, &parts.settings.config.load(), stop) {
        Ok((servers, thread)) => {
            let _ = parts.name_state.served_at.set(servers.iter().map(|server| server.address.ip()).collect());
            asked.extend(servers);
            Some(thread)
        }
        Err(error) => {
            let problem = Problem {
                code: ProblemCode::Dns.into(),
                what: "names are not answered on this host".into(),
                why: error.to_string(),
                next: "restart overlayd; `dns.enabled = false` turns the server off".into(),
            };
            parts.problem_board.not_started(Reporter::Names, problem);
            None
        }
    }
}

/// Starts the HTTP server for services and records its redirects. A failure is not fatal.
fn serve_http(
    parts: &Parts,
    backend: &Arc<Api>,
    stop: watch::Receiver<bool>,
    asked: &mut Vec<OwnServer>,
) -> Option<JoinHandle<()>> {
    let address = parts.settings.config.load().services.http?;
    let http_parts = Arc::new(HttpParts {
        director: parts.director.clone(),
        gossip_view: parts.gossip_view.clone(),
        host_facts: parts.host_facts.clone(),
        http_figures: parts.http_figures.clone(),
        packet_path: parts.packet_path.clone(),
        plumbing: parts.plumbing.clone(),
        service_state: parts.service_state.clone(),
        settings: parts.settings.clone(),
        api: Arc::clone(backend),
        service_requests: Arc::clone(&backend.service_requests),
        metrics_page: Arc::clone(&backend.metrics_page),
    });
    match http::start(&http_parts, address, stop) {
        Ok((servers, thread)) => {
            asked.extend(servers);
            Some(thread)
        }
        Err(problem) => {
            parts.problem_board.not_started(Reporter::Http, problem);
            None
        }
    }
}

/// Starts the metrics server. A failure is not fatal.
async fn figures(parts: &Parts) -> Option<metrics::Server> {
    let address = parts.settings.config.load().metrics.listen?;
    match metrics::Server::bind(address, metrics::Deadlines::default()).await {
        Ok(server) => Some(server),
        Err(problem) => {
            parts.problem_board.not_started(Reporter::Metrics, problem);
            None
        }
    }
}
