//! Merges a site's definition, the named *sets* of shared settings that apply to it, and the paths that containers' labels claim,
//! into one ordinary site.
//!
//! The definition and each set are *layers*. Each layer picks its own rule for a request, and the request gets the guards
//! (access checks) of all those rules. Where one rule cannot express that, the path is *closed*: it refuses every request.
//! docs/adr/0041-layers-of-a-site.md has the reasons.

mod closed_reason;
mod layer;
mod merge;
mod recipe;
mod rules;
mod set;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::service::visitor::{self, VisitorEntry};
use serde_json::{Value, json};

pub use self::closed_reason::ClosedReason;
use self::layer::RuleLayer;
pub use self::recipe::{BaseDefinition, ClaimedPart, INHERIT_KEY, SETTINGS_KEY, SettingSets, SiteRecipe};
use self::rules::RuleComposer;
pub use self::rules::RuleProvenance;
pub use self::set::SettingSet;
use crate::closed::refusing_keys;
use crate::keys::HasKeys as _;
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
    let written = site::table(&recipe.base.text)?;
    let base = RuleLayer::parse("", written.clone())?;

    let mut table = written;
    table.retain(|key, _| SiteSettings::key(key).is_some());
    site::make_lists(&mut table, &["rate_limit"])?;
    add_privacy(recipe, &mut table);
    add_visitors(recipe, &base, &mut table)?;
    for (name, set) in recipe.usable_sets() {
        set.add_site_keys(&mut table)?;
        if recipe.applies_everywhere(name) {
            merge::insert_all(&mut table, &set.limits)?;
        }
    }

    let (mut rules, origins): (Vec<KeyTable>, Vec<RuleProvenance>) =
        RuleComposer::new(recipe, &base).rules()?.into_iter().unzip();
    remove_needless_groups(&mut rules);

    if is_passthrough(&table) {
        if let Some(reason) = origins.iter().find_map(|origin| origin.closure.clone()) {
            return Err(reason);
        }
        let [mut only] = <[KeyTable; 1]>::try_from(rules).map_err(|_| ClosedReason::Passthrough)?;
        only.remove("name");
        table.extend(only);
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
    let of_sets = recipe.usable_sets().filter_map(|(_, set)| set.visitors());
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

/// Makes the whole name private if any label or set asks for it.
fn add_privacy(recipe: &SiteRecipe, table: &mut KeyTable) {
    let by_label = recipe.labels().any(|options| options.is_private);
    if by_label || recipe.usable_sets().any(|(_, set)| set.layer.site.settings.private) {
        table.insert("private".to_owned(), true.into());
    }
}

/// Admits only the visitors that every list has, so a label can narrow its delegation's list and never widen it.
fn add_visitors(recipe: &SiteRecipe, base: &RuleLayer, table: &mut KeyTable) -> Result<(), ClosedReason> {
    let own: BTreeSet<VisitorEntry> = base.site.settings.visitors.iter().cloned().collect();
    let mut is_by_label = own.is_empty();
    let mut lists: Vec<_> =
        Some(own).filter(|own| !own.is_empty()).into_iter().chain(recipe.label_visitor_lists()).collect();
    for (name, set) in recipe.usable_sets() {
        let Some(list) = set.visitors() else { continue };
        is_by_label &= !recipe.base.settings.contains(name);
        lists.push(list);
    }

    let Some(common) = lists.into_iter().reduce(|one, other| visitor::common(&one, &other)) else { return Ok(()) };
    if common.is_empty() {
        return Err(ClosedReason::Conflict("visitors".to_owned()));
    }
    table.insert("visitors".to_owned(), json!(common));

    // A list opens an inner name to its ranges, and lets devices of other networks past `sources`. A label may do neither.
    let layers = recipe.usable_sets().map(|(_, set)| &set.layer).chain([base]);
    let has_sources = layers.flat_map(|layer| &layer.site.rules).any(|rule| !rule.sources.is_empty());
    let has_devices = common.iter().any(|visitor| matches!(visitor, VisitorEntry::Devices | VisitorEntry::Device(_)));
    if is_by_label && (recipe.is_inner || has_sources && has_devices) {
        table.insert("private".to_owned(), true.into());
    }
    Ok(())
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
