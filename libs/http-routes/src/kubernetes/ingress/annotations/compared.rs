//! The annotations that tests have compared with ingress-nginx, and the values for which that holds.
//!
//! The forms are those that its parsers and validators accept. For any other value it falls back on a default, closes the path, or
//! leaves the whole Ingress out, depending on its release and its arguments.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::kubernetes::ingress::protections::PREFIX;
use crate::kubernetes::ingress::{Annotations, IngressVerdict, IngressWarning};

/// The values of an annotation that ingress-nginx accepts.
#[derive(Clone, Copy)]
enum ValueSyntax {
    Flag,
    Number,
    Size,
    /// One of these keywords.
    Word(&'static str),
    /// `NAMESPACE/NAME`.
    Object,
    /// Items with commas between, of which none is empty.
    List,
    /// Letters, digits, `-._~/:` and these characters.
    Text(&'static str),
    StartsWith(&'static str),
    /// Any value that we accept, or one that is reported anyway.
    Any,
}

const COMPARED: &[(ValueSyntax, &str)] = &[
    (
        ValueSyntax::Flag,
        "auth-always-set-cookie auth-keepalive-share-vars auth-tls-pass-certificate-to-upstream canary
         cors-allow-credentials disable-proxy-intercept-errors enable-access-log enable-cors enable-global-auth
         enable-modsecurity enable-opentelemetry enable-owasp-core-rules enable-rewrite-log force-ssl-redirect
         from-to-www-redirect http2-push-preload opentelemetry-trust-incoming-span preserve-trailing-slash
         relative-redirects service-upstream session-cookie-change-on-failure session-cookie-conditional-samesite-none
         session-cookie-secure ssl-passthrough ssl-prefer-server-ciphers ssl-redirect upstream-hash-by-subset
         use-port-in-redirects use-regex",
    ),
    (
        ValueSyntax::Number,
        "auth-keepalive auth-keepalive-requests auth-keepalive-timeout auth-tls-verify-depth canary-weight
         canary-weight-total cors-max-age global-rate-limit limit-burst-multiplier limit-connections limit-rate
         limit-rate-after limit-rpm limit-rps permanent-redirect-code proxy-buffers-number proxy-connect-timeout
         proxy-next-upstream-timeout proxy-next-upstream-tries proxy-read-timeout proxy-send-timeout
         proxy-ssl-verify-depth session-cookie-expires session-cookie-max-age temporal-redirect-code
         upstream-hash-by-subset-size",
    ),
    (
        ValueSyntax::Size,
        "client-body-buffer-size proxy-body-size proxy-buffer-size proxy-busy-buffers-size proxy-max-temp-file-size",
    ),
    (ValueSyntax::Word("on off"), "mirror-request-body proxy-request-buffering proxy-ssl-server-name proxy-ssl-verify"),
    (ValueSyntax::Word("balanced persistent"), "affinity-mode"),
    (ValueSyntax::Word("sticky legacy"), "affinity-canary-behavior"),
    (ValueSyntax::Word("GET HEAD POST PUT PATCH DELETE CONNECT OPTIONS TRACE"), "auth-method"),
    (ValueSyntax::Object, "auth-proxy-set-headers auth-tls-secret custom-headers proxy-ssl-secret"),
    (
        ValueSyntax::List,
        "allowlist-source-range denylist-source-range limit-allowlist limit-whitelist whitelist-source-range",
    ),
    (
        ValueSyntax::Text(" "),
        "auth-realm auth-secret auth-tls-error-page canary-by-cookie canary-by-header canary-by-header-value
         session-cookie-domain session-cookie-name",
    ),
    (ValueSyntax::Text(", "), "auth-cache-duration auth-response-headers cors-allow-headers cors-allow-methods"),
    (ValueSyntax::Text(", *"), "cors-allow-origin cors-expose-headers server-alias"),
    (ValueSyntax::Text("$"), "app-root rewrite-target x-forwarded-prefix"),
    (ValueSyntax::Text("${} "), "auth-cache-key upstream-hash-by upstream-vhost"),
    (
        ValueSyntax::Text("?&="),
        "auth-request-redirect auth-signin-redirect-param permanent-redirect session-cookie-path temporal-redirect",
    ),
    (ValueSyntax::Text("?&=$, "), "auth-signin auth-url"),
    (ValueSyntax::Text(r"^$[](){}*+?|&=\"), "canary-by-header-pattern proxy-ssl-name"),
    (ValueSyntax::StartsWith("CN="), "auth-tls-match-cn"),
    (
        ValueSyntax::Any,
        "affinity auth-secret-type auth-snippet auth-tls-verify-client auth-type backend-protocol configuration-snippet
         connection-proxy-header custom-http-errors default-backend fastcgi-index fastcgi-params-configmap
         global-rate-limit-ignored-cidrs global-rate-limit-key global-rate-limit-window load-balance mirror-host
         mirror-target modsecurity-snippet modsecurity-transaction-id opentelemetry-operation-name proxy-buffering
         proxy-cookie-domain proxy-cookie-path proxy-http-version proxy-next-upstream proxy-redirect-from
         proxy-redirect-to proxy-ssl-ciphers proxy-ssl-protocols satisfy server-snippet session-cookie-samesite
         ssl-ciphers stream-snippet",
    ),
];
/// Our own annotation that restores the behaviour of ingress-nginx.
const RESTORING: &str = "auth-url-verify";

static FORMS: LazyLock<BTreeMap<&str, ValueSyntax>> = LazyLock::new(|| {
    COMPARED.iter().flat_map(|(form, names)| names.split_whitespace().map(|name| (name, *form))).collect()
});

/// Adds a warning for each of an Ingress's own annotations that was not compared, unless its difference is known.
pub(super) fn judge(annotations: &Annotations, verdict: &mut IngressVerdict) {
    if verdict.is_refused() {
        return;
    }

    for (name, value) in annotations {
        let Some(name) = name.strip_prefix(PREFIX).filter(|name| *name != RESTORING) else { continue };
        let is_reported = |warning: &IngressWarning| match warning {
            IngressWarning::Differs { name: reported, .. } | IngressWarning::IgnoredValue { name: reported, .. } => {
                reported == name
            }
            _ => false,
        };
        if value.is_empty() || verdict.warnings.iter().any(is_reported) {
            continue;
        }

        let form = FORMS.get(name);
        if form.is_some_and(|form| form.fits(value)) {
            continue;
        }

        // The warning below replaces a note that would call the annotation harmless.
        let is_note = |warning: &IngressWarning| matches!(warning, IngressWarning::UnknownAnnotation(noted) | IngressWarning::IgnoredAnnotation(noted) if noted == name);
        let has_no_effect = verdict.warnings.iter().any(is_note);
        verdict.warnings.retain(|warning| !is_note(warning));

        let differs = |consequence| IngressWarning::Differs { name: name.to_owned(), consequence };
        let uncompared = |why| IngressWarning::UncomparedAnnotation { name: name.to_owned(), why };
        verdict.warn(match form {
            None if has_no_effect => {
                uncompared("has no effect here, and is not among those that were compared with ingress-nginx")
            }
            None => uncompared("is not among those that were compared with ingress-nginx"),
            Some(ValueSyntax::Flag) => {
                differs("has a spelling that ingress-nginx rejects; write \"true\" or \"false\"")
            }
            Some(ValueSyntax::Word(_) | ValueSyntax::List) => differs("has a value that ingress-nginx rejects"),
            Some(ValueSyntax::Object) => differs("lacks its namespace, so ingress-nginx refuses all requests"),
            Some(_) => uncompared("has a value that ingress-nginx rejects if it validates annotations"),
        });
    }
}

/// Whether Go's `strconv.ParseBool` accepts a text.
pub(super) fn is_flag(value: &str) -> bool {
    matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE" | "0" | "f" | "F" | "false" | "False" | "FALSE")
}

impl ValueSyntax {
    /// ingress-nginx trims texts, but neither flags nor numbers.
    fn fits(self, value: &str) -> bool {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let trimmed = value.trim();
        match self {
            Self::Flag => is_flag(value),
            Self::Number => is_number(value),
            Self::Size => is_number(trimmed.strip_suffix(['k', 'K', 'm', 'M', 'g', 'G']).unwrap_or(trimmed)),
            Self::Word(keywords) => keywords.split(' ').any(|word| word == trimmed),
            Self::Object => value.contains('/'),
            Self::List => value.split(',').all(|item| !item.trim().is_empty()),
            Self::Text(more) => {
                trimmed.chars().all(|c| c.is_ascii_alphanumeric() || "-._~/:".contains(c) || more.contains(c))
            }
            Self::StartsWith(start) => value.starts_with(start),
            Self::Any => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The proxy's tests see to it that each name of that list has a case.
    #[test]
    fn compared_annotations_are_those_of_the_list_of_behaviours() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/ingress-nginx.txt");
        let text = std::fs::read_to_string(path).unwrap();
        let lists = text.lines().filter_map(|line| line.strip_prefix("# annotations: "));
        let listed: BTreeSet<&str> = lists.flat_map(str::split_whitespace).collect();
        assert_eq!(listed, FORMS.keys().copied().collect());
    }
}
