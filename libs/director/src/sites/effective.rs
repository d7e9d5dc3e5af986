//! Works out a name's guards (settings that keep clients out) with its sets and the definitions around it, before or after a change.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_definitions::http::ParsedSite;
use overlay_routes::admission::NameScope;
use overlay_routes::compose::{
    BaseDefinition, ClosedReason, OuterGuards, SettingSet, SettingSets, SiteRecipe, compose,
};
use overlay_routes::mesh::ServiceRules;
use overlay_routes::{ProxyDefinition, Site, site};
use overlay_routing::definitions::Definitions as Store;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

/// The kinds of definition that cover names.
pub(super) const NAME_KINDS: [DefinitionKind; 2] = [DefinitionKind::SITE, DefinitionKind::DELEGATION];

/// One state of the definitions: those of a store, with some texts replaced.
pub(super) struct DefinitionTexts<'a> {
    pub(super) proxies: Vec<(&'a str, ProxyDefinition)>,
    pub(super) sets: SettingSets,
    store: &'a Store,
    changes: BTreeMap<&'a DefinitionId, Option<&'a str>>,
    now_ms: u64,
    outer: RefCell<BTreeMap<DefinitionId, Option<Arc<OuterGuards>>>>,
}

impl<'a> DefinitionTexts<'a> {
    /// The active definitions.
    pub(super) fn active(store: &'a Store, now_ms: u64) -> Self {
        Self::changed(store, [], now_ms)
    }

    /// The definitions as they would be after some changes. `None` is a removal.
    pub(super) fn changed(
        store: &'a Store,
        changes: impl IntoIterator<Item = (&'a DefinitionId, Option<&'a str>)>,
        now_ms: u64,
    ) -> Self {
        let changes = changes.into_iter().collect();
        let mut texts =
            Self { proxies: Vec::new(), sets: SettingSets::new(), store, changes, now_ms, outer: RefCell::default() };

        for (key, text) in texts.of_kind(DefinitionKind::PROXY) {
            texts.proxies.extend(ProxyDefinition::parse(text).ok().map(|proxy| (key.name.as_str(), proxy)));
        }
        for (key, text) in texts.of_kind(DefinitionKind::SETTINGS) {
            texts.sets.insert(key.name.clone(), SettingSet::parse(&key.name, text).map(Arc::new));
        }
        texts
    }

    pub(super) fn text(&self, key: &DefinitionId) -> Option<&'a str> {
        self.changes.get(key).copied().unwrap_or_else(|| self.store.text(key, self.now_ms))
    }

    pub(super) fn of_kind(&self, kind: DefinitionKind) -> Vec<(&'a DefinitionId, &'a str)> {
        let changed = self.changes.keys().copied().filter(|key| key.kind == kind);
        let keys: BTreeSet<&DefinitionId> = self.store.of_kind(kind).map(|entry| entry.key()).chain(changed).collect();
        keys.into_iter().filter_map(|key| Some((key, self.text(key)?))).collect()
    }

    /// The definition that has the requests for a name: its own, or else the narrowest that covers it.
    pub(super) fn serving_definition(&self, key: &DefinitionId) -> Option<(DefinitionId, Result<Site, ClosedReason>)> {
        let (name, text) = (&key.name, self.text(key));
        let site = match key.kind {
            DefinitionKind::SERVICE_RULES => ServiceRules::parse(name, text.unwrap_or("{}")).ok()?.site,
            DefinitionKind::SETTINGS => SettingSet::parse(name, text?).ok()?.into_site(),
            DefinitionKind::SITE | DefinitionKind::DELEGATION => {
                let other =
                    if key.kind == DefinitionKind::SITE { DefinitionKind::DELEGATION } else { DefinitionKind::SITE };
                let keys = covering_patterns(name)
                    .flat_map(|name| [DefinitionId::new(key.kind, &name), DefinitionId::new(other, name)]);
                let key = self.first_defined(keys)?;
                return self.site(name, &key).map(|site| (key, site));
            }
            _ => return None,
        };
        Some((key.clone(), Ok(site)))
    }

    /// Splits the site or delegation that serves a name, and adds the guards around it.
    pub(super) fn base(&self, name: &str, key: &DefinitionId) -> Option<BaseDefinition> {
        let text = self.text(key)?;
        let base = match key.kind {
            DefinitionKind::DELEGATION => BaseDefinition::of_delegation(&site::claimed(text, "claimant", None).ok()?),
            _ => BaseDefinition::of_site(text),
        };
        let base = base.ok()?;

        let outer = outer_guards(name, key, base.stands_alone, |key| self.guards_of(key));
        let proxies = self.proxies.iter().map(|(name, proxy)| (*name, proxy));
        Some(base.surrounded_by(proxies, outer, NameScope::Outer, &self.sets))
    }

    pub(super) fn first_defined(&self, mut keys: impl Iterator<Item = DefinitionId>) -> Option<DefinitionId> {
        keys.find(|key| self.text(key).is_some())
    }

    /// The site that a definition makes of a name, unless a fault closes any of its paths.
    pub(super) fn site(&self, name: &str, key: &DefinitionId) -> Option<Result<Site, ClosedReason>> {
        self.composed(name, key).map(|(site, fault)| fault.map_or(Ok(site), Err))
    }

    /// The same site with its closed paths, and the first such fault.
    pub(super) fn composed(&self, name: &str, key: &DefinitionId) -> Option<(Site, Option<ClosedReason>)> {
        let base = self.base(name, key)?;
        let name = if key.kind == DefinitionKind::DELEGATION { "claimed" } else { &key.name };
        if !base.needs_composing() {
            return Some((Site::parse(name, &base.text).ok()?, None));
        }

        let composed = compose(&SiteRecipe::new(name, base, Vec::new(), &self.sets));
        let fault = composed.origins.into_iter().filter_map(|origin| origin.closure).find(ClosedReason::is_fault);
        Some((composed.site, fault))
    }

    fn guards_of(&self, key: &DefinitionId) -> Option<Arc<OuterGuards>> {
        let text = self.text(key)?;
        let read = || {
            let parsed = match key.kind {
                DefinitionKind::DELEGATION => ParsedSite::parse_delegation(text),
                _ => ParsedSite::parse(&key.name, text),
            };
            parsed.ok()?.base.outer_guards(title(key)).ok().map(Arc::new)
        };
        self.outer.borrow_mut().entry(key.clone()).or_insert_with(read).clone()
    }
}

/// A definition's name in messages, and among the layers of a site.
pub(super) fn title(key: &DefinitionId) -> String {
    format!("the {} {}", key.kind.noun(), key.name)
}

/// The definition behind a layer of a site: a set, or one that has a [`title`].
pub(super) fn key_of_layer(layer: &str) -> DefinitionId {
    let name = layer.rsplit(' ').next().unwrap_or_default();
    let mut keys = NAME_KINDS.map(|kind| DefinitionId::new(kind, name)).into_iter();
    keys.find(|key| title(key) == layer).unwrap_or_else(|| DefinitionId::new(DefinitionKind::SETTINGS, layer))
}

/// The other definitions whose guards hold for a name that `own` serves, the narrowest first.
///
/// `inherit = false` ends the search at its definition, so the names within that one escape the wider guards too.
pub(super) fn outer_guards(
    name: &str,
    own: &DefinitionId,
    stands_alone: bool,
    guards_of: impl Fn(&DefinitionId) -> Option<Arc<OuterGuards>>,
) -> Vec<Arc<OuterGuards>> {
    let mut found = Vec::new();
    let mut has_passed_own = false;

    // A wildcard comes first both as a name and as a pattern.
    for pattern in covering_patterns(name).skip(usize::from(name.starts_with('*'))) {
        let is_own = pattern == own.name;
        if is_own && stands_alone {
            break;
        }
        has_passed_own |= is_own;

        let others = NAME_KINDS.map(|kind| DefinitionId::new(kind, &pattern)).into_iter().filter(|key| key != own);
        let level: Vec<Arc<OuterGuards>> = others.filter_map(|key| guards_of(&key)).collect();
        let is_last = has_passed_own && !is_own && !level.is_empty() && level.iter().all(|it| it.stands_alone);
        found.extend(level.into_iter().filter(|guards| !guards.is_empty()));
        if is_last {
            break;
        }
    }
    found
}

/// A name, and the wildcards that cover it, the narrowest first.
pub(super) fn covering_patterns(name: &str) -> impl Iterator<Item = String> {
    let wider = name.match_indices('.').map(|(at, _)| format!("*{}", &name[at..]));
    [name.to_owned()].into_iter().chain(wider).chain(["*".to_owned()])
}

/// Whether a definition's name is a name itself, or a wildcard that covers it.
pub(super) fn covers(pattern: &str, name: &str) -> bool {
    pattern == name || pattern == "*" || pattern.strip_prefix('*').is_some_and(|end| name.ends_with(end))
}
