//! The plumbing thread. It runs commands, follows the kernel's notifications, and reconciles everything every 30 s.
//!
//! It is one thread with its own single-threaded runtime, because `nft` runs as a child and must never hold up gossip or
//! the control socket. Notifications are gathered for a moment and reconciles are at least a second apart, so that a
//! busy host or a contest with another program costs little.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use overlay_control::api::{EndpointRequest, Problem};
use overlay_dataplane::{HostPolicy, PublishedPortTable};
use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkEntry;
use overlay_wire::gossip::names::ContainerNames;
use tokio::sync::{mpsc, oneshot, watch as watched};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::attachment::LocalAttachments;
use crate::lease::{Lease, OwnLabels};
use crate::plumber::{OwnNetworks, Plumber, ReconcileOutcome, ReconcileScope};
use crate::ports::table::OwnServer;
use crate::protected::ProtectedNetworks;
use crate::tables::edge::EdgeRules;
use crate::watch::{self, KernelChange};
use crate::{LearnedRoutes, PlumbingConfig, PlumbingError, TeardownErrors};

/// The interval of the periodic full reconcile.
const FULL_CHECK: Duration = Duration::from_secs(30);

/// How long notifications are gathered before a reconcile.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Least time between two reconciles caused by notifications.
const MIN_GAP: Duration = Duration::from_secs(1);

/// The delay after the first change to another firewall's rules. It doubles while such changes continue.
const FIRST_FOREIGN_GAP: Duration = Duration::from_millis(250);

/// The limit of that delay while a firewall is in the way. Some programs change theirs all the time.
const FOREIGN_GAP: Duration = Duration::from_secs(3);

/// The same while no firewall is in the way. A reload may have removed the rules that admit the overlay.
const FOREIGN_GAP_WITHOUT_PROBLEMS: Duration = Duration::from_secs(10);

/// Commands that may wait for the thread.
const QUEUE: usize = 64;

/// Idle time before new tables are read back. Listing takes as long as installing, and attaching a container takes
/// several requests.
const IDLE_DELAY: Duration = Duration::from_millis(200);

/// The most endpoints prepared in one batch.
const MAX_BATCH: usize = 16;

type CommandReply<T> = oneshot::Sender<T>;

/// A request with its container's identity, if the plugin has named one.
type IdentifiedRequest = (EndpointRequest, Option<String>);

/// Work for the thread, which answers its caller itself.
type PlumberJob =
    Box<dyn for<'a> FnOnce(&'a mut Plumber, &'a PlumbingOutputs) -> Pin<Box<dyn Future<Output = ()> + 'a>> + Send>;

enum PlumberCommand {
    Apply(DesiredState),
    /// Separate from other jobs, so that queued requests can be batched.
    Prepare(IdentifiedRequest, CommandReply<Result<Lease, PlumbingError>>),
    Run(PlumberJob),
    /// A job that changes nothing, and so does not put idle work off.
    Read(PlumberJob),
    /// Stop changing the host until [`PlumberCommand::Serve`].
    Hold(CommandReply<()>),
    Serve(Vec<OwnServer>, CommandReply<()>),
    Stop(CommandReply<Result<(), TeardownErrors>>),
}

/// How the thread begins.
#[derive(Debug, Clone)]
pub enum PlumbingStartMode {
    /// It reconciles once, with this policy between containers and the host.
    Reconcile(Box<HostPolicy>),
    /// It only reads the host until [`PlumbingHandle::serve`], because a predecessor keeps that up to date. The kernel has the rules for
    /// these edge addresses.
    Held(BTreeSet<IpAddr>),
}

/// The desired state of the host, apart from its endpoints.
#[derive(Debug, Clone, PartialEq)]
pub struct DesiredState {
    /// The overlay's destinations.
    pub routes: LearnedRoutes,
    /// The policy between containers and this host.
    pub host_policy: Arc<HostPolicy>,
}

/// The packet path's view of this host's links with the outside.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HostBoundary {
    /// The published ports.
    pub published: PublishedPortTable,
    /// The host's own networks, which no peer may take over.
    pub protected: ProtectedNetworks,
    /// The host's addresses outside the overlay.
    pub addresses: Vec<std::net::IpAddr>,
    /// Those of them at which other machines may reach it.
    pub reachable: BTreeSet<IpAddr>,
    /// Its ports that other programs forward, such as to their containers.
    pub forwarded: Vec<overlay_wire::gossip::underlay::DirectPorts>,
    /// The addresses that are reserved for devices, each with the name of its device.
    pub devices: std::collections::BTreeMap<std::net::IpAddr, String>,
}

/// A handle to the plumbing thread; clones share it. Dropping all handles ends the thread and leaves the host as it is.
#[derive(Debug, Clone)]
pub struct PlumbingHandle {
    commands: mpsc::Sender<PlumberCommand>,
    problems: Arc<Mutex<Vec<Problem>>>,
    host_boundary: watched::Receiver<HostBoundary>,
    names: watched::Receiver<ContainerNames>,
    labels: watched::Receiver<Arc<OwnLabels>>,
    attachments: watched::Receiver<LocalAttachments>,
    internal_addresses: watched::Receiver<BTreeSet<IpAddr>>,
    edge_rules: watched::Receiver<Arc<EdgeRules>>,
    firewall: watched::Receiver<()>,
    fallbacks: watched::Receiver<Vec<Problem>>,
    own_networks: OwnNetworks,
}

/// The state that the thread publishes to its handles.
struct PlumbingOutputs {
    problems: Arc<Mutex<Vec<Problem>>>,
    host_boundary: watched::Sender<HostBoundary>,
    names: watched::Sender<ContainerNames>,
    labels: watched::Sender<Arc<OwnLabels>>,
    attachments: watched::Sender<LocalAttachments>,
    internal_addresses: watched::Sender<BTreeSet<IpAddr>>,
    edge_rules: watched::Sender<Arc<EdgeRules>>,
    firewall: watched::Sender<()>,
    fallbacks: watched::Sender<Vec<Problem>>,
    /// Whether somebody else may have changed our nft tables since they were last compared.
    is_tampered: Arc<AtomicBool>,
}

/// Starts the plumbing thread in this thread's network namespace; the TUN device must exist.
///
/// # Errors
/// When netlink, the leases or the saved settings cannot be opened.
pub async fn start(
    config: PlumbingConfig,
    mode: PlumbingStartMode,
) -> Result<(PlumbingHandle, ReconcileOutcome, JoinHandle<()>), PlumbingError> {
    start_with_services(config, mode, Vec::new()).await
}

/// Like [`start`]. Those of `service_ranges` that an earlier run has routed stay guarded from the first reconcile on.
///
/// # Errors
/// Those of [`start`].
pub async fn start_with_services(
    config: PlumbingConfig,
    mode: PlumbingStartMode,
    service_ranges: Vec<Prefix>,
) -> Result<(PlumbingHandle, ReconcileOutcome, JoinHandle<()>), PlumbingError> {
    let (commands, inbox) = mpsc::channel(QUEUE);
    let (ready, opened) = oneshot::channel();
    let problems = Arc::new(Mutex::new(Vec::new()));
    let (send_openings, host_boundary) = watched::channel(HostBoundary::default());
    let (send_names, names) = watched::channel(ContainerNames::new());
    let (send_internal_addresses, internal_addresses) = watched::channel(BTreeSet::new());
    let (send_labels, labels) = watched::channel(Arc::default());
    let (send_attachments, attachments) = watched::channel(LocalAttachments::default());
    let (send_edge_rules, edge_rules) = watched::channel(Arc::default());
    let (send_firewall, firewall) = watched::channel(());
    let (send_fallbacks, fallbacks) = watched::channel(Vec::new());
    let outputs = PlumbingOutputs {
        fallbacks: send_fallbacks,
        problems: Arc::clone(&problems),
        host_boundary: send_openings,
        names: send_names,
        labels: send_labels,
        attachments: send_attachments,
        internal_addresses: send_internal_addresses,
        edge_rules: send_edge_rules,
        firewall: send_firewall,
        is_tampered: Arc::default(),
    };
    let body = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match runtime {
            Ok(runtime) => runtime.block_on(serve(config, mode, &service_ranges, inbox, ready, &outputs)),
            Err(error) => drop(ready.send(Err(PlumbingError::NetlinkSocket(error)))),
        }
    };
    let thread =
        std::thread::Builder::new().name("plumbing".into()).spawn(body).map_err(PlumbingError::NetlinkSocket)?;
    let (first, own_networks) = opened.await.map_err(|_| PlumbingError::Stopped)??;
    let handle = PlumbingHandle {
        commands,
        problems,
        host_boundary,
        names,
        labels,
        attachments,
        internal_addresses,
        edge_rules,
        firewall,
        fallbacks,
        own_networks,
    };
    Ok((handle, first, thread))
}

impl PlumbingHandle {
    /// Queues the desired state; false if the thread has ended or its queue is full. It is applied before any later
    /// call is answered.
    #[must_use]
    pub fn try_apply(&self, desired: DesiredState) -> bool {
        self.commands.try_send(PlumberCommand::Apply(desired)).is_ok()
    }

    /// Runs `work` on the plumbing thread, after everything asked for so far. Watchers see its effects before it returns.
    ///
    /// # Errors
    /// As `work`, or when the thread has ended.
    pub async fn change<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&mut Plumber) -> Result<T, PlumbingError> + Send + 'static,
    ) -> Result<T, PlumbingError> {
        self.send(|reply| {
            PlumberCommand::Run(Box::new(move |plumber, outputs| {
                Box::pin(async move {
                    let outcome = work(plumber).await;
                    outputs.publish(plumber);
                    // A caller that stopped waiting is not an error here: the work is done and saved.
                    drop(reply.send(outcome));
                })
            }))
        })
        .await?
    }

    /// Reads from the plumber, after everything asked for so far.
    ///
    /// # Errors
    /// When the thread has ended.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Plumber) -> T + Send + 'static,
    ) -> Result<T, PlumbingError> {
        self.send(|reply| {
            PlumberCommand::Read(Box::new(move |plumber, _| Box::pin(async move { drop(reply.send(read(plumber))) })))
        })
        .await
    }

    /// See [`Plumber::kernel_tunnels`].
    ///
    /// # Errors
    /// As there, or when the thread has ended.
    pub async fn kernel_tunnels(&self) -> Result<BTreeMap<String, String>, PlumbingError> {
        self.send(|reply| {
            PlumberCommand::Read(Box::new(move |plumber, _| {
                Box::pin(async move { drop(reply.send(plumber.kernel_tunnels().await)) })
            }))
        })
        .await?
    }

    /// Finishes everything asked for so far, and then leaves the host alone until [`Self::serve`]. A [`Self::stop`] meanwhile removes nothing.
    ///
    /// # Errors
    /// When the thread has ended.
    pub async fn hold(&self) -> Result<(), PlumbingError> {
        self.send(PlumberCommand::Hold).await
    }

    /// Leads containers' queries to these servers, and ends a hold.
    ///
    /// # Errors
    /// When the thread has ended.
    pub async fn serve(&self, servers: Vec<OwnServer>) -> Result<(), PlumbingError> {
        self.send(|reply| PlumberCommand::Serve(servers, reply)).await
    }

    /// Waits until everything asked for so far is done.
    ///
    /// # Errors
    /// When the thread has ended.
    pub async fn flush(&self) -> Result<(), PlumbingError> {
        self.read(|_| ()).await
    }

    /// Reconciles everything now.
    ///
    /// # Errors
    /// When the thread has ended.
    pub async fn reconcile(&self) -> Result<ReconcileOutcome, PlumbingError> {
        self.send(|reply| {
            PlumberCommand::Run(Box::new(move |plumber, outputs| {
                Box::pin(async move {
                    drop(reply.send(reconcile(plumber, ReconcileScope::Everything, outputs).await));
                })
            }))
        })
        .await
    }

    /// See [`Plumber::prepare`].
    ///
    /// # Errors
    /// As there, or when the thread has ended.
    pub async fn prepare(&self, request: EndpointRequest) -> Result<Lease, PlumbingError> {
        self.prepare_for(request, None).await
    }

    /// The same for a container with an identity, which gets back the addresses that it had.
    ///
    /// # Errors
    /// As [`Self::prepare`].
    pub async fn prepare_for(
        &self,
        request: EndpointRequest,
        identity: Option<String>,
    ) -> Result<Lease, PlumbingError> {
        self.send(|reply| PlumberCommand::Prepare((request, identity), reply)).await?
    }

    /// Watches the published ports and the host's own networks.
    #[must_use]
    pub fn host_boundary(&self) -> watched::Receiver<HostBoundary> {
        self.host_boundary.clone()
    }

    /// Watches the rules for edge addresses that the kernel has.
    #[must_use]
    pub fn edge_rules(&self) -> watched::Receiver<Arc<EdgeRules>> {
        self.edge_rules.clone()
    }

    /// Marked whenever somebody else changes the host's nft tables.
    #[must_use]
    pub fn firewall_changes(&self) -> watched::Receiver<()> {
        self.firewall.clone()
    }

    /// Watches the names of this host's containers.
    #[must_use]
    pub fn names(&self) -> watched::Receiver<ContainerNames> {
        self.names.clone()
    }

    /// The addresses of containers that their engine confines to the overlay.
    #[must_use]
    pub fn internal_addresses(&self) -> watched::Ref<'_, BTreeSet<IpAddr>> {
        self.internal_addresses.borrow()
    }

    /// Watches the labels of this host's containers.
    #[must_use]
    pub fn labels(&self) -> watched::Receiver<Arc<OwnLabels>> {
        self.labels.clone()
    }

    /// Watches this host's containers as they come, go or are renamed.
    #[must_use]
    pub fn local_attachments(&self) -> watched::Receiver<LocalAttachments> {
        self.attachments.clone()
    }

    /// The networks this host takes part in, with its blocks of them.
    #[must_use]
    pub fn own_networks(&self) -> Arc<BTreeMap<String, NetworkEntry>> {
        self.own_networks.load_full()
    }

    /// The problems and fallbacks found by the latest reconcile.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let found = self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone();
        found.into_iter().chain(self.fallbacks.borrow().clone()).collect()
    }

    /// Removes everything from the host and ends the thread; for a host that leaves the cluster.
    ///
    /// # Errors
    /// Every step that failed.
    pub async fn stop(&self) -> Result<(), TeardownErrors> {
        self.send(PlumberCommand::Stop).await.map_err(|error| TeardownErrors(vec![error]))?
    }

    async fn send<T>(&self, command: impl FnOnce(CommandReply<T>) -> PlumberCommand) -> Result<T, PlumbingError> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(command(reply)).await.map_err(|_| PlumbingError::Stopped)?;
        answer.await.map_err(|_| PlumbingError::Stopped)
    }
}

async fn serve(
    config: PlumbingConfig,
    mode: PlumbingStartMode,
    service_ranges: &[Prefix],
    mut inbox: mpsc::Receiver<PlumberCommand>,
    ready: CommandReply<Result<(ReconcileOutcome, OwnNetworks), PlumbingError>>,
    outputs: &PlumbingOutputs,
) {
    let (changes, mut changed) = mpsc::channel(4);
    let mut firewall = outputs.firewall.subscribe();
    let mut plumber = match watch::start(&config, changes, outputs.firewall.clone(), outputs.is_tampered.clone())
        .and_then(|()| Plumber::open(config))
    {
        Ok(plumber) => plumber,
        Err(error) => return drop(ready.send(Err(error))),
    };
    plumber.adopt_routes().await;
    plumber.adopt_virtuals(service_ranges);
    let first = match &mode {
        PlumbingStartMode::Reconcile(policy) => {
            plumber.set_host_policy(policy);
            let first = reconcile(&mut plumber, ReconcileScope::Everything, outputs).await;
            plumber.cache_table_listings();
            first
        }
        PlumbingStartMode::Held(edge_addresses) => {
            let first = plumber.scan_host(edge_addresses.clone()).await;
            outputs.publish(&plumber);
            first
        }
    };
    if ready.send(Ok((first, plumber.own_networks()))).is_err() {
        return;
    }
    let mut applied = None;
    if matches!(mode, PlumbingStartMode::Held(_))
        && hold(&mut plumber, &mut inbox, &mut applied, outputs).await.is_break()
    {
        return;
    }
    let mut full = interval(FULL_CHECK);
    full.set_missed_tick_behavior(MissedTickBehavior::Delay);
    full.reset();
    let mut last = Instant::now();
    // The time of the last request.
    let mut asked = last;
    let mut pending: Option<(Instant, ReconcileScope)> = None;
    // The retry delay while links wait for their tables, since `nft` may fail only at the start. It doubles until the
    // full check comes first.
    let mut retry_after = MIN_GAP;
    // The time to check whether another firewall's new rules have caused or ended a problem.
    let mut recheck: Option<Instant> = None;
    let (mut last_recheck, mut foreign_gap) = (last, FIRST_FOREIGN_GAP);
    loop {
        let due = pending.map_or_else(|| Instant::now() + FULL_CHECK, |(at, _)| at);
        let quiet = plumber.idle_work_not_before().map_or(asked + IDLE_DELAY, |at| (asked + IDLE_DELAY).max(at.into()));
        let filters_due = plumber.link_filters_due().map(Instant::from);
        tokio::select! {
            command = inbox.recv() => {
                if !matches!(command, Some(PlumberCommand::Read(_))) {
                    asked = Instant::now();
                }
                let Some(command) = command else { return };
                let next = match command {
                    PlumberCommand::Prepare(request, reply) => prepare_batch(&mut plumber, (request, reply), &mut inbox, outputs).await,
                    other => Some(other),
                };
                match next {
                    Some(PlumberCommand::Stop(reply)) => return drop(reply.send(plumber.remove_all().await)),
                    Some(PlumberCommand::Hold(reply)) => {
                        let _ = reply.send(());
                        if hold(&mut plumber, &mut inbox, &mut applied, outputs).await.is_break() {
                            return;
                        }
                    }
                    Some(command) => handle(&mut plumber, command, &mut applied, outputs).await,
                    None => {}
                }
            }
            Some(change) = changed.recv() => {
                if change == KernelChange::HostRoutes && !plumber.depends_on_host_routes() {
                    continue;
                }
                if change == KernelChange::ForeignRules {
                    if last_recheck.elapsed() > FOREIGN_GAP_WITHOUT_PROBLEMS {
                        foreign_gap = FIRST_FOREIGN_GAP;
                    }
                    let limit = if plumber.has_firewall_problems() { FOREIGN_GAP } else { FOREIGN_GAP_WITHOUT_PROBLEMS };
                    let at = Instant::now() + foreign_gap.min(limit);
                    recheck = Some(recheck.map_or(at, |planned| planned.min(at)));
                    continue;
                }
                let scope = if change == KernelChange::Nft { ReconcileScope::Everything } else { ReconcileScope::Routing };
                pending = Some(match pending {
                    Some((at, ReconcileScope::Routing)) => (at, scope),
                    Some(already) => already,
                    None => ((Instant::now() + DEBOUNCE).max(last + MIN_GAP), scope),
                });
            }
            () = sleep_until(quiet), if plumber.has_idle_work() => {
                do_idle_work(&mut plumber, &mut firewall, outputs);
            }
            () = sleep_until(filters_due.unwrap_or(due)), if filters_due.is_some() => {
                plumber.filter_links();
                send_if_changed(&outputs.fallbacks, plumber.fallbacks());
            }
            () = sleep_until(due), if pending.is_some() => {
                let scope = pending.take().map_or(ReconcileScope::Everything, |(_, scope)| scope);
                reconcile(&mut plumber, scope, outputs).await;
                last = Instant::now();
            }
            () = sleep_until(last + retry_after), if plumber.has_unguarded() => {
                reconcile(&mut plumber, ReconcileScope::Routing, outputs).await;
                last = Instant::now();
                retry_after *= 2;
            }
            () = sleep_until(recheck.unwrap_or(due)), if recheck.is_some() => {
                (recheck, last_recheck) = (None, Instant::now());
                foreign_gap = (foreign_gap * 2).min(FOREIGN_GAP_WITHOUT_PROBLEMS);
                full.reset_immediately();
            }
            _ = full.tick() => {
                pending = None;
                do_idle_work(&mut plumber, &mut firewall, outputs);
                reconcile(&mut plumber, ReconcileScope::Everything, outputs).await;
                last = Instant::now();
            }
        }
    }
}

fn do_idle_work(plumber: &mut Plumber, firewall: &mut watched::Receiver<()>, outputs: &PlumbingOutputs) {
    if firewall.borrow_and_update().has_changed() {
        plumber.note_firewall_change();
    }
    plumber.do_idle_work();
    send_if_changed(&outputs.fallbacks, plumber.fallbacks());
}

/// Changes nothing on the host until it is told to serve, and then catches up. Breaks if the thread is to end instead.
async fn hold(
    plumber: &mut Plumber,
    inbox: &mut mpsc::Receiver<PlumberCommand>,
    applied: &mut Option<DesiredState>,
    outputs: &PlumbingOutputs,
) -> ControlFlow<()> {
    let mut waiting = Vec::new();
    let (servers, reply) = loop {
        match inbox.recv().await {
            // The host belongs to another daemon, so nothing is removed.
            None => return ControlFlow::Break(()),
            Some(PlumberCommand::Stop(reply)) => {
                let _ = reply.send(Ok(()));
                return ControlFlow::Break(());
            }
            Some(PlumberCommand::Serve(servers, reply)) => break (servers, reply),
            Some(PlumberCommand::Apply(desired)) => _ = set_desired(plumber, desired, applied),
            Some(PlumberCommand::Read(job)) => job(plumber, outputs).await,
            Some(PlumberCommand::Hold(reply)) => _ = reply.send(()),
            // No request is served meanwhile, so only a policy to validate waits here.
            Some(command @ (PlumberCommand::Run(_) | PlumberCommand::Prepare(..))) => waiting.push(command),
        }
    };
    let outcome = plumber.take_host(servers).await;
    outputs.set_problems(&outcome.problems);
    outputs.publish(plumber);
    let _ = reply.send(());
    for command in waiting {
        handle(plumber, command, applied, outputs).await;
    }
    ControlFlow::Continue(())
}

/// Prepares an endpoint together with those that are queued behind it, because most of the time goes to the tables that they share.
/// Returns the command that ended the batch.
async fn prepare_batch(
    plumber: &mut Plumber,
    first: (IdentifiedRequest, CommandReply<Result<Lease, PlumbingError>>),
    inbox: &mut mpsc::Receiver<PlumberCommand>,
    outputs: &PlumbingOutputs,
) -> Option<PlumberCommand> {
    let (mut waiting, mut next) = (vec![first], None);
    while waiting.len() < MAX_BATCH && next.is_none() {
        match inbox.try_recv() {
            Ok(PlumberCommand::Prepare(request, reply)) => waiting.push((request, reply)),
            Ok(other) => next = Some(other),
            Err(_) => break,
        }
    }
    prepare(plumber, waiting, outputs).await;
    next
}

/// Sets only the parts that changed, so that new routes do not undo a policy under validation. Returns the scope of the reconcile that is due.
fn set_desired(plumber: &mut Plumber, desired: DesiredState, applied: &mut Option<DesiredState>) -> ReconcileScope {
    let has_new_routes = applied.as_ref().is_none_or(|applied| applied.routes != desired.routes);
    if has_new_routes {
        plumber.set_routes(desired.routes.clone());
    }
    if applied.as_ref().is_none_or(|applied| !Arc::ptr_eq(&applied.host_policy, &desired.host_policy)) {
        plumber.set_host_policy(&desired.host_policy);
    }
    *applied = Some(desired);
    if has_new_routes { ReconcileScope::Routing } else { ReconcileScope::Changes }
}

/// Prepares a batch of endpoints, and answers each caller.
async fn prepare(
    plumber: &mut Plumber,
    waiting: Vec<(IdentifiedRequest, CommandReply<Result<Lease, PlumbingError>>)>,
    outputs: &PlumbingOutputs,
) {
    let (requests, replies): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
    let (outcomes, problems) = plumber.prepare_identified(&requests).await;
    if let Some(problems) = problems {
        outputs.set_problems(&problems);
    }
    outputs.publish(plumber);
    for (outcome, reply) in outcomes.into_iter().zip(replies) {
        drop(reply.send(outcome));
    }
}

async fn reconcile(plumber: &mut Plumber, scope: ReconcileScope, outputs: &PlumbingOutputs) -> ReconcileOutcome {
    // A table without a listing is installed again.
    if scope == ReconcileScope::Everything && !outputs.is_tampered.swap(false, Ordering::Relaxed) {
        plumber.cache_table_listings();
    }
    let outcome = plumber.reconcile(scope).await;
    if !outcome.changes.is_empty() {
        tracing::info!(changes = outcome.changes.join("; "), "host plumbing brought up to date");
    }
    outputs.set_problems(&outcome.problems);
    outputs.publish(plumber);
    outcome
}

async fn handle(
    plumber: &mut Plumber,
    command: PlumberCommand,
    applied: &mut Option<DesiredState>,
    outputs: &PlumbingOutputs,
) {
    match command {
        PlumberCommand::Apply(desired) => {
            let scope = set_desired(plumber, desired, applied);
            reconcile(plumber, scope, outputs).await;
        }
        PlumberCommand::Serve(servers, reply) => {
            plumber.set_servers(servers).await;
            outputs.publish(plumber);
            let _ = reply.send(());
        }
        PlumberCommand::Prepare(request, reply) => prepare(plumber, vec![(request, reply)], outputs).await,
        PlumberCommand::Run(job) | PlumberCommand::Read(job) => job(plumber, outputs).await,
        // The loop handles these.
        PlumberCommand::Hold(_) | PlumberCommand::Stop(_) => {}
    }
}

impl PlumbingOutputs {
    fn set_problems(&self, problems: &[Problem]) {
        let mut known = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        for problem in problems.iter().filter(|problem| !known.contains(problem)) {
            tracing::warn!(code = %problem.code, what = %problem.what, next = %problem.next, "host plumbing problem");
        }
        *known = problems.to_vec();
    }

    /// Wakes the watchers of whatever has changed.
    fn publish(&self, plumber: &Plumber) {
        send_if_changed(
            &self.host_boundary,
            HostBoundary {
                published: plumber.published_port_table(),
                protected: plumber.protected().clone(),
                addresses: plumber.underlay_addresses().to_vec(),
                reachable: plumber.reachable_addresses(),
                forwarded: plumber.forwarded_ports().to_vec(),
                devices: plumber.device_addresses(),
            },
        );
        send_if_changed(&self.fallbacks, plumber.fallbacks());
        send_if_changed(&self.internal_addresses, plumber.internal_addresses());
        send_if_changed(&self.edge_rules, Arc::clone(plumber.edge_rules()));
        send_if_changed(&self.labels, plumber.labels());
        self.attachments.send_if_modified(|attachments| plumber.update_attachments(attachments));
        self.names.send_if_modified(|names| plumber.update_names(names));
    }
}

fn send_if_changed<T: PartialEq>(sender: &watched::Sender<T>, value: T) {
    sender.send_if_modified(|known| {
        let changed = *known != value;
        if changed {
            *known = value;
        }
        changed
    });
}
