//! An untyped view of [`crate::kubernetes::ingress`], for programs that were written against it. It only converts.

#![allow(deprecated)]

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::claims::HostClaims;
pub use crate::kubernetes::ingress::path::{PathKind, PathMatching};
pub use crate::kubernetes::ingress::settings::UpstreamTls;
use crate::kubernetes::ingress::{ClassSettings, IngressSpec, IngressVerdict, IngressWarning, parsed, path, settings};
use crate::kubernetes::lenient;
use crate::kubernetes::service::PortRef;
use crate::rule::UpstreamProtocol;
use crate::site::KeyTable;

#[doc(hidden)]
pub use crate::former_names::ingress::*;

const NEEDS_TYPED_VIEW: &str = "it has a snippet, a variable or a login that only `kubernetes::ingress` translates";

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

/// The annotations of one Ingress.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The keys that all its rules get.
    pub rule: KeyTable,
    /// The path that backends get, in which `${1}` stands for a group of the Ingress's path.
    pub rewrite_target: Option<String>,
    /// The path to which `/` is redirected.
    pub app_root: Option<String>,
    /// Whether hosts with a certificate redirect plain HTTP.
    pub redirects_with_tls: bool,
    /// Whether all hosts do.
    pub redirects_always: bool,
    /// Whether each host with or without `www.` redirects to the other.
    pub redirects_www: bool,
    /// Whether the backend ends TLS.
    pub is_passthrough: bool,
    /// The protocol of the backends.
    pub protocol: UpstreamProtocol,
    /// TLS to them.
    pub tls: Option<UpstreamTls>,
    /// The Secret with the users of basic authentication.
    pub users: Option<String>,
    /// The service that decides about each request.
    pub auth: Option<AuthService>,
    /// The requests that it takes from another Ingress with the same paths.
    pub canary: Option<Canary>,
}

/// The service of `auth-url`.
#[derive(Debug, Clone)]
pub struct AuthService {
    /// Its host; `None` for the request's own.
    pub host: Option<String>,
    /// Its port.
    pub port: u16,
    /// Whether it speaks TLS.
    pub is_secure: bool,
    /// The path that is asked for.
    pub path: String,
    /// The value of a rule's `forward_auth`.
    pub rule: Value,
}

/// The requests of a canary.
#[derive(Debug, Clone, Default)]
pub struct Canary {
    /// Values of a rule's `header`, in their order of precedence. With each goes whether it leads to the canary or away from it.
    pub headers: Vec<(Value, bool)>,
    /// The shares of the canary and of the main backend in all other requests.
    pub weights: (u32, u32),
}

impl Ingress {
    /// Reads an Ingress from its annotations and its `spec`.
    #[must_use]
    pub fn read(annotations: &Value, spec: &Value) -> Self {
        let spec: IngressSpec = lenient::read(spec);
        let typed = parsed::ParsedIngress::read(&lenient::read(annotations), &spec, &ClassSettings::default());
        let server_snippet = typed.settings.server_snippet.as_ref().map(|_| "server-snippet".to_owned());
        let clients = typed.settings.logins.clients.as_ref().map(|_| "auth-tls-secret".to_owned());
        Self {
            paths: typed
                .paths
                .into_iter()
                .filter(|path| path.kind != PathKind::Host)
                .map(IngressPath::from_typed)
                .collect(),
            tls: spec.tls.into_iter().map(|tls| (tls.secret_name, tls.hosts)).collect(),
            uses_regex: typed.settings.uses_regex,
            guards_hosts: clients.or(typed.settings.guards_hosts.clone()).or(server_snippet),
            settings: match typed.verdict.refusals.first() {
                Some(refusal) => Err(refusal.to_string()),
                // These types have no place for the closed paths and headers of a snippet, or for a Secret's format.
                None if typed.settings.needs_current_proxy || typed.settings.logins.has_user_map() => {
                    Err(NEEDS_TYPED_VIEW.to_owned())
                }
                None => Ok(Settings::from_typed(typed.settings)),
            },
            ignored: typed.verdict.warnings.into_iter().filter_map(ignored_annotation).collect(),
        }
    }

    /// Every host name that it takes.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.typed_hosts().names()
    }

    /// Takes its names for its namespace, which shares them as `shared` says. If another has one, it is refused and loses its paths there.
    pub fn claim(&mut self, claims: &mut HostClaims, (namespace, shared): (&str, &str)) {
        let mut typed = self.typed_hosts();
        typed.claim(claims, namespace, shared);

        self.paths.retain(|path| typed.paths.iter().any(|kept| kept.host == path.host));
        if let Some(refusal) = typed.verdict.refusals.last() {
            self.settings = Err(refusal.to_string());
        }
    }

    /// The matching that one of its paths needs.
    #[must_use]
    pub fn matching(&self, path: &IngressPath) -> PathMatching {
        self.typed_hosts().matching(&path.typed_match())
    }

    /// A typed Ingress with the same hosts and paths.
    fn typed_hosts(&self) -> parsed::ParsedIngress {
        let redirects_www = self.settings.as_ref().is_ok_and(|settings| settings.redirects_www);
        parsed::ParsedIngress {
            paths: self.paths.iter().map(IngressPath::typed_match).collect(),
            settings: settings::IngressSettings {
                redirects_www,
                uses_regex: self.uses_regex,
                guards_hosts: self.guards_hosts.clone(),
                ..Default::default()
            },
            verdict: IngressVerdict::default(),
        }
    }
}

fn ignored_annotation(warning: IngressWarning) -> Option<String> {
    match warning {
        IngressWarning::IgnoredAnnotation(name) | IngressWarning::UnknownAnnotation(name) => Some(name),
        IngressWarning::Differs { name, .. } | IngressWarning::IgnoredValue { name, .. } => Some(name),
        _ => None,
    }
}

/// The host that `from-to-www-redirect` sends to this one.
#[must_use]
pub fn twin(host: &str) -> String {
    parsed::www_alias(host)
}

/// Refuses the Ingresses that share a host with one whose refused annotation protects that whole host. Each comes with its name.
pub fn refuse_guarded<'a>(all: impl IntoIterator<Item = (String, &'a mut Ingress)>) {
    let all = Vec::from_iter(all);
    let mut guarded = parsed::GuardedHosts::default();
    for (name, ingress) in &all {
        guarded.insert(name, &ingress.typed_hosts());
    }

    for (_, ingress) in all {
        if ingress.settings.is_ok()
            && let Some(refusal) = guarded.refusal(&ingress.typed_hosts())
        {
            ingress.settings = Err(refusal.to_string());
        }
    }
}

impl IngressPath {
    /// The keys of a rule that match it.
    ///
    /// # Errors
    /// When it is not a valid path or expression.
    pub fn condition(&self, matching: PathMatching) -> Result<KeyTable, String> {
        self.typed_match().condition(matching).map(|rule| rule.to_table()).map_err(|refusal| refusal.to_string())
    }

    /// The keys of a rule that takes at least its requests, even if it is not valid.
    #[must_use]
    pub fn widest_condition(&self, matching: PathMatching) -> KeyTable {
        self.typed_match().widest_condition(matching).to_table()
    }

    /// Whether it answers a certificate authority, and so is never redirected to HTTPS.
    #[must_use]
    pub fn is_challenge(&self) -> bool {
        self.typed_match().is_challenge()
    }

    fn from_typed(typed: path::IngressPath) -> Self {
        let port = match typed.port {
            PortRef::Number(number) => number.into(),
            PortRef::Name(name) => name.into(),
            PortRef::Target(_) | PortRef::Missing => Value::Null,
        };
        Self { host: typed.host, path: typed.path, kind: typed.kind, service: typed.service, port }
    }

    /// A typed path that matches the same requests.
    fn typed_match(&self) -> path::IngressPath {
        let Self { host, path, kind, service, .. } = self.clone();
        path::IngressPath { host, path, kind, service, port: PortRef::Missing }
    }
}

impl Settings {
    fn from_typed(typed: settings::IngressSettings) -> Self {
        let header = |condition: &settings::CanaryMatch| {
            let is_for_canary = condition.destination == settings::CanaryDestination::Canary;
            (json!({ condition.header.0.as_str(): condition.value }), is_for_canary)
        };

        Self {
            rule: typed.rule.to_table(),
            rewrite_target: typed.rewrite_target.map(|template| template.0),
            app_root: typed.app_root.map(|template| template.0),
            redirects_with_tls: typed.redirects_with_tls,
            redirects_always: typed.redirects_always,
            redirects_www: typed.redirects_www,
            is_passthrough: typed.is_passthrough,
            protocol: typed.protocol,
            tls: typed.tls,
            users: typed.logins.passwords.map(|passwords| passwords.secret.text),
            auth: typed.logins.service.map(|auth| AuthService {
                host: auth.host,
                port: auth.port,
                is_secure: auth.is_secure,
                path: auth.path,
                rule: json!(auth.rule),
            }),
            canary: typed.canary.map(|canary| Canary {
                headers: canary.matches.iter().map(header).collect(),
                weights: (canary.weight, canary.main_weight),
            }),
        }
    }
}
