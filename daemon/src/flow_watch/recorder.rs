//! This host's recording of flows, and `recording.json` in the state directory. Neither exists unless somebody has asked for it.
//!
//! New kinds of flow are saved within seconds. Otherwise only the file's time moves on, and after a crash that says since when nothing
//! was recorded.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::io::{BufWriter, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use overlay_control::api::{Problem, RecordingAction};
use overlay_control::{ProblemCode, Timestamp};
use overlay_dataplane::Tuple;
use overlay_dataplane::history::{Baseline, Described, Description, Recording, SCAN_INTERVAL};
use overlay_dataplane::policy::SightingBatch;
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::ports::table::NAMES_PORT;
use overlay_plumbing::ports::{Flow, visit_flows};
use overlay_wire::packet::protocol::{TCP, UDP};
use overlay_wire::policy::recorded::{ANY_PROTOCOL, Coverage, Fate, MAX_SECONDS, Recorded, RecordedEnd, Role};
use overlay_wire::service::Probe;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use super::FlowWatch;
use super::describe::{Describer, Instances};
use crate::discovery::names::NotedLookup;
use crate::discovery::services::ServiceState;
use crate::health::problem_board::{ProblemBoard, Reporter};
use crate::process::clock::unix_now;
use crate::sites::SiteState;
use crate::state::settings::Settings;
use crate::storage::StateDir;

pub(crate) const RECORDING_FILE: &str = "recording.json";
const VERSION: u32 = 1;
const MAX_FILE_BYTES: u64 = 32 << 20;
/// The interval at which the file is written if only its counts have changed.
const SAVE_COUNTS_EVERY: Duration = Duration::from_secs(600);
/// The pause after a save is this many times as long as the save.
const PAUSE_FACTOR: u32 = 50;
/// The flow table still has the connections of a shorter gap, in seconds.
const HARMLESS_GAP: u64 = 10;
const MAX_GAPS: usize = 32;
/// The port at which the hosts of a proxy talk to each other.
const PROXY_PEER_PORT: u16 = 7443;
/// The most JSON of one flow, in bytes.
const FLOW_BYTES: usize = 140;

#[derive(Serialize, Deserialize)]
struct Content<R> {
    version: u32,
    recorded: R,
}

#[derive(Debug)]
pub(crate) struct Recorder {
    pub(crate) flow_watch: Arc<FlowWatch>,
    pub(crate) directory: Arc<StateDir>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) problem_board: Arc<ProblemBoard>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) sites: Arc<SiteState>,
    /// Only blocking threads lock it.
    pub(crate) state: Mutex<State>,
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    is_loaded: bool,
    recording: Option<Recording>,
    /// The filter without rules, with the revision that it is of.
    baseline: Option<(u64, Arc<Baseline>)>,
    /// The coverage in the file, and when it was written.
    saved: Option<(Coverage, Instant)>,
    paused_until: Option<Instant>,
    /// Why the last scan or save has failed.
    faults: [Option<String>; 2],
}

impl State {
    fn is_running(&self) -> bool {
        self.recording.as_ref().is_some_and(|it| unix_now() < it.recorded().coverage.until)
    }
}

impl Recorder {
    /// Scans and saves while a recording runs, until `stop` is set.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let (mut was_running, mut is_stopping) = (false, false);
        loop {
            let this = Arc::clone(&self);
            was_running = spawn_blocking(move || this.step(was_running, is_stopping)).await.unwrap_or(false);
            if is_stopping {
                return;
            }
            tokio::select! {
                _ = stop.changed() => is_stopping = true,
                () = self.changed.notified() => {}
                () = tokio::time::sleep(SCAN_INTERVAL), if was_running => {}
            }
        }
    }

    /// Returns whether the recording still runs.
    fn step(&self, was_running: bool, is_stopping: bool) -> bool {
        let mut state = self.lock();
        let is_running = state.is_running();
        self.flow_watch.packet_path.is_recording.store(is_running, Relaxed);
        if is_running || was_running {
            self.scan(&mut state);
        }
        self.save(&mut state, is_stopping || !is_running);
        self.problem_board.set(Reporter::Recording, problem(&state));
        is_running
    }

    /// Records the workers' sightings and the queries of containers. `lost` flows found no room on their way here. It blocks.
    pub(crate) fn handle_sightings(&self, batches: &[SightingBatch], lost: u64, lookups: &[NotedLookup]) {
        let mut state = self.lock();
        if !state.is_running() {
            return;
        }
        self.with_describer(&mut state, |recording, describer| {
            recording.coverage_mut().missed += lost;
            for batch in batches {
                recording.handle_sightings(batch, |tuple| describer.describe(tuple), Instant::now());
            }

            for NotedLookup { client, name, refused_by } in lookups {
                let Some(from) = describer.end(*client) else { continue };
                let to = RecordedEnd {
                    domains: vec![name.clone()],
                    ..RecordedEnd::at(Role::Name, Ipv4Addr::UNSPECIFIED.into())
                };
                let description = Description { ends: [from, to], defaults: [true; 3], is_counted: true };
                let fate = if refused_by.is_some() { Fate::Refused } else { Fate::Answered };
                recording.record(&description, &to_port(*client, *client, UDP, NAMES_PORT), (fate, 1), unix_now());
            }
        });
    }

    /// Does what an administrator asks. A part that is read has at most `max_bytes` of JSON. It blocks.
    pub(crate) fn handle(&self, action: RecordingAction, max_bytes: usize) -> Result<Option<Recorded>, String> {
        let (mut state, now) = (self.lock(), unix_now());
        if state.is_running() && matches!(action, RecordingAction::Status | RecordingAction::Stop) {
            self.scan(&mut state);
        }
        match action {
            RecordingAction::Start(seconds) => {
                if !state.is_running() {
                    let coverage = Coverage { since: now, ..Coverage::default() };
                    state.recording = Some(Recording::resume(Recorded { coverage, ..Recorded::default() }));
                }
                let coverage = state.recording.get_or_insert_default().coverage_mut();
                coverage.until = now.saturating_add(seconds).min(coverage.since + MAX_SECONDS);
                state.paused_until = None;
            }
            RecordingAction::Stop => {
                state.recording.iter_mut().map(Recording::coverage_mut).for_each(|it| it.until = it.until.min(now));
            }
            RecordingAction::Delete => {
                self.directory.remove(RECORDING_FILE).map_err(|error| error.to_string())?;
                *state = State { is_loaded: true, ..State::default() };
            }
            RecordingAction::Status => {}
            RecordingAction::Read { ends, flows } => {
                return Ok(state.recording.as_ref().map(|it| part_of(it.recorded(), (ends, flows), max_bytes)));
            }
        }

        self.changed.notify_one();
        let coverage = state.recording.as_ref().map(|it| it.recorded().coverage.clone());
        Ok(coverage.map(|coverage| Recorded { coverage, ..Recorded::default() }))
    }

    /// Locks the state, which is read from the file at the first time.
    fn lock(&self) -> parking_lot::MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_loaded, true) {
            match self.load() {
                Ok(recording) => state.recording = recording,
                Err(why) => state.faults[1] = Some(format!("{RECORDING_FILE} cannot be read: {why}")),
            }
        }
        state
    }

    fn load(&self) -> Result<Option<Recording>, Box<dyn std::error::Error>> {
        let Some(bytes) = self.directory.read(RECORDING_FILE, MAX_FILE_BYTES)? else { return Ok(None) };
        let Content { version, mut recorded } = serde_json::from_slice::<Content<Recorded>>(&bytes)?;
        if version != VERSION {
            return Err(format!("it has format {version}, and this release reads format {VERSION}").into());
        }

        let written = std::fs::metadata(self.directory.file(RECORDING_FILE))?.modified()?.duration_since(UNIX_EPOCH)?;
        let (gaps, gap) = (&mut recorded.coverage.gaps, (written.as_secs(), unix_now().min(recorded.coverage.until)));
        if gap.0 + HARMLESS_GAP < gap.1 {
            let start = if gaps.len() < MAX_GAPS { gap.0 } else { gaps.pop().map_or(gap.0, |last| last.0) };
            gaps.push((start, gap.1));
        }
        Ok(Some(Recording::resume(recorded)))
    }

    fn save(&self, state: &mut State, is_last: bool) {
        let (Some(recording), start) = (&state.recording, Instant::now()) else { return };
        let recorded = recording.recorded();
        let is_same = |saved: &Coverage| Coverage { missed: saved.missed, ..recorded.coverage.clone() } == *saved;
        let saved_at = state.saved.as_ref().filter(|(saved, _)| is_same(saved)).map(|(_, at)| *at);
        if saved_at.is_some_and(|at| !state.is_running() || !is_last && start < at + SAVE_COUNTS_EVERY) {
            // If this fails, a later start only reports a longer gap.
            let file = std::fs::File::open(self.directory.file(RECORDING_FILE));
            let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
            return;
        }
        if !is_last && state.paused_until.is_some_and(|until| start < until) {
            return;
        }

        let outcome = self.directory.replace_with(RECORDING_FILE, |file| {
            let mut writer = BufWriter::new(file);
            serde_json::to_writer(&mut writer, &Content { version: VERSION, recorded })?;
            writer.flush()
        });
        state.saved = outcome.is_ok().then(|| (recorded.coverage.clone(), start));
        state.paused_until = Some(start + start.elapsed() * PAUSE_FACTOR);
        state.faults[1] = outcome.err().map(|error| format!("it cannot be saved: {error}"));
    }

    fn scan(&self, state: &mut State) {
        let mut fault = None;
        self.with_describer(state, |recording, describer| {
            let now = unix_now();
            recording.scan(
                &self.flow_watch.packet_path.conntrack,
                |tuple| describer.describe(tuple),
                Instant::now(),
                now,
            );
            let mut record = |described, tuple: &Tuple, fate| {
                if let Described::Known(description) = described {
                    recording.record(&description, tuple, (fate, 0), now);
                }
            };

            let mut direct = HashSet::new();
            for address in &describer.tables.local.host {
                let visit = |flow: Flow| {
                    direct
                        .extend(describer.direct(&flow).filter(|_| flow.has_reply).map(|tuple| (tuple, flow.to.ip())));
                };
                if let Err(error) = visit_flows(address.is_ipv4(), visit) {
                    fault = Some(format!("it lacks the flows between this host and its containers: {error}"));
                }
            }
            for (tuple, called) in direct {
                record(describer.describe_call(&tuple, called), &tuple, Fate::Answered);
            }
            for (described, tuple) in self.needs(describer) {
                record(described, &tuple, Fate::Needed);
            }
        });
        state.faults[0] = fault;
    }

    /// The flows that this host's checks and proxy, and the cluster's devices, are set up to make.
    fn needs(&self, describer: &Describer<'_>) -> Vec<(Described, Tuple)> {
        let (tables, containers) = (describer.tables, || describer.own_labels.known.keys().copied());
        let mut tuples = Vec::new();
        for target in self.service_state.registry.checks().iter().filter_map(|check| target_of(&check.spec.probe)) {
            let own = tables.host_address(target.ip()).filter(|_| tables.is_own_container(target.ip()));
            tuples.extend(own.map(|own| to_port(own, target.ip(), TCP, target.port())));
        }

        let (plan, proxy_tables) = (self.sites.plan.load(), Arc::clone(&self.sites.tables.borrow()));
        let own_proxy = Vec::from_iter(containers().filter(|address| plan.facts.addresses.contains(address)));
        let instances = proxy_tables.pools.values().flatten().map(|instance| instance.address);
        let peers = plan.facts.addresses.iter().filter(|it| !own_proxy.contains(it));
        let targets = instances.chain(peers.map(|peer| SocketAddr::new(*peer, PROXY_PEER_PORT)));
        for target in targets.filter(|target| !target.ip().is_loopback()) {
            let sources = own_proxy.iter().filter(|own| own.is_ipv4() == target.is_ipv4());
            tuples.extend(sources.map(|own| to_port(*own, target.ip(), TCP, target.port())));
        }

        for (address, device) in tables.policy.devices() {
            let is_open = |own: &IpAddr| {
                own.is_ipv4() == address.is_ipv4() && device.networks.iter().any(|it| it.lookup(*own).is_some())
            };
            tuples.extend(
                containers()
                    .filter(|own| is_open(own) && !own_proxy.contains(own))
                    .map(|own| to_port(*address, own, ANY_PROTOCOL, 0)),
            );
        }

        // A certificate may be due only in two months.
        let renewals = own_proxy.iter().filter_map(|own| {
            let ends = [describer.end(*own)?, RecordedEnd::at(Role::Anyone, Ipv4Addr::UNSPECIFIED.into())];
            let description = Description { ends, defaults: [true, true, false], is_counted: true };
            Some((Described::Known(Box::new(description)), to_port(*own, *own, TCP, 443)))
        });
        tuples.into_iter().map(|tuple| (describer.describe_call(&tuple, tuple.dst), tuple)).chain(renewals).collect()
    }

    fn with_describer(&self, state: &mut State, work: impl FnOnce(&mut Recording, &Describer<'_>)) {
        let Some(recording) = &mut state.recording else { return };
        let snapshot = self.flow_watch.packet_path.shared.snapshot.load_full();
        let tables = &snapshot.tables;
        state.baseline.take_if(|(revision, _)| *revision != tables.revision);
        let (_, baseline) = state.baseline.get_or_insert_with(|| (tables.revision, Arc::new(Baseline::of(tables))));

        let instances = || {
            let mut instances = Instances::new();
            for service in self.service_state.catalogue.load().catalogue.services.values() {
                for address in HashSet::<IpAddr>::from_iter(service.members.iter().map(|it| it.instance.address)) {
                    instances.entry(address).or_default().push(service.name.to_string());
                }
            }
            instances
        };
        let (config, own_addresses) =
            (self.settings.config.load(), self.plumbing.openings().borrow().addresses.clone());
        let own_labels = Arc::clone(&self.plumbing.labels().borrow());
        let describer = Describer {
            tables,
            baseline,
            naming: self.flow_watch.naming(),
            own_name: &config.node.name,
            own_addresses: &own_addresses,
            own_labels,
            instances: LazyCell::new(&instances),
        };
        work(recording, &describer);
    }
}

fn to_port(src: IpAddr, dst: IpAddr, protocol: u8, dst_port: u16) -> Tuple {
    Tuple { src, dst, protocol, src_port: 0, dst_port }
}

/// The address that a check calls, unless it has a name for it.
fn target_of(probe: &Probe) -> Option<SocketAddr> {
    match probe {
        Probe::Tcp(address) => Some(*address),
        Probe::Http(url) => url.split('/').nth(2)?.parse().ok(),
        Probe::Ttl(_) => None,
    }
}

/// The part after the ends and flows that a reader has. Flows follow only once it has all ends.
fn part_of(recorded: &Recorded, (ends, flows): (usize, usize), max_bytes: usize) -> Recorded {
    let mut part = Recorded { coverage: recorded.coverage.clone(), ..Recorded::default() };
    let mut bytes = serde_json::to_vec(&part).map_or(0, |text| text.len());
    for end in recorded.ends.iter().skip(ends) {
        bytes += serde_json::to_vec(end).map_or(0, |text| text.len() + 1);
        if bytes > max_bytes && !part.ends.is_empty() {
            return part;
        }
        part.ends.push(end.clone());
    }
    part.flows.extend(recorded.flows.iter().skip(flows).take(max_bytes.saturating_sub(bytes) / FLOW_BYTES));
    part
}

fn problem(state: &State) -> Option<Problem> {
    let full_since =
        state.recording.as_ref().and_then(|it| it.recorded().coverage.full_since).filter(|_| state.is_running());
    let full = full_since.map(|since| format!("it has been full since {}", Timestamp::from_unix_ms(since * 1000)));
    Some(Problem {
        code: ProblemCode::RecordingIncomplete.into(),
        what: "the recording of flows is incomplete".to_owned(),
        why: state.faults.iter().flatten().cloned().chain(full).next()?,
        next: "check a suggested policy for missing rules; `overlayctl policy record --delete` removes the recording"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use overlay_wire::policy::recorded::RecordedFlow;

    use super::*;

    #[test]
    fn parts_fit_their_room_and_add_up_to_the_whole() {
        let ends = (0..=255).map(|last| RecordedEnd::at(Role::Server, [192, 0, 2, last].into())).collect();
        let (fate, count) = (Fate::Unanswered, u64::MAX);
        let flow =
            |port| RecordedFlow { from: 255, to: u32::MAX, protocol: 132, port, fate, defaults: [false; 3], count };
        let whole = Recorded { ends, flows: (65_000..=65_535).map(flow).collect(), ..Recorded::default() };

        let mut read = Recorded::default();
        while read != whole {
            let part = part_of(&whole, (read.ends.len(), read.flows.len()), 2000);
            assert!(serde_json::to_vec(&part).unwrap().len() <= 2000 && part != Recorded::default());
            assert!(part.flows.is_empty() || read.ends.len() + part.ends.len() == whole.ends.len());
            read.ends.extend(part.ends);
            read.flows.extend(part.flows);
        }
    }
}
