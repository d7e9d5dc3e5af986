//! The active configuration as flat settings, each with its origin.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::endpoint::EndpointOwner;
use crate::origin::ValueOrigin;
use crate::reader::show_list;
use crate::schema::ConfigSection;
use crate::types::{Config, ForeignKind};

/// One value in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EffectiveSetting {
    /// The key path.
    pub key: String,
    /// The value as text. Each list element is a separate setting, with `[]` after the key.
    pub value: String,
    /// Where it came from.
    pub origin: ValueOrigin,
}

impl Config {
    /// Every value in effect in file order, each with its origin. No secret is among them: a configuration holds none.
    #[must_use]
    pub fn settings(&self) -> Vec<EffectiveSetting> {
        self.values()
            .into_iter()
            .map(|(key, value)| {
                let origin = self.origins.of(&key);
                EffectiveSetting { key, value, origin }
            })
            .collect()
    }

    /// Every value in effect as (key path, text), in file order.
    pub(crate) fn values(&self) -> Vec<(String, String)> {
        let mut out = FlatValues(Vec::new());
        out.section(&self.node);
        if let Some((_, shown)) = out.0.iter_mut().find(|(key, _)| key == "node.endpoints") {
            *shown = show_list(&self.own_endpoints());
        }
        out.section(&self.overlay);
        out.section(&self.plumbing);
        for member in &self.members {
            let key = |name: &str| format!("member[{}].{name}", member.name);
            out.put(&key("identity"), member.identity);
            match self.named.get(&EndpointOwner::Member(member.name.clone())) {
                Some(name) => out.put(&key("endpoint"), name),
                None => out.optional(&key("endpoint"), member.endpoint),
            }
            out.list(&key("allow"), &member.allow);
            out.optional(&key("encapsulation"), member.encapsulation);
        }
        for (name, encapsulation) in &self.certified {
            out.put(&format!("member[{name}].encapsulation"), encapsulation);
        }
        for (name, endpoint) in &self.given {
            out.put(&format!("member[{name}].endpoint"), endpoint);
        }
        for peer in &self.peers {
            let key = |name: &str| format!("peer[{}].{name}", peer.name);
            out.put(&key("encapsulation"), peer.kind.encapsulation());
            out.list(&key("allowed_ips"), &peer.allowed_ips);
            match &peer.kind {
                ForeignKind::Wireguard { public_key, endpoint, preshared_key_file, persistent_keepalive } => {
                    out.put(&key("public_key"), public_key);
                    match self.named.get(&EndpointOwner::Peer(peer.name.clone())) {
                        Some(name) => out.put(&key("endpoint"), name),
                        None => out.optional(&key("endpoint"), *endpoint),
                    }
                    out.optional(&key("preshared_key_file"), preshared_key_file.as_ref().map(|path| path.display()));
                    out.optional(&key("persistent_keepalive"), *persistent_keepalive);
                }
                ForeignKind::Gre { endpoint, key: gre_key, checksum, sequence } => {
                    out.put(&key("endpoint"), endpoint);
                    out.optional(&key("gre_key"), *gre_key);
                    out.put(&key("gre_checksum"), checksum);
                    out.put(&key("gre_sequence"), sequence);
                }
                ForeignKind::Ipip { endpoint } => out.put(&key("endpoint"), endpoint),
            }
        }
        out.section(&*self.policy);
        out.section(&self.limits);
        out.section(&self.paths);
        out.section(&self.log);
        out.section(&self.dns);
        out.section(&self.services);
        for (name, definition) in &self.services.definitions {
            out.inline_table(&format!("service.{name}"), definition);
        }
        for instance in &self.services.instances {
            out.inline_table(&format!("instance[{}]", instance.id), instance);
        }
        out.section(&self.metrics);
        out.section(&self.relay);
        out.0
    }
}

struct FlatValues(Vec<(String, String)>);

impl FlatValues {
    fn section(&mut self, section: &impl ConfigSection) {
        self.0.extend(section.values());
    }

    fn put(&mut self, key: &str, value: impl fmt::Display) {
        self.0.push((key.to_owned(), value.to_string()));
    }

    fn optional(&mut self, key: &str, value: Option<impl fmt::Display>) {
        if let Some(value) = value {
            self.put(key, value);
        }
    }

    fn inline_table(&mut self, key: &str, value: &impl Serialize) {
        self.optional(key, toml::Value::try_from(value).ok());
    }

    fn list(&mut self, key: &str, list: &[impl fmt::Display]) {
        self.put(key, show_list(list));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_shown_as_an_inline_table_that_the_file_accepts() {
        let config = Config::parse("[service.web]\nports = [{ name = \"http\", port = 80 }]\n", "f").expect("valid");
        let shown = config.settings().into_iter().find(|setting| setting.key == "service.web").expect("shown").value;
        assert!(!shown.contains('\n'), "{shown}");
        let again = Config::parse(&format!("service.web = {shown}"), "f").expect("valid");
        assert_eq!(again.services.definitions, config.services.definitions);
    }
}
