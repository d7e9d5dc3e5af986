//! Recognises annotations that may protect a backend, and that the proxy cannot honour.

use super::verdict::Refusal;

/// The prefix of the annotations of ingress-nginx.
pub(super) const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The prefixes of its older releases and of other controllers. Their protections are refused too.
const OTHER_PREFIXES: [&str; 3] = ["ingress.kubernetes.io/", "nginx.org/", "nginx.com/"];
/// Parts of the names of annotations that may protect a backend.
const PROTECTIONS: [&str; 7] = ["snippet", "auth-", "-auth", "jwt", "modsecurity", "owasp", "source-range"];
/// Parts of the prefixes of further controllers, whose Ingresses are served with a warning.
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

/// Whether an annotation belongs to an older release of ingress-nginx, or to another controller built on nginx.
pub(super) fn is_of_other_nginx(annotation: &str) -> bool {
    OTHER_PREFIXES.iter().any(|prefix| annotation.starts_with(prefix))
}

/// Checks that an annotation for nginx can be ignored without exposing the backend.
pub(super) fn check_ignorable(annotation: &str) -> Result<(), Refusal> {
    if annotation.contains("snippet") {
        return Err(Refusal::Snippet(annotation.to_owned()));
    }
    if PROTECTIONS.iter().any(|word| annotation.contains(word)) {
        return Err(Refusal::UnsupportedProtection(annotation.to_owned()));
    }
    Ok(())
}

/// Whether another controller may protect the backend by an annotation.
pub(super) fn is_foreign_protection(annotation: &str) -> bool {
    let Some((prefix, name)) = annotation.split_once('/') else { return false };
    !annotation.starts_with(PREFIX)
        && FOREIGN_CONTROLLERS.iter().any(|word| prefix.contains(word))
        && PROTECTIONS.iter().chain(&FOREIGN_PROTECTIONS).any(|word| name.contains(word))
}
