//! Sites: which definitions are in force, who owns a claimed name, which instances may serve it, and what each proxy is told.
//!
//! This work grows with the number of sites, so it is no step of the director. The coordinator has it run as a job, and hands the
//! director only the [`ProxyFacts`](crate::ProxyFacts).

mod change;
mod claims;
mod definitions;
mod exchange;
mod exposure;
mod inputs;
mod listeners;
mod plan;
mod pools;
mod proxies;
mod servers;
mod store;
#[cfg(test)]
mod tests;
mod ways;

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_config::Config;
use overlay_control::api::ProxyState;
use overlay_services::Catalogue;
use overlay_services::book::Book;
use overlay_wire::HostId;
use overlay_wire::gossip::sites::{EntryKey, Version};

pub use self::change::{Decision, Verdict, Writing};
pub use self::claims::{Holders, has_claims};
use self::definitions::Definitions;
pub use self::definitions::{MeshDefinitions, ServiceOutline};
use self::exchange::Exchange;
pub use self::inputs::{SiteInputs, SiteNews};
pub use self::plan::Plan;
pub(crate) use self::pools::pool_of;
pub use self::servers::trusted_servers;
pub use self::store::{Checkpoint, PlannedSites, SavedSites, SiteStore};
use crate::former_instances::FormerInstances;
use crate::{ProxyListener, View};

/// The definitions of sites, proxies and delegations.
pub type SiteBook = Book<EntryKey, Version>;

/// The state of the cluster and of this host.
#[derive(Debug, Clone, Copy)]
pub struct Surroundings<'a> {
    /// This host's id.
    pub own: HostId,
    /// Its configuration.
    pub config: &'a Config,
    /// The members and their addresses.
    pub view: &'a View,
    /// The services.
    pub catalogue: &'a Catalogue,
    /// The hosts that may write for the whole cluster, this one perhaps among them.
    pub definers: &'a BTreeSet<HostId>,
    /// The hosts that were revoked.
    pub revoked: &'a BTreeSet<HostId>,
    /// The last report of this host's proxy.
    pub proxy: &'a ProxyState,
    /// The addresses of that proxy's endpoint.
    pub endpoint: &'a [IpAddr],
    /// Whether this host has run long enough to have heard from the members.
    pub has_heard_members: bool,
    /// The time, in Unix milliseconds.
    pub now_ms: u64,
}

impl Surroundings<'_> {
    /// The names of the hosts that may write for the whole cluster.
    fn definer_names(&self) -> BTreeSet<&str> {
        let members = self.view.members.iter().map(|member| (member.host, member.name.as_str()));
        let all = members.chain([(self.own, self.config.node.name.as_str())]);
        all.filter(|(host, _)| self.definers.contains(host)).map(|(_, name)| name).collect()
    }
}

/// The state that lasts from one plan to the next.
#[derive(Debug, Default)]
pub struct Planner {
    /// The holders of claimed names. They have to be saved.
    pub holders: Holders,
    /// The listeners of the last plan, which stand in for hosts that are not heard.
    pub listeners: Vec<ProxyListener>,
    /// This host's addresses outside the overlay.
    pub own_addresses: Vec<IpAddr>,
    definitions: Definitions,
    exchange: Exchange,
    former: FormerInstances,
    ways: ways::Ways,
}

impl Planner {
    /// Takes the document of a member.
    pub fn handle_parts(&mut self, host: HostId, parts: &overlay_wire::gossip::sites::Parts) {
        self.exchange.handle_parts(host, parts);
    }

    /// Merges the members' definitions into the book, and returns whether it has changed.
    pub fn merge(&mut self, book: &mut SiteBook, here: &Surroundings<'_>) -> bool {
        self.exchange.merge(book, here)
    }

    /// Works out everything that follows from the definitions.
    pub fn plan(&mut self, book: &SiteBook, here: &Surroundings<'_>) -> Plan {
        self.definitions.read(book, here.now_ms);
        let proxies = proxies::assemble(&self.definitions, &self.exchange, &self.own_addresses, here);
        let claims = self.holders.assign_names(&self.definitions, &proxies, here);
        let mut plan = Plan::new((&mut self.definitions, &mut self.ways), &proxies, claims, here);
        let own = proxies.iter().flat_map(|proxy| &proxy.hosts).find(|host| host.id == Some(here.own));
        let presence = own.map(|own| exchange::Presence { holders: self.holders.contested(), ..own.presence.clone() });
        self.listeners = listeners::assemble(&proxies, &self.listeners, &self.own_addresses, here);
        plan.facts.listeners.clone_from(&self.listeners);
        plan.problems.extend(exposure::problems(&self.definitions, &proxies, here));
        plan.tables.former = self.former.update(&plan.tables.pools, here.catalogue, here.now_ms);
        plan.mesh = self.definitions.mesh.clone();
        plan.published = exchange::published(book, presence.as_ref(), here);

        // Names expire only once the members have been heard.
        let holders_due_ms = if here.has_heard_members { self.holders.due_ms() } else { None };
        let due = [self.definitions.due_ms, holders_due_ms, self.ways.due_ms(), self.exchange.due_ms(here.now_ms)];
        plan.due_ms = due.into_iter().flatten().min();
        plan
    }
}
