//! Recognises annotations that may protect a backend, and that the proxy cannot honour.

use super::spec::Annotations;
use super::verdict::{IngressRefusal, IngressVerdict, IngressWarning};

/// The prefix of the annotations of ingress-nginx.
pub(super) const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefixes of its older releases and of other controllers. Their protections are refused too.
const OTHER_PREFIXES: [&str; 3] = ["ingress.kubernetes.io/", "nginx.org/", "nginx.com/"];
/// Parts of the names of annotations that may protect a backend.
const PROTECTIONS: [&str; 7] = ["snippet", "auth-", "-auth", "jwt", "modsecurity", "owasp", "source-range"];
/// Parts of the prefixes of further controllers.
const FOREIGN_CONTROLLERS: [&str; 12] = [
    "ingress",
    "traefik",
    "haproxy",
    "konghq",
    "projectcontour",
    "apisix",
    "zalando",
    "higress",
    "gke.io",
    "openshift",
    "ngrok",
    "bunkerweb",
];
/// Parts of the names by which those protect a backend, beside [`PROTECTIONS`].
const FOREIGN_PROTECTIONS: [&str; 22] = [
    "auth",
    "middleware",
    "plugin",
    "filter",
    "allow",
    "deny",
    "whitelist",
    "blacklist",
    "block",
    "cidr",
    "waf",
    "security",
    "policy",
    "oidc",
    "client-ca",
    "tls.options",
    "entrypoints",
    "scheme",
    "private",
    "limit",
    "config",
    "subnet",
];

/// Parts of those names that stand for a login or a list of clients, or for a chain of filters that usually has one.
const SURE_PROTECTIONS: [&str; 19] = [
    "auth",
    "jwt",
    "oidc",
    "middlewares",
    "plugins",
    "source-range",
    "whitelist",
    "allowlist",
    "allow-list",
    "blacklist",
    "blocklist",
    "denylist",
    "deny-list",
    "inbound-cidrs",
    "security-groups",
    "client-ca",
    "waf",
    "allowed_",
    "policy",
];
/// The annotation by which an Ingress is served without the protections of other controllers.
const OPT_OUT: &str = "overlay/ignore-foreign-protections";

/// Judges the annotations that lack the prefix of ingress-nginx. One that surely protects refuses the Ingress, unless that opts out.
pub(super) fn judge_foreign(annotations: &Annotations, verdict: &mut IngressVerdict) {
    let opts_out = annotations.get(OPT_OUT).is_some_and(|value| value == "true");

    for (name, value) in annotations {
        let is_of_other_nginx = OTHER_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if is_of_other_nginx && let Err(refusal) = check_ignorable(name) {
            verdict.refuse(refusal);
        } else if is_foreign_protection(name) {
            if surely_protects(name, value.trim()) && !opts_out {
                verdict.refuse(IngressRefusal::ForeignProtection(name.clone()));
            } else {
                verdict.warn(IngressWarning::ForeignProtection(name.clone()));
            }
        } else if is_of_other_nginx {
            verdict.warn(IngressWarning::UnknownAnnotation(name.clone()));
        }
    }
}

fn surely_protects(annotation: &str, value: &str) -> bool {
    let name = annotation.rsplit('/').next().unwrap_or_default();
    match name {
        _ if matches!(value, "" | "false" | "off" | "none") => false,
        "scheme" => value == "internal",
        "use-private-ip" => true,
        "ssl-policy" | "referrer-policy" | "content-security-policy" => false,
        _ => SURE_PROTECTIONS.iter().any(|word| name.contains(word)),
    }
}

/// Checks that an annotation for nginx can be ignored without exposing the backend.
pub(super) fn check_ignorable(annotation: &str) -> Result<(), IngressRefusal> {
    if annotation.contains("snippet") {
        return Err(IngressRefusal::Snippet(annotation.to_owned()));
    }
    if PROTECTIONS.iter().any(|word| annotation.contains(word)) {
        return Err(IngressRefusal::UnsupportedProtection(annotation.to_owned()));
    }
    Ok(())
}

/// Whether another controller may protect the backend by an annotation.
fn is_foreign_protection(annotation: &str) -> bool {
    let Some((prefix, name)) = annotation.split_once('/') else { return false };
    !annotation.starts_with(PREFIX)
        && FOREIGN_CONTROLLERS.iter().any(|word| prefix.contains(word))
        && PROTECTIONS.iter().chain(&FOREIGN_PROTECTIONS).any(|word| name.contains(word))
}
