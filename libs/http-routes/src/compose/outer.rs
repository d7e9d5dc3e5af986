//! The guards that a site or a delegation imposes on the definitions within its names.
//!
//! Only what keeps clients out carries over. Destinations, headers and timeouts stay with their definition, apart from a login's own pages.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value, json};

use super::closed_reason::ClosedReason;
use super::layer::{LOGIN_OPTIONS, LOGINS, LayerEntry, PathRegion, RuleLayer};
use super::merge::{self, KeyRole};
use super::set::SettingSet;
use crate::matching::describe;
use crate::site::{self, KeyTable};
use crate::values::ValidationError;

/// The keys of a whole name that carry over.
const NAME_GUARDS: [&str; 5] = ["private", "visitors", "client_ca", "min_tls", "rate_limit"];

/// The guards of one definition, as the definitions within its names get them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OuterGuards {
    /// The definition's kind and name. It has a space, so no set is called that.
    pub title: String,
    /// Whether the definition declines the guards around itself.
    pub stands_alone: bool,
    /// The proxies that serve it; all if empty.
    pub proxies: Vec<String>,
    /// The guards that depend on nothing but the path.
    pub(super) layer: Option<Arc<SettingSet>>,
    /// The rules with a `regex` or other conditions, which a set cannot have.
    conditional: Vec<ConditionalGuard>,
    /// The sets that it names.
    pub(super) settings: BTreeSet<String>,
    /// The clients that may skip the logins of those sets.
    pub(super) skip_login: Option<Value>,
}

#[derive(Debug, PartialEq, Eq)]
struct ConditionalGuard {
    /// Its conditions and guards.
    rule: KeyTable,
    description: String,
}

impl OuterGuards {
    /// Extracts the guards from a definition's keys for proxies.
    pub(super) fn of(title: String, text: &str) -> Result<Self, ValidationError> {
        let mut table = site::table(text)?;
        let layer = RuleLayer::parse("", table.clone())?;
        let default = layer.default().guard_keys();

        let mut rules = Vec::new();
        let mut conditional = Vec::new();
        for entry in layer.entries.iter().filter(|entry| !entry.is_default) {
            let mut keys = carried_keys(entry, &layer);
            if entry.rule.regex.is_none() && !entry.has_conditions() {
                rules.push((entry, keys));
                continue;
            }

            // A conditional exemption is dropped, which only makes the guard stricter.
            let anyway = carried_keys(layer.winner(&entry.region), &layer);
            let exempts_fewer = anyway.get("skip_login").is_some_and(|ranges| keys.get("skip_login") != Some(ranges));
            keys.retain(|key, value| {
                let is_new = anyway.get(key) != Some(value) || exempts_fewer && LOGINS.contains(&key.as_str());
                is_new && merge::role(key) == KeyRole::Guard || key == "respond"
            });
            if keys.keys().any(|key| !LOGIN_OPTIONS.contains(&key.as_str())) {
                keys.remove("skip_login");
                keys.extend(entry.conditions.clone());
                keys.extend(path_condition(entry));
                conditional.push(ConditionalGuard { rule: keys, description: describe(&entry.rule) });
            }
        }

        table.retain(|key, value| NAME_GUARDS.contains(&key.as_str()) && *value != false);
        table.extend(default.clone());
        if rules.iter().any(|(_, keys)| *keys != default) {
            let rules = rules.into_iter().map(|(entry, keys)| as_rule(entry, keys, &default));
            table.insert("rule".to_owned(), rules.collect());
        }

        let settings = &layer.site.settings;
        let mut guards = None;
        if !table.is_empty() {
            // The instances of its login are trusted on the same hosts as before.
            table.extend((!settings.hosts.is_empty()).then(|| ("hosts".to_owned(), json!(settings.hosts))));
            guards = Some(Arc::new(SettingSet::unchecked(&title, table)?));
        }

        let skip_login = layer.default().keys.get("skip_login");
        let is_uniform = layer.entries.iter().all(|entry| entry.keys.get("skip_login") == skip_login);
        Ok(Self {
            title,
            stands_alone: false,
            proxies: settings.proxies.clone(),
            layer: guards,
            conditional,
            settings: BTreeSet::new(),
            skip_login: skip_login.filter(|_| is_uniform).cloned(),
        })
    }

    /// Whether it can have no effect on any definition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_own_guards() && self.settings.is_empty()
    }

    pub(super) fn has_own_guards(&self) -> bool {
        self.layer.is_some() || !self.conditional.is_empty()
    }

    pub(super) fn has_allow_list(&self) -> bool {
        let lists_clients =
            |guard: &ConditionalGuard| ["sources", "visitors"].iter().any(|key| guard.rule.contains_key(*key));
        self.layer.as_ref().is_some_and(|set| set.has_allow_list()) || self.conditional.iter().any(lists_clients)
    }
}

/// Puts the conditional guards from around a definition in front of its own rules.
///
/// A request gets only one rule of a definition. So this works if no rule that the definition has can be displaced, or beat the guard.
pub(super) fn adopt_conditional_guards(table: &mut KeyTable, outer: &[Arc<OuterGuards>]) -> Result<(), ClosedReason> {
    let guards: Vec<&ConditionalGuard> = outer.iter().flat_map(|outer| &outer.conditional).collect();
    let Some(first) = guards.first() else { return Ok(()) };

    let base = RuleLayer::parse("", table.clone())?;
    let own: Vec<&LayerEntry> = base.entries.iter().filter(|entry| !entry.is_default).collect();
    let all_have = |key: &str| guards.iter().all(|guard| guard.rule.contains_key(key));
    let fits = if all_have("respond") {
        // A `regex` beats every `path`, and nothing is lost by a request that is refused.
        own.is_empty() || all_have("regex") && own.iter().all(|it| it.rule.regex.is_none() && it.rule.exact.is_none())
    } else {
        own.is_empty() && outer.iter().filter(|outer| !outer.conditional.is_empty()).count() == 1
    };
    if !fits {
        return Err(ClosedReason::Entangled(first.description.clone()));
    }

    let mut rules = Vec::new();
    for guard in guards {
        let mut rule = guard.rule.clone();
        for (key, value) in base.default().keys.iter().filter(|(key, _)| guard.rule.contains_key(*key)) {
            if merge::role(key) == KeyRole::Guard {
                merge::insert(&mut rule, key, value)?;
            }
        }
        if base.default().keys.contains_key("skip_login") {
            rule.insert("skip_login".to_owned(), false.into());
        }
        rules.push(Value::from(rule));
    }
    rules.extend(crate::closed::rules(table).cloned().map(Value::from));
    table.insert("rule".to_owned(), rules.into());
    Ok(())
}

/// The keys of a rule that hold for other definitions.
fn carried_keys(entry: &LayerEntry, layer: &RuleLayer) -> KeyTable {
    let mut keys = entry.guard_keys();
    if entry.is_default {
        return keys;
    }

    let logins: Vec<_> = layer.site.rules.iter().filter_map(|rule| Some(&rule.forward_auth.as_ref()?.to)).collect();
    let is_login_page = entry.forwards()
        && entry.rule.to.0.iter().all(|(to, _)| logins.iter().any(|login| login.service == to.service))
        && entry.destination() != layer.default().destination();
    // An error for every request only says that no other site has the name.
    let takes_everything = entry.rule.regex.is_none() && !entry.has_conditions() && path_condition(entry).is_none();

    if is_login_page && !takes_everything {
        let backend = entry.keys.iter().filter(|(key, _)| merge::role(key) == KeyRole::Backend);
        keys.extend(backend.map(|(key, value)| (key.clone(), value.clone())));
    } else if entry.rule.responds_with_error() && !takes_everything {
        keys.insert("respond".to_owned(), entry.keys["respond"].clone());
    } else if entry.destination() != layer.default().destination() {
        // Its exemptions are meant for its own destination. A login or a list of its own stays where the two cannot both hold.
        keys.remove("skip_login");
        let mut default = layer.default().guard_keys();
        if entry.rule.authenticates() {
            default.retain(|key, _| !LOGINS.contains(&key.as_str()) && !LOGIN_OPTIONS.contains(&key.as_str()));
        }
        for (key, value) in default {
            merge::insert(&mut keys, &key, &value).ok();
        }
    }
    keys
}

fn path_condition(entry: &LayerEntry) -> Option<(String, Value)> {
    match &entry.region {
        _ if entry.rule.regex.is_some() => None,
        PathRegion::Exact(path) => Some(("exact".to_owned(), json!(path))),
        PathRegion::Prefix(path) if path.is_empty() => None,
        PathRegion::Prefix(path) => Some(("path".to_owned(), json!(path))),
    }
}

/// Writes a rule of a set, which has exactly these keys although it inherits those of `default`.
fn as_rule(entry: &LayerEntry, mut keys: KeyTable, default: &KeyTable) -> Value {
    for key in default.keys() {
        keys.entry(key).or_insert(false.into());
    }
    keys.extend(path_condition(entry));
    keys.into()
}
