//! The active definitions, each parsed once. If this release cannot read one, it may have a restriction that the previous
//! version lacks, so its site is closed: it serves no requests. Only the settings of proxies stay as they were.
//! A set of settings is the exception: the sites that name it are closed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_control::api::RuleOrigin;
use overlay_definitions::definition::key_named;
use overlay_definitions::http::ParsedSite;
use overlay_definitions::http_entries;
use overlay_definitions::imported;
use overlay_routes::compose::{
    BaseDefinition, ClosedReason, ComposedSite, INHERIT_KEY, OuterGuards, SettingSet, SettingSets, SiteRecipe, compose,
    is_guard,
};
use overlay_routes::mesh::{self, ServiceRules};
use overlay_routes::names::HostNameMap;
use overlay_routes::site::SiteSettings;
use overlay_routes::values::{Range, RuleTarget};
use overlay_routes::{ProxyDefinition, Site, ValidationError, closed, guards};
use overlay_routing::definitions::Definitions as Store;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::effective::{outer_guards, title};
use super::{SiteContext, has_same_sites};

/// The parts of a site that concern the daemon.
#[derive(Debug, Default)]
pub(super) struct SiteOutline {
    pub(super) text: String,
    pub(super) site: Arc<Site>,
    pub(super) settings: SiteSettings,
    pub(super) targets: BTreeSet<RuleTarget>,
    /// The host and port of each server that supplies keys for tokens without TLS.
    pub(super) key_servers: BTreeSet<(String, u16)>,
    /// Whether any rule goes by the client's address.
    pub(super) checks_sources: bool,
    /// The `sources` of all its rules.
    pub(super) sources: Vec<Range>,
    /// Whether it keeps any client out.
    pub(super) has_guards: bool,
    /// The services that decide about its requests.
    pub(super) login_services: BTreeSet<String>,
    /// For a wildcard or a delegation, the guards that it imposes on the definitions within its names.
    pub(super) outer_guards: Option<Arc<OuterGuards>>,
    /// For a definition, its keys.
    pub(super) base: BaseDefinition,
    /// For a composed site, the inputs that it was made from.
    pub(super) recipe: SiteRecipe,
    /// The targets of a composed site's own definition.
    pub(super) own_targets: BTreeSet<RuleTarget>,
    pub(super) origins: Vec<RuleOrigin>,
    /// The faults that close rules, each with the shortest of their paths.
    pub(super) closed_rules: Vec<(String, ClosedReason)>,
}

impl SiteOutline {
    pub(super) fn parse(name: &str, text: &str) -> Result<Self, ValidationError> {
        Self::of_definition(&DefinitionId::new(DefinitionKind::SITE, name), text, ParsedSite::parse(name, text)?)
    }

    fn parse_delegation(name: &str, text: &str) -> Result<Self, ValidationError> {
        let key = DefinitionId::new(DefinitionKind::DELEGATION, name);
        Self::of_definition(&key, text, ParsedSite::parse_delegation(text)?)
    }

    fn of_definition(key: &DefinitionId, text: &str, parsed: ParsedSite) -> Result<Self, ValidationError> {
        let ParsedSite { base, site } = parsed;
        let mut outer_guards = None;
        if key.kind == DefinitionKind::DELEGATION || key.name.starts_with('*') {
            outer_guards = Some(Arc::new(base.outer_guards(title(key))?));
        }
        Ok(Self { base, outer_guards, ..Self::of(text, site) })
    }

    pub(super) fn compose(recipe: &SiteRecipe) -> Self {
        let ComposedSite { text, site, origins } = compose(recipe);

        let mut closed_rules = Vec::new();
        for (rule, origin) in site.rules.iter().zip(&origins) {
            let path = rule.exact.as_ref().map_or(rule.prefix(), |exact| &exact.0);
            closed_rules.extend(
                origin.closure.clone().filter(ClosedReason::is_fault).map(|closure| (path.to_owned(), closure)),
            );
        }
        closed_rules.sort_by_cached_key(|(path, closure)| (closure.to_string(), path.len()));
        closed_rules.dedup_by(|(_, one), (_, other)| one == other);

        let origins = origins.into_iter().map(|origin| RuleOrigin {
            settings: origin.settings,
            closed: origin.closure.map(|closure| closure.to_string()),
        });
        Self { closed_rules, origins: origins.collect(), ..Self::of(&text, site) }
    }

    /// The definition without the keys that only the daemon knows.
    pub(super) fn text_for_proxies(&self) -> &str {
        if self.text.contains(INHERIT_KEY) && !self.base.text.is_empty() { &self.base.text } else { &self.text }
    }

    /// The sets that bring a target into the site.
    pub(super) fn sets_naming(&self, target: &RuleTarget) -> impl Iterator<Item = (&String, &SettingSet)> {
        self.recipe.usable_sets().filter(|(_, set)| set.targets().contains(target))
    }

    fn of(text: &str, site: Site) -> Self {
        let logins = site.rules.iter().filter_map(|rule| rule.forward_auth.as_ref());
        let urls = site.rules.iter().filter_map(|rule| Some(&rule.jwt.as_ref()?.keys_url.as_ref()?.0));
        let plain = urls.filter(|url| url.scheme_str() == Some("http"));
        Self {
            text: text.to_owned(),
            targets: site.targets(),
            key_servers: plain.filter_map(|url| Some((url.host()?.to_owned(), url.port_u16().unwrap_or(80)))).collect(),
            checks_sources: site
                .rules
                .iter()
                .any(|rule| rule.client_lists().next().is_some() || !rule.skip_login.is_empty()),
            sources: site.rules.iter().flat_map(|rule| rule.sources.clone()).collect(),
            has_guards: guards::has_any(&site),
            login_services: logins.map(|login| login.to.service.clone()).collect(),
            settings: site.settings.clone(),
            site: Arc::new(site),
            ..Self::default()
        }
    }

    /// Every service that the site has to trust: its targets, and those that supply its keys.
    pub(super) fn services(&self, here: &SiteContext<'_>) -> BTreeSet<RuleTarget> {
        let keys = self.key_servers.iter().filter_map(|(host, port)| service_at(host, *port, here));
        self.targets.iter().cloned().chain(keys).collect()
    }
}

/// The parts of a service's rules that concern the daemon.
#[derive(Debug, PartialEq, Eq)]
pub struct ServiceOutline {
    text: String,
    pub(crate) site_text: String,
    pub(crate) ports: Vec<u16>,
    pub(crate) targets: BTreeSet<RuleTarget>,
    /// The guards that would be refused if the rules were written now.
    pub(crate) bypassed_guards: Option<String>,
}

impl ServiceOutline {
    pub(crate) fn parse(name: &str, text: &str) -> Result<Self, ValidationError> {
        let rules = ServiceRules::parse(name, text)?;
        let bypassed_guards = rules.check_guards().err().map(|fault| fault.to_string());
        let ServiceRules { ports, text: site_text, site } = rules;
        Ok(Self { text: text.to_owned(), site_text, ports, targets: site.targets(), bypassed_guards })
    }
}

/// The definitions of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MeshDefinitions {
    /// The rules of services.
    pub services: BTreeMap<String, Arc<ServiceOutline>>,
    /// The settings of the proxies.
    pub settings: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct SiteDefinitions {
    pub(super) mesh: MeshDefinitions,
    pub(super) sites: BTreeMap<String, Arc<SiteOutline>>,
    /// Each has the delegation's own text, and the settings of a site claimed under it.
    pub(super) delegations: BTreeMap<String, Arc<SiteOutline>>,
    pub(super) proxies: BTreeMap<String, Arc<(String, ProxyDefinition)>>,
    pub(super) sets: SettingSets,
    /// The sites that labels have claimed or that name sets, from the last plan.
    pub(super) composed: BTreeMap<String, Arc<SiteOutline>>,
    /// The definitions that cannot be read.
    pub(super) unreadable: Vec<(DefinitionId, ValidationError)>,
    /// The ends of the sites' trials.
    pub(super) trials: BTreeMap<String, u64>,
    /// The snapshot that they were read from.
    pub(super) source: Store,
}

impl SiteDefinitions {
    pub(super) fn read(&mut self, store: &Store, now_ms: u64) {
        if has_same_sites(store, &self.source) {
            return;
        }

        let mut before = std::mem::take(self);
        self.composed = std::mem::take(&mut before.composed);
        self.source = store.clone();

        for entry in http_entries(store) {
            let DefinitionId { kind, name } = entry.key();
            if let Some(end_ms) = entry.trial_end_ms(now_ms).filter(|_| *kind == DefinitionKind::SITE) {
                self.trials.insert(name.clone(), end_ms);
            }

            let Some(text) = imported::text_at(store, entry, now_ms) else { continue };
            let text = &*text;
            let is_same = |known: &SiteOutline| known.text == text;
            let read = match (*kind, key_named(*kind, name)) {
                (_, Err(fault)) => Err(fault),
                (DefinitionKind::SITE, _) => {
                    reuse_or_parse((&mut before.sites, &mut self.sites), name, is_same, || {
                        SiteOutline::parse(name, text)
                    })
                }
                (DefinitionKind::DELEGATION, _) => {
                    reuse_or_parse((&mut before.delegations, &mut self.delegations), name, is_same, || {
                        SiteOutline::parse_delegation(name, text)
                    })
                }
                (DefinitionKind::SERVICE_RULES, _) => {
                    let (maps, parse) =
                        ((&mut before.mesh.services, &mut self.mesh.services), || ServiceOutline::parse(name, text));
                    reuse_or_parse(maps, name, |known| known.text == text, parse)
                }
                (DefinitionKind::SETTINGS, _) => {
                    self.sets.insert(name.clone(), SettingSet::parse(name, text).map(Arc::new));
                    Ok(())
                }
                (DefinitionKind::MESH, _) => {
                    self.mesh.settings = before.mesh.settings.take();
                    mesh::settings(text).map(|_| self.mesh.settings = Some(text.to_owned()))
                }
                _ => {
                    let parse = || Ok((text.to_owned(), ProxyDefinition::parse(text)?));
                    reuse_or_parse((&mut before.proxies, &mut self.proxies), name, |known| known.0 == text, parse)
                }
            };
            if let Err(fault) = read {
                self.close(*kind, name, text);
                self.unreadable.push((entry.key().clone(), fault));
            }
        }
    }

    /// The definitions whose guards hold for a name that a site or a delegation serves.
    pub(super) fn guards_around(&self, name: &str, own: &DefinitionId, stands_alone: bool) -> Vec<Arc<OuterGuards>> {
        outer_guards(name, own, stands_alone, |key| {
            let of_kind = if key.kind == DefinitionKind::SITE { &self.sites } else { &self.delegations };
            of_kind.get(&key.name)?.outer_guards.clone()
        })
    }

    /// Whether a definition keeps any client out, itself or by its sets.
    pub(super) fn has_guards(&self, definition: &SiteOutline) -> bool {
        definition.has_guards || definition.base.settings.iter().any(|set| is_guard(&self.sets, set))
    }

    /// Puts a closed site in the place of a definition.
    fn close(&mut self, kind: DefinitionKind, name: &str, text: &str) {
        if key_named(kind, name).is_err() {
            return;
        }

        let closed = closed::closed(text);
        match kind {
            DefinitionKind::SITE => replace(&mut self.sites, name, SiteOutline::parse(name, &closed)),
            DefinitionKind::DELEGATION => {
                replace(&mut self.delegations, name, SiteOutline::parse_delegation(name, &closed))
            }
            DefinitionKind::SERVICE_RULES => {
                replace(&mut self.mesh.services, name, ServiceOutline::parse(name, &closed))
            }
            _ => {}
        }
    }

    /// The host names in definitions, each with the definitions that have it.
    pub(super) fn named_hosts(&self) -> BTreeMap<String, BTreeSet<String>> {
        let proxies = self.proxies.iter().flat_map(|(name, proxy)| {
            [&proxy.1.hosts, &proxy.1.otlp_hosts].map(|hosts| (DefinitionKind::PROXY, name, hosts))
        });
        let delegations =
            self.delegations.iter().map(|(name, outline)| (DefinitionKind::DELEGATION, name, &outline.settings.hosts));
        let sites = self.sites.iter().map(|(name, outline)| (DefinitionKind::SITE, name, &outline.settings.hosts));

        let mut named: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (kind, name, hosts) in proxies.chain(delegations).chain(sites) {
            for host in hosts {
                named.entry(host.clone()).or_default().insert(format!("the {} {name}", kind.noun()));
            }
        }
        for (name, set) in &self.sets {
            for host in set.iter().flat_map(|set| set.hosts()) {
                named
                    .entry(host.clone())
                    .or_default()
                    .insert(format!("the {} {name}", DefinitionKind::SETTINGS.noun()));
            }
        }
        named
    }

    /// The names of the sites, by the names that they cover.
    pub(super) fn defined(&self) -> HostNameMap<&String> {
        let mut names = HostNameMap::default();
        self.sites.keys().for_each(|name| names.insert(name, name));
        names
    }

    /// The delegations by the names that they cover.
    pub(super) fn delegated(&self) -> HostNameMap<(&String, &SiteOutline)> {
        let mut names = HostNameMap::default();
        self.delegations.iter().for_each(|(pattern, outline)| names.insert(pattern, (pattern, &**outline)));
        names
    }
}

type ParsedByName<T> = BTreeMap<String, Arc<T>>;

/// Moves a definition from one map to the next, and parses it only if it has changed.
fn reuse_or_parse<T>(
    (before, next): (&mut ParsedByName<T>, &mut ParsedByName<T>),
    name: &str,
    is_same: impl Fn(&T) -> bool,
    parse: impl FnOnce() -> Result<T, ValidationError>,
) -> Result<(), ValidationError> {
    next.extend(before.remove_entry(name));
    if !next.get(name).is_some_and(|known| is_same(known)) {
        next.insert(name.to_owned(), Arc::new(parse()?));
    }
    Ok(())
}

fn replace<T>(all: &mut ParsedByName<T>, name: &str, parsed: Result<T, ValidationError>) {
    match parsed {
        Ok(parsed) => all.insert(name.to_owned(), Arc::new(parsed)),
        Err(_) => all.remove(name),
    };
}

/// The service that has a name or a virtual address.
pub(super) fn service_at(host: &str, port: u16, here: &SiteContext<'_>) -> Option<RuleTarget> {
    let service = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => {
            here.catalogue.services.values().find(|service| service.vips.contains(&address))?.name.to_string()
        }
        Err(_) => {
            let name = host.trim_end_matches('.').to_ascii_lowercase();
            let domain = here.config.dns.domain.trim_end_matches('.').to_ascii_lowercase();
            let ends = [format!(".svc.{domain}"), format!(".ep.{domain}"), ".service.consul".to_owned()];
            ends.iter().find_map(|end| name.strip_suffix(end))?.rsplit('.').next()?.to_owned()
        }
    };
    Some(RuleTarget { service, port: Some(port.to_string()) })
}
