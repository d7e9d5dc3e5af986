//! Networks of the cluster: `overlayctl network`.

pub(crate) mod defined;

use std::sync::Arc;
use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::{Done, NetworkCreate, NetworkHost, NetworkInfo, NetworkRequest, Problem, Response};
use overlay_control::{ApiError, Code};
use overlay_director::networks::{StoredNetwork, check_name, check_pool};
use overlay_plumbing::PlumbingHandle;
use overlay_routing::networks::{ClusterNetwork, ClusterNetworks};
use overlay_wire::Prefix;
use overlay_wire::ShellWord;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::gossip::{NetworkMode, NetworkOptions};
use tokio::time::Instant;

use self::defined::DefinedNetworks;
use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::names::NameState;
use crate::health::events::EventLog;
use crate::process::clock::unix_now;
use crate::requests::{done, not_found};
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

/// The longest that an endpoint waits for reachable members to learn of a new block.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The poll interval of that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct NetworkRequests {
    pub(crate) defined_networks: Arc<DefinedNetworks>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) plumbing: PlumbingHandle,
}

impl NetworkRequests {
    pub(crate) async fn network(&self, request: NetworkRequest) -> Result<Response, ApiError> {
        let reply = |answer: Done| done(answer.changed, answer.notes);

        match request {
            NetworkRequest::Create(create) => self.network_create(create).await.map(reply),
            NetworkRequest::Define(create) => self.network_define(create).await.map(reply),
            NetworkRequest::Delete { name } => self.network_delete(&name).await.map(reply),
            NetworkRequest::List => Ok(Response::Networks(self.networks(|_| true).await?)),
            NetworkRequest::Show { name } => {
                let found = self.networks(|other| other == name).await?;
                if found.is_empty() {
                    return Err(not_found("network", &name, "overlayctl network list"));
                }
                Ok(Response::Networks(found))
            }
            NetworkRequest::Remove { name } => self.network_remove(&name).await.map(reply),
        }
    }

    /// Takes part in a network, and defines it for the cluster if that is possible.
    async fn network_define(&self, create: NetworkCreate) -> Result<Done, ApiError> {
        let name = create.name.clone();
        let mut answer = self.network_create(create).await?;

        match self.defined_networks.define(&name).await {
            Ok(defined) => {
                answer.changed |= defined.changed;
                answer.notes.extend(defined.notes);
            }
            Err(ApiError { why, next, .. }) => {
                answer
                    .notes
                    .push(format!("it is not defined for the cluster, and ends with its last host: {why}; {next}"));
            }
        }
        Ok(answer)
    }

    /// Leaves a network, and ends its definition unless another host can do that later.
    async fn network_delete(&self, name: &str) -> Result<Done, ApiError> {
        if !matches!(self.defined_networks.stored(name), StoredNetwork::Defined(_)) {
            return self.network_remove(name).await;
        }
        if !self.plumbing.own_networks().contains_key(name) && self.other_hosts(name).is_empty() {
            return self.defined_networks.end(name).await;
        }

        let mut answer = self.network_remove(name).await?;
        // Of two hosts that leave at once, at least one must see that it is the last.
        self.await_announcements().await;
        match self.defined_networks.end(name).await {
            Ok(ended) => answer.notes.extend(ended.notes),
            Err(ApiError { why, next, .. }) => answer.notes.push(format!("it stays defined: {why}; {next}")),
        }
        Ok(answer)
    }

    async fn network_create(&self, create: NetworkCreate) -> Result<Done, ApiError> {
        let NetworkCreate { name, mut pool, internal, mode } = create;
        check_name(&name)?;
        pool.sort_unstable();
        pool.dedup();
        check_pool(&pool, &self.defined_networks.overlay_ranges())?;

        let known = self.gossip_view.view.load().networks.get(&name).map(|network| network.options.clone());
        if let Some(known) = &known {
            let differs = (!pool.is_empty() && pool != known.pool)
                || (internal && !known.internal)
                || mode.is_some_and(|mode| mode != known.mode);
            if differs {
                return Err(self.conflict_error(&name, &pool, internal, mode));
            }
        }
        let mut options = known.unwrap_or(NetworkOptions {
            created_unix: unix_now(),
            mode: mode.unwrap_or_default(),
            internal,
            pool,
        });
        if let StoredNetwork::Removed { at_unix } = self.defined_networks.stored(&name) {
            // Hosts leave a network that is older than its removal.
            options.created_unix = options.created_unix.max(at_unix + 1);
        }

        let plumbing = &self.plumbing;
        let network = name.clone();
        let changed = plumbing
            .change(async move |plumber| plumber.join_network(&network, options))
            .await
            .map_err(ApiError::from)?;
        if changed {
            self.announce_networks().await?;
            self.events.info("network-created", Some(&name), "asked for");
        }
        let mut notes =
            vec![format!("network {name} {}", if changed { "is known here" } else { "was known here already" })];
        let others = self.other_hosts(&name);
        if !others.is_empty() {
            notes.push(format!("it is the network of {} too", others.join(", ")));
        }
        Ok(Done { changed, notes })
    }

    fn conflict_error(&self, name: &str, pool: &[Prefix], internal: bool, mode: Option<NetworkMode>) -> ApiError {
        let requested =
            NetworkOptions { created_unix: 0, mode: mode.unwrap_or_default(), internal, pool: pool.to_vec() };
        let view = self.gossip_view.view.load();
        let declared = declared(&view.networks, name);
        ApiError::new(
            Code::Conflict,
            format!("network {name} exists and is not {}", description(&requested)),
            declared,
            format!(
                "leave the options out to take part in it (`overlayctl network add {}`), or choose another name",
                ShellWord(&name)
            ),
        )
    }

    async fn network_remove(&self, name: &str) -> Result<Done, ApiError> {
        if name == DEFAULT_NETWORK {
            let why = "endpoints without another network are in it";
            return Err(ApiError::new(
                Code::Conflict,
                "the network `default` cannot be removed",
                why,
                "leave it alone",
            ));
        }
        let network = name.to_owned();
        let left =
            self.plumbing.change(async move |plumber| plumber.leave_network(&network)).await.map_err(ApiError::from)?;
        let others = self.other_hosts(name);
        if !left {
            if others.is_empty() {
                return Err(not_found("network", name, "overlayctl network list"));
            }
            return Err(ApiError::new(
                Code::Conflict,
                format!("this host does not take part in network {name}"),
                format!("it is the network of {}", others.join(", ")),
                "run the same command there",
            ));
        }
        self.announce_networks().await?;
        self.events.info("network-removed", Some(name), "asked for");
        let mut notes = vec![format!("network {name} is no longer this host's")];
        if !others.is_empty() {
            notes.push(format!("it stays the network of {}: run the same command there to end it", others.join(", ")));
        }
        Ok(Done { changed: true, notes })
    }

    /// Asks the director to announce the plumbing's networks, and waits until they are active here.
    pub(crate) async fn announce_networks(&self) -> Result<(), ApiError> {
        self.director.call(DirectorRequest::Networks).await?
    }

    /// Waits, up to a timeout, until every reachable member has this host's announcements.
    pub(crate) async fn await_announcements(&self) {
        wait_until_aware(|| self.gossip_view.view.load().unaware.is_empty()).await;
    }

    fn other_hosts(&self, name: &str) -> Vec<String> {
        let view = self.gossip_view.view.load();
        let declared = view.networks.get(name).map(|network| network.said.as_slice()).unwrap_or_default();
        declared.iter().filter(|declared| declared.host.is_some()).map(|declared| declared.name.clone()).collect()
    }

    async fn networks(&self, requested: impl Fn(&str) -> bool) -> Result<Vec<NetworkInfo>, ApiError> {
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.map_err(ApiError::from)?;
        let endpoints = |name: &str| {
            let of_network = leases.iter().filter(|lease| lease.network_name() == name);
            of_network.map(|lease| lease.name.clone()).collect::<Vec<_>>()
        };
        let view = self.gossip_view.view.load();
        let mut found = Vec::new();
        if requested(DEFAULT_NETWORK) {
            let info = NetworkInfo {
                name: DEFAULT_NETWORK.to_owned(),
                mode: NetworkMode::Routed,
                internal: false,
                pool: Vec::new(),
                here: true,
                hosts: Vec::new(),
                endpoints: endpoints(DEFAULT_NETWORK),
                notes: vec!["every host's prefixes without the blocks of other networks".to_owned()],
            };
            found.push(info);
        }
        for (name, network) in view.networks.iter().filter(|(name, _)| requested(name)) {
            found.push(NetworkInfo {
                name: name.to_owned(),
                mode: network.options.mode,
                internal: network.options.internal,
                pool: network.options.pool.clone(),
                here: network.said.iter().any(|declared| declared.host.is_none()),
                hosts: hosts(network),
                endpoints: endpoints(name),
                notes: notes(network),
            });
        }
        Ok(found)
    }
}

/// Networks that hosts disagree about, and a missing upstream DNS server, for `status`.
pub(crate) fn problems(gossip_view: &GossipView, name_state: &NameState, settings: &DaemonSettings) -> Vec<Problem> {
    let view = gossip_view.view.load();
    let disputed = view.networks.iter().filter(|(name, _)| view.networks.is_disputed(name));
    let is_here = |network: &ClusterNetwork| network.said.iter().any(|declared| declared.host.is_none());
    let unfiltered =
        view.networks.iter().filter(|(_, network)| network.options.mode == NetworkMode::Bridge && is_here(network));
    let unfiltered = unfiltered.map(|(name, _)| Problem {
        code: ProblemCode::BridgeUnfiltered.into(),
        what: format!("containers of network {name} on this host are not filtered from each other"),
        why: "the network was created in bridge mode".to_owned(),
        next: "recreate it without --mode bridge if its containers do not trust each other".to_owned(),
    });
    let disputed = disputed.map(|(name, network)| Problem {
        code: ProblemCode::NetworkConflict.into(),
        what: format!("hosts disagree about network {name}; it is {}", description(&network.options)),
        why: declared(&view.networks, name),
        next: format!(
            "on the hosts that differ: `overlayctl network rm {}` and `overlayctl network add {}`",
            ShellWord(&name),
            ShellWord(&name)
        ),
    });
    disputed.chain(unfiltered).chain(crate::requests::endpoints::dns::problem(name_state, settings)).collect()
}

fn hosts(network: &ClusterNetwork) -> Vec<NetworkHost> {
    let host = |declared: &overlay_routing::networks::NetworkClaim| NetworkHost {
        host: declared.name.clone(),
        blocks: declared.blocks.clone(),
        wants: description(&declared.options),
    };
    network.said.iter().map(host).collect()
}

/// Lists the options that the hosts and the definition give to a network.
fn declared(networks: &ClusterNetworks, name: &str) -> String {
    let claims = networks.get(name).into_iter().flat_map(|network| &network.said);
    let mut declared: Vec<String> =
        claims.map(|claim| format!("{} wants it {}", claim.name, description(&claim.options))).collect();
    declared
        .extend(networks.definition(name).map(|defined| format!("it is defined as {}", description(&defined.options))));
    declared.join("; ")
}

fn notes(network: &ClusterNetwork) -> Vec<String> {
    let mut notes = Vec::new();
    if network.options.mode == NetworkMode::Bridge {
        notes.push("nothing is filtered between its containers on one host: they share a bridge".to_owned());
    }
    if network.options.internal {
        notes.push("nothing passes between it and the outside, whatever the rules say".to_owned());
    }
    if network.is_disputed() {
        notes.push(
            "hosts disagree about it: the stricter setting wins among those that may write for the whole cluster, and the \
             pool of whoever made it first"
                .to_owned(),
        );
    }
    notes
}

/// Describes a network's options.
fn description(options: &NetworkOptions) -> String {
    let mut description = vec![options.mode.name().to_owned()];
    if options.internal {
        description.push("internal".to_owned());
    }
    if !options.pool.is_empty() {
        description.push(format!("in {}", options.pool.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")));
    }
    description.join(" ")
}

async fn wait_until_aware(are_aware: impl Fn() -> bool) {
    let deadline = Instant::now() + ANNOUNCEMENT_TIMEOUT;
    while !are_aware() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn member_that_never_learns_of_a_block_is_given_up_on_after_one_and_a_half_seconds() {
        let began = Instant::now();
        tokio::time::timeout(Duration::from_secs(60), wait_until_aware(|| false)).await.expect("the wait ends");
        assert!(began.elapsed() >= Duration::from_millis(1500));
    }
}
