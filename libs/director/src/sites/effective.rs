//! Works out a name's guards (settings that keep clients out) with its shared settings added, before or after a change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::compose::{BaseDefinition, ClosedReason, SettingSet, SettingSets, SiteRecipe, compose};
use overlay_routes::mesh::ServiceRules;
use overlay_routes::{ProxyDefinition, Site, guards, site};
use overlay_wire::definition::{DefinitionId, DefinitionKind};

/// The most sites whose missing guards are worked out.
const MAX_MISSING: usize = 10;

/// One state of the definitions.
pub(super) struct DefinitionTexts<'a> {
    pub(super) proxies: Vec<(&'a str, ProxyDefinition)>,
    pub(super) text_of: &'a dyn Fn(&DefinitionId) -> Option<&'a str>,
}

/// A defined site that is more open than the delegation around it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MissingGuards {
    site: String,
    delegation: String,
    guards: BTreeSet<String>,
}

impl MissingGuards {
    pub(super) fn problem(&self) -> Problem {
        let Self { site, delegation, guards } = self;
        Problem {
            code: ProblemCode::SiteLacksGuard.into(),
            what: format!("{site} lacks guards of the delegation {delegation}: {}", first_names(guards)),
            why: "a delegation's keys apply only to the names that labels claim".to_owned(),
            next: format!(
                "give them to the site, or to the proxy's `settings`; \
                 if it may be open, run `overlayctl site set '{site}' --set inherit=false`"
            ),
        }
    }
}

impl<'a> DefinitionTexts<'a> {
    /// Reads these proxies.
    pub(super) fn new(
        proxies: impl IntoIterator<Item = &'a str>,
        text_of: &'a dyn Fn(&DefinitionId) -> Option<&'a str>,
    ) -> Self {
        let parse = |name| {
            Some((name, ProxyDefinition::parse(text_of(&DefinitionId::new(DefinitionKind::PROXY, name))?).ok()?))
        };
        Self { proxies: proxies.into_iter().filter_map(parse).collect(), text_of }
    }

    /// The definition that has the requests for a name: its own, or else the narrowest that covers it.
    pub(super) fn serving_definition(&self, key: &DefinitionId) -> Option<(DefinitionId, Result<Site, ClosedReason>)> {
        let (name, text) = (&key.name, (self.text_of)(key));
        let site = match key.kind {
            DefinitionKind::SERVICE_RULES => ServiceRules::parse(name, text.unwrap_or("{}")).ok()?.site,
            DefinitionKind::SETTINGS => SettingSet::parse(name, text?).ok()?.into_site(),
            DefinitionKind::SITE | DefinitionKind::DELEGATION => {
                let other =
                    if key.kind == DefinitionKind::SITE { DefinitionKind::DELEGATION } else { DefinitionKind::SITE };
                let keys = covering_patterns(name)
                    .flat_map(|name| [DefinitionId::new(key.kind, &name), DefinitionId::new(other, name)]);
                let key = self.first_defined(keys)?;
                return self.site(&key).map(|site| (key, site));
            }
            _ => return None,
        };
        Some((key.clone(), Ok(site)))
    }

    /// Splits a site or a delegation, and adds the sets of its proxies.
    pub(super) fn base(&self, key: &DefinitionId) -> Option<BaseDefinition> {
        let text = (self.text_of)(key)?;
        let base = match key.kind {
            DefinitionKind::DELEGATION => BaseDefinition::of_delegation(&site::claimed(text, "claimant", None).ok()?),
            _ => BaseDefinition::of_site(text),
        };
        let proxies = self.proxies.iter().map(|(name, proxy)| (*name, proxy));
        Some(base.ok()?.with_sets_of(proxies, false, &SettingSets::new()))
    }

    /// Compares sites with the delegations around them.
    pub(super) fn missing_guards<'n>(&self, sites: impl Iterator<Item = &'n str>) -> Vec<MissingGuards> {
        let open = Site::parse("open", r#"{"to":"claimant"}"#).ok();
        let has_guards = |site: &Site| open.as_ref().is_some_and(|open| !guards::lost(site, open).is_empty());
        let mut guarded: BTreeMap<DefinitionId, Option<Site>> = BTreeMap::new();

        let compare = |name: &str| {
            let around = self.first_defined(
                covering_patterns(name).map(|name| DefinitionId::new(DefinitionKind::DELEGATION, name)),
            )?;
            let delegation =
                guarded.entry(around.clone()).or_insert_with(|| self.site(&around)?.ok().filter(has_guards));
            let delegation = delegation.as_ref()?;

            let key = DefinitionId::new(DefinitionKind::SITE, name);
            self.base(&key).filter(|base| !base.stands_alone)?;
            let site = self.site(&key)?.ok()?;
            let guards = guards::lost_against_clients(delegation, &site);
            (!guards.is_empty()).then_some(MissingGuards { site: key.name, delegation: around.name, guards })
        };
        sites.filter_map(compare).take(MAX_MISSING).collect()
    }

    pub(super) fn first_defined(&self, mut keys: impl Iterator<Item = DefinitionId>) -> Option<DefinitionId> {
        keys.find(|key| (self.text_of)(key).is_some())
    }

    fn site(&self, key: &DefinitionId) -> Option<Result<Site, ClosedReason>> {
        let name = if key.kind == DefinitionKind::DELEGATION { "claimed" } else { &key.name };
        let base = self.base(key)?;
        if base.settings.is_empty() {
            return Site::parse(name, &base.text).ok().map(Ok);
        }

        let mut sets = SettingSets::new();
        for set in &base.settings {
            let text = (self.text_of)(&DefinitionId::new(DefinitionKind::SETTINGS, set));
            sets.extend(text.map(|text| (set.clone(), SettingSet::parse(set, text).map(Arc::new))));
        }

        let composed = compose(&SiteRecipe::new(name, base, Vec::new(), &sets));
        let fault = composed.origins.into_iter().filter_map(|origin| origin.closure).find(ClosedReason::is_fault);
        Some(fault.map_or(Ok(composed.site), Err))
    }
}

/// A name, and the wildcards that cover it, the narrowest first.
pub(super) fn covering_patterns(name: &str) -> impl Iterator<Item = String> {
    let wider = name.match_indices('.').map(|(at, _)| format!("*{}", &name[at..]));
    [name.to_owned()].into_iter().chain(wider).chain(["*".to_owned()])
}
