//! Finds the names, labels and services of containers, none of which dockerd passes to drivers.
//!
//! The plugin asks for labels during the join, for names afterwards, and for aliases once the container is running. Its
//! services are registered at that point too.

use std::io;
use std::time::{Duration, Instant};

use overlay_control::ControlError;
use overlay_control::api::{EndpointInfo, EndpointServices, EngineKind, OmittedPart};
use overlay_wire::gossip::names::is_domain_name;
use overlay_wire::gossip::{LabelSet, WeakLabels};

use super::dockerd::{DockerContainer, DockerNetwork};
use super::driver::{CallDeadline, DockerDriver, endpoint_name};
use super::events::DEFAULT_STOP_SIGNAL;
use super::refusal::CallRefusal;
use super::state::{EndpointRecord, PluginState};
use crate::container_labels::{RuleLabelSet, for_rules, inexpressible_keys};
use crate::daemon::DaemonSession;
use crate::dns_names::partition;
use crate::implied_service::ServiceDefaults;
use crate::service_labels;

/// The length of the short container id that serves as a name.
const SHORT_ID: usize = 12;
/// How long dockerd may take to answer. It does not answer while it is starting a container.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout during a join, when the container is waiting on the result.
const JOIN_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long joins skip querying dockerd after it failed to answer during one.
const JOIN_QUERY_BACKOFF: Duration = Duration::from_secs(5);
/// The interval between queries for information that is still missing.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval after many failed attempts.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of failed attempts before slowing down.
const MAX_FAST_RETRIES: u32 = 50;

impl DockerDriver {
    /// Keeps asking for the names of networks and containers that are still unknown. Runs forever.
    pub(super) fn run_name_lookups(&self) {
        let mut failures = 0;
        loop {
            let networks = self.bind_all();
            let (containers, fitness) = (self.name_all(), self.send_stale_fitness());
            let containers = fitness.and(containers);
            if let (Err(error), MAX_FAST_RETRIES) = (&containers, failures) {
                eprintln!("{error}");
            }
            let containers = containers.unwrap_or(false);
            let mut waiting = self.needs_name_lookup.lock();
            if networks && containers && !*waiting {
                self.wake_name_lookup.wait(&mut waiting);
                failures = 0;
            } else if !*waiting {
                let pause = if failures < MAX_FAST_RETRIES { RETRY_INTERVAL } else { SLOW_RETRY_INTERVAL };
                failures += 1;
                self.wake_name_lookup.wait_for(&mut waiting, pause);
            }
            *waiting = false;
        }
    }

    /// Triggers a lookup of names now.
    pub(super) fn request_name_lookup(&self) {
        *self.needs_name_lookup.lock() = true;
        self.wake_name_lookup.notify_one();
    }

    /// Whether every container has all its names.
    fn name_all(&self) -> Result<bool, CallRefusal> {
        let unnamed: Vec<(String, EndpointRecord)> = {
            let state = self.state.lock();
            let takes_over =
                |id: &str, one: &EndpointRecord| !one.services.is_empty() && !one.serves && state.is_primary(id);
            state
                .endpoints
                .iter()
                .filter(|(id, one)| {
                    !one.deleted && one.sandbox.is_some() && (!one.is_complete() || takes_over(id, one))
                })
                .map(|(id, one)| (id.clone(), one.clone()))
                .collect()
        };
        let mut all = Ok(true);
        for (id, endpoint) in unnamed {
            let named = self.name(&id, &endpoint);
            let failed =
                |error| CallRefusal::new(format!("the names of endpoint {id} will be reported later: {error}"));
            all = all.and_then(|all| Ok(all & named.map_err(failed)?));
        }
        all
    }

    /// Gives an endpoint the names that dockerd has reported so far. Returns whether they are complete.
    fn name(&self, id: &str, endpoint: &EndpointRecord) -> Result<bool, CallRefusal> {
        let unanswered = |error: io::Error| CallRefusal::new(format!("cannot query dockerd: {error}"));
        let network = self.dockerd.network(&endpoint.network, QUERY_TIMEOUT).map_err(unanswered)?;
        let Some(known) = network.and_then(|mut network| network.endpoints.remove(id)) else { return Ok(false) };
        let Some(endpoint) = self.label(id, endpoint, &known.name)? else { return Ok(false) };
        let mut desired = vec![known.name];
        desired.extend(known.container.iter().map(|container| container.chars().take(SHORT_ID).collect()));
        let (names, _) = partition(desired.iter().map(String::as_str));
        if names.iter().any(|name| !endpoint.names.contains(name)) {
            self.send_names(id, &names)?;
        }
        // dockerd answers for an endpoint with no container yet, but after that not until the container is running.
        let Some(container) = known.container else { return Ok(false) };
        let Some(running) = self.dockerd.running(&container, id, QUERY_TIMEOUT).map_err(unanswered)? else {
            return Ok(false);
        };
        desired.extend(running.aliases);
        self.send_names(id, &desired)?;
        self.serve(id, &endpoint, &running.defaults)?;
        self.stale_fitness.lock().insert(id.to_owned());
        let stop_signal = running.stop_signal.unwrap_or_else(|| DEFAULT_STOP_SIGNAL.to_owned());
        self.state.lock().endpoints.change(id, |endpoint| {
            (endpoint.named, endpoint.stop_signal) = (true, Some(stop_signal));
        })?;
        self.sandboxes.sync(&self.state);
        Ok(true)
    }

    /// The container of an endpoint that is being joined, if dockerd answers in time.
    pub(super) fn container_of(&self, network: &str, endpoint: &str) -> Option<DockerContainer> {
        let found = self.ask_briefly(|timeout| {
            let end = Instant::now() + timeout;
            let Some(mut known) = self.dockerd.network(network, timeout)? else { return Ok(None) };
            self.state.lock().set_name(network, &known.name)?;
            let Some(one) = known.endpoints.remove(endpoint) else { return Ok(None) };
            self.container(&one.name, end.saturating_duration_since(Instant::now()))
        });
        found.flatten()
    }

    /// Asks dockerd while it is itself waiting for the plugin. `ask` is given the timeout.
    pub(super) fn ask_briefly<T>(&self, ask: impl FnOnce(Duration) -> io::Result<T>) -> Option<T> {
        let mut silent = self.skip_queries_until.lock();
        if silent.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        *silent = None;
        drop(silent);
        let answer = ask(JOIN_QUERY_TIMEOUT).inspect_err(|error| {
            eprintln!("the labels of starting containers will be reported later: {error}");
            // While dockerd is starting it answers nothing until its containers run, so each of them would wait.
            *self.skip_queries_until.lock() = Some(Instant::now() + JOIN_QUERY_BACKOFF);
        });
        answer.ok()
    }

    /// Records the container that dockerd has reported for an endpoint. It is past the barrier, whoever was taken to be asking.
    pub(super) fn adopt(&self, endpoint: &str, container: DockerContainer) -> io::Result<()> {
        let mut state = self.state.lock();
        if let Some(known) = state.endpoints.get(endpoint) {
            self.barrier.note_served(&container.id, &known.network);
        }
        state.set_container(endpoint, container)?;
        self.barrier.watch(state.containers_to_watch());
        Ok(())
    }

    /// Sends the labels of an endpoint's container to the daemon. Returns the updated endpoint, unless dockerd has no
    /// container yet.
    fn label(&self, id: &str, endpoint: &EndpointRecord, name: &str) -> Result<Option<EndpointRecord>, CallRefusal> {
        if endpoint.container.is_some() {
            return Ok(Some(endpoint.clone()));
        }
        let unanswered = |error: io::Error| CallRefusal::new(format!("cannot query dockerd: {error}"));
        let Some(container) = self.container(name, QUERY_TIMEOUT).map_err(unanswered)? else { return Ok(None) };
        let (mut daemon, labels) = (self.daemon(&CallDeadline::for_attempt())?, RuleLabels::of(endpoint, &container));
        if let Some(weak) = &labels.weak {
            daemon.label(&endpoint_name(id), labels.labels.clone(), weak.clone())?;
        }
        labels.report(&mut daemon, id)?;
        self.adopt(id, container)?;
        Ok(self.state.lock().endpoints.get(id).cloned())
    }

    /// Sends the weak labels of a running container that the daemon has none for. That happens if the plugin or the daemon did not know
    /// weak labels when the container started.
    pub(super) fn supply_weak_labels(
        &self,
        daemon: &mut DaemonSession,
        link: &EndpointInfo,
    ) -> Result<(), CallRefusal> {
        let id = link.name.strip_prefix(&endpoint_name("")).unwrap_or_default();
        let known = self.state.lock().endpoints.get(id).filter(|one| !one.deleted && one.container.is_some()).cloned();
        let Some(endpoint) = known else { return Ok(()) };

        let unanswered = |error: io::Error| CallRefusal::new(format!("cannot query dockerd: {error}"));
        let network = self.dockerd.network(&endpoint.network, QUERY_TIMEOUT).map_err(unanswered)?;
        let Some(listed) = network.and_then(|mut network| network.endpoints.remove(id)) else { return Ok(()) };
        let container = self.container(&listed.name, QUERY_TIMEOUT).map_err(unanswered)?;
        let Some(DockerContainer { labels: Some(own), weak_labels, .. }) = container else { return Ok(()) };

        // If real labels are missing, the daemon may hold them as unknown, and any change would end that.
        let mut labels = for_rules(&endpoint.labels, &own, weak_labels);
        if labels.real.keys().all(|key| link.labels.contains_key(key)) {
            labels.weak.retain(|key, _| !link.labels.contains_key(key));
            daemon.label(&link.name, LabelSet::new(), labels.weak)?;
            daemon.omit(&link.name, OmittedPart::Labels, &labels.left_out)?;
        }
        Ok(())
    }

    /// Registers the services that a container's labels ask for, if this endpoint is primary. Their ids are the same at every endpoint of
    /// the container, so they move here from another one.
    fn serve(&self, id: &str, endpoint: &EndpointRecord, defaults: &ServiceDefaults) -> Result<(), CallRefusal> {
        let address = endpoint.addresses.iter().min_by_key(|address| address.is_ipv6());
        let (Some(address), Some(container), Some(sandbox)) = (address, &endpoint.container, &endpoint.sandbox) else {
            return Ok(());
        };
        {
            let mut state = self.state.lock();
            if endpoint.services.is_empty() || !state.is_primary(id) {
                return Ok(());
            }
            let serving = state.other_endpoints(id, sandbox).filter(|(_, one)| one.serves);
            for other in serving.map(|(other, _)| other.clone()).collect::<Vec<_>>() {
                state.endpoints.change(&other, |one| one.serves = false)?;
            }
        }
        let short: String = container.chars().take(SHORT_ID).collect();
        let mut labels = endpoint.services.clone();
        let incomplete = defaults.complete(&mut labels);
        let asked = service_labels::read(&labels, *address, &short);
        let services = EndpointServices {
            endpoint: endpoint_name(id),
            engine: EngineKind::Docker,
            instances: asked.instances,
            refused: [incomplete, asked.refused].concat(),
        };
        self.daemon(&CallDeadline::for_attempt())?.serve(services)?;
        Ok(self.state.lock().endpoints.change(id, |endpoint| endpoint.serves = true)?)
    }

    /// Rereads the containers whose fitness may have changed. One that fails stays on the list.
    fn send_stale_fitness(&self) -> Result<(), CallRefusal> {
        loop {
            let Some(id) = self.stale_fitness.lock().pop_first() else { return Ok(()) };
            let known = self.state.lock().endpoints.get(&id).filter(|one| !one.deleted).cloned();
            let Some((container, endpoint)) = known.and_then(|one| Some((one.container.clone()?, one))) else {
                continue;
            };
            let running = self.dockerd.running(&container, &id, QUERY_TIMEOUT);
            let running = running.map_err(|error| CallRefusal::new(format!("cannot query dockerd: {error}")));
            let sent = running.and_then(|it| it.map_or(Ok(()), |it| self.send_fitness(&id, &endpoint, it.fault)));
            if sent.is_err() {
                self.stale_fitness.lock().insert(id);
                return sent;
            }
        }
    }

    /// Tells the daemon whether a container's services should get new connections, unless it asks for no checks.
    fn send_fitness(&self, id: &str, endpoint: &EndpointRecord, fault: Option<&str>) -> Result<(), CallRefusal> {
        let is_unchecked =
            endpoint.services.get(&format!("{}check", service_labels::PREFIX)).is_some_and(|it| it == "none");
        if endpoint.services.is_empty() || is_unchecked {
            return Ok(());
        }
        Ok(self.daemon(&CallDeadline::for_attempt())?.set_fitness(&endpoint_name(id), fault)?)
    }

    fn send_names(&self, id: &str, desired: &[String]) -> Result<(), CallRefusal> {
        let names = self.daemon(&CallDeadline::for_attempt())?.name(&endpoint_name(id), desired)?;
        self.state.lock().endpoints.change(id, |endpoint| endpoint.names = names)?;
        Ok(())
    }
}

impl PluginState {
    /// Marks endpoints to be named again if their container was renamed.
    pub(super) fn name_renamed(&mut self, network: &DockerNetwork) -> io::Result<()> {
        for (id, known) in &network.endpoints {
            let name = known.name.to_ascii_lowercase();
            let is_other = |one: &EndpointRecord| one.named && is_domain_name(&name) && !one.names.contains(&name);
            if self.endpoints.get(id).is_some_and(is_other) {
                self.endpoints.change(id, |endpoint| endpoint.named = false)?;
            }
        }
        Ok(())
    }
}

/// The labels of an endpoint that rules can match, and what is missing from them.
#[derive(Debug)]
pub(super) struct RuleLabels {
    pub(super) labels: LabelSet,
    /// `None` if the container's labels are unknown.
    pub(super) weak: Option<WeakLabels>,
    pub(super) omission: OmittedPart,
    reasons: Vec<String>,
}

impl RuleLabels {
    pub(super) fn of(endpoint: &EndpointRecord, container: &DockerContainer) -> Self {
        let Some(own) = &container.labels else {
            let why =
                "its image was replaced before the plugin saw it, so its own labels cannot be told from the image's";
            let (labels, reasons) = (endpoint.labels.clone(), vec![why.to_owned()]);
            return Self { labels, weak: None, omission: OmittedPart::UnknownLabels, reasons };
        };
        if let Some(keys) = inexpressible_keys(own) {
            eprintln!("labels of container {:.SHORT_ID$} that rules cannot name: {keys}", container.id);
        }

        // The driver's options override `--label`, whether or not the image has it too.
        let mut weak = container.weak_labels.clone();
        weak.retain(|key, _| !endpoint.labels.contains_key(key));
        let RuleLabelSet { real, weak, left_out } = for_rules(&endpoint.labels, own, weak);
        Self { labels: real, weak: Some(weak), omission: OmittedPart::Labels, reasons: left_out }
    }

    /// Reports the missing labels for `status`.
    pub(super) fn report(&self, daemon: &mut DaemonSession, id: &str) -> Result<(), ControlError> {
        daemon.omit(&endpoint_name(id), self.omission, &self.reasons)
    }
}
