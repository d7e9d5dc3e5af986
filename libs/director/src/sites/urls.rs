//! The pools of servers that sites name by URL.
//!
//! A name means what it means on the proxy's host, which looks it up. Other hosts only show what that has published. Loopback is
//! that of the host which the definition names, and the proxies of other hosts reach it through that host's relay.

mod guard;
mod loopback;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{PoolInstance, Problem, ProxyRunState};
use overlay_control::{ApiError, Code, ProblemCode, first_names};
use overlay_dataplane::trace::describe_policy;
use overlay_dataplane::{EndClass, PacketTables};
use overlay_routes::ValidationError;
use overlay_routes::backend_url::{self, BackendUrl, SERVER_ID};
use overlay_routes::site::{self, KeyTable};
use overlay_routes::site_urls::urls_of;
use overlay_routing::definitions::Definitions;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::definition::DefinitionId;
use overlay_wire::gossip::body::FEATURE_LOOPBACK_RELAY;
use overlay_wire::loopback_relay;
use serde_json::Value;

use self::guard::{UrlGuard, UrlRefusal};
pub(super) use self::loopback::record_loopback_host;
use self::loopback::{LoopbackDefinitions, LoopbackUrls, missing_host_problem};
use super::SiteContext;
use super::backend_access::{BackendAccess, BackendAddress};
use super::devices::judged_flow;
use super::inputs::SiteInputs;
use super::lookups::{NameLookup, NameLookups, ResolvedAddresses};
use super::pools::{SitePool, TrustScope};
use super::proxies::{PlannedProxy, PlannedProxyHost};
use crate::definitions::{Proposal, ProposalReview};
use crate::host_addresses;

/// The most definitions whose loopback `status` asks about.
const MAX_WARNINGS: usize = 10;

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
    /// The servers on loopback to which it relays other hosts' proxies, by their addresses.
    pub(super) relayed: BTreeMap<IpAddr, BTreeSet<SocketAddr>>,
    /// Whether a URL leads to loopback, even if it is refused.
    pub(crate) has_loopback: bool,
    pub(crate) has_any: bool,
}

/// A URL in one site.
#[derive(Debug, Clone, Copy)]
pub(super) struct SiteUrl<'a> {
    pub(super) url: &'a BackendUrl,
    pub(super) site: &'a str,
    /// The site's sets that have the URL.
    pub(super) sets: &'a [&'a str],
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
    loopback: LoopbackDefinitions,
}

impl<'a> UrlPools<'a> {
    pub(super) fn new(
        inputs: &'a SiteInputs,
        store: &'a Definitions,
        proxies: &'a [PlannedProxy],
        here: &'a SiteContext<'a>,
    ) -> Self {
        let loopback = LoopbackDefinitions::read(store, here.now_ms);
        Self { needs: UrlNeeds::default(), inputs, store, proxies, here, guard: OnceCell::new(), loopback }
    }

    /// Adds the pool of a URL that these proxies call, and gives them access to it.
    pub(super) fn add(
        &mut self,
        SiteUrl { url, site, sets }: SiteUrl<'_>,
        key: String,
        scope: TrustScope<'_>,
        serving: &[&PlannedProxy],
        pools: &mut BTreeMap<String, SitePool>,
        backend_access: &mut BackendAccess,
    ) {
        let Some((proxy, caller)) = self.caller(serving) else { return };
        let is_called_here = caller.id == Some(self.here.own);

        let hosts = if url.is_loopback() { self.loopback.hosts_of(url, site, sets) } else { BTreeSet::new() };
        if hosts.len() > 1 {
            let fault = format!("the site and its sets do not agree on the host of {url}; give them the same `hosts`");
            pools.insert(key, SitePool { has_trusted: true, fault: Some(fault), ..SitePool::default() });
            return;
        }
        let loopback_host = hosts.into_iter().flatten().next().map(str::to_owned);
        if let Some(host) = &loopback_host {
            self.open_relay(url, host, serving, backend_access);
        }

        let pool = self.pool(url, loopback_host.as_deref(), scope, proxy, caller);
        let direct = pool.instances.iter().filter(|instance| instance.relay.is_none());
        for address in direct.map(|instance| instance.address) {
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

    /// Returns the warnings about URLs on loopback that some proxy takes for its own host.
    pub(super) fn warnings(&self) -> Vec<Problem> {
        let warning = |(key, loopback): (&DefinitionId, &LoopbackUrls)| {
            let url = loopback.urls.first()?;
            let Some(host) = &loopback.host else { return Some(missing_host_problem(key, url)) };

            let table = site::table(self.store.text(key, self.here.now_ms)?).ok()?;
            let outdated = self.outdated_callers(&table, host);
            (!outdated.is_empty()).then(|| Problem {
                code: ProblemCode::SiteHostUnclear.into(),
                what: format!("{url} in {} does not mean {host} to every proxy", key.name),
                why: format!("0.6.0 calls its own host instead, and runs on {}", first_names(outdated)),
                next: "upgrade those hosts".to_owned(),
            })
        };
        self.loopback.0.iter().filter_map(warning).take(MAX_WARNINGS).collect()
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

            // The text to store has the host that a command has recorded.
            let edit = review.edits.iter().find(|edit| edit.key() == key);
            let stored = edit.and_then(|edit| site::table(edit.content()?.text.as_deref()?).ok());
            let loopback = LoopbackUrls::of(key.kind, stored.as_ref().unwrap_or(&table));
            if let Some(host) = &loopback.host
                && !loopback.is_part_of(&LoopbackUrls::before(proposal, key))
                && let Err(error) = self.check_releases(key, &table, host)
            {
                review.refuse(key, Some("hosts"), error);
            }

            for (field, url) in urls_of(&table) {
                let caller = loopback.host.as_ref().filter(|_| url.is_loopback()).unwrap_or(caller);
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

    /// Checks that every proxy of a definition can call a host's loopback.
    fn check_releases(&self, key: &DefinitionId, definition: &KeyTable, host: &str) -> Result<(), ApiError> {
        let mut outdated = self.outdated_callers(definition, host);
        if self.is_outdated(host) && self.remote_callers(definition, host).next().is_some() {
            outdated.push(host);
        }
        if outdated.is_empty() {
            return Ok(());
        }

        Err(ApiError::new(
            Code::Unsupported,
            format!("{key} was refused, and nothing was changed"),
            format!("0.6.0 cannot lead a proxy to the loopback of another host, and runs on {}", first_names(outdated)),
            format!(
                "upgrade first, or have the server listen at the overlay address of {host} and write that in the URL"
            ),
        ))
    }

    /// Returns the hosts of a definition's proxies, apart from one.
    fn remote_callers(&self, definition: &KeyTable, host: &str) -> impl Iterator<Item = &'a str> {
        let serving = self.proxies.iter().filter(|proxy| is_for(definition, proxy));
        serving.flat_map(|proxy| &proxy.hosts).map(|caller| caller.name.as_str()).filter(move |name| *name != host)
    }

    fn outdated_callers(&self, definition: &KeyTable, host: &str) -> Vec<&'a str> {
        self.remote_callers(definition, host).filter(|caller| self.is_outdated(caller)).collect()
    }

    fn is_outdated(&self, host: &str) -> bool {
        self.here.view.members.iter().any(|member| member.name == host && member.lacks(FEATURE_LOOPBACK_RELAY))
    }

    /// Lets the proxies of other hosts call a host's relay, and has this host's relay serve them the URL.
    fn open_relay(&mut self, url: &BackendUrl, host: &str, serving: &[&PlannedProxy], access: &mut BackendAccess) {
        let Ok(relays) = self.relays(host) else { return };
        let servers = url.host.fixed_addresses().into_iter().flatten().map(|ip| SocketAddr::new(ip, url.port));
        let is_own = host == self.here.config.node.name;
        let served = Vec::from_iter(servers.filter(|server| is_own && self.guard().check(*server, host).is_ok()));

        for proxy in serving {
            for caller in proxy.hosts.iter().filter(|caller| caller.name != host) {
                for relay in &relays {
                    access.open(&proxy.name, &BackendAddress::of_relay(host, *relay), self.here);
                }
                for from in caller.presence.addresses.iter().filter(|_| !served.is_empty()) {
                    self.needs.relayed.entry(*from).or_default().extend(&served);
                }
            }
        }
    }

    /// Returns the addresses of a host's relay, IPv4 first.
    fn relays(&self, host: &str) -> Result<Vec<SocketAddr>, UrlRefusal> {
        if self.is_outdated(host) {
            return Err(UrlRefusal::HostOutdated(host.to_owned()));
        }

        let (node, view) = (&self.here.config.node, self.here.view);
        let prefixes = if host == node.name {
            Some(&node.prefixes)
        } else {
            let member = view.members.iter().find(|member| member.name == host);
            member.and_then(|member| member.host_record.as_ref()).map(|record| &record.prefixes)
        };

        // A record can claim any prefix.
        let addresses = prefixes.into_iter().flat_map(|prefixes| host_addresses(prefixes));
        let owned = addresses.filter(|address| self.owner(*address) == Some(host));
        let relays = Vec::from_iter(owned.map(|address| SocketAddr::new(address, loopback_relay::PORT)));
        if relays.is_empty() || view.withheld.contains(host) {
            return Err(UrlRefusal::HostAbsent(host.to_owned()));
        }
        Ok(relays)
    }

    /// Returns the relay that a proxy needs for the loopback of a named host, unless it runs there.
    fn relay_for(&self, host: Option<&str>, caller: &PlannedProxyHost) -> Result<Option<SocketAddr>, UrlRefusal> {
        let Some(host) = host.filter(|host| *host != caller.name) else { return Ok(None) };

        let from = &caller.presence.addresses;
        let is_reachable = |relay: &SocketAddr| from.is_empty() || judged_flow(from, *relay).is_some();
        self.relays(host)?.into_iter().find(is_reachable).map(Some).ok_or(UrlRefusal::Family)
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
        loopback_host: Option<&str>,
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
                .and_then(|()| self.guard().check(to, loopback_host.unwrap_or(&caller.name)))
                .and_then(|()| self.check_reach(to, proxy, caller))
                .and_then(|()| self.relay_for(loopback_host, caller));
            match verdict {
                Ok(relay) => {
                    let host = loopback_host.map_or_else(|| url.host.to_string(), str::to_owned);
                    pool.instances.push(PoolInstance { address: to, host, id: SERVER_ID.to_owned(), weight: 1, relay });
                }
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
