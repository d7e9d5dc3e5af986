//! One Ingress with its annotations parsed, and its claim on host names.

use std::collections::{BTreeMap, BTreeSet};

use super::annotations;
use super::path::{IngressPath, Matching, PathKind};
use super::settings::Settings;
use super::spec::{Annotations, IngressSpec};
use super::verdict::Refusal;
use crate::claims::Claims;
use crate::gateway::ANY_HOST;

#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) paths: Vec<IngressPath>,
    pub(crate) settings: Result<Settings, Refusal>,
    /// Whether it makes the paths of its hosts regular expressions. That counts even if it is refused.
    pub(crate) uses_regex: bool,
    /// Its annotation that protects all paths of its hosts, also those of other Ingresses. It is refused then.
    pub(crate) guards_hosts: Option<String>,
    /// The annotations that have no effect.
    pub(crate) ignored: Vec<String>,
}

impl Ingress {
    pub(crate) fn read(annotations: &Annotations, spec: &IngressSpec) -> Self {
        let (settings, ignored) = match annotations::read(annotations) {
            Ok((settings, ignored)) => (Ok(settings), ignored),
            Err(refusal) => (Err(refusal), Vec::new()),
        };
        let mut ingress = Self {
            paths: spec.paths(),
            settings,
            uses_regex: annotations::uses_regex(annotations),
            guards_hosts: annotations::guard_of_hosts(annotations),
            ignored,
        };

        if let Err(refusal) = ingress.check_paths() {
            ingress.settings = Err(refusal);
        }
        ingress
    }

    fn check_paths(&self) -> Result<(), Refusal> {
        let Ok(settings) = &self.settings else { return Ok(()) };

        for path in &self.paths {
            if path.service.is_empty() {
                return Err(Refusal::NotAService(path.path.clone()));
            }
            if settings.is_passthrough && path.host.starts_with('*') {
                return Err(Refusal::PassthroughWithWildcard);
            }
            path.condition(self.matching(path))?;
        }
        Ok(())
    }

    pub(super) fn redirects_www(&self) -> bool {
        self.settings.as_ref().is_ok_and(|settings| settings.redirects_www)
    }

    /// Every host name that it takes.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for path in &self.paths {
            names.insert(path.host.clone());
            if self.redirects_www() && !path.host.starts_with('*') {
                names.insert(www_alias(&path.host));
            }
        }
        names
    }

    /// Takes its names for its namespace. If another namespace has one, it is refused and loses its paths there.
    pub(crate) fn claim(&mut self, claims: &mut Claims, namespace: &str, shared_with: &str) {
        for host in self.names() {
            match claims.obstacle(&host, namespace) {
                None => claims.insert(&host, namespace, shared_with),
                Some(holder) => {
                    self.paths.retain(|path| path.host != host);
                    self.settings = Err(Refusal::HostTaken { host, holder: holder.to_owned() });
                }
            }
        }
    }

    /// The matching that one of its paths needs. A host has the greatest of those of all its paths, in all Ingresses.
    pub(crate) fn matching(&self, path: &IngressPath) -> Matching {
        if self.uses_regex {
            Matching::Regex
        } else if path.kind == PathKind::Text && path.path != "/" {
            Matching::Text
        } else {
            Matching::Plain
        }
    }
}

/// The host that `from-to-www-redirect` sends to this one.
pub(crate) fn www_alias(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

/// The hosts that an unsupported annotation protects as a whole. No Ingress is served there.
#[derive(Default)]
pub(crate) struct GuardedHosts(BTreeMap<String, Refusal>);

impl GuardedHosts {
    /// Adds the hosts of an Ingress, if it has such an annotation.
    pub(crate) fn insert(&mut self, name: &str, ingress: &Ingress) {
        let Some(annotation) = &ingress.guards_hosts else { return };

        for path in ingress.paths.iter().filter(|path| path.host != ANY_HOST) {
            let refusal = Refusal::GuardedHost { annotation: annotation.clone(), ingress: name.to_owned() };
            self.0.insert(path.host.clone(), refusal);
        }
    }

    pub(crate) fn refusal(&self, ingress: &Ingress) -> Option<Refusal> {
        ingress.paths.iter().filter(|path| !path.is_challenge()).find_map(|path| self.0.get(&path.host)).cloned()
    }
}
