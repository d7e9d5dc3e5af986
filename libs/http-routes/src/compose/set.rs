//! A *set*: a named group of shared settings, such as a login, which sites, delegations and containers' labels refer to.

use std::collections::BTreeSet;

use overlay_wire::service::visitor::VisitorEntry;
use serde_json::{Value, json};

use super::closed_reason::ClosedReason;
use super::layer::{LayerEntry, RuleLayer};
use super::merge;
use crate::site::{self, DESTINATIONS, KeyTable, Site, TlsVersion};
use crate::values::{RuleTarget, ValidationError};

/// The keys of a whole site that a set may have.
const SITE_KEYS: [&str; 6] = ["hosts", "private", "visitors", "client_ca", "min_tls", "rule"];
/// The conditions that its rules may have.
const CONDITIONS: [&str; 3] = ["name", "path", "exact"];

/// A checked set.
#[derive(Debug)]
pub struct SettingSet {
    written: KeyTable,
    pub(super) layer: RuleLayer,
    /// Its own `rate_limit`, which its rules do not inherit.
    pub(super) limits: KeyTable,
}

impl PartialEq for SettingSet {
    fn eq(&self, other: &Self) -> bool {
        self.written == other.written
    }
}

impl Eq for SettingSet {}

impl SettingSet {
    /// Parses and checks a definition.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(name: &str, text: &str) -> Result<Self, ValidationError> {
        let written = site::table(text)?;
        if let Some(key) = DESTINATIONS.into_iter().find(|key| written.contains_key(*key)) {
            return Err(ValidationError::new(key, "a set has a destination only in a rule for a path"));
        }
        let set = Self::unchecked(name, written)?;
        let Self { written, layer, .. } = &set;

        check_keys(written, &SITE_KEYS)?;
        let rules = written.get("rule").and_then(Value::as_array).into_iter().flatten();
        for (rule, number) in rules.filter_map(Value::as_object).zip(1..) {
            check_keys(rule, &CONDITIONS).map_err(|fault| fault.below(&format!("rule {number}")))?;
        }
        if written.keys().all(|key| key == "hosts") {
            return Err(ValidationError::new("", "it has no keys, so the sites that name it would be open"));
        }

        let rules = &layer.site.rules;
        if rules.iter().any(|rule| !rule.skip_login.is_empty()) && !rules.iter().any(crate::Rule::authenticates) {
            return Err(ValidationError::new(
                "skip_login",
                "a set skips only its own login; put this key beside the login",
            ));
        }

        // Over plain HTTP, any host of the site that names the set could supply the keys.
        let mut key_urls = layer.site.rules.iter().filter_map(|rule| rule.jwt.as_ref()?.keys_url.as_ref());
        if key_urls.any(|url| url.0.scheme_str() != Some("https")) {
            return Err(ValidationError::new(
                "jwt.keys_url",
                "a set needs an https:// URL, or the keys themselves in `jwt.keys`",
            ));
        }

        Ok(set)
    }

    /// Parses keys that have passed as those of a site.
    pub(super) fn unchecked(name: &str, written: KeyTable) -> Result<Self, ValidationError> {
        let layer = RuleLayer::parse(name, written.clone())?;

        let mut limits = KeyTable::new();
        if !layer.site.settings.rate_limit.is_empty() {
            let rule = crate::Rule { rate_limit: layer.site.settings.rate_limit.clone(), ..Default::default() };
            limits = rule.to_table();
        }
        Ok(Self { written, layer, limits })
    }

    /// The set as a site whose other requests go to a placeholder.
    #[must_use]
    pub fn into_site(self) -> Site {
        self.layer.site
    }

    /// The hosts whose instances may serve its targets; those with the `policy` permission if empty.
    #[must_use]
    pub fn hosts(&self) -> &[String] {
        &self.layer.site.settings.hosts
    }

    /// Every service that it sends anything to.
    #[must_use]
    pub fn targets(&self) -> BTreeSet<RuleTarget> {
        self.layer.targets()
    }

    /// Whether it keeps some clients out.
    #[must_use]
    pub fn is_guard(&self) -> bool {
        crate::guards::has_any(&self.layer.site)
    }

    pub(super) fn has_limits(&self) -> bool {
        let Site { settings, rules, .. } = &self.layer.site;
        settings.min_tls.is_some() || !self.limits.is_empty() || rules.iter().any(|rule| !rule.rate_limit.is_empty())
    }

    /// Whether [`Self::guards_for_rule`] has all its guards: no rule adds one, and none is for a whole name.
    #[must_use]
    pub fn has_same_guards_everywhere(&self) -> bool {
        let default = self.layer.default().guard_keys();
        let adds_guard = |entry: &LayerEntry| {
            entry.blocks() || entry.guard_keys().iter().any(|(key, value)| default.get(key) != Some(value))
        };
        let settings = &self.layer.site.settings;
        !settings.private && settings.client_ca.is_none() && !self.layer.entries.iter().any(adds_guard)
    }

    pub(super) fn visitors(&self) -> Option<BTreeSet<VisitorEntry>> {
        let list = &self.layer.site.settings.visitors;
        (!list.is_empty()).then(|| list.iter().cloned().collect())
    }

    /// Whether it has `sources` or `visitors`, which open an inner name.
    pub(super) fn has_allow_list(&self) -> bool {
        self.visitors().is_some() || self.layer.site.rules.iter().any(crate::Rule::lists_clients)
    }

    /// Whether it has a guard that once covered a whole name, even if a label named the set for one path.
    #[must_use]
    pub fn can_hide_name(&self) -> bool {
        let settings = &self.layer.site.settings;
        settings.is_hidden() || settings.client_ca.is_some()
    }

    /// Its guards as the keys of one rule, without the exemptions of its own rules.
    #[must_use]
    pub fn guards_for_rule(&self) -> KeyTable {
        let mut keys = self.layer.default().guard_keys();
        keys.extend(self.visitors().map(|list| ("visitors".to_owned(), json!(list))));
        keys
    }

    /// Adds its requirement for client certificates.
    pub(super) fn add_client_ca(&self, site: &mut KeyTable) -> Result<(), ClosedReason> {
        self.written.get("client_ca").map_or(Ok(()), |authorities| merge::insert(site, "client_ca", authorities))
    }

    /// Adds its lowest version of TLS.
    pub(super) fn add_min_tls(&self, site: &mut KeyTable) {
        // The only other version is the lowest, which could undercut the site's.
        if let Some(version @ TlsVersion::Tls13) = self.layer.site.settings.min_tls {
            site.insert("min_tls".to_owned(), json!(version.number()));
        }
    }
}

/// Refuses the keys for which no way of merging is known, so a new key stays out of sets until it has one.
fn check_keys(table: &KeyTable, extra_keys: &[&str]) -> Result<(), ValidationError> {
    if let Some(key) = table.keys().find(|key| !merge::is_known(key) && !extra_keys.contains(&key.as_str())) {
        return Err(ValidationError::new(key, "a set cannot have this key; give it to the site or the delegation"));
    }

    if table.get("rewrite").is_some_and(merge::changes_path) && !table.contains_key("to") {
        let why = "a new path could get around the site's own rules, so it needs a rule with `to`";
        return Err(ValidationError::new("rewrite", why));
    }
    Ok(())
}
