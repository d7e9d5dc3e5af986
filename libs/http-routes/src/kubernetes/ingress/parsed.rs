//! One Ingress with its annotations parsed, and its claim on host names.

use std::collections::{BTreeMap, BTreeSet};

use super::annotations;
use super::class::ClassSettings;
use super::path::{IngressPath, PathKind, PathMatching};
use super::settings::IngressSettings;
use super::snippet::{PathOverlap, SnippetError};
use super::spec::{Annotations, IngressSpec};
use super::verdict::{IngressRefusal, IngressVerdict, IngressWarning};
use crate::claims::HostClaims;
use crate::gateway::ANY_HOST;

#[derive(Debug)]
pub(crate) struct ParsedIngress {
    pub(crate) paths: Vec<IngressPath>,
    /// If it is refused, these are incomplete, and no request may be served by them.
    pub(crate) settings: IngressSettings,
    /// The verdict before any Service or Secret is looked up.
    pub(crate) verdict: IngressVerdict,
}

impl ParsedIngress {
    pub(crate) fn read(annotations: &Annotations, spec: &IngressSpec, class: &ClassSettings) -> Self {
        let (settings, verdict) = annotations::read(annotations, &class.annotations);
        let mut ingress = Self { paths: spec.paths(), settings, verdict };
        ingress.check_paths();
        ingress
    }

    fn check_paths(&mut self) {
        for path in &self.paths {
            if path.kind == PathKind::Host {
                for (name, is_set) in [
                    ("auth-tls-secret", self.settings.logins.clients.is_some()),
                    ("ssl-passthrough", self.settings.is_passthrough),
                ] {
                    let consequence = "has no effect in a rule without paths; put it on the Ingress that has them";
                    if is_set {
                        self.verdict.warn(IngressWarning::Differs { name: name.to_owned(), consequence });
                    }
                }
                continue;
            }
            if path.service.is_empty() {
                self.verdict.refuse(IngressRefusal::NotAService(path.path.clone()));
            }
            if self.settings.is_passthrough && path.host.starts_with('*') {
                self.verdict.refuse(IngressRefusal::PassthroughWithWildcard);
            }
            if self.settings.server_snippet.is_some() && path.host == ANY_HOST {
                let annotation = "server-snippet".to_owned();
                self.verdict.refuse(IngressRefusal::UntranslatableSnippet {
                    annotation,
                    why: SnippetError::NoHost.to_string(),
                });
            }
            match path.condition(self.matching(path)) {
                Err(refusal) => self.verdict.refuse(refusal),
                Ok(condition) => {
                    if self
                        .settings
                        .location
                        .path_overrides
                        .iter()
                        .any(|it| it.overlap(path, &condition) == PathOverlap::Part)
                    {
                        let why = SnippetError::BeyondPath(path.path.clone()).to_string();
                        let annotation = "configuration-snippet".to_owned();
                        self.verdict.refuse(IngressRefusal::UntranslatableSnippet { annotation, why });
                    }
                }
            }
        }
    }

    /// Its settings, unless it is refused.
    pub(super) fn accepted(&self) -> Option<&IngressSettings> {
        (!self.verdict.is_refused()).then_some(&self.settings)
    }

    fn closes_paths(&self) -> bool {
        !self.settings.location.path_overrides.is_empty() || !self.settings.server.path_overrides.is_empty()
    }

    pub(super) fn redirects_www(&self) -> bool {
        self.accepted().is_some_and(|settings| settings.redirects_www)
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
    pub(crate) fn claim(&mut self, claims: &mut HostClaims, namespace: &str, shared_with: &str) {
        for host in self.names() {
            match claims.obstacle(&host, namespace) {
                None => claims.insert(&host, namespace, shared_with),
                Some(holder) => {
                    let lost = Vec::from_iter(self.paths.extract_if(.., |path| path.host == host));
                    let holder = holder.to_owned();
                    if !lost.is_empty() && lost.iter().all(|path| path.kind == PathKind::Host) {
                        self.verdict.warn(IngressWarning::RuleIgnored { host, holder });
                    } else {
                        self.verdict.refuse(IngressRefusal::HostTaken { host, holder });
                    }
                }
            }
        }
    }

    /// The matching that one of its paths needs. A host has the greatest of those of all its paths, in all Ingresses.
    pub(crate) fn matching(&self, path: &IngressPath) -> PathMatching {
        if self.settings.uses_regex && path.kind != PathKind::Host {
            PathMatching::Regex
        } else if path.kind == PathKind::Text && path.path != "/" || self.closes_paths() {
            PathMatching::Text
        } else {
            PathMatching::Plain
        }
    }
}

/// The host that `from-to-www-redirect` sends to this one.
pub(crate) fn www_alias(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

/// The hosts that an unsupported annotation protects as a whole. No Ingress is served there.
#[derive(Default)]
pub(crate) struct GuardedHosts(BTreeMap<String, IngressRefusal>);

impl GuardedHosts {
    /// Adds the hosts of an Ingress, if it has such an annotation.
    pub(crate) fn insert(&mut self, name: &str, ingress: &ParsedIngress) {
        let Some(annotation) = &ingress.settings.guards_hosts else { return };

        for path in ingress.paths.iter().filter(|path| path.host != ANY_HOST) {
            let refusal = IngressRefusal::GuardedHost { annotation: annotation.clone(), ingress: name.to_owned() };
            self.0.insert(path.host.clone(), refusal);
        }
    }

    pub(crate) fn refusal(&self, ingress: &ParsedIngress) -> Option<IngressRefusal> {
        ingress.paths.iter().filter(|path| !path.is_challenge()).find_map(|path| self.0.get(&path.host)).cloned()
    }
}
