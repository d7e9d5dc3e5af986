//! Judges the annotations that nothing has read: each is harmless, makes a difference, or refuses the Ingress.

use super::reader::AnnotationReader;
use crate::kubernetes::ingress::{IngressWarning, protections};

/// Annotations that tune nginx, or that only qualify another one which is off or reported.
const HARMLESS: &[&str] = &[
    "client-body-buffer-size",
    "disable-proxy-intercept-errors",
    "enable-rewrite-log",
    "http2-push-preload",
    "limit-allowlist",
    "limit-rate-after",
    "limit-whitelist",
    "load-balance",
    "preserve-trailing-slash",
    "proxy-buffer-size",
    "proxy-buffering",
    "proxy-buffers-number",
    "proxy-busy-buffers-size",
    "proxy-connect-timeout",
    "proxy-max-temp-file-size",
    "proxy-next-upstream-timeout",
    "proxy-next-upstream-tries",
    "proxy-redirect-to",
    "ssl-prefer-server-ciphers",
];
/// The starts of the names of further annotations that only qualify another.
const QUALIFIERS: &[&str] = &[
    "affinity-",
    "canary-",
    "cors-",
    "fastcgi-",
    "global-rate-limit-",
    "influxdb-",
    "mirror-",
    "opentelemetry-",
    "opentracing-",
    "proxy-ssl-",
    "session-cookie-",
    "upstream-hash-by-",
];

enum AnnotationEffect {
    Harmless,
    /// The rest of the sentence "the annotation NAME …".
    Differs(&'static str),
    Unknown,
}

pub(super) fn judge(reader: &mut AnnotationReader<'_>) {
    for (name, value) in reader.unread() {
        match effect(name, value) {
            AnnotationEffect::Differs(consequence) => reader.differs(name, consequence),
            AnnotationEffect::Harmless => reader.harmless(name),
            AnnotationEffect::Unknown => match protections::check_ignorable(name) {
                Ok(()) => reader.warn(IngressWarning::UnknownAnnotation(name.to_owned())),
                Err(_) if value == "false" => {}
                Err(refusal) => reader.refuse(refusal),
            },
        }
    }
}

fn effect(name: &str, value: &str) -> AnnotationEffect {
    let Some(consequence) = consequence(name) else {
        let is_known = HARMLESS.contains(&name) || QUALIFIERS.iter().any(|start| name.starts_with(start));
        return if is_known { AnnotationEffect::Harmless } else { AnnotationEffect::Unknown };
    };

    let is_as_here = match name {
        "affinity-canary-behavior" => value != "legacy",
        "connection-proxy-header" => ["keep-alive", "upgrade"].iter().any(|usual| value.eq_ignore_ascii_case(usual)),
        "proxy-http-version" => value == "1.1",
        "proxy-next-upstream" => value.split_whitespace().all(|case| matches!(case, "error" | "timeout")),
        "proxy-redirect-from" => matches!(value, "off" | "default"),
        "enable-access-log" => false,
        _ => matches!(value, "false" | "off" | "0"),
    };
    if is_as_here { AnnotationEffect::Harmless } else { AnnotationEffect::Differs(consequence) }
}

fn consequence(name: &str) -> Option<&'static str> {
    Some(match name {
        "affinity-canary-behavior" => "has no effect, so a client with a cookie stays on its side of the canary",
        "connection-proxy-header" => "has no effect, so connections to the backend stay open between requests",
        "custom-http-errors" => "has no effect, so clients see the backend's own error pages",
        "default-backend" => "has no effect, so clients get a plain 503 while the Service has no endpoints",
        "enable-access-log" => "has no effect, so the class's proxy.access_log decides whether requests are logged",
        "enable-influxdb" => "has no effect, so InfluxDB gets no metrics",
        "enable-opentelemetry" | "enable-opentracing" => "has no effect, so spans are sent only with proxy.otlp",
        "global-rate-limit" => "has no effect, so requests are not limited; use limit-rps",
        "limit-connections" => "has no effect, so only the proxy's own limit for each client applies",
        "limit-rate" => "has no effect, so responses are sent at full speed",
        "mirror-target" | "mirror-uri" => "has no effect, so no copies are sent; an HTTPRoute can mirror requests",
        "proxy-cookie-domain" => "has no effect, so cookies keep the domain that the backend gives them",
        "proxy-cookie-path" => "has no effect, so cookies keep the path that the backend gives them",
        "proxy-http-version" => "has no effect, so the backend gets HTTP/1.1",
        "proxy-next-upstream" => "has no effect, so a request is retried only after a failed connection",
        "proxy-redirect-from" => "has no effect, so the backend's redirects reach clients unchanged",
        "proxy-ssl-ciphers" | "proxy-ssl-protocols" => {
            "has no effect, so the backend is offered TLS 1.2 and 1.3 with modern ciphers"
        }
        "relative-redirects" => "has no effect, so redirects name the scheme and the host",
        "service-upstream" => "has no effect, so requests go straight to the pods and not through the ClusterIP",
        "session-cookie-conditional-samesite-none" => "has no effect, so old browsers get SameSite=None too",
        "ssl-ciphers" => "has no effect, so clients are offered TLS 1.2 and 1.3 with modern ciphers",
        "upstream-hash-by-subset" => "has no effect, so each key leads to one pod and not to a group",
        "use-port-in-redirects" => "has no effect, so redirects to HTTPS lead to port 443",
        _ => return None,
    })
}
