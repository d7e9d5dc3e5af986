//! Writes the guards that stopped or displaced containers have left on names as ordinary definitions, for `export`.
//!
//! A name keeps its own site, or gets a copy of the wildcard that has it now. A set of its own holds the guards.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use overlay_control::api::{KeptGuardInfo, SiteDefinition};
use overlay_control::first_names;
use overlay_routes::admission::NameScope;
use overlay_routes::closed::{NOBODY, items};
use overlay_routes::compose::{RetainedGuards, SETTINGS_KEY};
use overlay_routes::site::{self, KeyTable};
use overlay_wire::gossip::sites::SitesEntryKind;
use overlay_wire::service::claim::{ClaimOptions, is_within};
use overlay_wire::service::visitor::VisitorEntry;
use serde_json::{Value, json};

use super::definitions::{SiteDefinitions, SiteOutline};
use super::kept_guards::KeptGuard;

/// Describes the guards that a name keeps. `retained` has those that do not depend on a claim of their path.
pub(super) fn describe(
    (name, scope): (&str, NameScope),
    guards: &[&KeptGuard],
    retained: &RetainedGuards,
    (subject, owner): (SitesEntryKind, &SiteOutline),
    definitions: &SiteDefinitions,
) -> KeptGuardInfo {
    let mut sets = retained.everywhere.settings.clone();
    sets.extend(retained.name_sets.iter().cloned());
    let mut own = name_keys(&retained.everywhere);

    // Under a delegation, a guard stays on its path.
    let mut by_path: BTreeMap<&str, ClaimOptions> = BTreeMap::new();
    for (path, list) in &retained.paths {
        let options = ClaimOptions { visitors: Some(list.clone()), ..ClaimOptions::default() };
        by_path.entry(path).or_default().add_guards(&options);
    }
    for guard in guards.iter().filter(|_| subject == SitesEntryKind::Delegation) {
        if guard.path.is_empty() {
            sets.extend(guard.options.settings.iter().cloned());
        } else {
            by_path.entry(&guard.path).or_default().add_guards(&guard.options);
        }
    }

    // Only one rule of a set wins, so each gets the lists of the paths around it.
    let mut rules: Vec<Value> = Vec::new();
    for (path, options) in &by_path {
        let mut options = options.clone();
        for (_, wider) in by_path.iter().filter(|(wider, _)| is_within(path, wider)) {
            options.add_guards(&ClaimOptions { visitors: wider.visitors.clone(), ..ClaimOptions::default() });
        }
        rules.push(path_rule(path, &options, definitions, &mut own).into());
    }

    // A label's list may only narrow a site, which makes some names private. An administrator's would open them.
    let has_list = own.contains_key("visitors") || !rules.is_empty() || !sets.is_empty();
    let is_private = match definitions.composed.get(name) {
        Some(active) => active.settings.private,
        None => owner.settings.visitors.is_empty() && (scope == NameScope::Inner || !owner.sources.is_empty()),
    };
    own.extend((has_list && is_private).then(|| ("private".to_owned(), true.into())));
    own.extend((!rules.is_empty()).then(|| ("rule".to_owned(), rules.into())));

    let mut exported = Vec::new();
    if !own.is_empty() {
        let set = set_name(name, &own);
        exported.push(SiteDefinition {
            subject: SitesEntryKind::Settings,
            name: set.clone(),
            text: Some(site::text(own)),
        });
        sets.insert(set);
    }
    if !sets.is_empty() {
        let mut table = site::table(&owner.text).unwrap_or_default();
        let named = table.get(SETTINGS_KEY).map(items).unwrap_or_default();
        sets.extend(named.iter().filter_map(Value::as_str).map(str::to_owned));
        table.insert(SETTINGS_KEY.to_owned(), json!(sets));
        exported.push(SiteDefinition { subject, name: name.to_owned(), text: Some(site::text(table)) });
    }

    let guards = first_names(guards.iter().map(|guard| guard.describe()));
    KeptGuardInfo { name: name.to_owned(), guards, definitions: exported }
}

fn name_keys(options: &ClaimOptions) -> KeyTable {
    let mut keys = KeyTable::new();
    keys.extend(options.is_private.then(|| ("private".to_owned(), true.into())));
    keys.extend(options.visitors.as_ref().map(|list| ("visitors".to_owned(), written(list))));
    keys
}

/// The rule that guards a path as its labels did. A definition cannot name a set for one path, so the set's guards are copied.
/// Guards that one rule cannot hold close the path.
fn path_rule(path: &str, options: &ClaimOptions, definitions: &SiteDefinitions, set: &mut KeyTable) -> KeyTable {
    let mut rule = name_keys(options);
    let mut is_closed = rule.remove("private").is_some();

    for name in &options.settings {
        let Some(Ok(named)) = definitions.sets.get(name) else {
            is_closed = true;
            continue;
        };
        let keys = named.guards_for_rule();
        is_closed |= keys.is_empty() || !named.has_same_guards_everywhere();
        for (key, value) in keys {
            is_closed |= rule.insert(key, value.clone()).is_some_and(|other| other != value);
        }
        if !named.hosts().is_empty() {
            set.entry("hosts").or_insert(json!(named.hosts()));
        }
    }

    if is_closed {
        rule = KeyTable::from_iter([("respond".to_owned(), json!(403))]);
    }
    rule.insert("path".to_owned(), json!(path));
    rule
}

fn written<'a>(list: impl IntoIterator<Item = &'a VisitorEntry>) -> Value {
    let entries = Vec::from_iter(list);
    if entries.is_empty() { json!(NOBODY) } else { json!(entries) }
}

/// A name that says what the set is for, and that another set has only if it has the same keys.
fn set_name(site: &str, keys: &KeyTable) -> String {
    let mut hasher = DefaultHasher::new();
    (site, site::text(keys.clone())).hash(&mut hasher);
    let label = site.split('.').next().unwrap_or_default();
    format!("kept-{label:.32}-{:08x}", hasher.finish() >> 32)
}
