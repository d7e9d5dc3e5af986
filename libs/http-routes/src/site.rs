//! A site: one name with all its rules.
//!
//! Its definition is a JSON object with the same keys as the TOML that users write. Each rule inherits the settings beside `to` that it
//! does not have itself. The site's own destination becomes a last rule that takes everything.

mod definition;
mod form;
mod tls_version;

use std::collections::BTreeSet;

use http::request::Parts;
use overlay_wire::gossip::sites::MAX_TEXT_BYTES;
use overlay_wire::service::visitor::VisitorEntry;
use serde::Deserialize;
use serde_json::{Map, Value};

use self::definition::SiteParts;
use self::form::RequestDependencies;
pub use self::tls_version::TlsVersion;
use crate::entry::RuleEntry;
use crate::keys::{HasKeys as _, keyed};
use crate::limit::RateLimit;
use crate::matching::{RegexOrder, RuleIndex};
use crate::normalise::PathForm;
use crate::reason::Reason;
use crate::rule::Rule;
use crate::values::{CertificateList, RuleTarget, ValidationError};

/// The value of `hosts` that allows every host.
pub const ALL_HOSTS: &str = "all";
/// The keys that say where a request goes. A rule that has one inherits none of them.
pub(crate) const DESTINATIONS: [&str; 3] = ["to", "redirect", "respond"];

/// The keys of a definition.
pub type KeyTable = Map<String, Value>;

/// A checked site.
#[derive(Debug)]
pub struct Site {
    /// Its own settings.
    pub settings: SiteSettings,
    /// Its rules, as they were written.
    pub rules: Box<[Rule]>,
    /// Whether the last rule is made of the site's own destination.
    has_default: bool,
    index: RuleIndex,
    dependencies: RequestDependencies,
}

keyed! {
    /// The settings of a whole site.
    #[derive(Debug, Clone, Default, Deserialize)]
    #[serde(default)]
    pub struct SiteSettings {
        /// The hosts whose instances may serve it; those with the `policy` permission if empty.
        pub hosts: Vec<String> => Connection List,
        /// The proxies that serve it; all if empty.
        pub proxies: Vec<String> => Connection List,
        /// Whether only clients inside the overlay reach it.
        pub private: bool => Connection Single,
        /// The clients that may open it; everybody if empty.
        pub visitors: Vec<VisitorEntry> => Connection List,
        /// The treatment of plain HTTP.
        pub http: PlainHttp => Request Single,
        /// The source of its certificate; chosen by [`CertificateSource::of`] if absent.
        pub certificate: Option<CertificateSource> => Request Single,
        /// The authorities of the certificates that clients must show.
        pub client_ca: Option<CertificateList> => Request Single,
        /// The lowest version of TLS that clients may use.
        pub min_tls: Option<TlsVersion> => Request Single,
        /// Whether the instances end TLS themselves.
        pub passthrough: bool => Connection Single,
        /// The limits on all its requests together.
        pub rate_limit: Vec<RateLimit> => Request List,
        /// The form in which its instances get paths; that of its proxy if absent.
        pub normalise_paths: Option<PathForm> => Request Single,
    }
}

/// The treatment of requests without TLS, at a site that has a source of certificates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlainHttp {
    /// They are sent to HTTPS.
    #[default]
    Redirect,
    /// They are served.
    Serve,
}

/// The source of a site's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CertificateSource {
    /// The proxy's directory of certificates.
    Files,
    /// An ACME authority.
    Acme,
    /// The proxies' own authority, which signs inner and local names.
    Inner,
    /// None: the site speaks plain HTTP.
    None,
}

/// The inputs to the choice of a source of certificates.
#[derive(Debug, Clone, Copy)]
pub struct AvailableSources {
    /// Whether a file covers the name.
    pub has_file: bool,
    /// Whether the name lies in the overlay's domain, or in a local one of the proxy.
    pub is_inner: bool,
    /// Whether the proxy has an ACME authority.
    pub has_acme: bool,
}

impl CertificateSource {
    /// The source for a site of this name.
    #[must_use]
    pub fn of(name: &str, settings: &SiteSettings, available: AvailableSources) -> Self {
        settings.certificate.unwrap_or(match available {
            AvailableSources { has_file: true, .. } => Self::Files,
            AvailableSources { is_inner: true, .. } => Self::Inner,
            // With the DNS challenge, `names::validated_name` has taken the wildcard off.
            AvailableSources { has_acme: true, .. } if !name.starts_with('*') => Self::Acme,
            AvailableSources { has_acme, .. } if has_acme || settings.needs_tls() => Self::Files,
            _ => Self::None,
        })
    }

    /// The source for a site whose file has expired, is gone or cannot be used. Another source may step in, but plain HTTP may not.
    #[must_use]
    pub fn after_file(name: &str, settings: &SiteSettings, available: AvailableSources) -> Self {
        match Self::of(name, settings, available) {
            Self::None if settings.certificate.is_none() => Self::Files,
            source => source,
        }
    }

    /// Its name in definitions and reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Acme => "acme",
            Self::Inner => "inner",
            Self::None => "none",
        }
    }
}

/// Parses the text of any definition.
///
/// # Errors
/// When it is too long, or no JSON object.
pub fn table(text: &str) -> Result<KeyTable, ValidationError> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(ValidationError::new(
            "",
            format!("it takes {} bytes, and {MAX_TEXT_BYTES} are allowed", text.len()),
        ));
    }
    serde_json::from_str(text).map_err(|error| ValidationError::new("", error.to_string()))
}

/// The text of a definition. Equal tables have equal texts.
#[must_use]
pub fn text(table: KeyTable) -> String {
    let mut value = Value::Object(table);
    value.sort_all_objects();
    value.to_string()
}

/// Whether a site can have a key of this name.
#[must_use]
pub fn is_key(name: &str) -> bool {
    name == "rule" || Rule::key(name).is_some() || SiteSettings::key(name).is_some()
}

/// Turns single values into lists, under these keys.
pub(crate) fn make_lists(table: &mut KeyTable, keys: &[&str]) -> Result<(), ValidationError> {
    for (key, value) in table.iter_mut().filter(|(key, _)| keys.contains(&key.as_str())) {
        make_list(key, value)?;
    }
    Ok(())
}

fn make_list(key: &str, value: &mut Value) -> Result<(), ValidationError> {
    match value {
        // An empty list of sources or users would otherwise let everybody in.
        Value::Array(list) if list.is_empty() => {
            return Err(ValidationError::new(key, "the list is empty; leave the key out"));
        }
        Value::Array(_) | Value::Bool(false) => {}
        // This is how a label spells its list.
        Value::String(text) if key == "visitors" => *value = text.split(',').map(str::trim).collect(),
        _ => *value = Value::Array(vec![value.take()]),
    }
    Ok(())
}

impl Default for Site {
    fn default() -> Self {
        Self::of_rules(Vec::new(), RegexOrder::Ranked)
    }
}

impl Site {
    /// Parses and checks a definition.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(name: &str, text: &str) -> Result<Self, ValidationError> {
        let SiteParts { settings, shared, mut rules } = SiteParts::read(name, table(text)?)?;

        let has_default = rules.is_empty() || shared.destinations() > 0;
        if has_default {
            shared.check()?;
            rules.push(shared);
        }

        let mut site = Self { settings, has_default, ..Self::of_rules(rules, RegexOrder::Ranked) };
        site.dependencies.add_limits(&site.settings.rate_limit);
        Ok(site)
    }

    /// A site that has nothing but rules.
    #[must_use]
    pub fn of_rules(rules: Vec<Rule>, order: RegexOrder) -> Self {
        Self::of_entries(rules, &[], order)
    }

    /// The same for a Gateway, with the entry that each rule comes from.
    pub(crate) fn of_entries(rules: Vec<Rule>, entries: &[RuleEntry], order: RegexOrder) -> Self {
        Self {
            settings: SiteSettings::default(),
            index: RuleIndex::new(&rules, entries, order),
            dependencies: RequestDependencies::of(&rules),
            rules: rules.into(),
            has_default: false,
        }
    }

    /// The position of the rule for a normalised request.
    ///
    /// # Errors
    /// When none matches, or servers could read the path as that of another rule.
    pub fn find(&self, head: &Parts) -> Result<usize, Reason> {
        self.index.find(&self.rules, head)
    }

    /// Whether a server could take a request that no rule matches for one of a guarded rule.
    pub(crate) fn is_evaded_by(&self, head: &Parts) -> bool {
        self.index.is_evaded_by(&self.rules, head)
    }

    /// Whether a rule is made of the site's own keys.
    #[must_use]
    pub fn is_default_rule(&self, at: usize) -> bool {
        self.has_default && at + 1 == self.rules.len()
    }

    /// The name or the number of a rule.
    #[must_use]
    pub fn rule_name(&self, at: usize) -> String {
        let is_default = self.is_default_rule(at);
        let name = self.rules.get(at).and_then(|rule| rule.name.clone());
        name.unwrap_or_else(|| if is_default { "default".to_owned() } else { (at + 1).to_string() })
    }

    /// Every service that it sends anything to.
    #[must_use]
    pub fn targets(&self) -> BTreeSet<RuleTarget> {
        self.rules.iter().flat_map(Rule::targets).cloned().collect()
    }
}

impl SiteSettings {
    /// Whether it does not exist for some clients, so that its name is meant to stay unknown.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        self.private || !self.visitors.is_empty()
    }

    /// Whether it has a requirement for the client's TLS, so that plain HTTP cannot substitute for a missing certificate.
    #[must_use]
    pub fn needs_tls(&self) -> bool {
        self.client_ca.is_some() || self.min_tls.is_some()
    }

    fn check(&self, name: &str) -> Result<(), ValidationError> {
        if self.min_tls.is_some() && self.certificate == Some(CertificateSource::None) {
            return Err(ValidationError::new("min_tls", "a site without a certificate cannot use TLS"));
        }
        if self.client_ca.is_some()
            && (self.http == PlainHttp::Serve || self.certificate == Some(CertificateSource::None))
        {
            return Err(ValidationError::new(
                "client_ca",
                "clients without TLS present no certificate, so the site cannot also serve plain HTTP",
            ));
        }
        if self.certificate == Some(CertificateSource::Acme) && name == "*" {
            return Err(ValidationError::new(
                "certificate",
                "no authority signs a certificate for all names; use `files`, or a name such as *.example.com",
            ));
        }
        Ok(())
    }
}

/// The definition of a site that labels have claimed: the settings of its delegation, with the claimant's service.
///
/// # Errors
/// When the delegation names no hosts, or a destination of its own.
pub fn claimed(delegation: &str, service: &str, protocol: Option<&str>) -> Result<String, ValidationError> {
    let mut table = table(delegation)?;
    if !table.contains_key("hosts") {
        return Err(ValidationError::new("hosts", "name the hosts whose containers may claim such names"));
    }
    if let Some(key) = DESTINATIONS.into_iter().find(|key| table.contains_key(*key)) {
        return Err(ValidationError::new(key, "a claimed name leads to the service that claims it"));
    }
    table.insert("to".to_owned(), service.into());
    if let Some(protocol) = protocol.filter(|_| !table.contains_key("passthrough")) {
        table.insert("protocol".to_owned(), protocol.into());
    }
    Ok(text(table))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(site: Value) -> Result<Site, ValidationError> {
        Site::parse("shop.example.com", &site.to_string())
    }

    #[test]
    fn rules_inherit_settings_until_they_switch_them_off() {
        let rules = json!([{ "path": "/a" }, { "path": "/b", "sources": false, "redirect": { "path": "/" } }]);
        let site = parse(json!({ "to": "shop", "sources": "10.0.0.0/8", "rule": rules })).unwrap();
        let outside = [192, 0, 2, 1].into();
        assert_eq!(site.rules.iter().map(|rule| rule.admits(outside)).collect::<Vec<_>>(), [false, true, false]);
        assert_eq!(site.rules.iter().map(|rule| rule.to.0.len()).collect::<Vec<_>>(), [1, 0, 1]);
        assert_eq!([site.rule_name(1), site.rule_name(2)], ["2", "default"]);
    }

    #[test]
    fn fault_is_named_with_its_key() {
        for (site, key) in [
            (json!({}), "to"),
            (json!({ "to": "Shop!" }), "to"),
            (json!({ "to": "a", "min_tls": 1.1 }), "min_tls"),
            (json!({ "to": "a", "min_tls": 1.3, "certificate": "none" }), "min_tls"),
            (json!({ "to": "a", "compres": false }), "compres"),
            (json!({ "to": "a", "path": "/x" }), "path"),
            (json!({ "to": "a", "sources": [] }), "sources"),
            (json!({ "to": "a", "rule": [{ "sources": false }] }), "rule 1.sources"),
            (json!({ "to": "a", "rule": [{ "to": false }] }), "rule 1.to"),
            (json!({ "to": "a", "basic_auth": "ann:secret" }), "basic_auth[0]"),
            (json!({ "to": "a", "passthrough": true, "rate_limit": { "rate": "1/s" } }), "rate_limit"),
            (
                json!({ "to": "a", "request_headers": { "set": { "Content-Length": "1" } } }),
                "request_headers.set.Content-Length",
            ),
            (json!({ "to": "a", "cors": { "origins": ["*"], "credentials": true } }), "cors.credentials"),
            (json!({ "rule": [{ "to": "a" }, { "to": "a", "regex": "(" }] }), "rule 2.regex"),
            (json!({ "rule": [{ "to": "a", "path": "/api/*" }] }), "rule 1.path"),
            (json!({ "rule": [{ "to": "a", "hosts": ["h1"] }] }), "rule 1.hosts"),
        ] {
            let fault = parse(site.clone()).unwrap_err();
            assert_eq!(fault.key, key, "{site}: {fault}");
            assert!(!fault.why.contains("secret"), "{fault}");
        }
    }

    #[test]
    fn site_is_never_plain_because_its_certificate_is_missing() {
        let available = |has_acme| AvailableSources { has_file: false, is_inner: false, has_acme };
        let (open, closed) = (
            SiteSettings::default(),
            SiteSettings { client_ca: Some(CertificateList(Vec::new())), ..SiteSettings::default() },
        );
        assert_eq!(CertificateSource::of("a.com", &open, available(false)), CertificateSource::None);
        assert_eq!(CertificateSource::of("a.com", &open, available(true)), CertificateSource::Acme);
        assert_eq!(CertificateSource::of("*.a.com", &open, available(true)), CertificateSource::Files);
        assert_eq!(CertificateSource::of("a.com", &closed, available(false)), CertificateSource::Files);
    }

    #[test]
    fn own_value_wins_and_the_sites_rate_limit_is_not_inherited() {
        let rules = json!([{ "path": "/a", "timeout": "2s", "compress": false }, { "path": "/b" }]);
        let limit = json!({ "rate": "1/s" });
        let site = json!({ "to": "a", "timeout": "1s", "compress": true, "rate_limit": limit, "rule": rules });
        let site = parse(site).unwrap();

        let values = |rule: &Rule| (rule.timeout().as_secs(), rule.compress, rule.rate_limit.len());
        assert_eq!(values(&site.rules[0]), (2, false, 0));
        assert_eq!(values(&site.rules[1]), (1, true, 0));
        assert_eq!(site.settings.rate_limit.len(), 1);
    }

    #[test]
    fn rule_keeps_the_bans_and_the_removed_headers_of_its_site() {
        let own = json!({ "path": "/a", "deny_sources": "10.0.0.2", "request_headers": { "set": { "x-tier": "a" } } });
        let free = json!({ "path": "/b", "deny_sources": false, "request_headers": false });
        let headers = json!({ "remove": ["x-user"], "set": { "x-token": "secret", "x-tier": "site" } });
        let site = json!({ "to": "a", "deny_sources": "10.0.0.1", "request_headers": headers, "rule": [own, free] });
        let site = parse(site).unwrap();

        let admitted = |rule: &Rule| [1, 2].map(|last| rule.admits([10, 0, 0, last].into()));
        assert_eq!([admitted(&site.rules[0]), admitted(&site.rules[1])], [[false, false], [true, true]]);
        let expected = json!({ "set": { "x-tier": "a" }, "remove": ["x-token", "x-user"] });
        assert_eq!(site.rules[0].to_table()["request_headers"], expected);
        assert!(site.rules[1].request_headers.is_none());
    }

    #[test]
    fn manual_describes_every_key() {
        use crate::keys::HasKeys as _;

        let manual = include_str!("../../../docs/reference/sites.md");
        let of_rules = Rule::KEYS.iter().map(|key| key.name);
        for name in of_rules.chain(SiteSettings::KEYS.iter().map(|key| key.name)) {
            let is_described = manual.contains(&format!("`{name}`")) || manual.contains(&format!("`{name}."));
            assert!(is_described, "docs/reference/sites.md lacks `{name}`");
        }
    }
}
