//! The pools of servers that sites name by URL.
//!
//! A URL means what it means on the proxy's host: that host looks its name up, and loopback is its own. Other hosts
//! only show what it has published.

mod guard;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{PoolInstance, ProxyRunState};
use overlay_control::{ApiError, Code};
use overlay_dataplane::trace::describe_policy;
use overlay_dataplane::{EndClass, PacketTables};
use overlay_routes::ValidationError;
use overlay_routes::backend_url::{self, BackendUrl, SERVER_ID};
use overlay_routes::site::{self, KeyTable};
use overlay_routes::site_urls::urls_of;
use overlay_routing::definitions::Definitions;
use overlay_routing::ownership::PrefixOwner;
use serde_json::Value;

use self::guard::{UrlGuard, UrlRefusal};
use super::SiteContext;
use super::backend_access::{BackendAccess, BackendAddress};
use super::devices::judged_flow;
use super::inputs::SiteInputs;
use super::lookups::{NameLookup, NameLookups, ResolvedAddresses};
use super::pools::{SitePool, TrustScope};
use super::proxies::{PlannedProxy, PlannedProxyHost};
use crate::definitions::{Proposal, ProposalReview};

/// Returns the rule or default that keeps the proxy with these addresses from a port on loopback.
///
/// Such a connection passes no filter, so it is judged here, as one to the outside.
#[must_use]
pub fn loopback_refusal(tables: &PacketTables, proxy: &[IpAddr], to: SocketAddr) -> Option<String> {
    let Some(tuple) = judged_flow(proxy, to) else { return Some("the proxy has no address".to_owned()) };
    let decision = tables.policy.decide(&tuple, EndClass::Member, EndClass::Outside);
    (!decision.allows()).then(|| describe_policy(tables, &tuple, decision.by))
}

/// The things that the URLs of this host's proxy depend on.
#[derive(Debug, Default)]
pub(crate) struct UrlNeeds {
    /// Their names, each as the plan has found it.
    pub(crate) lookups: NameLookups,
    /// The servers on loopback to which the daemon connects the proxy.
    pub(super) loopback: BTreeSet<SocketAddr>,
    /// Whether a URL leads to loopback, even if it is refused.
    pub(crate) has_loopback: bool,
    pub(crate) has_any: bool,
}

/// Builds the pools of one plan.
pub(super) struct UrlPools<'a> {
    pub(super) needs: UrlNeeds,
    inputs: &'a SiteInputs,
    store: &'a Definitions,
    proxies: &'a [PlannedProxy],
    here: &'a SiteContext<'a>,
    /// It grows with the cluster, and most plans do not need it.
    guard: OnceCell<UrlGuard<'a>>,
}

impl<'a> UrlPools<'a> {
    pub(super) fn new(
        inputs: &'a SiteInputs,
        store: &'a Definitions,
        proxies: &'a [PlannedProxy],
        here: &'a SiteContext<'a>,
    ) -> Self {
        Self { needs: UrlNeeds::default(), inputs, store, proxies, here, guard: OnceCell::new() }
    }

    /// Adds the pool of a URL that these proxies call, and gives them access to it.
    pub(super) fn add(
        &mut self,
        url: &BackendUrl,
        key: String,
        scope: TrustScope<'_>,
        serving: &[&PlannedProxy],
        pools: &mut BTreeMap<String, SitePool>,
        backend_access: &mut BackendAccess,
    ) {
        let Some((proxy, caller)) = self.caller(serving) else { return };
        let pool = self.pool(url, scope, proxy, caller);
        let is_called_here = caller.id == Some(self.here.own);

        for address in pool.instances.iter().map(|instance| instance.address) {
            let destination = |host: &str| BackendAddress::of_url(url, host, address);

            // A name must not open a container's port, because whoever answers for it would choose the container.
            if let backend_url::UrlHost::Address(literal) = url.host
                && let Some(owner) = self.owner(literal)
            {
                serving.iter().for_each(|proxy| backend_access.open(&proxy.name, &destination(owner), self.here));
            } else if is_called_here && address.ip().is_loopback() {
                self.needs.loopback.insert(address);
            } else if is_called_here && self.guard().is_own(address.ip()) {
                backend_access.open_locally(&proxy.name, &destination(&caller.name));
            }
        }

        // Sites of several proxies may share the key, and this host's proxy must get its own addresses.
        if is_called_here || !pools.contains_key(&key) {
            pools.insert(key, pool);
        }
    }

    /// Whether this host has registered an instance at one of its addresses outside the overlay, where a site may lead.
    pub(super) fn is_own_server(&self, to: &BackendAddress) -> bool {
        to.host == self.here.config.node.name
            && self.inputs.own_addresses.contains(&to.address.ip())
            && self.guard().check(to.address, &to.host).is_ok()
    }

    /// Refuses the new URLs of a proposal that are forbidden whatever a lookup says.
    pub(super) fn review(&self, proposal: &Proposal, review: &mut ProposalReview) {
        for (key, text) in &proposal.changes {
            let Some(Ok(table)) = text.as_deref().filter(|_| key.kind.is_http()).map(site::table) else { continue };
            let before = proposal.current.text(key, proposal.now_ms).and_then(|text| site::table(text).ok());
            let known = before.as_ref().map(urls_of).unwrap_or_default();

            let serving: Vec<&PlannedProxy> = self.proxies.iter().filter(|proxy| is_for(&table, proxy)).collect();
            let caller = self.caller(&serving).map_or(&self.here.config.node.name, |(_, host)| &host.name);

            for (field, url) in urls_of(&table) {
                if known.iter().all(|(_, known)| *known != url)
                    && let Some(why) = self.fixed_refusal(&url, caller)
                {
                    let what = format!("{key} was refused, and nothing was changed");
                    let why = ValidationError::new(&field, why).to_string();
                    let next = "correct it; docs/reference/url-backends.md says where a URL may point";
                    review.refuse(key, Some(&field), ApiError::new(Code::Invalid, what, why, next));
                }
            }
        }
    }

    fn guard(&self) -> &UrlGuard<'a> {
        self.guard.get_or_init(|| UrlGuard::new(self.inputs, self.store, self.proxies, self.here))
    }

    /// Chooses the host whose view counts: this one, or else one whose proxy runs.
    fn caller<'p>(&self, serving: &[&'p PlannedProxy]) -> Option<(&'p PlannedProxy, &'p PlannedProxyHost)> {
        let hosts = serving.iter().copied().flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host)));
        hosts.min_by_key(|(_, host)| (host.id != Some(self.here.own), host.run != ProxyRunState::Running))
    }

    fn fixed_refusal(&self, url: &BackendUrl, caller: &str) -> Option<String> {
        let Some(addresses) = url.host.fixed_addresses() else { return self.name_refusal(url) };

        let to = SocketAddr::new(*addresses.first()?, url.port);
        self.guard().check(to, caller).err().map(|refusal| format!("the address {to} {refusal}"))
    }

    fn name_refusal(&self, url: &BackendUrl) -> Option<String> {
        let backend_url::UrlHost::Name(name) = &url.host else { return None };
        self.guard().check_name(name).err().map(|refusal| format!("the name {name} {refusal}"))
    }

    fn pool(
        &mut self,
        url: &BackendUrl,
        scope: TrustScope<'_>,
        proxy: &PlannedProxy,
        caller: &PlannedProxyHost,
    ) -> SitePool {
        let mut pool = SitePool { has_trusted: true, fault: self.name_refusal(url), ..SitePool::default() };
        if pool.fault.is_some() {
            return pool;
        }

        let NameLookup { resolved, failure } = self.look_up(url, caller);
        let mut refusals = Vec::new();
        for to in resolved.in_order().addresses.into_iter().map(|address| SocketAddr::new(address, url.port)) {
            let verdict = self
                .check_answer(url, to.ip(), &resolved, scope)
                .and_then(|()| self.guard().check(to, &caller.name))
                .and_then(|()| self.check_reach(to, proxy, caller));
            match verdict {
                Ok(()) => pool.instances.push(server(url, to)),
                Err(refusal) => refusals.push((to, refusal)),
            }
        }

        let describe = |(to, refusal): &(SocketAddr, UrlRefusal)| format!("the address {to} {refusal}");
        let failure = failure.map(|cause| format!("{} cannot look up {}: {cause}", caller.name, url.host));
        if pool.instances.is_empty() {
            pool.fault = refusals.first().map(describe).or(failure);
            return pool;
        }

        pool.notes.extend(refusals.iter().find(|(_, refusal)| *refusal != UrlRefusal::Family).map(describe));
        pool.notes.extend(failure.map(|failure| format!("{failure}; its last addresses stay in use")));
        prefer_ipv4(&mut pool);
        pool
    }

    /// Returns the addresses that a URL has on a host, and notes the needs of this one.
    fn look_up(&mut self, url: &BackendUrl, caller: &PlannedProxyHost) -> NameLookup {
        let name = url.host.to_string();
        let is_called_here = caller.id == Some(self.here.own);

        let lookup = if let Some(addresses) = url.host.fixed_addresses() {
            NameLookup { resolved: ResolvedAddresses { addresses, is_from_hosts_file: false }, failure: None }
        } else if is_called_here {
            let lookup = self.inputs.lookups.get(&name).cloned().unwrap_or_default();
            self.needs.lookups.insert(name, lookup.clone());
            lookup
        } else {
            caller.presence.lookups.get(&name).cloned().unwrap_or_default()
        };

        self.needs.has_any |= is_called_here;
        self.needs.has_loopback |= is_called_here && lookup.resolved.addresses.iter().any(IpAddr::is_loopback);
        lookup
    }

    /// Checks an address from a lookup, which somebody other than the administrator may have chosen.
    fn check_answer(
        &self,
        url: &BackendUrl,
        address: IpAddr,
        resolved: &ResolvedAddresses,
        scope: TrustScope<'_>,
    ) -> Result<(), UrlRefusal> {
        if url.host.fixed_addresses().is_some() {
            return Ok(());
        }
        if address.is_loopback() && !resolved.is_from_hosts_file {
            return Err(UrlRefusal::LoopbackFromDns);
        }

        match self.owner(address) {
            Some(host) if !scope.trusts(host) => Err(UrlRefusal::Untrusted(host.to_owned())),
            _ => Ok(()),
        }
    }

    fn check_reach(&self, to: SocketAddr, proxy: &PlannedProxy, caller: &PlannedProxyHost) -> Result<(), UrlRefusal> {
        let from = &caller.presence.addresses;
        if from.is_empty() {
            return Ok(());
        }
        let tuple = judged_flow(from, to).ok_or(UrlRefusal::Family)?;

        if to.ip().is_loopback()
            && let Some(filter) = &self.inputs.device_filter
            && let Some(why) = loopback_refusal(&filter.tables, from, to)
        {
            let rule = format!("allow tcp/{} from proxy={} to {}", to.port(), proxy.name, tuple.dst);
            return Err(UrlRefusal::Policy { why, rule });
        }
        Ok(())
    }

    /// Returns the host that an address of the pool belongs to.
    fn owner(&self, address: IpAddr) -> Option<&'a str> {
        let node = &self.here.config.node;
        if node.prefixes.iter().any(|prefix| prefix.contains(address)) {
            return Some(&node.name);
        }

        match self.here.view.rib.owner(address)? {
            PrefixOwner::Member(id) if self.guard().is_in_pool(address) => Some(&self.here.view.member(id)?.name),
            _ => None,
        }
    }
}

fn server(url: &BackendUrl, address: SocketAddr) -> PoolInstance {
    PoolInstance { address, host: url.host.to_string(), id: SERVER_ID.to_owned(), weight: 1 }
}

/// Makes IPv6 addresses standbys. Many servers listen only on IPv4, and another user could take their port on `::1`.
fn prefer_ipv4(pool: &mut SitePool) {
    let addresses = pool.instances.iter().map(|instance| instance.address);
    let shares: BTreeMap<_, _> = addresses.filter(SocketAddr::is_ipv4).map(|address| (address, 1)).collect();
    if !shares.is_empty() && shares.len() < pool.instances.len() {
        pool.shares = Some(shares);
    }
}

/// Whether a definition names a proxy, or none.
fn is_for(definition: &KeyTable, proxy: &PlannedProxy) -> bool {
    match definition.get("proxies") {
        Some(Value::Array(names)) => names.iter().any(|name| *name == proxy.name),
        Some(Value::String(name)) => *name == proxy.name,
        _ => true,
    }
}
