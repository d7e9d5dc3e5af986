//! Kubernetes Ingresses, read as ingress-nginx reads them. The controller and `overlayctl kubernetes check` share this.
//!
//! An Ingress whose protection cannot be honoured is refused whole. Any other annotation of ingress-nginx that has no effect gets a note.

mod annotations;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

pub use self::annotations::{AuthService, Canary, Settings, UpstreamTls, foreign_protections};
use crate::claims::{self, Claims};
use crate::gateway::{ANY_HOST, Entry, starting_like};
use crate::site::Table;

/// The paths that certificate authorities ask for over plain HTTP.
const CHALLENGES: &str = "/.well-known/acme-challenge";

/// The paths, certificates and annotations of one Ingress.
#[derive(Debug, Clone)]
pub struct Ingress {
    /// Its paths.
    pub paths: Vec<IngressPath>,
    /// Its certificates: the name of a Secret, which may be empty, and the hosts for it.
    pub tls: Vec<(String, Vec<String>)>,
    /// Its annotations, or why it is refused.
    pub settings: Result<Settings, String>,
    /// Whether it makes the paths of its hosts regular expressions. That counts even if it is refused.
    pub uses_regex: bool,
    /// Its annotation that protects all paths of its hosts, also those of other Ingresses. It is refused then.
    pub guards_hosts: Option<String>,
    /// The annotations that have no effect.
    pub ignored: Vec<String>,
}

/// One path of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressPath {
    /// The host, written like the name of a site.
    pub host: String,
    /// The path as it is written.
    pub path: String,
    /// How it is matched.
    pub kind: PathKind,
    /// The Service.
    pub service: String,
    /// The number or the name of its port.
    pub port: Value,
}

/// The `pathType` of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathKind {
    /// The whole path.
    Exact,
    /// Whole segments.
    Prefix,
    /// Any path that begins with the text, which is what `ImplementationSpecific` means to ingress-nginx.
    Text,
    /// The `defaultBackend`.
    Default,
}

/// How all paths of one host are matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Matching {
    /// By their types.
    Plain,
    /// The same, but as expressions in the order of their lengths, because one is of the kind [`PathKind::Text`].
    Text,
    /// As expressions for the start of the path, in any case, whatever their types.
    Regex,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl Ingress {
    /// Reads an Ingress from its annotations and its `spec`.
    #[must_use]
    pub fn read(annotations: &Value, spec: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let path = |host: &str, path: &str, kind, backend: &Value| {
            let port = &backend["service"]["port"];
            let port = Some(&port["number"]).filter(|it| !it.is_null()).unwrap_or(&port["name"]).clone();
            let (host, path) = (host.to_owned(), if path.is_empty() { "/" } else { path }.to_owned());
            IngressPath { host, path, kind, service: text(&backend["service"]["name"]), port }
        };
        let (mut paths, default) = (Vec::new(), spec.get("defaultBackend").filter(|it| it.is_object()));
        for rule in list(&spec["rules"]) {
            let host = rule["host"].as_str().filter(|host| !host.is_empty()).unwrap_or(ANY_HOST);
            for given in list(&rule["http"]["paths"]) {
                let kind = match given["pathType"].as_str() {
                    Some("Exact") => PathKind::Exact,
                    Some("Prefix") => PathKind::Prefix,
                    _ => PathKind::Text,
                };
                paths.push(path(host, &text(&given["path"]), kind, &given["backend"]));
            }
            paths.extend(default.map(|backend| path(host, "/", PathKind::Default, backend)));
        }
        if list(&spec["rules"]).is_empty() {
            paths.extend(default.map(|backend| path(ANY_HOST, "/", PathKind::Default, backend)));
        }
        let tls = list(&spec["tls"]).iter();
        let tls = tls.map(|it| (text(&it["secretName"]), list(&it["hosts"]).iter().map(text).collect())).collect();
        let (settings, ignored) = annotations::read(annotations);
        let (uses_regex, guards_hosts) =
            (annotations::uses_regex(annotations), annotations::guard_of_hosts(annotations));
        let mut ingress = Self { paths, tls, settings, uses_regex, guards_hosts, ignored };
        if let Err(why) = ingress.check() {
            ingress.settings = Err(why);
        }
        ingress
    }

    fn check(&self) -> Result<(), String> {
        let settings = self.settings.as_ref().map_err(String::clone)?;
        for path in &self.paths {
            if path.service.is_empty() {
                return Err(format!("the backend of {} is not a Service", path.path));
            }
            if settings.is_passthrough && path.host.starts_with('*') {
                return Err("ssl-passthrough needs a host without a wildcard in each rule".to_owned());
            }
            path.condition(self.matching(path))?;
        }
        Ok(())
    }

    /// Every host name that it takes.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        let hosts = self.paths.iter().map(|path| &path.host);
        let has_twins = self.settings.as_ref().is_ok_and(|settings| settings.redirects_www);
        let twins = hosts.clone().filter(|host| has_twins && !host.starts_with('*')).map(|host| twin(host));
        hosts.cloned().chain(twins).collect()
    }

    /// Takes its names for its namespace, which shares them as `shared` says. If another has one, it is refused and loses its paths there.
    pub fn claim(&mut self, claims: &mut Claims, (namespace, shared): (&str, &str)) {
        for name in self.names() {
            let Some(holder) = claims.obstacle(&name, namespace) else {
                claims.insert(&name, namespace, shared);
                continue;
            };
            self.settings = Err(claims::refusal(&name, holder));
            self.paths.retain(|path| path.host != name);
        }
    }

    /// The matching that one of its paths needs. A host has the greatest of those of all its paths, in all Ingresses.
    #[must_use]
    pub fn matching(&self, path: &IngressPath) -> Matching {
        match path.kind {
            _ if self.uses_regex => Matching::Regex,
            PathKind::Text if path.path != "/" => Matching::Text,
            _ => Matching::Plain,
        }
    }
}

/// The class that an Ingress names.
#[must_use]
pub fn class_of<'a>(annotations: &'a Value, spec: &'a Value) -> Option<&'a str> {
    spec["ingressClassName"].as_str().or(annotations["kubernetes.io/ingress.class"].as_str())
}

/// The warning for Ingresses of several classes, which people use to keep private hosts apart.
#[must_use]
pub fn mixed_classes(classes: &BTreeSet<&str>) -> Option<String> {
    let names = Vec::from_iter(classes.iter().copied()).join(", ");
    (classes.len() > 1)
        .then(|| format!("the classes {names} get the same address, so none of them keeps an Ingress private"))
}

/// The host that `from-to-www-redirect` sends to this one.
#[must_use]
pub fn twin(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

/// Refuses the Ingresses that share a host with one whose refused annotation protects that whole host. Each comes with its name.
pub fn refuse_guarded<'a>(all: impl IntoIterator<Item = (String, &'a mut Ingress)>) {
    let (all, mut guarded): (Vec<_>, _) = (all.into_iter().collect(), BTreeMap::new());
    for (name, Ingress { paths, guards_hosts, .. }) in &all {
        let why = guards_hosts
            .as_ref()
            .map(|it| format!("{it} of the Ingress {name} protects its whole host, and is not supported"));
        guarded.extend(
            paths
                .iter()
                .filter(|path| path.host != ANY_HOST)
                .filter_map(|path| Some((path.host.clone(), why.clone()?))),
        );
    }
    for (_, ingress) in all.into_iter().filter(|(_, ingress)| ingress.settings.is_ok()) {
        if let Some(why) =
            ingress.paths.iter().find_map(|path| guarded.get(&path.host).filter(|_| !path.is_challenge()))
        {
            ingress.settings = Err(why.clone());
        }
    }
}

impl IngressPath {
    /// The keys of a rule that match it.
    ///
    /// # Errors
    /// When it is no valid path or expression.
    pub fn condition(&self, matching: Matching) -> Result<Table, String> {
        // Requests are matched in their normal form.
        let normal = crate::normalise::path(&self.path).map_or_else(|_| self.path.clone(), Into::into);
        if matching == Matching::Regex && !self.path.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!(
                "the path {} is an expression, so write its spaces and letters beyond ASCII as %XX",
                self.path
            ));
        }
        let escaped = || regex_lite::escape(normal.trim_end_matches('/'));
        let (key, value) = match (matching, self.kind) {
            (_, PathKind::Default) => return Ok(Table::new()),
            (Matching::Regex, _) => ("regex", format!("(?i)(?:{}).*", self.path)),
            (_, PathKind::Exact) => ("exact", self.path.clone()),
            (Matching::Plain, _) => ("path", self.path.clone()),
            (_, PathKind::Prefix) => ("regex", format!("{}(?:/.*)?", escaped())),
            (_, PathKind::Text) => ("regex", format!("{}.*", regex_lite::escape(&normal))),
        };
        let rule = Table::from_iter([(key.to_owned(), value.into())]);
        let checked = Entry { rule: rule.clone(), ..Entry::default() }.to_rule();
        checked.map(|_| rule).map_err(|fault| format!("the path {}: {}", self.path, fault.why))
    }

    /// The keys of a rule that takes at least its requests, even if it is not valid.
    #[must_use]
    pub fn widest_condition(&self, matching: Matching) -> Table {
        self.condition(matching).unwrap_or_else(|_| starting_like(&self.path))
    }

    /// Whether it answers a certificate authority, and so is never redirected to HTTPS.
    #[must_use]
    pub fn is_challenge(&self) -> bool {
        self.path.starts_with(CHALLENGES)
    }
}
