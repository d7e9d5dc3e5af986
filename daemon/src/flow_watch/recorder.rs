//! This host's recording of flows, and the findings of the shadow policy, which is evaluated but not enforced.
//! The findings are a recording of the flows that it would refuse.
//!
//! Neither exists, and nothing here runs, unless somebody has asked for it.

mod flow_selector;

use std::cell::LazyCell;
use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use overlay_control::api::{Problem, RecordingAction};
use overlay_control::{ProblemCode, Timestamp};
use overlay_dataplane::history::{
    self, ActiveRecording, BaselineFilters, DescribeOutcome, FlowDescription, HostRecording, SCAN_INTERVAL,
};
use overlay_dataplane::policy::FlowEventBatch;
use overlay_dataplane::policy::pod_policy::FlowAge;
use overlay_dataplane::{CompiledPolicy, FlowTuple};
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::ports::{KernelFlow, visit_flows};
use overlay_routing::policy::stored;
use overlay_wire::packet::protocol::TCP;
use overlay_wire::policy::PolicySet;
use overlay_wire::policy::recorded::{
    ANY_PROTOCOL, MAX_SECONDS, RecordedEnd, RecordedEndKind, RecordedOutcome, RecordingData,
};
use overlay_wire::service::CheckProbe;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use self::flow_selector::FlowSelector;
use super::FlowWatcher;
use super::describe::{FlowDescriber, ServicesByAddress, to_port};
use super::saved_recording::{HostRoster, SavedRecording};
use crate::discovery::names::LookupEvent;
use crate::discovery::services::ServiceState;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::process::clock::unix_now;
use crate::sites::SiteState;
use crate::state::definitions::{DefinitionSnapshot, DefinitionState};
use crate::state::settings::DaemonSettings;
use crate::storage::StateDir;

pub(crate) const RECORDING_FILE: &str = "recording.json";
pub(crate) const SHADOW_FILE: &str = "shadow-findings.json";
/// The port at which the hosts of a proxy talk to each other.
const PROXY_PEER_PORT: u16 = 7443;
/// The start of the name that the Docker plugin gives an endpoint.
const DOCKER_ENDPOINT: &str = "docker-";
/// The most findings that the status page gets.
const MAX_SHOWN: usize = 200;

#[derive(Debug)]
pub(crate) struct FlowRecorder {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) flow_watch: Arc<FlowWatcher>,
    pub(crate) directory: Arc<StateDir>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) sites: Arc<SiteState>,
    /// Only blocking threads lock it.
    pub(crate) state: Mutex<RecorderState>,
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct RecorderState {
    is_loaded: bool,
    recording: SavedRecording,
    findings: SavedRecording,
    filters: Option<RecordingFilters>,
    /// The findings for the status page, and when they were listed. Every local user can ask for them.
    shown: Option<(Instant, Value)>,
}

/// A host's answer about its recording.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RecordingReply {
    #[serde(flatten)]
    pub(crate) recorded: RecordingData,
    /// Beside a status, the hosts that took part and are no longer members.
    #[serde(default, skip_serializing_if = "HostRoster::is_empty")]
    pub(crate) departed: HostRoster,
}

/// The filters that are derived from one revision of the tables.
#[derive(Debug)]
struct RecordingFilters {
    revision: u64,
    baseline: BaselineFilters,
    shadow: Option<CompiledPolicy>,
}

/// One of the two recordings.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordingKind {
    AllFlows,
    Findings,
}

const KINDS: [RecordingKind; 2] = [RecordingKind::AllFlows, RecordingKind::Findings];

impl RecorderState {
    fn recording_mut(&mut self, kind: RecordingKind) -> &mut SavedRecording {
        if kind == RecordingKind::AllFlows { &mut self.recording } else { &mut self.findings }
    }
}

impl FlowRecorder {
    /// Scans and saves while a recording or a shadow policy runs, until `stop` is set.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let (mut was_running, mut is_stopping) = ([false; 2], false);
        let mut definitions = self.definitions.latest.subscribe();
        loop {
            let shadow = self.shadow_revision();
            let this = Arc::clone(&self);
            was_running = spawn_blocking(move || this.step(was_running, is_stopping)).await.unwrap_or_default();
            if is_stopping {
                return;
            }
            let is_other =
                |it: &DefinitionSnapshot| stored::shadow(&it.definitions).map(|(revision, _)| revision) != shadow;
            tokio::select! {
                _ = stop.changed() => is_stopping = true,
                () = self.changed.notified() => {}
                () = async { _ = definitions.wait_for(is_other).await } => {}
                () = tokio::time::sleep(SCAN_INTERVAL), if was_running.contains(&true) => {}
            }
        }
    }

    fn shadow_revision(&self) -> Option<u64> {
        stored::shadow(&self.definitions.latest.borrow().definitions).map(|(revision, _)| revision)
    }

    /// Returns for each purpose whether its recording still runs.
    fn step(&self, was_running: [bool; 2], is_stopping: bool) -> [bool; 2] {
        let mut state = self.lock();
        let is_running = KINDS.map(|kind| state.recording_mut(kind).is_running());
        self.flow_watch.packet_path.is_recording.store(is_running.contains(&true), Relaxed);
        for (kind, (is_running, was_running)) in KINDS.into_iter().zip(is_running.into_iter().zip(was_running)) {
            if is_running || was_running {
                self.scan(&mut state, kind);
            }
            let recording = state.recording_mut(kind);
            recording.note_members(&self.flow_watch.gossip_view.view.load().members);
            recording.save(&self.directory, is_stopping || !is_running);
        }

        if !is_running.contains(&true) {
            state.filters = None;
        }
        self.problem_table.set(ProblemSource::Recording, problem(&state));
        is_running
    }

    /// Records the workers' flow events and the queries of containers. `lost` flows did not fit a queue on their way here. It blocks.
    pub(crate) fn handle_flow_events(&self, batches: &[FlowEventBatch], lost: u64, lookups: &[LookupEvent]) {
        let mut state = self.lock();
        for kind in KINDS {
            if !state.recording_mut(kind).is_running() {
                continue;
            }
            self.with_describer(&mut state, kind, |recording, selector| {
                recording.coverage_mut().missed += lost;
                for batch in batches {
                    recording.handle_flow_events(
                        batch,
                        |tuple| selector.describe(|describer| describer.describe(tuple, FlowAge::New)),
                        Instant::now(),
                    );
                }

                for lookup in lookups {
                    let Some((description, tuple)) = selector.find(|describer| describer.describe_lookup(lookup))
                    else {
                        continue;
                    };
                    let outcome =
                        if lookup.refused_by.is_some() { RecordedOutcome::Refused } else { RecordedOutcome::Answered };
                    recording.record(&description, &tuple, (outcome, 1), unix_now());
                }
            });
        }
    }

    /// Does what an administrator asks. A part that is read has at most `max_bytes` of JSON. It blocks.
    pub(crate) fn handle(&self, action: RecordingAction, max_bytes: usize) -> Result<Option<RecordingReply>, String> {
        let (mut state, now) = (self.lock(), unix_now());
        let is_of_shadow = matches!(action, RecordingAction::ShadowStatus | RecordingAction::ShadowRead { .. });
        let kind = if is_of_shadow { RecordingKind::Findings } else { RecordingKind::AllFlows };
        let wants_latest =
            matches!(action, RecordingAction::Status | RecordingAction::ShadowStatus | RecordingAction::Stop);
        if wants_latest && state.recording_mut(kind).is_running() {
            self.scan(&mut state, kind);
        }

        let view = self.flow_watch.gossip_view.view.load_full();
        let recording_mut = state.recording_mut(kind);
        recording_mut.note_members(&view.members);
        match action {
            RecordingAction::Start(seconds) => {
                if !recording_mut.is_running() {
                    recording_mut.begin(now, None);
                }
                recording_mut.set_end(|coverage| now.saturating_add(seconds).min(coverage.since + MAX_SECONDS));
                recording_mut.note_members(&view.members);
                self.flow_watch.packet_path.is_recording.store(true, Relaxed);
            }
            RecordingAction::Stop => recording_mut.set_end(|coverage| coverage.until.min(now)),
            RecordingAction::Delete => recording_mut.delete(&self.directory)?,
            RecordingAction::ShadowStatus if recording_mut.is_running() && self.shadow_rules().is_none() => {
                return Err("its release cannot read the shadow policy".to_owned());
            }
            RecordingAction::Status | RecordingAction::ShadowStatus => {}
            RecordingAction::Read { ends, flows } | RecordingAction::ShadowRead { ends, flows } => {
                let part = recording_mut.part(ends, flows, max_bytes);
                return Ok(part.map(|recorded| RecordingReply { recorded, departed: HostRoster::default() }));
            }
        }

        self.changed.notify_one();
        let members = view.members.iter().map(|member| member.host).collect();
        Ok(recording_mut.coverage().map(|coverage| RecordingReply {
            recorded: RecordingData { coverage: coverage.clone(), ..RecordingData::default() },
            departed: recording_mut.roster.as_ref().map(|roster| roster.departed(&members)).unwrap_or_default(),
        }))
    }

    /// The state of both, for the status page. It blocks.
    pub(crate) fn summary(&self) -> Value {
        let mut state = self.lock();
        let is_running = state.recording.is_running();
        let recording = state
            .recording
            .coverage()
            .map(|it| json!({ "since": it.since, "until": it.until, "kinds": it.kinds, "is_running": is_running }));

        state.shown.take_if(|(at, _)| at.elapsed() >= SCAN_INTERVAL);
        let RecorderState { findings, shown, .. } = &mut *state;
        let (_, shadow) = shown.get_or_insert_with(|| (Instant::now(), self.shown_findings(findings).into()));
        json!({ "recording": recording, "shadow": shadow })
    }

    fn shown_findings(&self, findings: &SavedRecording) -> Option<Value> {
        let recorded = findings.recording.as_ref()?.recorded().clone();
        let (since, rules) = (recorded.coverage.since, self.shadow_rules()?);
        let mut lines = history::findings(&[HostRecording { host: String::new(), recorded }], &rules);
        lines.sort_by_key(|line| !line.fate.should_be_allowed());

        let shown = lines.iter().take(MAX_SHOWN).map(|it| {
            // A flow that another host counts has happened at least once. One that is only set up has not.
            let count = if it.fate == RecordedOutcome::Needed { it.count } else { it.count.max(1) };
            json!({ "from": it.from, "to": it.to, "traffic": it.traffic, "count": count, "why": it.why })
        });
        let more = lines.len().saturating_sub(MAX_SHOWN);
        Some(json!({ "since": since, "rules": rules.rules.len(), "findings": Vec::from_iter(shown), "more": more }))
    }

    fn shadow_rules(&self) -> Option<PolicySet> {
        stored::shadow(&self.definitions.current())?.1.parse().ok()
    }

    /// Locks the state, which is read from the files at the first time. The findings are always those of the present shadow policy.
    fn lock(&self) -> parking_lot::MutexGuard<'_, RecorderState> {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_loaded, true) {
            state.recording = SavedRecording::open(&self.directory, RECORDING_FILE);
            state.findings = SavedRecording::open(&self.directory, SHADOW_FILE);
        }

        let revision = self.shadow_revision();
        let is_left_over = revision.is_none() && state.findings.file_fault.is_some();
        if state.findings.coverage().and_then(|it| it.shadow) != revision || is_left_over {
            state.shown = None;
            match revision {
                Some(_) => state.findings.begin(u64::MAX, revision),
                None => state.findings.file_fault = state.findings.delete(&self.directory).err(),
            }
        }
        state
    }

    fn scan(&self, state: &mut RecorderState, kind: RecordingKind) {
        let mut fault = None;
        self.with_describer(state, kind, |recording, selector| {
            let (describer, now) = (&selector.describer, unix_now());
            let describe =
                |tuple: &FlowTuple| selector.describe(|describer| describer.describe(tuple, FlowAge::Established));
            recording.scan(&self.flow_watch.packet_path.conntrack, describe, Instant::now(), now);
            let mut record = |described, tuple: &FlowTuple, outcome| {
                if let DescribeOutcome::Known(description) = described {
                    recording.record(&description, tuple, (outcome, 0), now);
                }
            };

            // No rule about a domain opens their destinations, so they are described without a name.
            let unnamed = IpAddr::from(Ipv4Addr::UNSPECIFIED);
            let mut direct =
                HashSet::<_>::from_iter(describer.hidden_calls().into_iter().map(|tuple| (tuple, unnamed)));
            for address in &describer.tables.local.host {
                let visit = |flow: KernelFlow| {
                    direct.extend(describer.host_container_tuple(&flow).map(|tuple| (tuple, flow.to.ip())));
                    if let Some((described, tuple)) = selector.find(|describer| describer.describe_masked(&flow)) {
                        record(described, &tuple, RecordedOutcome::Answered);
                    }
                };
                if let Err(error) = visit_flows(address.is_ipv4(), visit) {
                    fault = Some(format!("it lacks the flows between this host and its containers: {error}"));
                }
            }
            for (tuple, called) in direct {
                record(
                    selector.describe(|describer| describer.describe_call(&tuple, called, FlowAge::Established)),
                    &tuple,
                    RecordedOutcome::Answered,
                );
            }
            for (described, tuple) in self.configured_flows(selector) {
                record(described, &tuple, RecordedOutcome::Needed);
            }
        });
        state.recording_mut(kind).scan_fault = fault;
    }

    /// The flows that this host's checks and proxy, and the cluster's devices, are set up to make.
    fn configured_flows(&self, selector: &FlowSelector<'_>) -> Vec<(DescribeOutcome, FlowTuple)> {
        let describer = &selector.describer;
        let describe = |describer: &FlowDescriber<'_>, tuple: &FlowTuple| {
            describer.describe_call(tuple, tuple.dst, FlowAge::Established)
        };
        let (tables, containers) = (describer.tables, || describer.own_labels.known.keys().copied());
        let mut tuples = Vec::new();
        for target in self.service_state.registry.checks().iter().filter_map(|check| target_of(&check.spec.probe)) {
            let own = tables.host_address(target.ip()).filter(|_| tables.is_own_container(target.ip()));
            tuples.extend(own.map(|own| to_port(own, target.ip(), TCP, target.port())));
        }

        let (plan, proxy_tables) = (self.sites.plan.load(), Arc::clone(&self.sites.tables.borrow()));
        let own_proxy = Vec::from_iter(containers().filter(|address| plan.facts.addresses.contains(address)));
        let instances =
            proxy_tables.pools.values().flatten().map(|instance| instance.relay.unwrap_or(instance.address));
        let peers = plan.facts.addresses.iter().filter(|it| !own_proxy.contains(it));
        let targets = instances.chain(peers.map(|peer| SocketAddr::new(*peer, PROXY_PEER_PORT)));
        for target in targets.filter(|target| !target.ip().is_loopback()) {
            let sources = own_proxy.iter().filter(|own| own.is_ipv4() == target.is_ipv4());
            tuples.extend(sources.map(|own| to_port(*own, target.ip(), TCP, target.port())));
        }

        // A device only may call its networks. A suggestion keeps that access, but a finding needs a call that was made.
        for (address, device) in tables.policy.devices().iter().filter(|_| !selector.is_for_findings()) {
            let is_open = |own: &IpAddr| {
                own.is_ipv4() == address.is_ipv4() && device.networks.iter().any(|it| it.lookup(*own).is_some())
            };
            tuples.extend(
                containers()
                    .filter(|own| is_open(own) && !own_proxy.contains(own))
                    .map(|own| to_port(*address, own, ANY_PROTOCOL, 0))
                    .filter(|tuple| !selector.is_refused(|describer| describe(describer, tuple))),
            );
        }

        // A certificate may be due only in two months.
        let renewals = own_proxy.iter().filter(|_| !selector.is_for_findings()).filter_map(|own| {
            let ends = [describer.end(*own)?, RecordedEnd::at(RecordedEndKind::Anyone, Ipv4Addr::UNSPECIFIED.into())];
            let description =
                FlowDescription { ends, defaults: [true, true, false], is_counted: true, refused_by: None };
            Some((DescribeOutcome::Known(Box::new(description)), to_port(*own, *own, TCP, 443)))
        });
        tuples
            .into_iter()
            .map(|tuple| (selector.describe(|describer| describe(describer, &tuple)), tuple))
            .chain(renewals)
            .collect()
    }

    fn with_describer(
        &self,
        state: &mut RecorderState,
        kind: RecordingKind,
        work: impl FnOnce(&mut ActiveRecording, &FlowSelector<'_>),
    ) {
        let RecorderState { recording, findings, filters, .. } = state;
        let Some(recording) = &mut if kind == RecordingKind::AllFlows { recording } else { findings }.recording else {
            return;
        };
        let snapshot = self.flow_watch.packet_path.shared.snapshot.load_full();
        let tables = &snapshot.tables;
        // The director compiles a new shadow policy a moment after it has arrived.
        if kind == RecordingKind::Findings
            && tables.policy.shadow().map(|it| it.revision) != recording.recorded().coverage.shadow
        {
            return;
        }
        filters.take_if(|filters| filters.revision != tables.revision);
        let derive = || RecordingFilters {
            revision: tables.revision,
            baseline: BaselineFilters::of(tables),
            shadow: tables.policy.shadow_filter(&tables.owners),
        };
        let RecordingFilters { baseline, shadow, .. } = &*filters.get_or_insert_with(derive);

        let docker_containers = || {
            let attachments = self.plumbing.local_attachments().borrow().clone();
            attachments
                .iter()
                .filter(|(name, _)| name.starts_with(DOCKER_ENDPOINT))
                .flat_map(|(_, it)| it.addresses.clone())
                .collect()
        };
        let instances = || {
            let mut instances = ServicesByAddress::new();
            for service in self.service_state.catalogue.load().catalogue.services.values() {
                for address in HashSet::<IpAddr>::from_iter(service.members.iter().map(|it| it.instance.address)) {
                    instances.entry(address).or_default().push(service.name.to_string());
                }
            }
            instances
        };
        let (config, own_addresses) =
            (self.settings.config.load(), self.plumbing.host_boundary().borrow().addresses.clone());
        let own_labels = Arc::clone(&self.plumbing.labels().borrow());
        let resolvers = self.flow_watch.name_state.upstreams.servers();
        let describer = |shadow| FlowDescriber {
            tables,
            baseline,
            shadow,
            resolvers: &resolvers,
            relayed: &self.flow_watch.name_state.relayed,
            docker_containers: LazyCell::new(&docker_containers),
            naming: self.flow_watch.naming(),
            own_name: &config.node.name,
            own_addresses: &own_addresses,
            own_labels: Arc::clone(&own_labels),
            instances: LazyCell::new(&instances),
        };
        let shadow = shadow.as_ref().filter(|_| kind == RecordingKind::Findings);
        work(recording, &FlowSelector { describer: describer(shadow), refusals: describer(Some(&tables.policy)) });
    }
}

/// The address that a check calls, unless it has a name for it.
fn target_of(probe: &CheckProbe) -> Option<SocketAddr> {
    match probe {
        CheckProbe::Tcp(address) => Some(*address),
        CheckProbe::Http(url) => url.split('/').nth(2)?.parse().ok(),
        CheckProbe::Ttl(_) => None,
    }
}

fn problem(state: &RecorderState) -> Option<Problem> {
    let cause = |recording_mut: &SavedRecording| {
        let full_since = recording_mut.coverage().and_then(|it| it.full_since).filter(|_| recording_mut.is_running());
        let full = full_since.map(|since| format!("it has been full since {}", Timestamp::from_unix_ms(since * 1000)));
        recording_mut.scan_fault.clone().or_else(|| recording_mut.file_fault.clone()).or(full)
    };
    let problem = |what: &str, why, next: &str| Problem {
        code: ProblemCode::RecordingIncomplete.into(),
        what: what.to_owned(),
        why,
        next: next.to_owned(),
    };

    let of_recording = cause(&state.recording).map(|why| {
        let next =
            "check a suggested policy for missing rules; `overlayctl policy record --delete` removes the recording";
        problem("the recording of flows is incomplete", why, next)
    });
    of_recording.or_else(|| {
        let next = "add the missing lines and start it again; `overlayctl policy shadow --stop` ends it";
        Some(problem("the list of the shadow policy's findings is incomplete", cause(&state.findings)?, next))
    })
}
