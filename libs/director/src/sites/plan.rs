//! Everything that follows from the definitions: the tables of this host's proxy, the reports, and the requirements for the packet path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::{
    CertificateState, KeptGuardInfo, Problem, ProxyTables, SiteDetail, SiteInfo, SiteList, SiteText, UpstreamFailure,
    pool_key,
};
use overlay_control::{ProblemCode, Timestamp, first_names};
use overlay_routes::names::{HostNameMap, certificate_names, is_below};
use overlay_routes::proxy::validated_name;
use overlay_routes::site::{AvailableSources, CertificateSource};
use overlay_routes::values::{Range, RuleTarget};
use overlay_routes::{Site, ValidationError};
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::PublicAddresses;
use overlay_wire::gossip::sites::EntryParts;
use overlay_wire::{HostId, Prefix};

use super::backend_access::{self, BackendAccess, MAX_RULES};
use super::claims::SiteClaims;
use super::definitions::{MeshDefinitions, SiteDefinitions, SiteOutline};
use super::effective::{key_of_layer, title};
use super::findings::{self, SiteFinding};
use super::pools::{self, SitePool, TrustScope};
use super::proxies::PlannedProxy;
use super::urls::{SiteUrl, UrlNeeds, UrlPools};
use super::{SiteContext, composition, listed_names};
use crate::{ProxyRequirements, PublicProxy, host_addresses};

/// The most problems of one kind that `status` shows. `site list` has the rest.
const MAX_SHOWN: usize = 10;
/// The most sites in `status`.
const MAX_IN_STATUS: usize = 100;
/// The longest note on a certificate that is taken from a proxy's report.
const MAX_NOTE_CHARS: usize = 200;
/// The source that is shown if a proxy has more certificates than it can list.
const UNKNOWN_SOURCE: &str = "unknown";

/// The result of planning.
#[derive(Debug, Default)]
pub struct SitesPlan {
    /// The tables of this host's proxy, without their revisions.
    pub tables: ProxyTables,
    /// The requirements to pass to the director.
    pub facts: ProxyRequirements,
    /// The definitions of the mesh, which is planned apart.
    pub mesh: MeshDefinitions,
    /// The problems that concern this host.
    pub problems: Vec<Problem>,
    /// The risks in the definitions, which every host shows.
    pub warnings: Vec<Problem>,
    /// This host's document.
    pub published: EntryParts,
    /// The members with a proxy, which should get that document first.
    pub waiting: Vec<HostId>,
    /// When to plan again at the latest, in Unix milliseconds.
    pub due_ms: Option<u64>,
    /// The sites in brief, with the proxies and delegations.
    pub list: SiteList,
    /// The host names in definitions, each with the definitions that have it.
    pub named_hosts: BTreeMap<String, BTreeSet<String>>,
    /// The host's ports for HTTP and HTTPS, while its proxy listens at them.
    pub proxy_ports: Option<[u16; 2]>,
    pub(crate) urls: UrlNeeds,
    /// For each proxy, the ranges whose word about a client's address it takes.
    pub(crate) forwarders: BTreeMap<String, Vec<Range>>,
    pub(super) has_private_sites: bool,
    details: HostNameMap<PlannedSiteDetail>,
    /// The claims that wait for their first healthy instance. No proxy knows them.
    waiting_claims: BTreeMap<String, PlannedSiteDetail>,
    pools: BTreeMap<String, SitePool>,
    /// The failures that running proxies report, by site and host.
    failures: BTreeMap<String, BTreeMap<String, Vec<UpstreamFailure>>>,
}

#[derive(Debug)]
struct PlannedSiteDetail {
    /// Its position in the list.
    at: usize,
    outline: Arc<SiteOutline>,
    targets: BTreeSet<RuleTarget>,
    scope: String,
    is_inner: bool,
    certificates: BTreeMap<String, CertificateState>,
}

impl PlannedSiteDetail {
    fn published_names(&self) -> BTreeSet<String> {
        let ordered = self.certificates.values().filter(|state| state.source == CertificateSource::Acme.name());
        ordered.filter(|_| self.outline.settings.is_hidden()).map(|state| state.name.clone()).collect()
    }
}

/// The certificates of each host's proxy, by source and name.
type HeldCertificates<'a> = BTreeMap<(&'a str, &'a str, &'a str), &'a CertificateState>;

impl SitesPlan {
    pub(super) fn new(
        (definitions, backend_access): (&mut SiteDefinitions, &mut BackendAccess),
        urls: &mut UrlPools<'_>,
        proxies: &[PlannedProxy],
        claims: SiteClaims,
        here: &SiteContext<'_>,
    ) -> Self {
        let (host, mut plan) = (&here.config.node.name, Self::default());
        let own = proxies.iter().find(|proxy| proxy.hosts.iter().any(|it| it.id == Some(here.own)));
        plan.add_proxies(proxies, own, here);
        plan.add_failures(proxies);
        composition::update(definitions, &claims, &plan.tables.domain, here);
        let definers = here.definer_names();
        let hosts = proxies.iter().flat_map(|proxy| &proxy.hosts);
        let held = hosts.flat_map(|host| {
            host.presence.state.certificates.iter().map(move |it| ((&*host.name, &*it.source, &*it.name), it))
        });
        let (held, mut opened): (HeldCertificates<'_>, _) = (held.collect(), BTreeSet::new());
        backend_access.begin_plan(here);
        let all: BTreeMap<_, _> = definitions.sites.iter().chain(&definitions.composed).collect();
        for (name, outline) in all {
            let claim = claims.held.get(name).or(claims.starting.get(name));
            let scope = TrustScope {
                hosts: &outline.settings.hosts,
                definers: &definers,
                withheld: &here.view.withheld,
                // A composed site shares no pools with others.
                claim: definitions.composed.contains_key(name).then_some(name.as_str()),
            };
            let serving: Vec<&PlannedProxy> = proxies.iter().filter(|proxy| proxy.serves(&outline.settings)).collect();
            let found = findings::closed_rule_findings(name, outline, claim);
            let targets = outline.services(here);
            for target in &targets {
                let key = pool_key(target, &scope.describe());
                if let Some(url) = target.url() {
                    let trusted = outline
                        .sets_naming(target)
                        .next()
                        .map_or(scope, |(_, set)| TrustScope { hosts: set.hosts(), ..scope });
                    let sets = Vec::from_iter(outline.sets_naming(target).map(|(set, _)| set.as_str()));
                    urls.add(
                        SiteUrl { url: &url, site: name, sets: &sets },
                        key,
                        trusted,
                        &serving,
                        &mut plan.pools,
                        backend_access,
                    );
                    continue;
                }

                let pool = plan
                    .pools
                    .entry(key.clone())
                    .or_insert_with(|| composition::pool(outline, claim, target, scope, here));
                for proxy in serving.iter().filter(|proxy| opened.insert((key.clone(), &proxy.name))) {
                    pool.destinations.iter().for_each(|to| backend_access.open(&proxy.name, to, here));
                    for to in pool.destinations.iter().filter(|to| urls.is_own_server(to)) {
                        backend_access.open_locally(&proxy.name, to);
                    }
                }
            }
            let is_inner = is_below(name, &plan.tables.domain);
            let mut detail = PlannedSiteDetail {
                at: plan.list.sites.len(),
                outline: Arc::clone(outline),
                targets,
                scope: scope.describe(),
                is_inner,
                certificates: BTreeMap::new(),
            };
            let mut info = SiteInfo {
                name: name.clone(),
                claimed_under: claim.map(|claim| claim.delegation.clone()),
                to: outline.targets.iter().map(ToString::to_string).collect(),
                proxies: serving.iter().map(|proxy| proxy.name.clone()).collect(),
                trial_until: definitions.trials.get(name).copied().map(Timestamp::from_unix_ms),
                is_private: outline.settings.private,
                visitors: outline.settings.visitors.iter().map(ToString::to_string).collect(),
                guarded_by: outline.recipe.base.outer.iter().map(|guards| guards.title.clone()).collect(),
                ..SiteInfo::default()
            };
            info.notes.extend(
                claims.left_behind.get(name).map(kept_warning).map(|kept| format!("{}; {}", kept.what, kept.next)),
            );
            let is_served_here = own.is_some_and(|own| own.serves(&outline.settings));
            if claims.starting.contains_key(name) {
                plan.add_waiting_claim(info, detail, is_served_here);
                continue;
            }
            describe_certificate(&mut info, &mut detail, &serving, &held, here.now_ms);
            let mut others = own.iter().flat_map(|own| &own.hosts).filter(|other| other.name != *host);
            let has_file =
                |state: &CertificateState| state.source == CertificateSource::Files.name() && state.expires.is_some();
            if others.any(|other| detail.certificates.get(&other.name).is_some_and(has_file)) {
                plan.tables.certified_elsewhere.insert(name.clone());
            }
            for SiteFinding { problem, hosts } in found.into_iter().take(MAX_SHOWN) {
                info.notes.push(format!("{}: {}", problem.what, problem.why));
                if is_served_here || hosts.contains(host.as_str()) {
                    plan.add_problem(problem);
                }
            }
            plan.add_site(info, detail, &serving, is_served_here);
        }
        // The guards of a name that nobody serves affect no request, so only `site list` shows them.
        let of_sites = claims.left_behind.values().filter(|kept| definitions.composed.contains_key(&kept.name));
        plan.warnings = of_sites.take(MAX_SHOWN).map(kept_warning).collect();
        plan.list.kept_guards = claims.left_behind.values().cloned().collect();
        plan.add_rules(backend_access.rules(proxies, host));
        plan.tables.delegations = own.map(|own| acme_delegations(own, definitions, &plan.list)).unwrap_or_default();
        plan.add_faults(definitions, claims);
        plan.named_hosts = definitions.named_hosts();
        plan.list.delegations =
            definitions.delegations.iter().map(|(name, it)| (name.clone(), it.settings.hosts.clone())).collect();
        plan
    }

    fn add_proxies(&mut self, proxies: &[PlannedProxy], own: Option<&PlannedProxy>, here: &SiteContext<'_>) {
        let (config, hosts) = (here.config, || proxies.iter().flat_map(|proxy| &proxy.hosts));
        self.list.proxies = proxies.iter().map(PlannedProxy::info).collect();
        for PlannedProxy { name, definition, .. } in proxies {
            self.forwarders.insert(name.clone(), [&definition.trusted[..], &definition.proxy_protocol].concat());
        }
        self.waiting = hosts().filter_map(|host| host.id).filter(|id| *id != here.own).collect();
        self.facts.addresses = hosts().flat_map(|host| &host.presence.addresses).copied().collect();
        let public = proxies.iter().filter(|proxy| !proxy.definition.public.is_empty()).map(|proxy| PublicProxy {
            name: proxy.name.clone(),
            public: PublicAddresses {
                addresses: proxy.definition.public.clone(),
                hosts: proxy.definition.hosts.clone(),
                ..PublicAddresses::default()
            },
            // The proxy must not choose them, or it could lead the address to any port of its host.
            ports: Some(proxy.definition.ports)
                .filter(|ports| *ports == here.proxy.ports && proxy.running().any(|host| host.id == Some(here.own))),
            is_served: proxy.running().next().is_some(),
        });
        self.facts.public = public.collect();
        (self.tables.host, self.tables.domain) =
            (config.node.name.clone(), config.dns.domain.trim_end_matches('.').to_ascii_lowercase());
        self.tables.sites = Some(Vec::new());
        let Some(own) = own else { return };
        self.tables.proxy = Some((own.name.clone(), own.text.clone()));
        self.proxy_ports = here.proxy.is_serving.then_some(here.proxy.ports);
        let (name, [http, https]) = (&own.name, here.proxy.ports);
        if here.proxy.is_serving && here.endpoint.is_empty() {
            let (why, next) = ("its endpoint was removed", "`systemctl restart overlay-proxy-network`");
            self.report(
                ProblemCode::ProxyDown,
                format!("the proxy {name} has no address here"),
                why.into(),
                next.into(),
            );
        } else if here.proxy.is_serving && !own.definition.public.is_empty() && own.definition.ports != [http, https] {
            let (what, why) = (
                format!("this host cannot take the public address of {name}"),
                format!("its proxy listens at {http} and {https}"),
            );
            self.report(
                ProblemCode::ProxyFault,
                what,
                why,
                format!("`overlayctl proxy set {} --set 'ports=[{http}, {https}]'`", ShellWord(&name)),
            );
        }
        self.report_unlisted(here.proxy.unlisted_certificates);
        let mut collector_hosts = own.definition.otlp_hosts.clone();
        if collector_hosts.is_empty() {
            collector_hosts.extend(here.definer_names().into_iter().map(str::to_owned));
            collector_hosts.extend_from_slice(&own.definition.hosts);
        }
        self.tables.collector_hosts = Some(collector_hosts);
        self.tables.peers = own.hosts.iter().map(|host| host.peer()).collect();
        self.tables.revoked = crate::revocation::distrusted(here.revoked, here.own);
        // The proxy passes streams on if the daemon listens for them at another port.
        if let Some(listen) =
            config.relay.listen.filter(|listen| listen.port() != here.proxy.ports[1] && !listen.ip().is_loopback())
        {
            let addresses = host_addresses(&config.node.prefixes);
            let overlay = addresses.into_iter().find(|address| listen.is_ipv6() || address.is_ipv4());
            let to = if listen.ip().is_unspecified() { overlay } else { Some(listen.ip()) };
            self.tables.streams = to.map(|to| SocketAddr::new(to, listen.port()));
            let rules = self
                .tables
                .streams
                .iter()
                .flat_map(|to| here.endpoint.iter().filter_map(|from| backend_access::rule(*from, *to)));
            self.facts.rules.extend(rules);
        }
    }

    fn add_failures(&mut self, proxies: &[PlannedProxy]) {
        for host in proxies.iter().flat_map(PlannedProxy::running) {
            for failure in UpstreamFailure::bounded(&host.presence.state.failures) {
                let by_host = self.failures.entry(failure.site.clone()).or_default();
                by_host.entry(host.name.clone()).or_default().push(failure);
            }
        }
    }

    /// Lists a claim that is not served yet. It becomes a problem once a host says why its instance is unhealthy.
    fn add_waiting_claim(&mut self, mut info: SiteInfo, detail: PlannedSiteDetail, is_served_here: bool) {
        info.is_waiting = true;
        for target in &detail.outline.targets {
            let Some(pool) = self.pools.get(&pool_key(target, &detail.scope)) else { continue };
            let Some(why) = pool.fault.clone() else { continue };
            info.notes.push(format!("waiting: {why}"));

            if is_served_here && !pool.causes.is_empty() || pool.causes.contains_key(self.tables.host.as_str()) {
                let what = format!("{} is not served, and is waiting for a healthy instance of {target}", info.name);
                self.report(ProblemCode::SiteWaiting, what, why, pools::INSTANCE_ADVICE.to_owned());
            }
        }
        if info.notes.is_empty() {
            info.notes.push("waiting: this host has not heard from all members yet".to_owned());
        }

        self.waiting_claims.insert(info.name.clone(), detail);
        self.list.sites.push(info);
    }

    fn add_site(
        &mut self,
        mut info: SiteInfo,
        detail: PlannedSiteDetail,
        serving: &[&PlannedProxy],
        is_served_here: bool,
    ) {
        let name = info.name.clone();
        if serving.is_empty() {
            info.notes.push("no proxy serves it".to_owned());
        }
        for target in &detail.targets {
            let key = pool_key(target, &detail.scope);
            let Some(pool) = self.pools.get(&key) else { continue };
            if detail.outline.targets.contains(target) && pool.fault.is_none() {
                info.instances += pool.instances.iter().filter(|it| it.weight > 0).count() as u32;
            }
            if is_served_here && !self.tables.pools.contains_key(&key) {
                self.tables.shares.extend(pool.shares.clone().map(|shares| (key.clone(), shares)));
                self.tables.pools.insert(key, pool.instances.clone());
            }
            if is_served_here && pool.exceeds_locality {
                info.notes.push(format!(
                    "{target} has no instance within its strict locality, so more distant ones are used"
                ));
            }
            info.notes.extend_from_slice(&pool.notes);
            let (fault, ignored) = (pool.fault.clone(), pool.ignored.clone());
            let wider_hosts = Vec::from_iter(pool.wider_hosts.iter().cloned()).join(",");
            let set = detail.outline.sets_naming(target).next().map(|(set, _)| set);
            let is_defined = info.claimed_under.is_none()
                || set.is_some()
                || detail.outline.login_services.contains(&target.service);
            // A container that has been stopped for good is not a fault, and its name goes soon.
            let concerns_proxy = is_served_here && (is_defined || pool.has_trusted);
            match (fault.clone(), pool.causes.get(self.tables.host.as_str()).cloned()) {
                (Some(why), own_cause) if concerns_proxy || own_cause.is_some() => {
                    let what = format!("requests for {name} cannot reach {target}");
                    let next = pools::advice(&name, target, pool);
                    self.report(ProblemCode::SiteUnserved, what, why, next);
                }
                (None, Some(why)) => {
                    let what = format!("an instance of {target} on this host gets no requests for {name}");
                    self.report(ProblemCode::SiteInstanceFailing, what, why, pools::INSTANCE_ADVICE.to_owned());
                }
                _ => {}
            }
            info.notes.extend(fault);
            if !ignored.is_empty() && (info.claimed_under.is_none() || set.is_some()) {
                let what = format!(
                    "the instances of {} on {} get no requests for {name}",
                    target.service,
                    first_names(&ignored)
                );
                info.notes.push(format!(
                    "its hosts do not include {}, where {} has instances",
                    first_names(&ignored),
                    target.service
                ));
                if !wider_hosts.is_empty() && (is_served_here || ignored.contains(self.tables.host.as_str())) {
                    let (owner, command) = match set.map(|layer| key_of_layer(layer)) {
                        Some(key) if key.kind == DefinitionKind::SETTINGS => {
                            (format!("the set {}", key.name), format!("site settings set {}", key.name))
                        }
                        Some(key) if key.kind == DefinitionKind::SITE => {
                            (title(&key), format!("site set {}", ShellWord(&key.name)))
                        }
                        Some(key) => (title(&key), format!("site allow {}", ShellWord(&key.name))),
                        None => ("the site".to_owned(), format!("site set {}", ShellWord(&name))),
                    };
                    let next = format!("if they are yours: `overlayctl {command} --hosts {}`", ShellWord(&wider_hosts));
                    self.report(
                        ProblemCode::SiteInstanceIgnored,
                        what,
                        format!("{owner} does not name their hosts"),
                        next,
                    );
                }
            }
        }
        for (host, failures) in self.failures.get(&name).into_iter().flatten() {
            info.notes.extend(failures.first().map(|failure| format!("the proxy on {host} reports {failure}")));
        }
        let running = serving.iter().flat_map(|proxy| proxy.running());
        let addresses = running.flat_map(|host| &host.presence.addresses).copied();
        if let Some(label) = name.strip_suffix(&format!(".site.{}", self.tables.domain)) {
            self.facts.names.insert(label.to_owned(), addresses.collect());
        } else if info.is_private && !detail.is_inner && name != "*" {
            self.facts.private_names.insert(name.clone(), Some(addresses.collect()));
        }
        if is_served_here {
            let site = SiteText {
                name: name.clone(),
                text: detail.outline.text_for_proxies().to_owned(),
                scope: detail.scope.clone(),
            };
            self.tables.sites.get_or_insert_default().push(site);
        }
        self.has_private_sites |= info.is_private;
        self.list.sites.push(info);
        self.details.insert(&name, detail);
    }

    /// Adds the addresses of the sites with lists, and keeps a hidden wildcard from answering for the public sites below it and for
    /// the overlay's own names.
    pub(super) fn add_hidden_names(&mut self, pool: &[Prefix]) {
        for detail in self.details.values() {
            let (info, entries) =
                (&self.list.sites[detail.at], BTreeSet::from_iter(detail.outline.site.visitors().cloned()));
            if !entries.is_empty() {
                let addresses = listed_names::addresses(
                    entries.into_iter().collect(),
                    &info.proxies,
                    &self.list,
                    &self.facts,
                    pool,
                );
                self.facts.listed_names.insert(info.name.clone(), addresses);
            }
        }

        let hidden = self.facts.private_names.keys().chain(self.facts.listed_names.keys());
        let domains: Vec<String> = hidden.filter_map(|name| Some(name.strip_prefix("*.")?.to_owned())).collect();
        let public =
            self.list.sites.iter().filter(|site| !site.is_private && !self.facts.listed_names.contains_key(&site.name));
        for name in public.map(|site| &site.name).chain([&format!("*.{}", self.tables.domain)]) {
            if domains.iter().any(|domain| is_below(name, domain)) {
                self.facts.private_names.insert(name.clone(), None);
            }
        }
    }

    /// The sites that are served, each with the instances that this host's proxy has for it.
    pub(super) fn sites_with_instances(&self) -> impl Iterator<Item = (&Site, impl Iterator<Item = SocketAddr>)> {
        self.details.values().map(|detail| {
            let pools =
                detail.targets.iter().filter_map(|target| self.tables.pools.get(&pool_key(target, &detail.scope)));
            (&*detail.outline.site, pools.flatten().map(|instance| instance.address))
        })
    }

    /// Whether a proxy's tables depend on what the policy lets containers call.
    pub(crate) fn judges_containers(&self) -> bool {
        self.has_private_sites || !self.facts.listed_names.is_empty()
    }

    /// The rules of the site that has this very name.
    pub(crate) fn parsed_site(&self, name: &str) -> Option<&Arc<Site>> {
        self.details.get(name).or_else(|| self.waiting_claims.get(name)).map(|detail| &detail.outline.site)
    }

    /// The settings of the sites that are served.
    pub(super) fn settings(&self) -> impl Iterator<Item = (&SiteInfo, &SiteOutline)> {
        self.details.values().map(|detail| (&self.list.sites[detail.at], &*detail.outline))
    }

    fn add_rules(&mut self, rules: Vec<overlay_wire::policy::FilterRule>) {
        if rules.len() == MAX_RULES {
            let what = "proxies may not reach all instances in other networks".to_owned();
            let why = format!("sites add at most {MAX_RULES} rules on a host");
            let next = "add a rule such as `allow tcp from proxy=NAME to net:NETWORK`".to_owned();
            self.report(ProblemCode::SiteUnserved, what, why, next);
        }
        self.facts.rules.extend(rules);
    }

    fn add_faults(&mut self, definitions: &SiteDefinitions, claims: SiteClaims) {
        let runs_proxy = self.tables.proxy.is_some();
        for (key, fault) in &definitions.unreadable {
            self.report_invalid(key, fault);
        }
        let forget = || "`overlayctl site forget '*.DOMAIN'` drops those of containers that are gone".to_owned();
        if claims.lacks_capacity_for_guards {
            let what = "the guards of further labels end when their containers stop".to_owned();
            self.report(ProblemCode::SiteUnguarded, what, "this host keeps as many as it can".to_owned(), forget());
        }
        if claims.unpublished_guards > 0 {
            let what =
                format!("a new proxy host would not learn {} guards of stopped containers", claims.unpublished_guards);
            self.report(ProblemCode::SiteUnguarded, what, "this host passes on as many as it can".to_owned(), forget());
        }
        for refusal in claims.refused {
            let what = format!(
                "{} on {} does not get the name {}{}",
                refusal.service, refusal.host, refusal.name, refusal.path
            );
            if let Some(info) = self.details.get(&refusal.name).and_then(|it| self.list.sites.get_mut(it.at)) {
                info.notes.extend((info.notes.len() < MAX_SHOWN).then(|| format!("{what}: {}", refusal.why)));
            }
            if runs_proxy || refusal.host == self.tables.host {
                self.report(ProblemCode::SiteClaimRefused, what, refusal.why, refusal.next);
            }
        }
    }

    fn report_unlisted(&mut self, certificates: usize) {
        if certificates == 0 {
            return;
        }

        let what = format!("`site show` and the other hosts do not know {certificates} certificates of this host");
        let why = "its proxy uses more than fit in its report".to_owned();
        let next = "remove the files that no site needs, or use wildcard certificates".to_owned();
        self.report(ProblemCode::SiteCertificate, what, why, next);
    }

    fn report_invalid(&mut self, key: &DefinitionId, fault: &ValidationError) {
        let what = format!("the newest definition of the {} {} is not active here", key.kind.noun(), key.name);
        let next = "upgrade this host if a later release wrote it, or define it again".to_owned();
        self.report(ProblemCode::SiteInvalid, what, fault.to_string(), next);
    }

    fn report(&mut self, code: ProblemCode, what: String, why: String, next: String) {
        self.add_problem(Problem { code: code.into(), what, why, next });
    }

    fn add_problem(&mut self, problem: Problem) {
        if self.problems.iter().filter(|it| it.code == problem.code).count() < MAX_SHOWN
            && !self.problems.contains(&problem)
        {
            self.problems.push(problem);
        }
    }

    /// The site that has a name or serves it, or else the claim that waits for it.
    #[must_use]
    pub fn site(&self, name: &str) -> Option<SiteDetail> {
        let served = self.details.get(name).or_else(|| self.details.find(name));
        let detail = served.or_else(|| self.waiting_claims.get(name))?;
        let fault = |target| {
            Some((ToString::to_string(target), self.pools.get(&pool_key(target, &detail.scope))?.fault.clone()?))
        };
        let pool = |target| {
            Some((ToString::to_string(target), self.pools.get(&pool_key(target, &detail.scope))?.instances.clone()))
        };
        let info = self.list.sites.get(detail.at)?;
        Some(SiteDetail {
            info: info.clone(),
            text: detail.outline.text_for_proxies().to_owned(),
            is_inner: detail.is_inner,
            pools: detail.outline.targets.iter().filter_map(pool).collect(),
            certificates: detail.certificates.clone(),
            failures: self.failures.get(&info.name).cloned().unwrap_or_default(),
            refused_devices: Vec::new(),
            origins: detail.outline.origins.clone(),
            faults: detail.outline.targets.iter().filter_map(fault).collect(),
            members: BTreeMap::new(),
            kept_guards: self
                .list
                .kept_guards
                .binary_search_by_key(&&info.name, |kept| &kept.name)
                .ok()
                .map(|at| self.list.kept_guards[at].guards.clone()),
            entrances: self.facts.listed_names.get(&info.name).and_then(|it| it.entrances.clone()).unwrap_or_default(),
            published_names: detail.published_names(),
        })
    }

    /// Whether a URL leads this host's proxy to this address and port on loopback.
    #[must_use]
    pub fn leads_to_loopback(&self, address: SocketAddr) -> bool {
        self.urls.loopback.contains(&address)
    }

    /// The servers on this host's loopback that other hosts' proxies may call, by the addresses of those.
    #[must_use]
    pub fn relayed(&self) -> &BTreeMap<IpAddr, BTreeSet<SocketAddr>> {
        &self.urls.relayed
    }

    /// Whether a site has this very name.
    #[must_use]
    pub fn has_site(&self, name: &str) -> bool {
        self.details.get(name).is_some()
    }

    /// The part of the list that `status` shows; `None` in a cluster without sites and proxies.
    #[must_use]
    pub fn summary(&self) -> Option<SiteList> {
        let SiteList { sites, proxies, delegations, .. } = &self.list;
        let (faulty, sound) =
            (sites.iter().filter(|it| !it.notes.is_empty()), sites.iter().filter(|it| it.notes.is_empty()));
        let mut proxies = proxies.clone();
        for proxy in &mut proxies {
            (proxy.authorities, proxy.local_authority) = (Vec::new(), None);
        }
        (!sites.is_empty() || !proxies.is_empty()).then(|| SiteList {
            sites: faulty.chain(sound).take(MAX_IN_STATUS).cloned().collect(),
            more: sites.len().saturating_sub(MAX_IN_STATUS),
            proxies,
            delegations: delegations.clone(),
            ..SiteList::default()
        })
    }
}

fn kept_warning(KeptGuardInfo { name, guards, .. }: &KeptGuardInfo) -> Problem {
    Problem {
        code: ProblemCode::SiteGuardKept.into(),
        what: format!("{name} keeps {guards}"),
        why: "a label's guard stays when its container stops or loses the name".to_owned(),
        next: format!("if the name no longer needs it, run `overlayctl site forget {}`", ShellWord(&name)),
    }
}

/// The delegations for which a proxy may order certificates, each with its claimed names.
fn acme_delegations(
    proxy: &PlannedProxy,
    definitions: &SiteDefinitions,
    list: &SiteList,
) -> BTreeMap<String, BTreeSet<String>> {
    let may_order = |outline: &SiteOutline| {
        let settings = &outline.settings;
        let has_other_source =
            settings.passthrough || settings.certificate.is_some_and(|source| source != CertificateSource::Acme);
        proxy.definition.acme.is_some() && proxy.serves(settings) && !has_other_source
    };

    let mut delegations = BTreeMap::new();
    for (pattern, _) in definitions.delegations.iter().filter(|(_, outline)| may_order(outline)) {
        delegations.insert(pattern.clone(), BTreeSet::new());
    }
    for site in list.sites.iter().filter(|site| !site.is_waiting) {
        if let Some(pattern) = &site.claimed_under
            && definitions.composed.get(&site.name).is_some_and(|outline| may_order(outline))
        {
            delegations.entry(pattern.clone()).or_default().insert(site.name.clone());
        }
    }
    delegations
}

fn describe_certificate(
    info: &mut SiteInfo,
    detail: &mut PlannedSiteDetail,
    serving: &[&PlannedProxy],
    held: &HeldCertificates<'_>,
    now_ms: u64,
) {
    let (name, settings) = (info.name.as_str(), &detail.outline.settings);
    if settings.passthrough {
        return info.certificate = "passthrough".to_owned();
    }
    let (mut sources, mut lacking) = (BTreeSet::new(), Vec::new());
    for (proxy, host) in serving.iter().flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host))) {
        let find = |source: CertificateSource, name: &str| {
            held.get(&(host.name.as_str(), source.name(), name)).map(|it| (*it).clone())
        };
        // A proxy also reports a file that it misses, without a date.
        let is_valid = |state: &CertificateState| state.expires.is_some_and(|end| now_ms < end.unix_ms());
        let file = certificate_names(name)
            .filter_map(|name| find(CertificateSource::Files, &name).or_else(|| host.other_certificate_file(&name)))
            .min_by_key(|state| !is_valid(state));
        let supply = AvailableSources {
            has_file: file.as_ref().is_some_and(is_valid),
            is_inner: detail.is_inner || proxy.definition.is_local(name),
            has_acme: proxy.definition.acme.is_some(),
        };
        let validated = validated_name(name, proxy.definition.acme.as_ref());
        let source = if file.is_some() {
            CertificateSource::after_file(validated, settings, supply)
        } else {
            CertificateSource::of(validated, settings, supply)
        };
        let mut state = match source {
            CertificateSource::Files => file,
            CertificateSource::Acme => {
                certificate_names(name).filter_map(|name| find(source, &name)).min_by_key(|state| !is_valid(state))
            }
            CertificateSource::Inner => {
                let local = proxy.definition.local_authority(name).filter(|_| !detail.is_inner);
                local.and_then(|local| find(source, &local)).or_else(|| find(source, ""))
            }
            CertificateSource::None => None,
        };
        if let Some(plain) = find(CertificateSource::None, name).filter(|_| source != CertificateSource::None) {
            state = Some(CertificateState { source: plain.source.clone(), ..state.unwrap_or(plain) });
        }
        let is_running = host.run == overlay_control::api::ProxyRunState::Running;
        let is_shown = is_running || proxy.running().next().is_none();
        let may_have_one = CertificateSource::of(name, settings, AvailableSources { has_file: true, ..supply })
            != CertificateSource::None;
        if state.is_none() && may_have_one && host.presence.state.unlisted_certificates > 0 {
            sources.extend(is_shown.then_some(UNKNOWN_SOURCE));
            continue;
        }

        sources.extend(is_shown.then_some(source.name()));
        let expires = state.as_ref().and_then(|state| state.expires);
        lacking.extend((is_running && source != CertificateSource::None && expires.is_none()).then_some(&host.name));
        info.expires = info.expires.into_iter().chain(expires.filter(|_| is_running)).min();
        detail.certificates.extend(state.map(|state| (host.name.clone(), state)));
    }
    info.certificate = sources.into_iter().collect::<Vec<_>>().join(", ");
    if !lacking.is_empty() {
        info.uncertified_on = Some(first_names(lacking));
    }
    info.notes.extend(info.certificate_note());

    let mut states = detail.certificates.values();
    let note = states.clone().find_map(|state| state.note.as_ref());
    info.notes.extend(note.map(|note| note.chars().filter(|it| !it.is_control()).take(MAX_NOTE_CHARS).collect()));
    if states.any(|state| state.source == CertificateSource::None.name()) {
        info.notes.push("it speaks plain HTTP until it has a certificate".to_owned());
    }
}
