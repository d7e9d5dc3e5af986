//! Names, labels and services of containers. dockerd tells drivers none of them; it is asked for labels while the container is
//! joined, for names afterwards, and for aliases once it runs, when its services are registered, too.

use std::io;
use std::time::{Duration, Instant};

use overlay_control::api::{EndpointServices, EngineKind};
use overlay_wire::gossip::Labels;
use overlay_wire::gossip::names::is_label;

use super::container::DockerContainer;
use super::dockerd::DockerNetwork;
use super::driver::{Deadline, Driver, endpoint_name};
use super::events::USUAL;
use super::refusal::Refusal;
use super::state::{Endpoint, State};
use crate::container_labels::for_rules;
use crate::service_words;

/// Names of one endpoint at most, as the daemon has it.
const MAX_NAMES: usize = 16;
/// Characters of a container's id that are a name.
const SHORT_ID: usize = 12;
/// How long dockerd may take to answer; while it starts a container it does not.
const WITHIN: Duration = Duration::from_secs(2);
/// The same while a container is joined, which waits for it.
const AT_JOIN: Duration = Duration::from_millis(500);
/// How long it is not asked in a join after it did not answer one.
const SILENCE: Duration = Duration::from_secs(5);
/// How often what is not known yet is asked for.
const AGAIN: Duration = Duration::from_millis(200);
/// The same after many attempts in vain.
const AGAIN_SLOWLY: Duration = Duration::from_secs(2);
/// How many attempts are many.
const MANY: u32 = 50;

impl Driver {
    /// Asks for what is not known yet, for ever: names of networks and of containers.
    pub(super) fn keep_named(&self) {
        let mut vain = 0;
        loop {
            let networks = self.bind_all();
            let containers = self.name_all();
            if let (Err(error), MANY) = (&containers, vain) {
                eprintln!("{error}");
            }
            let containers = containers.unwrap_or(false);
            let mut waiting = self.unnamed.lock();
            if networks && containers && !*waiting {
                self.name_soon.wait(&mut waiting);
                vain = 0;
            } else if !*waiting {
                let pause = if vain < MANY { AGAIN } else { AGAIN_SLOWLY };
                vain += 1;
                self.name_soon.wait_for(&mut waiting, pause);
            }
            *waiting = false;
        }
    }

    /// Has somebody look for names now.
    pub(super) fn look_for_names(&self) {
        *self.unnamed.lock() = true;
        self.name_soon.notify_one();
    }

    /// Whether every container has all its names.
    fn name_all(&self) -> Result<bool, Refusal> {
        let unnamed: Vec<(String, Endpoint)> = {
            let state = self.state.lock();
            let takes_over = |id: &str, one: &Endpoint| !one.services.is_empty() && !one.serves && state.is_leading(id);
            state
                .endpoints
                .iter()
                .filter(|(id, one)| !one.deleted && one.sandbox.is_some() && (!one.is_whole() || takes_over(id, one)))
                .map(|(id, one)| (id.clone(), one.clone()))
                .collect()
        };
        let mut all = Ok(true);
        for (id, endpoint) in unnamed {
            let named = self.name(&id, &endpoint);
            let failed = |error| Refusal::new(format!("the names of endpoint {id} are told later: {error}"));
            all = all.and_then(|all| Ok(all & named.map_err(failed)?));
        }
        all
    }

    /// Names one endpoint as far as dockerd tells; whether that is all.
    fn name(&self, id: &str, endpoint: &Endpoint) -> Result<bool, Refusal> {
        let unanswered = |error: io::Error| Refusal::new(format!("dockerd does not tell: {error}"));
        let network = self.dockerd.network(&endpoint.network, WITHIN).map_err(unanswered)?;
        let Some(known) = network.and_then(|mut network| network.endpoints.remove(id)) else { return Ok(false) };
        let Some(endpoint) = self.label(id, endpoint, &known.name)? else { return Ok(false) };
        let mut wanted = vec![known.name];
        wanted.extend(known.container.iter().map(|container| container.chars().take(SHORT_ID).collect()));
        let names = labels(&wanted);
        if names.iter().any(|name| !endpoint.names.contains(name)) {
            self.tell(id, names)?;
        }
        // Before it has its container, dockerd answers for it; afterwards not until the container runs.
        let Some(container) = known.container else { return Ok(false) };
        let Some(running) = self.dockerd.running(&container, id, WITHIN).map_err(unanswered)? else { return Ok(false) };
        wanted.extend(running.aliases);
        self.tell(id, labels(&wanted))?;
        self.serve(id, &endpoint)?;
        let stop_signal = running.stop_signal.unwrap_or_else(|| USUAL.to_owned());
        self.state.lock().endpoints.change(id, |endpoint| {
            (endpoint.named, endpoint.stop_signal) = (true, Some(stop_signal));
        })?;
        Ok(true)
    }

    /// The container of an endpoint that is being joined, unless dockerd does not tell in time.
    pub(super) fn container_of(&self, network: &str, endpoint: &str) -> Option<DockerContainer> {
        let mut silent = self.silent_until.lock();
        if silent.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        *silent = None;
        drop(silent);
        let end = Instant::now() + AT_JOIN;
        let known = self.dockerd.network(network, AT_JOIN).and_then(|known| {
            let Some(mut known) = known else { return Ok(None) };
            self.state.lock().take_name(network, &known.name)?;
            let Some(one) = known.endpoints.remove(endpoint) else { return Ok(None) };
            self.dockerd.container(&one.name, end.saturating_duration_since(Instant::now()))
        });
        known.unwrap_or_else(|error| {
            eprintln!("the labels of endpoint {endpoint} are told later: {error}");
            // When it starts it answers nobody until its containers run, and each of them would wait.
            *self.silent_until.lock() = Some(Instant::now() + SILENCE);
            None
        })
    }

    /// Has the daemon know the labels of an endpoint's container; the endpoint with them, unless dockerd has no container yet.
    fn label(&self, id: &str, endpoint: &Endpoint, name: &str) -> Result<Option<Endpoint>, Refusal> {
        if endpoint.container.is_some() {
            return Ok(Some(endpoint.clone()));
        }
        let unanswered = |error: io::Error| Refusal::new(format!("dockerd does not tell: {error}"));
        let Some(container) = self.dockerd.container(name, WITHIN).map_err(unanswered)? else { return Ok(None) };
        let labels = labels_of(endpoint, &container);
        self.daemon(Deadline::of_an_attempt())?.label(&endpoint_name(id), labels)?;
        let mut state = self.state.lock();
        state.take_container(id, container)?;
        Ok(state.endpoints.get(id).cloned())
    }

    /// Registers the services that a container's labels ask for, if this endpoint leads. Their ids are the same at every endpoint of
    /// the container, so they move here from another one.
    fn serve(&self, id: &str, endpoint: &Endpoint) -> Result<(), Refusal> {
        let address = endpoint.addresses.iter().min_by_key(|address| address.is_ipv6());
        let (Some(address), Some(container), Some(sandbox)) = (address, &endpoint.container, &endpoint.sandbox) else {
            return Ok(());
        };
        {
            let mut state = self.state.lock();
            if endpoint.services.is_empty() || !state.is_leading(id) {
                return Ok(());
            }
            let serving = state.siblings(id, sandbox).filter(|(_, one)| one.serves);
            for other in serving.map(|(other, _)| other.clone()).collect::<Vec<_>>() {
                state.endpoints.change(&other, |one| one.serves = false)?;
            }
        }
        let short: String = container.chars().take(SHORT_ID).collect();
        let asked = service_words::read(&endpoint.services, *address, &short);
        let services = EndpointServices {
            endpoint: endpoint_name(id),
            engine: EngineKind::Docker,
            instances: asked.instances,
            refused: asked.refused,
        };
        self.daemon(Deadline::of_an_attempt())?.serve(services)?;
        Ok(self.state.lock().endpoints.change(id, |endpoint| endpoint.serves = true)?)
    }

    fn tell(&self, id: &str, names: Vec<String>) -> Result<(), Refusal> {
        self.daemon(Deadline::of_an_attempt())?.name(&endpoint_name(id), names.clone())?;
        self.state.lock().endpoints.change(id, |endpoint| endpoint.names = names)?;
        Ok(())
    }
}

impl State {
    /// Has endpoints named again whose container has another name now.
    pub(super) fn name_renamed(&mut self, network: &DockerNetwork) -> io::Result<()> {
        for (id, known) in &network.endpoints {
            let name = known.name.to_ascii_lowercase();
            let is_other = |one: &Endpoint| one.named && is_label(&name) && !one.names.contains(&name);
            if self.endpoints.get(id).is_some_and(is_other) {
                self.endpoints.change(id, |endpoint| endpoint.named = false)?;
            }
        }
        Ok(())
    }
}

/// The labels of an endpoint that rules may name; what cannot be one is logged and hinders nothing.
pub(super) fn labels_of(endpoint: &Endpoint, container: &DockerContainer) -> Labels {
    let (labels, left_out) = for_rules(&endpoint.labels, &container.labels);
    if !left_out.is_empty() {
        let short: String = container.id.chars().take(SHORT_ID).collect();
        eprintln!("labels of container {short} that rules cannot name, or that are too many: {}", left_out.join(", "));
    }
    labels
}

/// What of these can be a name, once each, in order.
fn labels(wanted: &[String]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for name in wanted.iter().map(|name| name.to_ascii_lowercase()).filter(|name| is_label(name)) {
        if found.len() < MAX_NAMES && !found.contains(&name) {
            found.push(name);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_labels_once_each_and_bounded() {
        let list = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect::<Vec<_>>();
        assert_eq!(labels(&list(&["Shop_web_1", "web", "a.b", "", "WEB", "-x"])), list(&["shop_web_1", "web"]));
        let many: Vec<String> = (0..100).map(|number| format!("n{number}")).collect();
        assert_eq!(labels(&many), many[..MAX_NAMES]);
    }
}
