//! Applies a host's requirement for client certificates to a request, with the statuses and the headers of ingress-nginx.

use std::sync::Arc;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{StatusCode, Version};
use overlay_routes::gateway::{CLIENT_HEADERS, ClientCertificates, VerifyClient, is_open_over_http};
use overlay_routes::{Reason, pem};

use crate::filters::AuthRefusal;
use crate::request::context::{MatchedRoute, RequestContext};
use crate::response::{local_response, local_response_with};
use crate::tls::{CertificateVerdict, HostClients, TlsFailure, TlsPeer};

/// Returns the headers that describe the client's certificate, if the request may pass.
pub(super) fn check(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    clients: &HostClients,
) -> Result<HeaderMap, AuthRefusal> {
    let requirement = &clients.requirement;
    if context.caller.tls.is_none() && requirement.is_required() {
        if is_open_over_http(route.rule(), route.plan().login.as_deref(), context.head.uri.path()) {
            return Ok(HeaderMap::new());
        }
        return Err(AuthRefusal::new(Reason::CertificateDenied, "the request has reached the proxy without TLS"));
    }

    let verdict = judge(context, route, clients)?;
    let failure = verdict.as_ref().map_or(Some(&TlsFailure::NoCertificate), |verdict| verdict.failure.as_ref());
    match failure {
        None => {}
        Some(TlsFailure::NoCertificate) if requirement.verify != VerifyClient::On => {}
        Some(TlsFailure::UnknownIssuer) if requirement.verify == VerifyClient::OptionalNoCa => {}
        Some(failure) => return Err(refusal(requirement, failure)),
    }

    if !requirement.admits_subject(verdict.as_ref().map_or("", |verdict| &verdict.subject)) {
        return Err(AuthRefusal::new(Reason::CertificateDenied, "the subject does not match auth-tls-match-cn"));
    }
    Ok(describe(requirement, verdict.as_deref()))
}

/// Judges the connection's certificate, if it has one. It counts only for the host that the client has shown it to.
fn judge(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    clients: &HostClients,
) -> Result<Option<Arc<CertificateVerdict>>, AuthRefusal> {
    let Some(tls) = context.caller.tls.as_ref().filter(|_| clients.config.is_some()) else { return Ok(None) };
    let Some(server_name) = &tls.server_name else { return Ok(None) };
    if let Some(chain) = &tls.client_chain
        && server_name == route.checked.host()
    {
        return Ok(clients.judge(chain));
    }

    let mut response = local_response(Reason::Misdirected);
    if context.head.version != Version::HTTP_2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Err(AuthRefusal::new(response, "the handshake has not asked for this host's client certificate"))
}

fn refusal(requirement: &ClientCertificates, failure: &TlsFailure) -> AuthRefusal {
    let cause = match failure {
        TlsFailure::UnknownIssuer => format!("{failure}; add its authority to the Secret {}", requirement.origin),
        _ => failure.explain(TlsPeer::Client),
    };
    let Some(page) = &requirement.error_page else { return AuthRefusal::new(Reason::BadCertificate, cause) };

    let mut redirect = local_response_with(Reason::BadCertificate, header::LOCATION, page.0.clone());
    *redirect.status_mut() = StatusCode::FOUND;
    AuthRefusal::new(redirect, cause)
}

fn describe(requirement: &ClientCertificates, verdict: Option<&CertificateVerdict>) -> HeaderMap {
    let [verify, subject, issuer, certificate] = CLIENT_HEADERS;
    let mut headers = HeaderMap::new();
    let mut set = |name: &'static str, text: &str| {
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.insert(name, value);
        }
    };

    let Some(verdict) = verdict else {
        set(verify, "NONE");
        return headers;
    };
    match verdict.failure {
        None => set(verify, "SUCCESS"),
        Some(_) if verdict.subject == verdict.issuer => set(verify, "FAILED:self-signed certificate"),
        Some(_) => set(verify, "FAILED:unable to verify the first certificate"),
    }
    set(subject, &verdict.subject);
    set(issuer, &verdict.issuer);

    if requirement.passes_certificate {
        let text = pem::encode("CERTIFICATE", &verdict.der);
        let escaped: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
        set(certificate, &escaped.replace('+', "%20"));
    }
    headers
}
