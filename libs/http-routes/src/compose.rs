//! Merges a site's definition, the guards of the definitions around it, the named *sets* of shared settings that apply to it, and the
//! paths that containers' labels claim, into one ordinary site.
//!
//! Each definition and each set is a *layer*. Each layer picks its own rule for a request, and the request gets the guards
//! (access checks) of all those rules. Where one rule cannot express that, the path is *closed*: it refuses every request.
//! docs/adr/0041-layers-of-a-site.md has the reasons.

mod closed_reason;
mod foreign;
mod layer;
mod merge;
mod outer;
mod recipe;
mod rules;
mod set;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::service::visitor::{self, VisitorEntry};
use serde_json::{Value, json};

pub use self::closed_reason::ClosedReason;
pub use self::foreign::{ForeignGuard, Protection};
use self::layer::RuleLayer;
pub use self::outer::OuterGuards;
pub use self::recipe::{
    BaseDefinition, ClaimedPart, INHERIT_KEY, RetainedGuards, SETTINGS_KEY, SettingSets, SiteRecipe, is_guard,
    restricts,
};
pub use self::rules::RuleProvenance;
use self::rules::{NameGuards, RuleComposer};
pub use self::set::SettingSet;
use crate::Rule;
use crate::closed::refusing_keys;
use crate::keys::{HasKeys as _, KeyScope};
use crate::site::{self, KeyTable, Site, SiteSettings};

/// The keys that a closed site keeps, because they say where it is served.
const PLACEMENT_KEYS: [&str; 3] = ["hosts", "proxies", "certificate"];

/// A site that a proxy can serve.
#[derive(Debug)]
pub struct ComposedSite {
    /// Its definition.
    pub text: String,
    /// The same, parsed.
    pub site: Site,
    /// One for each rule.
    pub origins: Vec<RuleProvenance>,
}

/// Composes a site. This cannot fail, or the name's requests would go to a wildcard: a faulty site refuses them instead.
#[must_use]
pub fn compose(recipe: &SiteRecipe) -> ComposedSite {
    try_compose(recipe).unwrap_or_else(|reason| closed(recipe, reason))
}

fn try_compose(recipe: &SiteRecipe) -> Result<ComposedSite, ClosedReason> {
    let mut written = site::table(&recipe.base.text)?;
    outer::adopt_conditional_guards(&mut written, &recipe.base.outer)?;
    let base = RuleLayer::parse("", written.clone())?;

    let mut table = written;
    table.retain(|key, _| SiteSettings::key(key).is_some());
    site::make_lists(&mut table, &["rate_limit"])?;
    add_privacy(recipe, &mut table);
    let visitors = add_visitors(recipe, &base, &mut table)?;
    for (name, set) in recipe.usable_sets() {
        set.add_min_tls(&mut table);
        if recipe.covers_name(name) {
            set.add_client_ca(&mut table)?;
        }
        if recipe.applies_everywhere(name) {
            merge::insert_all(&mut table, &set.limits)?;
        }
    }

    let is_private = table.get("private") == Some(&json!(true));
    let name = NameGuards { visitors, is_private };
    let (mut rules, mut origins): (Vec<KeyTable>, Vec<RuleProvenance>) =
        RuleComposer::new(recipe, &base, name).rules()?.into_iter().unzip();
    remove_needless_groups(&mut rules);

    let composed = assemble(recipe, table.clone(), rules.clone(), origins.clone())?;
    let unguarded = foreign::unguarded_rules(&composed.site, &recipe.foreign_guards);
    if unguarded.is_empty() {
        return Ok(composed);
    }
    for (at, reason) in unguarded {
        rules[at].retain(|key, _| Rule::key(key).is_some_and(|key| key.scope == KeyScope::Match));
        rules[at].extend(refusing_keys());
        origins[at].closure = Some(reason);
    }
    assemble(recipe, table, rules, origins)
}

fn assemble(
    recipe: &SiteRecipe,
    mut table: KeyTable,
    rules: Vec<KeyTable>,
    origins: Vec<RuleProvenance>,
) -> Result<ComposedSite, ClosedReason> {
    if is_passthrough(&table) {
        if let Some(reason) = origins.iter().find_map(|origin| origin.closure.clone()) {
            return Err(reason);
        }
        let [mut only] = <[KeyTable; 1]>::try_from(rules).map_err(|_| ClosedReason::Passthrough)?;
        only.remove("name");
        merge::insert_all(&mut table, &only)?;
    } else {
        table.insert("rule".to_owned(), rules.into());
    }

    let text = site::text(table);
    Ok(ComposedSite { site: Site::parse(&recipe.name, &text)?, text, origins })
}

fn closed(recipe: &SiteRecipe, reason: ClosedReason) -> ComposedSite {
    let mut table = site::table(&recipe.base.text).unwrap_or_default();
    // Otherwise a certificate would be ordered for it.
    if is_passthrough(&table) {
        table.insert("certificate".to_owned(), "none".into());
    }
    table.retain(|key, value| {
        PLACEMENT_KEYS.contains(&key.as_str()) || key == "visitors" || key == "private" && value == true
    });
    add_privacy(recipe, &mut table);
    // Any of its lists keeps the name from external clients and from the public logs.
    let of_sets = recipe.name_sets().filter_map(|(_, set)| set.visitors());
    if let Some(list) = of_sets.chain(recipe.label_visitor_lists()).next() {
        table.entry("visitors").or_insert(if list.is_empty() { json!(crate::closed::NOBODY) } else { json!(list) });
    }
    table.extend(refusing_keys());

    let parse = |text: String| Site::parse(&recipe.name, &text).map(|site| (text, site));
    let (text, site) = parse(site::text(table))
        .or_else(|_| parse(site::text(refusing_keys())))
        .expect("the refusing keys make a valid site");
    ComposedSite { text, site, origins: vec![RuleProvenance { settings: Vec::new(), closure: Some(reason) }] }
}

/// Makes the name private if a label or a set asks for that for the whole name.
fn add_privacy(recipe: &SiteRecipe, table: &mut KeyTable) {
    if recipe.is_private_by_label() || recipe.name_sets().any(|(_, set)| set.layer.site.settings.private) {
        table.insert("private".to_owned(), true.into());
    }
}

/// Admits only the visitors that every list of the whole name has, so no list can widen another. Returns those visitors.
fn add_visitors(
    recipe: &SiteRecipe,
    base: &RuleLayer,
    table: &mut KeyTable,
) -> Result<BTreeSet<VisitorEntry>, ClosedReason> {
    let own: BTreeSet<VisitorEntry> = base.site.settings.visitors.iter().cloned().collect();
    let mut is_by_label = own.is_empty();
    let mut lists: Vec<_> =
        Some(own).filter(|own| !own.is_empty()).into_iter().chain(recipe.label_visitor_lists()).collect();
    for (name, set) in recipe.name_sets() {
        let Some(list) = set.visitors() else { continue };
        is_by_label &= !recipe.base.settings.contains(name);
        lists.push(list);
    }

    let common = lists.into_iter().reduce(|one, other| visitor::common(&one, &other));
    if let Some(common) = &common {
        if common.is_empty() {
            return Err(ClosedReason::Conflict("visitors".to_owned()));
        }
        table.insert("visitors".to_owned(), json!(common));
    }
    let common = common.unwrap_or_default();

    // A list opens an inner name to its ranges, and lets devices of other networks past `sources`. A label may do neither.
    let layers = recipe.usable_sets().map(|(_, set)| &set.layer).chain([base]);
    let has_sources = layers.flat_map(|layer| &layer.site.rules).any(|rule| !rule.sources.is_empty());
    let has_devices = common.iter().any(VisitorEntry::is_about_devices);
    let has_list = !common.is_empty() || !recipe.path_visitor_lists().is_empty();
    if is_by_label && (recipe.is_inner && has_list || has_sources && has_devices) {
        table.insert("private".to_owned(), true.into());
    }
    Ok(common)
}

fn is_passthrough(table: &KeyTable) -> bool {
    table.get("passthrough") == Some(&json!(true))
}

/// Only a limit that is spread over several rules needs its group.
fn remove_needless_groups(rules: &mut [KeyTable]) {
    let mut by_group: BTreeMap<String, Vec<&mut KeyTable>> = BTreeMap::new();
    let limits = rules.iter_mut().filter_map(|rule| rule.get_mut("rate_limit")?.as_array_mut()).flatten();
    for limit in limits.filter_map(Value::as_object_mut) {
        by_group.entry(site::text(limit.clone())).or_default().push(limit);
    }

    for limits in by_group.values_mut() {
        if let [only] = &mut limits[..] {
            only.remove("group");
        }
    }
}
