//! The settings that the annotations of an Ingress stand for.

use super::logins::LoginSettings;
use super::snippet::Snippet;
use super::verdict::IngressRefusal;
use crate::nginx::NginxExtras;
use crate::rewrite::Template;
use crate::rule::{Rule, UpstreamProtocol, ValueMatch};
use crate::values::Field;

/// The annotations of one Ingress.
#[derive(Debug, Clone, Default)]
pub(crate) struct IngressSettings {
    /// Whether it makes the paths of its hosts regular expressions. That counts even if it is refused.
    pub(crate) uses_regex: bool,
    /// Whether it asks for that by `use-regex`, and not only by `rewrite-target`.
    pub(crate) has_use_regex: bool,
    /// Its refused annotation that protects all paths of its hosts, also those of other Ingresses.
    pub(crate) guards_hosts: Option<String>,
    /// The keys that all its rules get.
    pub(crate) rule: Rule,
    /// Their further settings, before snippets add to them.
    pub(crate) extras: NginxExtras,
    /// Whether it names the path of its affinity cookie.
    pub(crate) has_cookie_path: bool,
    /// The effects of snippets on its own paths.
    pub(crate) location: Snippet,
    /// Their effects on all paths of its hosts. These count even if it is refused.
    pub(crate) server: Snippet,
    /// The ConfigMap with headers for its responses.
    pub(crate) custom_headers: Option<String>,
    /// The text of its own `server-snippet`.
    pub(crate) server_snippet: Option<String>,
    /// Further names of its host.
    pub(crate) aliases: Vec<String>,
    /// The status of redirects to HTTPS, and to or from `www.`.
    pub(crate) redirect_status: u16,
    /// The starts of the paths that are never redirected to HTTPS.
    pub(crate) plain_paths: Vec<String>,
    /// The path that backends get, in which `${1}` stands for a group of the Ingress's path.
    pub(crate) rewrite_target: Option<Template>,
    /// The path to which `/` is redirected.
    pub(crate) app_root: Option<Template>,
    /// Whether hosts with a certificate redirect plain HTTP.
    pub(crate) redirects_with_tls: bool,
    /// Whether all hosts do.
    pub(crate) redirects_always: bool,
    /// Whether each host with or without `www.` redirects to the other.
    pub(crate) redirects_www: bool,
    /// Whether the backend ends TLS.
    pub(crate) is_passthrough: bool,
    /// The protocol of the backends.
    pub(crate) protocol: UpstreamProtocol,
    /// TLS to them.
    pub(crate) tls: Option<UpstreamTls>,
    /// Its `proxy-ssl-*`, if it has a Secret and the other Ingresses of its hosts may inherit them.
    pub(crate) tls_for_host: Option<Result<UpstreamTls, IngressRefusal>>,
    /// Its passwords, authentication service and client certificates.
    pub(crate) logins: LoginSettings,
    /// The requests that it takes from another Ingress with the same paths.
    pub(crate) canary: Option<Canary>,
}

impl IngressSettings {
    /// Whether every request that the ranges of `asking` admit reaches the backend of a path, snippets aside.
    pub(super) fn only_forwards(&self, path: &str, asking: &Self) -> bool {
        let Rule { sources, deny_sources, redirect, .. } = &self.rule;
        let allows_same = sources.is_empty() || *sources == asking.rule.sources && !asking.logins.satisfies_any;
        let denies_same = deny_sources.iter().all(|range| asking.rule.deny_sources.contains(range));

        let adds_guard = self.logins.protects(path) || !allows_same || !denies_same;
        !adds_guard && self.rewrite_target.is_none() && redirect.is_none()
    }
}

/// TLS to the backends of an Ingress.
#[derive(Debug, Clone, Default)]
pub(crate) struct UpstreamTls {
    /// The Secret with the proxy's certificate and the backend's authorities.
    pub(crate) secret: Option<String>,
    /// The name that the backend's certificate must have; it is not checked if absent.
    pub(crate) verified_name: Option<String>,
    /// The server name that is sent.
    pub(crate) server_name: Option<String>,
}

/// The requests of a canary.
#[derive(Debug, Clone)]
pub(crate) struct Canary {
    /// The headers that choose a backend, in their order of precedence.
    pub(crate) matches: Vec<CanaryMatch>,
    /// The canary's share of all other requests.
    pub(crate) weight: u32,
    pub(crate) main_weight: u32,
}

#[derive(Debug, Clone)]
pub(crate) struct CanaryMatch {
    pub(crate) header: Field,
    pub(crate) value: ValueMatch,
    pub(crate) destination: CanaryDestination,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CanaryDestination {
    Main,
    Canary,
}
