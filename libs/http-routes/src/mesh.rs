//! The definitions of the mesh: the rules of a service, which are those of a site, and the settings of its proxies.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::Rule;
use crate::proxy::ProxyDefinition;
use crate::site::{self, DESTINATIONS, Site, make_lists};
use crate::site_urls::urls_of;
use crate::values::{ValidationError, read};

/// The name of the mesh's one definition.
pub const NAME: &str = "mesh";
/// The keys of a site that mean nothing between services.
const EDGE_KEYS: [&str; 10] =
    ["hosts", "proxies", "private", "visitors", "http", "min_tls", "certificate", "client_ca", "passthrough", "cache"];
/// The keys of a proxy that the mesh has too.
const SETTINGS: [&str; 6] =
    ["access_log", "otlp", "sample_percent", "max_connections", "max_client_connections", "normalise_paths"];
/// The wait for an answer's head. Programs have their own timeouts, and the switch must not cut a slow request short.
pub const TIMEOUT: &str = "1h";

/// The checked rules of a service.
#[derive(Debug)]
pub struct ServiceRules {
    /// Its ports that speak HTTP; all its TCP ports if empty.
    pub ports: Vec<u16>,
    /// The text of the site that has the same rules, with the mesh's defaults.
    pub text: String,
    /// That site.
    pub site: Site,
}

impl ServiceRules {
    /// Parses and checks a definition. Requests that no rule takes go to the service itself.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(service: &str, text: &str) -> Result<Self, ValidationError> {
        let mut table = site::table(text)?;
        let at_edge = |key: &str| ValidationError::new(key, "only a site has this key");
        if let Some(key) = EDGE_KEYS.into_iter().find(|key| table.contains_key(*key)) {
            return Err(at_edge(key));
        }
        if let Some((key, _)) = urls_of(&table).first() {
            return Err(ValidationError::new(key, "only a site can lead to a URL; name a service"));
        }
        make_lists(&mut table, &["ports"])?;
        let ports = table.remove("ports").map_or(Ok(Vec::new()), read).map_err(|fault| fault.below("ports"))?;
        if !DESTINATIONS.iter().any(|key| table.contains_key(*key)) {
            table.insert("to".to_owned(), service.into());
        }
        table.entry("protocol").or_insert("same".into());
        table.entry("timeout").or_insert(TIMEOUT.into());
        let text = site::text(table);
        let site = Site::parse(service, &text)?;
        for (rule, number) in site.rules.iter().zip(1..) {
            if rule.cache || !rule.visitors.is_empty() {
                return Err(at_edge(if rule.cache { "cache" } else { "visitors" }).below(&format!("rule {number}")));
            }
        }
        Ok(Self { ports, text, site })
    }

    /// Refuses logins and lists of sources. They apply only at the service's address, so any client gets round them by calling an
    /// instance. [`Self::parse`] accepts them, because stored rules must keep what protection they give.
    ///
    /// # Errors
    /// With all such keys.
    pub fn check_guards(&self) -> Result<(), ValidationError> {
        let of_rule = |rule: &Rule| {
            [
                ("basic_auth", !rule.basic_auth.is_empty()),
                ("jwt", rule.jwt.is_some()),
                ("forward_auth", rule.forward_auth.is_some()),
                ("sources", !rule.sources.is_empty()),
                ("deny_sources", !rule.deny_sources.is_empty()),
            ]
        };
        let set = self.site.rules.iter().flat_map(of_rule).filter(|(_, is_set)| *is_set);
        let keys: BTreeSet<&str> = set.map(|(key, _)| key).collect();
        if keys.is_empty() {
            return Ok(());
        }

        let why = "this cannot guard a service, because a client can call a container by its own name; use the policy, as in \
                   `allow tcp/80 from role=web to service:NAME http GET`, or put a site in front";
        Err(ValidationError::new(Vec::from_iter(keys).join(", "), why))
    }
}

/// Parses and checks the definition of the mesh.
///
/// # Errors
/// The first fault, with its key.
pub fn settings(text: &str) -> Result<ProxyDefinition, ValidationError> {
    let mut table = site::table(text)?;
    if let Some(key) = table.keys().find(|key| !SETTINGS.contains(&key.as_str())) {
        return Err(ValidationError::new(key, format!("the keys of the mesh are {}", SETTINGS.join(", "))));
    }
    table.insert("hosts".to_owned(), site::ALL_HOSTS.into());
    table.entry("max_connections").or_insert(Value::from(16_384));

    ProxyDefinition::parse(&site::text(table))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::tests::head;
    use crate::rule::UpstreamProtocol;

    #[test]
    fn requests_that_no_rule_takes_go_to_the_service_itself() {
        let text = r#"{"ports":80,"rule":[{"header":{"x-canary":"1"},"to":"next"}]}"#;
        let ServiceRules { ports, site, .. } = ServiceRules::parse("api", text).unwrap();
        let rule = |fields| &site.rules[site.find(&head("GET /", fields)).unwrap()];
        assert_eq!([rule(&[]), rule(&[("x-canary", "1")])].map(|it| it.to.0[0].0.to_string()), ["api", "next"]);
        assert_eq!(
            (ports, rule(&[]).protocol, rule(&[]).timeout().as_secs()),
            (vec![80], UpstreamProtocol::Same, 3600)
        );
    }

    #[test]
    fn keys_of_the_edge_are_refused() {
        for (text, key) in [(r#"{"hosts":"a"}"#, "hosts"), (r#"{"rule":[{"cache":true}]}"#, "rule 1.cache")] {
            assert_eq!(ServiceRules::parse("api", text).unwrap_err().key, key);
        }
        assert_eq!(settings(r#"{"acme":true}"#).unwrap_err().key, "acme");
        assert_eq!(settings("{}").unwrap().max_connections, 16_384);
    }

    #[test]
    fn guards_that_a_client_can_get_round_load_and_are_named() {
        let check = |text: &str| ServiceRules::parse("api", text).unwrap().check_guards().map_err(|fault| fault.key);
        assert_eq!(check(r#"{"timeout":"5s"}"#), Ok(()));
        assert_eq!(check(r#"{"forward_auth":{"to":"login","path":"/"}}"#), Err("forward_auth".to_owned()));
        let both = r#"{"sources":"10.0.0.0/8","rule":[{"path":"/admin","deny_sources":"10.1.0.0/16"}]}"#;
        assert_eq!(check(both), Err("deny_sources, sources".to_owned()));
    }
}
