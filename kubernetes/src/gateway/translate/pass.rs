//! One translation of all objects, and what it keeps for the next.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use overlay_routes::claims::Claims;
use overlay_routes::gateway::Credential;

use super::backends::Backends;
use super::hosts::Host;
use super::listeners::Credentials;
use super::policy::Policies;
use super::rules::{self, Inheritance, Rules};
use crate::gateway::objects::{Key, Kind, Object};
use crate::gateway::outcome::Outcome;

/// The rules of routes, by the route's UID, its generation, and what it inherits.
pub(super) type KnownRules = HashMap<(String, i64, String), Arc<Rules>>;

/// The results that one pass keeps for the next.
#[derive(Debug, Default)]
pub(in crate::gateway) struct Memory {
    pub(super) rules: KnownRules,
    pub(super) credentials: Credentials,
    pub(super) policies: Option<Arc<Policies>>,
    /// The sites of Ingresses, by their host.
    pub(super) hosts: HashMap<String, Arc<Host>>,
    /// The holders of names, by the proxies that serve them.
    pub(super) claims: BTreeMap<Key, Claims>,
    /// The certificate for the hosts of Ingresses that have none.
    pub(in crate::gateway) fallback: Credential,
}

impl Memory {
    /// Forgets everything that depends on Services, Secrets, grants or policies.
    pub(in crate::gateway) fn forget_references(&mut self) {
        (self.rules, self.credentials, self.policies, self.hosts) = Default::default();
    }
}

pub(super) struct Pass<'a> {
    pub(super) backends: Backends<'a>,
    pub(super) policies: Arc<Policies>,
    pub(super) memory: &'a mut Memory,
    pub(super) earlier_rules: KnownRules,
    pub(super) earlier_claims: BTreeMap<Key, Claims>,
    pub(super) outcome: Outcome,
}

impl Pass<'_> {
    /// The rules of a route, with what it inherits and the id of that.
    pub(super) fn rules(&mut self, route: (Kind, &Object), (inherited, id): (&Inheritance, &str)) -> Arc<Rules> {
        let known = self.memory.rules.entry((route.1.uid.clone(), route.1.generation, id.to_owned()));
        let translate = || Arc::new(rules::translate((&self.backends, &self.policies), route, inherited));
        Arc::clone(known.or_insert_with_key(|key| self.earlier_rules.remove(key).unwrap_or_else(translate)))
    }
}
