//! The keys of ingress-nginx's ConfigMap that have no counterpart, and what their loss means.
//!
//! The names and defaults are from its manual, `docs/user-guide/nginx-configuration/configmap.md`.

use super::counterpart::{IngressScope, LIMIT_STATUS};
use super::patterns::NamePatterns;

/// Keys that decide neither whether a request is served, nor where and in what form. They tune nginx, or only refine another key.
const HARMLESS: NamePatterns = NamePatterns(
    "client-body-buffer-size client-header-buffer-size proxy-buffer-size proxy-buffers-number proxy-busy-buffers-size
     ssl-buffer-size grpc-buffer-size-kb proxy-buffering proxy-max-temp-file-size *-hash-bucket-size *-hash-max-size
     worker-* max-worker-* enable-multi-accept reuse-port enable-aio-write enable-serial-reloads lua-shared-dicts
     keep-alive keep-alive-requests upstream-keepalive-* http2-max-* client-header-timeout client-body-timeout
     proxy-connect-timeout proxy-protocol-header-timeout proxy-stream-* proxy-next-upstream-* ssl-session-* ssl-dh-param
     ssl-early-data gzip-* brotli-* use-geoip use-geoip2 geoip2-autoreload-in-minutes server-tokens
     allow-backend-server-header allow-cross-namespace-resources strict-validate-path-type nginx-status-* error-log-*
     debug-connections disable-ipv6-dns limit-conn-status-code limit-rate-after global-rate-limit-* syslog-* zipkin-*
     jaeger-* datadog-* opentracing-* opentelemetry-* otel-* otlp-*",
);
/// Switches and limits whose default is what the proxy does.
const OFF_BY_DEFAULT: NamePatterns = NamePatterns(
    "compute-full-forwarded-for disable-ipv6 disable-proxy-intercept-errors enable-modsecurity enable-ocsp
     enable-owasp-modsecurity-crs limit-rate preserve-trailing-slash proxy-add-original-uri-header proxy-cookie-domain
     proxy-cookie-path proxy-redirect-from proxy-redirect-to relative-redirects retry-non-idempotent service-upstream
     ssl-reject-handshake upstream-hash-by-subset use-port-in-redirects",
);
/// Switches that a class takes over. It knows more spellings than ingress-nginx, which ignores all but Go's.
pub(super) const MIGRATED_SWITCHES: NamePatterns = NamePatterns(
    "enable-brotli enable-underscores-in-headers force-ssl-redirect global-auth-always-set-cookie hsts
     hsts-include-subdomains hsts-preload ignore-invalid-headers proxy-ssl-location-only ssl-redirect use-gzip",
);
/// Keys about logs and traces, which no request notices.
pub(super) const TELEMETRY: NamePatterns =
    NamePatterns("log-format-* *access-log* enable-syslog enable-opentracing enable-opentelemetry");
/// Keys that may keep clients out.
const PROTECTIONS: NamePatterns =
    NamePatterns("*-snippet *modsecurity* block-* *-source-range global-auth-* plugins bind-address");
/// Keys that are on by default, so `false` is a change.
const ON_BY_DEFAULT: NamePatterns = NamePatterns("use-http2 generate-request-id");
/// The most that the proxy accepts as the head of a request.
const MAX_HEAD_KIB: u32 = 64;

/// Whether a key with this value can be left out unnoticed.
pub(super) fn is_harmless(key: &str, value: &str) -> bool {
    let has_words = |expected: &[&str]| {
        let mut words: Vec<_> = value.split_whitespace().collect();
        words.sort_unstable();
        words == expected
    };

    match key {
        "ssl-protocols" => has_words(&["TLSv1.2", "TLSv1.3"]),
        "proxy-next-upstream" => has_words(&["error", "timeout"]),
        "ssl-ecdh-curve" => value == "auto",
        "load-balance" => matches!(value, "round_robin" | "ewma"),
        "proxy-http-version" => value == "1.1",
        "default-type" => value == "text/html",
        "large-client-header-buffers" => {
            let size = value.rsplit(' ').next().and_then(|size| size.strip_suffix(['k', 'K'])?.parse::<u32>().ok());
            size.is_some_and(|kib| kib <= MAX_HEAD_KIB)
        }
        _ if ON_BY_DEFAULT.contains(key) => value == "true",
        _ if OFF_BY_DEFAULT.contains(key) => matches!(value, "false" | "off" | "0"),
        "limit-conn-zone-variable" => value == "$binary_remote_addr",
        _ => HARMLESS.contains(key),
    }
}

/// The Ingresses that notice the loss of a key, and how.
pub(super) fn loss(key: &str) -> (IngressScope, &'static str) {
    let consequence = match key {
        LIMIT_STATUS => return (IngressScope::rate_limited(), "a client over its limit gets 503"),
        "limit-conn-zone-variable" => {
            return (IngressScope::rate_limited(), "rate limits are keyed on the client's address");
        }
        "compute-full-forwarded-for" => "backends get the X-Forwarded-For that the proxy has verified",
        "ssl-reject-handshake" => return (IngressScope::OtherTraffic, "unknown hosts see the default certificate"),
        "stream-snippet" => return (IngressScope::OtherTraffic, "its TCP and UDP ports need a Gateway"),
        "ssl-protocols" => "clients can use exactly TLS 1.2 and 1.3",
        "ssl-ciphers" | "ssl-ecdh-curve" => "clients get the proxy's own choice of ECDHE with AES-GCM or ChaCha20",
        "enable-ocsp" => "no OCSP response is stapled",
        "use-http2" => "clients are offered HTTP/2",
        "custom-http-errors" => "clients see the backend's own error pages",
        "service-upstream" => "requests go straight to the pods, and not to the ClusterIP",
        "retry-non-idempotent" | "proxy-next-upstream" => "requests are retried by the proxy's own rules",
        "limit-rate" => "responses are sent at full speed",
        "large-client-header-buffers" => "request headers are limited to 64 KiB",
        "proxy-cookie-domain" | "proxy-cookie-path" => "cookies are passed on unchanged",
        "proxy-redirect-from" | "proxy-redirect-to" => "the backend's redirects are passed on unchanged",
        _ if PROTECTIONS.contains(key) => "any protection that it gives is missing",
        _ => "whatever it does is lost",
    };
    (IngressScope::All, consequence)
}
