//! Requests about public addresses and egress rules.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_control::api::{EdgeAddress, EdgePart, EdgeReport, EdgeRequest, Response};
use overlay_control::{ApiError, Code};
use overlay_director::{address_user, common_hosts};
use overlay_wire::edge::{EdgeDefinition, MAX_ADDRESSES, Purpose};
use overlay_wire::gossip::body::FEATURE_SHARING;

use crate::changes::director_handle::{Change, DirectorHandle};
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::peers::ask::Prober;
use crate::requests::writing::clock_skew::check_clocks;
use crate::requests::{done, not_found};
use crate::state::gossip_view::GossipView;
use crate::state::settings::Settings;

/// The timeout and poll interval for the election of a new address.
const ELECTION: Duration = Duration::from_secs(4);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const UNCHANGED: &str = "nothing was changed";

#[derive(Debug)]
pub(crate) struct EdgeRequests {
    /// Held from the check of a definition until it is in force, so that two requests cannot take the same address.
    pub(crate) defining: tokio::sync::Mutex<()>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) state: Arc<EdgeState>,
}

impl EdgeRequests {
    pub(crate) async fn handle(&self, request: EdgeRequest) -> Result<Response, ApiError> {
        match request {
            EdgeRequest::List => Ok(Response::Edge(EdgeReport::clone(&self.state.report.load()))),
            EdgeRequest::Define { name, definition } => {
                let turn = self.defining.lock().await;
                self.check(&name, &definition)?;
                let addresses = definition.addresses().to_vec();
                let has_changed = self.write(definition.purpose(), &name, Some(*definition)).await?;
                drop(turn);
                Ok(done(has_changed, self.await_election(&addresses).await))
            }
            EdgeRequest::Remove { purpose, name } => match (self.write(purpose, &name, None).await?, purpose) {
                (false, Purpose::Egress) => {
                    let mut error = not_found("egress rule", &name, "overlayctl egress list");
                    error.why =
                        "no rule of this name was added with `egress add`; use kubectl to delete an EgressAddress"
                            .to_owned();
                    Err(error)
                }
                (has_changed, _) => Ok(done(has_changed, Vec::new())),
            },
        }
    }

    /// Puts a definition or a removal in force, and returns whether that is a change.
    pub(crate) async fn write(
        &self,
        purpose: Purpose,
        name: &str,
        definition: Option<EdgeDefinition>,
    ) -> Result<bool, ApiError> {
        if self.state.book.lock().get(purpose, name) == definition.as_ref() {
            return Ok(false);
        }
        if !self.service_state.may_define.load(Relaxed) {
            return Err(may_not_define());
        }
        check_clocks(&self.prober.ask_clocks().await).map_err(|error| ApiError { what: UNCHANGED.into(), ..error })?;
        let (state, key) = (Arc::clone(&self.state), (purpose, name.to_owned()));
        let written = tokio::task::spawn_blocking(move || state.write(key, definition, unix_ms())).await;
        if !written.map_err(|_| ended("writer of edge addresses"))?.map_err(|error| error.to_api())? {
            return Err(too_many());
        }
        self.director.call(Change::Edge).await?;
        Ok(true)
    }

    pub(crate) fn check(&self, name: &str, definition: &EdgeDefinition) -> Result<(), ApiError> {
        if let Err(error) = definition.check(name) {
            return Err(ApiError::new(Code::Invalid, UNCHANGED, error.to_string(), "correct the value and try again"));
        }
        self.check_hosts(name, definition)?;
        self.check_addresses(name, definition)
    }

    fn check_hosts(&self, name: &str, definition: &EdgeDefinition) -> Result<(), ApiError> {
        let config = self.settings.config.load();
        let view = self.gossip_view.view.load();
        let is_known = |host: &String| *host == config.node.name || view.members.iter().any(|it| it.name == *host);
        // A host that has left the cluster must not block other changes.
        let is_listed = |host: &String| {
            self.state.book.lock().in_force().iter().any(|(user, known)| user == name && known.hosts().contains(host))
        };
        if let Some(host) = definition.hosts().iter().find(|host| !is_known(host) && !is_listed(host)) {
            let next = "name other hosts, as with --hosts; `overlayctl peer list` shows the members".to_owned();
            return Err(ApiError { next, ..not_found("member", host, "overlayctl peer list") });
        }
        Ok(())
    }

    /// Checks a valid definition against the cluster's other addresses.
    pub(crate) fn check_addresses(&self, name: &str, definition: &EdgeDefinition) -> Result<(), ApiError> {
        let refuse = |why: String, next: &str| Err(ApiError::new(Code::Invalid, UNCHANGED, why, next));
        let config = self.settings.config.load();
        let report = self.state.report.load();
        let is_other = |it: &&EdgeAddress| (it.purpose, it.name.as_str()) != (definition.purpose(), name);
        let others: Vec<&EdgeAddress> = report.addresses.iter().filter(is_other).collect();
        let next = "choose a free address in the hosts' own network; `overlayctl edge list` shows those in use";
        for address in definition.addresses() {
            let mut overlay = config.overlay.pool.iter().chain(&config.node.prefixes).chain(&config.services.cidr);
            if let Some(range) = overlay.find(|range| range.contains(*address)) {
                return refuse(format!("{address} lies in {range}, which belongs to the overlay"), next);
            }
            let mut hosts = definition.hosts().to_vec();
            for other in others.iter().filter(|other| other.address == *address) {
                let why = match self.why_not_shared(name, definition, other, &hosts) {
                    Ok(common) => {
                        hosts = common;
                        continue;
                    }
                    Err(why) => why,
                };
                return refuse(
                    format!("{address} is the {} address of {}, and {why}", other.purpose, other.name),
                    next,
                );
            }
        }
        let all: BTreeSet<&IpAddr> = others.iter().map(|other| &other.address).chain(definition.addresses()).collect();
        if all.len() > MAX_ADDRESSES { Err(too_many()) } else { Ok(()) }
    }

    /// Checks that a definition can share an address with its other user. Returns those of `hosts` that may announce it for both.
    fn why_not_shared(
        &self,
        name: &str,
        definition: &EdgeDefinition,
        other: &EdgeAddress,
        hosts: &[String],
    ) -> Result<Vec<String>, String> {
        if [name, &other.name].iter().any(|name| name.starts_with(&address_user(""))) {
            return Err("a proxy shares no address".to_owned());
        }
        let theirs = self.state.book.lock().get(other.purpose, &other.name).cloned();
        let theirs = theirs.ok_or("Kubernetes shares no address")?;
        if let Some(old) = self.gossip_view.view.load().members.iter().find(|it| it.lacks(FEATURE_SHARING)) {
            return Err(format!("{} runs a release that cannot share an address", old.name));
        }
        let services = &self.service_state.catalogue.load().catalogue.services;
        let ports =
            |name: &str| services.get(name).into_iter().flat_map(|it| &it.ports).map(|it| (it.port, it.protocol));
        match (definition.purpose(), other.purpose) {
            (Purpose::Egress, Purpose::Egress) => return Err("an address has one egress rule".to_owned()),
            (Purpose::Public, Purpose::Public) => {
                if let Some((port, _)) = ports(name).find(|port| ports(&other.name).any(|theirs| theirs == *port)) {
                    return Err(format!("both services have port {port}"));
                }
            }
            _ => {}
        }
        common_hosts(hosts, theirs.hosts()).ok_or_else(|| "no host is named for both".to_owned())
    }

    /// Waits until the addresses are announced or blocked, and says what has become of each.
    async fn await_election(&self, addresses: &[IpAddr]) -> Vec<String> {
        let current = || {
            let report = self.state.report.load();
            report.addresses.iter().filter(|it| addresses.contains(&it.address)).cloned().collect::<Vec<_>>()
        };
        let elected = async {
            while !current().iter().all(|it| it.announcer.is_some() || it.here == EdgePart::Blocked) {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let _ = tokio::time::timeout(ELECTION, elected).await;
        let note = |EdgeAddress { address, purpose, name, announcer, note, .. }: EdgeAddress| match announcer {
            Some(host) => format!("{host} announces {address}, the {purpose} address of {name}"),
            None => format!("{address} is the {purpose} address of {name}, but no host announces it: {note}"),
        };
        current().into_iter().map(note).collect()
    }
}

fn too_many() -> ApiError {
    let why = format!("a cluster has at most {MAX_ADDRESSES} edge addresses");
    ApiError::new(Code::Busy, UNCHANGED, why, "remove some that are not used; `overlayctl edge list` shows them")
}

/// The refusal on a host without the right `policy`.
pub(crate) fn may_not_define() -> ApiError {
    ApiError::new(
        Code::Permission,
        UNCHANGED,
        "this host's certificate does not give it the right to write for the whole cluster",
        "run this on a host with the right `policy`: `overlayctl cert list` shows them",
    )
}
