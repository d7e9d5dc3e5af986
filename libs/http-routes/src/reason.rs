//! The reasons for which the proxy answers a request itself. The table in `docs/reference/proxy.md` is generated from this file.

use http::StatusCode;

macro_rules! reasons {
    ($($variant:ident $name:literal $status:literal $kind:literal $meaning:literal;)+) => {
        /// Why the proxy has answered a request itself.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reason {
            $(#[doc = $meaning] $variant,)+
        }

        impl Reason {
            /// Every reason.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// Its name in responses, logs and metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// The usual status of the response.
            #[must_use]
            pub fn status(self) -> StatusCode {
                StatusCode::from_u16(match self { $(Self::$variant => $status,)+ }).expect("the table has valid codes")
            }

            /// The value of `Proxy-Status` (RFC 9209).
            #[must_use]
            pub fn proxy_status(self) -> &'static str {
                match self { $(Self::$variant => concat!("overlay-proxy; error=", $kind, "; details=\"", $name, "\""),)+ }
            }

            /// Its meaning, for the client and the manual.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)+ }
            }
        }
    };
}

// A new reason goes at the end, so that the released ones keep their numbers.
reasons! {
    Preflight "preflight" 204 "proxy_internal_response" "The rule has `cors`, and this is a preflight request.";
    Challenge "challenge" 200 "proxy_internal_response" "A certificate authority has asked for the response to its challenge.";
    Redirect "redirect" 302 "proxy_internal_response" "The rule has `redirect`.";
    SignIn "sign_in" 302 "http_request_denied" "The authentication service wants the client to sign in.";
    HttpsOnly "https_only" 308 "proxy_internal_response" "The site is served over HTTPS.";
    Malformed "malformed" 400 "http_request_error" "The request is not valid HTTP, or its body was truncated. In a URL, `\"`, `<`, `>` and bytes that are not UTF-8 must be percent-encoded.";
    BadHost "bad_host" 400 "http_request_error" "The request has no host, an invalid one, or two.";
    BadMethod "bad_method" 400 "http_request_error" "The method has lower-case letters, and a rule depends on the method.";
    BadFraming "bad_framing" 400 "http_request_error" "The only transfer coding allowed is one `chunked`.";
    BadPath "bad_path" 400 "http_request_error" "The path is invalid, or servers could read the request in ways that lead to different rules.";
    Unauthenticated "unauthenticated" 401 "http_request_denied" "The password or token is missing, wrong or expired.";
    AuthRefused "auth_refused" 403 "http_request_denied" "The authentication service has refused the request. The client gets its response.";
    SourceDenied "source_denied" 403 "http_request_denied" "The site does not allow the client's address.";
    RequestDenied "request_denied" 403 "http_request_denied" "The policy does not allow this client to make this request.";
    NoSite "no_site" 404 "destination_not_found" "No site has this name.";
    NoRule "no_rule" 404 "destination_not_found" "No rule of the site matches the request.";
    NoConnect "no_connect" 405 "http_request_denied" "`CONNECT` passes only in the mesh, and only if its tunnel cannot get around a rule.";
    ClientSlow "client_slow" 408 "http_request_error" "The client has stopped sending its body.";
    BodyTooLarge "body_too_large" 413 "http_request_error" "The body is larger than the rule's `max_body`.";
    TargetTooLong "target_too_long" 414 "http_request_error" "The path exceeds 16 KiB, and a rule depends on it.";
    Misdirected "misdirected" 421 "http_request_error" "The connection was made for another site. Browsers then open a new one.";
    RateLimited "rate_limited" 429 "http_request_denied" "The request exceeds a `rate_limit`.";
    ClientBusy "client_busy" 429 "http_request_denied" "The client has too many requests in flight.";
    HeadTooLarge "head_too_large" 431 "http_request_error" "The headers exceed 64 KiB, or there are too many.";
    ClientLeft "client_left" 499 "http_request_error" "The client disconnected before the response. Only logs and metrics show this.";
    NoBackend "no_backend" 500 "proxy_configuration_error" "The route names no valid backend, or one of its filters or policies is not valid. Its status says which.";
    ConnectFailed "connect_failed" 502 "connection_refused" "No instance accepted a connection.";
    BackendTls "backend_tls" 502 "tls_certificate_error" "The TLS handshake with the instance failed.";
    BackendClosed "backend_closed" 502 "connection_terminated" "The instance closed the connection before it responded.";
    BackendInvalid "backend_invalid" 502 "http_protocol_error" "The instance's response is not valid HTTP.";
    NoInstance "no_instance" 503 "destination_unavailable" "The service has no healthy instance that may serve the site.";
    Injected "injected" 503 "proxy_internal_response" "The rule has a `fault`, which makes requests fail for a test.";
    NotInMesh "not_in_mesh" 503 "destination_not_found" "Since the connection opened, its service has left the mesh or its client has lost its address. A new one will work.";
    IngressRefused "ingress_refused" 503 "proxy_configuration_error" "The Ingress for this path is refused. Its events say why.";
    CircuitOpen "circuit_open" 503 "destination_unavailable" "No instance has accepted connections lately. The proxy tries again every second.";
    BackendBusy "backend_busy" 503 "connection_limit_reached" "The service has as many requests in flight as `max_requests` allows.";
    ProxyBusy "proxy_busy" 503 "connection_limit_reached" "The proxy has too many requests or password checks in flight.";
    UploadNotStored "upload_not_stored" 503 "proxy_internal_error" "The proxy could not write a buffered upload to its disk.";
    AuthUnavailable "auth_unavailable" 503 "proxy_internal_error" "The authentication service does not respond, or the keys for tokens could not be fetched.";
    DaemonAway "daemon_away" 503 "destination_ip_unroutable" "overlayd does not run on the proxy's host, so the instances are out of reach.";
    ConnectTimeout "connect_timeout" 504 "connection_timeout" "No instance responded to a connection attempt.";
    Timeout "timeout" 504 "http_response_timeout" "The instance did not respond within the rule's `timeout`.";
    Healthy "healthy" 200 "proxy_internal_response" "The proxy is running, and a load balancer has asked for `/healthz`.";
    FixedResponse "fixed_response" 200 "proxy_internal_response" "The rule has `respond`.";
    Closed "closed" 403 "http_request_denied" "The path is closed by its labels or shared settings, or needs a newer proxy. `overlayctl trace` says why.";
    BadCertificate "bad_certificate" 400 "http_request_denied" "The Ingress needs a client certificate, which is missing or not valid. With an error page, the status is 302.";
    CertificateDenied "certificate_denied" 403 "http_request_denied" "The Ingress does not allow the subject of the client certificate, or needs one and the request used plain HTTP.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_every_reason() {
        let mut reasons = Reason::ALL.to_vec();
        reasons.sort_by_key(|reason| reason.status());

        let row = |it: &Reason| format!("| `{}` | {} | {} |", it.name(), it.status().as_u16(), it.meaning());
        crate::manual::check_tables(
            "proxy.md",
            [("## The proxy's own responses".to_owned(), reasons.iter().map(row).collect())],
        );
    }
}
