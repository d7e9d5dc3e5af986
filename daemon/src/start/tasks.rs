//! The tasks and servers of a member: the order in which they start and stop, and the parts that each is given.
//!
//! The *writers* are those that change state files or the host, or serve requests that do. Only one daemon runs them at a time, so a
//! take-over stops them first and starts them last.

use std::sync::Arc;
use std::thread::JoinHandle;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_plumbing::ports::table::OwnServer;
use tokio::sync::watch;
use tokio::task;

use super::ProcessState;
use super::threads::{PacketThreads, STOP_WITHIN};
use crate::discovery::names::{self, InternalClients, MoveReporter, NameParts, OwnLookups};
use crate::discovery::services::checks::CheckParts;
use crate::discovery::services::{self, ServiceFlowFile};
use crate::driver::Driver;
use crate::edge::ElectionThreads;
use crate::health::metrics;
use crate::health::problem_table::ProblemSource;
use crate::http_api::HttpParts;
use crate::kubernetes::{KubernetesTask, LearnedFile, LearnedTask, TableFile};
use crate::loopback_relay::LoopbackRelay;
use crate::membership::{IssuerTask, SavedMembership, keep, save_epoch};
use crate::process::descriptors::DescriptorStore;
use crate::process::shutdown::ShutdownMode;
use crate::requests::{MemberParts, RequestDispatcher};
use crate::take_over::{ProbationOutcome, SharedHostSettings};
use crate::uapi::WgDevice;
use crate::upkeep::{DefinitionSaver, GrantReconciler, follow_networks};
use crate::{http_api, storage, streams};

/// The state that the writers use, and keep while they are stopped.
pub(super) struct WriterInputs {
    pub(super) backend: Arc<RequestDispatcher>,
    pub(super) issuer: Option<IssuerTask>,
    /// Until it is saved for the first time.
    pub(super) boot_epoch: Option<storage::BootEpoch>,
    pub(super) membership: watch::Receiver<Option<SavedMembership>>,
    pub(super) service_flows: ServiceFlowFile,
}

/// The tasks and threads of a member.
pub(super) struct RunningMember {
    pub(super) parts: Arc<MemberParts>,
    pub(super) shared_settings: SharedHostSettings,
    pub(super) threads: PacketThreads,
    /// Whether a signal to stop came during a hand-over that then failed.
    pub(super) must_stop: bool,
    stop_driver: watch::Sender<bool>,
    driver: task::JoinHandle<Driver>,
    names: DnsThread,
    streams: StreamThread,
    inputs: WriterInputs,
    writers: Option<WriterTasks>,
}

/// The DNS server.
struct DnsThread {
    shutdown: watch::Sender<ShutdownMode>,
    thread: Option<JoinHandle<()>>,
    servers: Vec<OwnServer>,
}

/// The thread of the streams.
struct StreamThread {
    shutdown: watch::Sender<ShutdownMode>,
    thread: Option<JoinHandle<()>>,
}

impl StreamThread {
    fn start(parts: &MemberParts, descriptors: &DescriptorStore) -> Self {
        let ((shutdown, halted), config) = (watch::channel(ShutdownMode::NotRequested), parts.settings.config.load());
        let listener = streams::open_listener(&config, descriptors).unwrap_or_else(|problem| {
            parts.problem_table.not_started(ProblemSource::Streams, problem);
            None
        });
        let table = Arc::clone(&parts.gossip_view.streams);
        let thread = streams::start(table, (parts.host_info.id, &config), listener, halted);
        let failed = |error: &_| tracing::error!(cause = %error, "nothing can be carried over TCP");
        Self { shutdown, thread: thread.inspect_err(failed).ok() }
    }

    async fn stop(self) {
        self.shutdown.send_replace(ShutdownMode::Immediate);
        join(self.thread).await;
    }
}

struct WriterTasks {
    stop: watch::Sender<bool>,
    shutdown: watch::Sender<ShutdownMode>,
    api: task::JoinHandle<()>,
    http: Option<JoinHandle<()>>,
    issuer: task::JoinHandle<Option<IssuerTask>>,
    others: Vec<task::JoinHandle<()>>,
}

/// The remaining parts of a member whose successor carries the packets.
pub(super) struct RetiredMember {
    parts: Arc<MemberParts>,
    threads: PacketThreads,
    names: DnsThread,
    streams: StreamThread,
    election_threads: Option<ElectionThreads>,
}

impl RunningMember {
    /// Starts the driver, the DNS server and the streams. A server that cannot start becomes a problem.
    pub(super) fn start(
        process: &ProcessState,
        (parts, shared_settings): (Arc<MemberParts>, SharedHostSettings),
        (driver, threads): (Driver, PacketThreads),
        inputs: WriterInputs,
    ) -> Self {
        let ((stop_driver, stopped), (shutdown, halted)) =
            (watch::channel(false), watch::channel(ShutdownMode::NotRequested));
        let driver = tokio::spawn(driver.run(stopped));
        let mut servers = Vec::new();
        let names =
            DnsThread { thread: serve_names(&parts, &process.descriptors, halted, &mut servers), shutdown, servers };
        let streams = StreamThread::start(&parts, &process.descriptors);
        Self {
            parts,
            shared_settings,
            threads,
            must_stop: false,
            stop_driver,
            driver,
            names,
            streams,
            inputs,
            writers: None,
        }
    }

    pub(super) fn has_writers(&self) -> bool {
        self.writers.is_some()
    }

    /// Starts the writers, and lets the plumbing change the host. A server that cannot start becomes a problem.
    pub(super) async fn start_writers(&mut self, process: &ProcessState) {
        let (parts, inputs, descriptors) = (&*self.parts, &mut self.inputs, &*process.descriptors);
        let ((stop, stopped), (shutdown, halted)) = (watch::channel(false), watch::channel(ShutdownMode::NotRequested));
        let (backend, directory) = (&inputs.backend, process.store.directory());
        self.threads.start_saving(parts);
        let (mut issuer, issuer_stopped) = (inputs.issuer.take(), stopped.clone());
        let issuer = tokio::spawn(async move {
            issuer.as_mut()?.run(issuer_stopped).await;
            issuer
        });
        let (events, table) = (&parts.events, &parts.problem_table);
        let save_task =
            keep(events.clone(), table.clone(), process.store.clone(), inputs.membership.clone(), stopped.clone());
        let kubernetes = KubernetesTask {
            state: parts.kubernetes.clone(),
            file: TableFile::new(directory, parts.host_info.id),
            member_state: parts.member_state.clone(),
            problem_table: table.clone(),
        };
        let learned = LearnedTask {
            packet_path: parts.packet_path.clone(),
            file: LearnedFile::new(directory, parts.host_info.id),
            events: events.clone(),
            lookups: OwnLookups::new(&parts.name_state, &parts.plumbing),
        };
        let moves = MoveReporter {
            events: events.clone(),
            name_state: parts.name_state.clone(),
            packet_path: parts.packet_path.clone(),
            settings: parts.settings.clone(),
        };
        let grants = GrantReconciler { member_requests: backend.member_requests.clone(), problem_table: table.clone() };
        let saver = DefinitionSaver {
            coordinator: parts.coordinator.clone(),
            definitions: parts.definitions.clone(),
            director: parts.director.clone(),
            problem_table: table.clone(),
        };
        let loopback_relay = LoopbackRelay {
            addresses: parts.host_info.addresses.clone(),
            packet_path: parts.packet_path.clone(),
            problem_table: table.clone(),
            sites: parts.sites.clone(),
        };
        let mut others = vec![
            tokio::spawn(Arc::new(loopback_relay).run(stopped.clone())),
            tokio::spawn(moves.run(stopped.clone())),
            tokio::spawn(save_task),
            tokio::spawn(crate::process::memory::release_after_start(stopped.clone())),
            tokio::spawn(Arc::new(grants).run(stopped.clone())),
            tokio::spawn(follow_networks(backend.network_requests.defined_networks.clone(), stopped.clone())),
            tokio::spawn(Arc::new(saver).run(stopped.clone())),
            tokio::spawn(Arc::clone(&backend.device_requests.device_task).run(stopped.clone())),
            tokio::spawn(Arc::clone(&backend.exposure).watch(stopped.clone())),
            tokio::spawn(kubernetes.run(stopped.clone())),
            tokio::spawn(learned.run(stopped.clone())),
            tokio::spawn(Arc::clone(&backend.member_queries.recorder).run(stopped.clone())),
            tokio::spawn(backend.kubernetes.history.clone().run(stopped.clone())),
            tokio::spawn(Arc::clone(&backend.coordinator_task).run(stopped.clone())),
        ];
        if let Some(epoch) = inputs.boot_epoch.take() {
            others.push(tokio::spawn(save_epoch(
                events.clone(),
                table.clone(),
                parts.settings.clone(),
                epoch,
                stopped.clone(),
            )));
        }
        let api = tokio::spawn(Arc::clone(&process.server).run(Arc::clone(backend), halted.clone()));
        let wg = Arc::new(WgDevice {
            events: events.clone(),
            gossip_view: parts.gossip_view.clone(),
            host_info: parts.host_info.clone(),
            peer_table: parts.peer_table.clone(),
            settings: parts.settings.clone(),
            layer_editor: Arc::clone(&backend.layer_editor),
        });
        others.extend(uapi(parts, descriptors).map(|server| tokio::spawn(server.run(wg, stopped.clone()))));
        let mut servers = Vec::new();
        let http = serve_http(parts, (backend, descriptors), halted, &mut servers);
        let page = Arc::clone(&backend.metrics_page);
        others.extend(metrics_server(parts, descriptors).map(|server| tokio::spawn(server.run(page, stopped.clone()))));
        descriptors.close_unused();
        parts.coordinator.update(|coordinator| coordinator.handle_daemon_ports(descriptors.listening_ports()));
        servers.extend_from_slice(&self.names.servers);
        if parts.plumbing.serve(servers).await.is_err() {
            tracing::warn!(
                "containers' queries are not redirected to this host's servers: the host plumbing has stopped"
            );
        }
        let check_parts = Arc::new(CheckParts {
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
            problem_table: table.clone(),
            service_state: parts.service_state.clone(),
            settings: parts.settings.clone(),
        });
        others.push(tokio::spawn(services::checks::run(check_parts, inputs.service_flows.clone(), stopped)));
        self.writers = Some(WriterTasks { stop, shutdown, api, http, issuer, others });
    }

    /// Stops the writers, and waits until they have saved their state. At a gentle halt the requests under way are finished first.
    pub(super) async fn stop_writers(&mut self, how: ShutdownMode) {
        let Some(WriterTasks { stop, shutdown, api, http, issuer, others }) = self.writers.take() else { return };
        shutdown.send_replace(how);
        if how == ShutdownMode::Immediate {
            stop.send_replace(true);
        }
        let _ = api.await;
        join(http).await;
        stop.send_replace(true);
        self.inputs.issuer = issuer.await.ok().flatten();
        for task in others {
            let _ = task.await;
        }
    }

    /// Stops the driver.
    async fn stop_driver(&mut self) -> Option<Driver> {
        self.stop_driver.send_replace(true);
        (&mut self.driver).await.ok()
    }

    /// Stops all tasks, and returns the threads. `announce_stop` is the driver's last act.
    pub(super) async fn stop(mut self, how: ShutdownMode, announce_stop: impl FnOnce(Driver)) -> PacketThreads {
        if how == ShutdownMode::Graceful {
            self.stop_writers(how).await;
        }
        if let Some(driver) = self.stop_driver().await {
            announce_stop(driver);
        }
        self.names.shutdown.send_replace(ShutdownMode::Immediate);
        self.stop_writers(how).await;
        join(self.names.thread).await;
        self.streams.stop().await;
        self.threads
    }

    /// Stops gossip and the fast path after the switch. DNS queries and ARP requests are still answered, and streams carry on.
    pub(super) async fn retire(mut self) -> RetiredMember {
        let election_threads = self.stop_driver().await.and_then(Driver::stop_silently);
        self.parts.packet_path.offloader.get().inspect(|fast_path| fast_path.stop());
        self.streams.shutdown.send_replace(ShutdownMode::Graceful);
        RetiredMember {
            parts: self.parts,
            threads: self.threads,
            names: self.names,
            streams: self.streams,
            election_threads,
        }
    }
}

impl RetiredMember {
    /// Leaves new DNS queries and ARP requests to the successor.
    pub(super) fn stop_answering(&mut self) {
        self.names.shutdown.send_replace(ShutdownMode::Graceful);
        self.election_threads = None;
    }

    /// Ends all threads. After a commit it waits for the DNS queries under way; otherwise those finish beside the next start.
    pub(super) async fn end(mut self, outcome: ProbationOutcome) {
        self.stop_answering();
        self.streams.stop().await;
        self.parts.packet_path.workers.stop(false);
        self.threads.finish(&self.parts.packet_path).await;
        // The thread is held, so it ends without removing anything.
        let _ = tokio::time::timeout(STOP_WITHIN, self.parts.plumbing.stop()).await;
        if outcome == ProbationOutcome::Committed {
            join(self.names.thread).await;
        }
    }
}

async fn join(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        let _ = task::spawn_blocking(move || thread.join()).await;
    }
}

/// Starts the socket for the `wg` tools. A failure is not fatal.
fn uapi(parts: &MemberParts, descriptors: &DescriptorStore) -> Option<crate::uapi::UapiServer> {
    let path = crate::uapi::socket_path(&parts.settings.config.load().overlay.interface);
    match crate::uapi::UapiServer::bind(&path, descriptors) {
        Ok(server) => Some(server),
        Err(problem) => {
            parts.problem_table.not_started(ProblemSource::WgTools, problem);
            None
        }
    }
}

/// Starts the DNS server and adds its redirects to `asked`. A failure is not fatal.
fn serve_names(
    parts: &MemberParts,
    descriptors: &DescriptorStore,
    shutdown: watch::Receiver<ShutdownMode>,
    asked: &mut Vec<OwnServer>,
) -> Option<JoinHandle<()>> {
    if !parts.settings.config.load().dns.enabled {
        return None;
    }
    let name_parts = NameParts {
        zone: Arc::clone(&parts.name_state.zone),
        counters: Arc::clone(&parts.name_state.counters),
        upstreams: Arc::clone(&parts.name_state.upstreams),
        lookups: Arc::clone(&parts.name_state.lookups),
        relayed: Arc::clone(&parts.name_state.relayed),
        addresses: parts.host_info.addresses.clone(),
        internal_clients: InternalClients {
            gossip_view: parts.gossip_view.clone(),
            packet_path: parts.packet_path.clone(),
            plumbing: parts.plumbing.clone(),
        },
    };
    match names::start(name_parts, &parts.settings.config.load(), descriptors, shutdown) {
        Ok((servers, thread)) => {
            let _ = parts.name_state.served_at.set(servers.iter().map(|server| server.address.ip()).collect());
            asked.extend(servers);
            Some(thread)
        }
        Err(error) => {
            let problem = Problem {
                code: ProblemCode::Dns.into(),
                what: "DNS is not served on this host".into(),
                why: error.to_string(),
                next: "restart overlayd; `dns.enabled = false` turns the server off".into(),
            };
            parts.problem_table.not_started(ProblemSource::Names, problem);
            None
        }
    }
}

/// Starts the HTTP server for services and records its redirects. A failure is not fatal.
fn serve_http(
    parts: &MemberParts,
    (backend, descriptors): (&Arc<RequestDispatcher>, &DescriptorStore),
    shutdown: watch::Receiver<ShutdownMode>,
    asked: &mut Vec<OwnServer>,
) -> Option<JoinHandle<()>> {
    let address = parts.settings.config.load().services.http?;
    let http_parts = Arc::new(HttpParts {
        director: parts.director.clone(),
        gossip_view: parts.gossip_view.clone(),
        host_info: parts.host_info.clone(),
        http_metrics: parts.http_metrics.clone(),
        name_state: parts.name_state.clone(),
        packet_path: parts.packet_path.clone(),
        plumbing: parts.plumbing.clone(),
        service_state: parts.service_state.clone(),
        settings: parts.settings.clone(),
        api: Arc::clone(backend),
        service_requests: Arc::clone(&backend.service_requests),
        metrics_page: Arc::clone(&backend.metrics_page),
    });
    match http_api::start(&http_parts, address, descriptors, shutdown) {
        Ok((servers, thread)) => {
            asked.extend(servers);
            Some(thread)
        }
        Err(problem) => {
            parts.problem_table.not_started(ProblemSource::Http, problem);
            None
        }
    }
}

/// Starts the metrics server. A failure is not fatal.
fn metrics_server(parts: &MemberParts, descriptors: &DescriptorStore) -> Option<metrics::MetricsServer> {
    let address = parts.settings.config.load().metrics.listen?;
    match metrics::MetricsServer::bind(address, metrics::ScrapeTimeouts::default(), descriptors) {
        Ok(server) => Some(server),
        Err(problem) => {
            parts.problem_table.not_started(ProblemSource::Metrics, problem);
            None
        }
    }
}
