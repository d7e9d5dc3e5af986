//! Reads the keys of a site into its settings and its rules, and lets each rule inherit from the site.

use std::collections::BTreeSet;

use overlay_wire::Prefix;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{DESTINATIONS, KeyTable, SiteSettings, make_list, text};
use crate::keys::{HasKeys, KeyDescriptor, KeyForm, KeyScope};
use crate::rule::Rule;
use crate::values::{ValidationError, read};

/// The most rules of a site.
const MAX_RULES: usize = 8192;
/// The most bytes of settings that all rules of a site inherit together.
const MAX_INHERITED_BYTES: usize = 4 << 20;
/// The value with which a rule declines a key of its site.
const SWITCHED_OFF: Value = Value::Bool(false);

/// The parts of a site's definition.
pub(super) struct SiteParts {
    pub(super) settings: SiteSettings,
    /// The keys of a rule that the site has itself. They need not make a valid rule.
    pub(super) shared: Rule,
    /// The checked rules, with all that they inherit.
    pub(super) rules: Vec<Rule>,
}

impl SiteParts {
    pub(super) fn read(name: &str, mut table: KeyTable) -> Result<Self, ValidationError> {
        check_scopes(&table)?;

        let own = SiteSettings::KEYS.iter().filter_map(|key| table.remove_entry(key.name)).collect();
        let settings: SiteSettings = read_keys(own)?;
        settings.check(name)?;

        let written = match table.remove("rule") {
            None => Vec::new(),
            Some(Value::Array(written)) => written,
            Some(_) => {
                return Err(ValidationError::new(
                    "rule",
                    "write each rule as [[site.\"NAME\".rule]], in double brackets",
                ));
            }
        };
        let inheritance = InheritedKeys::read(table)?;
        if written.len() > MAX_RULES || written.len() * inheritance.text_bytes > MAX_INHERITED_BYTES {
            let why = format!("a site has at most {MAX_RULES} rules, which inherit at most 4 MiB of settings in all");
            return Err(ValidationError::new("rule", why));
        }

        let mut rules = Vec::new();
        for (own, number) in written.into_iter().zip(1..) {
            let rule = inheritance.read_rule(own).map_err(|fault| fault.below(&format!("rule {number}")))?;
            rules.push(rule);
        }
        Ok(Self { settings, shared: inheritance.values, rules })
    }
}

/// The keys that a site passes on to its rules.
struct InheritedKeys {
    keys: Vec<&'static KeyDescriptor<Rule>>,
    values: Rule,
    text_bytes: usize,
}

impl InheritedKeys {
    fn read(mut table: KeyTable) -> Result<Self, ValidationError> {
        complete_lists::<Rule>(&mut table)?;
        let keys = table.keys().filter_map(|name| Rule::key(name)).collect();
        let text_bytes = text(table.clone()).len();
        Ok(Self { keys, values: read(Value::Object(table))?, text_bytes })
    }

    fn read_rule(&self, written: Value) -> Result<Rule, ValidationError> {
        let Value::Object(mut own) = written else { return Err(ValidationError::new("", "a rule is a table")) };
        let has_destination = DESTINATIONS.iter().any(|name| own.contains_key(*name));

        let mut inherited = Vec::new();
        for key in &self.keys {
            if has_destination && DESTINATIONS.contains(&key.name) {
                continue;
            }
            if !own.contains_key(key.name) {
                inherited.push(key);
            } else if own.get(key.name) == Some(&SWITCHED_OFF) {
                own.remove(key.name);
            }
        }

        let mut rule: Rule = read_keys(own)?;
        for key in inherited {
            (key.inherit)(&mut rule, &self.values);
        }
        self.add_lasting_guards(&mut rule);
        rule.check()?;
        Ok(rule)
    }

    /// Adds the guards that a rule's own value joins instead of replacing. Only `false` switches them off, which leaves the key empty.
    fn add_lasting_guards(&self, rule: &mut Rule) {
        if !rule.deny_sources.is_empty() {
            let own: BTreeSet<Prefix> = rule.deny_sources.iter().map(|range| range.0).collect();
            rule.deny_sources.extend(self.values.deny_sources.iter().filter(|range| !own.contains(&range.0)).cloned());
        }

        // The client's value must not arrive in a header that the site sets. The site's own may be a secret, so the rule gets none.
        if let Some(own) = &mut rule.request_headers
            && let Some(of_site) = &self.values.request_headers
        {
            for name in of_site.set.keys().chain(&of_site.remove) {
                if !own.set.contains_key(name) && !own.remove.contains(name) {
                    own.remove.push(name.clone());
                }
            }
        }
    }
}

/// Refuses the keys that a site cannot honour.
fn check_scopes(table: &KeyTable) -> Result<(), ValidationError> {
    if let Some(key) = Rule::KEYS.iter().find(|key| key.scope == KeyScope::Match && table.contains_key(key.name)) {
        return Err(ValidationError::new(key.name, "only a rule matches requests; move this into a table `rule`"));
    }

    let is_passthrough = table.get("passthrough") == Some(&Value::Bool(true));
    if is_passthrough && let Some(name) = table.keys().find(|name| scope_of(name) != Some(KeyScope::Connection)) {
        return Err(ValidationError::new(
            name,
            "with `passthrough` the proxy sees no requests, so it cannot honour this",
        ));
    }
    Ok(())
}

fn scope_of(name: &str) -> Option<KeyScope> {
    match SiteSettings::key(name) {
        Some(key) => Some(key.scope),
        None => Rule::key(name).map(|key| key.scope),
    }
}

fn read_keys<T: HasKeys + DeserializeOwned>(mut table: KeyTable) -> Result<T, ValidationError> {
    complete_lists::<T>(&mut table)?;
    read(Value::Object(table))
}

/// Puts brackets around single values where `T` takes a list.
fn complete_lists<T: HasKeys>(table: &mut KeyTable) -> Result<(), ValidationError> {
    for (name, value) in table {
        if T::key(name).is_some_and(|key| key.form == KeyForm::List) {
            make_list(name, value)?;
        }
    }
    Ok(())
}
