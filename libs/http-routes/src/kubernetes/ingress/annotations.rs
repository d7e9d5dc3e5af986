//! Reads the annotations of ingress-nginx, with its defaults.

pub(super) mod auth;
mod compared;
mod extras;
mod reader;
mod rule;
mod snippets;
mod target;
mod unread;

use self::reader::{AnnotationReader, boolean};
use super::protections;
use super::settings::{Canary, CanaryDestination, CanaryMatch, IngressSettings, UpstreamTls};
use super::spec::Annotations;
use super::verdict::{IngressRefusal, IngressVerdict};
use crate::kubernetes::fields::parse;
use crate::rewrite::Template;
use crate::rule::{UpstreamProtocol, ValueMatch};
use crate::values::{Field, ValidationError};

/// Reads an Ingress's annotations over the defaults of its class. With any refusal, the settings are incomplete.
pub(super) fn read(annotations: &Annotations, defaults: &Annotations) -> (IngressSettings, IngressVerdict) {
    let mut reader = AnnotationReader::new(annotations, defaults);
    let mut settings = settings(&mut reader);
    target::read(&mut reader, &mut settings);
    extras::read(&mut reader, &mut settings);
    auth::read(&mut reader, &mut settings);
    snippets::read(&mut reader, &mut settings);

    unread::judge(&mut reader);
    compared::judge(annotations, &mut reader.verdict);
    protections::judge_foreign(annotations, &mut reader.verdict);
    (settings, reader.verdict)
}

fn settings(reader: &mut AnnotationReader<'_>) -> IngressSettings {
    let backend = reader.parsed("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", backend_protocol).unwrap_or_default();
    if reader.text("backend-protocol").is_some_and(|protocol| protocol.eq_ignore_ascii_case("AUTO_HTTP")) {
        reader.differs("backend-protocol", "is taken as HTTP, also for clients that use HTTPS");
    }

    IngressSettings {
        uses_regex: reader.is_on("use-regex") || reader.text("rewrite-target").is_some(),
        has_use_regex: reader.is_on("use-regex"),
        rule: rule::read(reader),
        app_root: reader.parsed("app-root", "a path", app_root),
        redirects_with_tls: reader.guard("ssl-redirect", true).unwrap_or(true),
        redirects_always: reader.guard("force-ssl-redirect", true) == Some(true),
        redirects_www: reader.is_on("from-to-www-redirect"),
        is_passthrough: reader.is_on("ssl-passthrough"),
        protocol: backend.version,
        tls: backend.is_secure.then(|| own_tls(reader, backend.version)),
        tls_for_host: tls_for_host(reader),
        canary: canary(reader),
        ..IngressSettings::default()
    }
}

#[derive(Default)]
struct BackendProtocol {
    version: UpstreamProtocol,
    is_secure: bool,
}

fn backend_protocol(value: &str) -> Option<BackendProtocol> {
    match value.to_ascii_uppercase().as_str() {
        "HTTP" | "AUTO_HTTP" => Some(BackendProtocol { version: UpstreamProtocol::Http1, is_secure: false }),
        "HTTPS" => Some(BackendProtocol { version: UpstreamProtocol::Http1, is_secure: true }),
        "GRPC" => Some(BackendProtocol { version: UpstreamProtocol::Http2, is_secure: false }),
        "GRPCS" => Some(BackendProtocol { version: UpstreamProtocol::Http2, is_secure: true }),
        _ => None,
    }
}

/// TLS to the Ingress's own backends.
fn own_tls(reader: &mut AnnotationReader<'_>, version: UpstreamProtocol) -> UpstreamTls {
    if reader.is_on("proxy-ssl-verify") {
        reader.differs("proxy-ssl-verify-depth", "has no effect, so the backend's chain may be longer");
    }
    if reader.is_on("proxy-ssl-server-name") && reader.text("proxy-ssl-secret").is_none() {
        reader.differs("proxy-ssl-name", "is sent, whereas ingress-nginx sends it only with proxy-ssl-secret");
    }
    if version == UpstreamProtocol::Http2 {
        reader.differs("proxy-ssl-secret", "applies to gRPC too, for which ingress-nginx ignores it");
    }

    let tls = upstream_tls(reader);
    reader.accept(tls).unwrap_or_default()
}

/// ingress-nginx gives these settings to the whole host, even if the Ingress's own backends use no TLS.
fn tls_for_host(reader: &mut AnnotationReader<'_>) -> Option<Result<UpstreamTls, IngressRefusal>> {
    if reader.take_default("proxy-ssl-location-only").and_then(boolean) == Some(true) {
        return None;
    }
    reader.text("proxy-ssl-secret").is_some().then(|| upstream_tls(reader))
}

fn upstream_tls(reader: &mut AnnotationReader<'_>) -> Result<UpstreamTls, IngressRefusal> {
    let name = reader.text("proxy-ssl-name").map(str::to_owned);
    let mut tls = UpstreamTls { secret: reader.text("proxy-ssl-secret").map(str::to_owned), ..UpstreamTls::default() };

    if reader.text("proxy-ssl-verify").and_then(boolean) == Some(true) {
        if tls.secret.is_none() || name.is_none() {
            return Err(IngressRefusal::IncompleteVerification);
        }
        tls.verified_name = name.clone();
    }
    if reader.text("proxy-ssl-server-name").and_then(boolean) == Some(true) {
        tls.server_name = name;
    }
    Ok(tls)
}

fn canary(reader: &mut AnnotationReader<'_>) -> Option<Canary> {
    if !reader.is_on("canary") {
        return None;
    }

    let matches = canary_matches(reader).map_err(IngressRefusal::InvalidCanary);
    let matches = reader.accept(matches).unwrap_or_default();
    let total = reader.number("canary-weight-total").unwrap_or(100).clamp(100, 1_000_000);
    let weight = reader.number("canary-weight").unwrap_or(0).min(total);
    Some(Canary { matches, weight, main_weight: total - weight })
}

fn canary_matches(reader: &mut AnnotationReader<'_>) -> Result<Vec<CanaryMatch>, ValidationError> {
    let exactly = |value: &str| ValueMatch::Exactly(value.to_owned());
    let like = |regex: String| parse("header", &regex).map(ValueMatch::Like);
    let mut matches = Vec::new();
    let mut add = |header: &Field, value, destination| {
        matches.push(CanaryMatch { header: header.clone(), value, destination });
    };

    if let Some(name) = reader.text("canary-by-header") {
        let header = parse("header", name)?;
        match (reader.text("canary-by-header-value"), reader.text("canary-by-header-pattern")) {
            (Some(value), _) => add(&header, exactly(value), CanaryDestination::Canary),
            (None, Some(pattern)) => add(&header, like(format!(".*(?:{pattern}).*"))?, CanaryDestination::Canary),
            (None, None) => {
                add(&header, exactly("always"), CanaryDestination::Canary);
                add(&header, exactly("never"), CanaryDestination::Main);
            }
        }
    }

    if let Some(name) = reader.text("canary-by-cookie").map(regex_lite::escape) {
        let header = Field(http::header::COOKIE);
        let cookie = |value| like(format!("(?:.*; ?)?{name}={value}(?:;.*)?"));
        add(&header, cookie("always")?, CanaryDestination::Canary);
        add(&header, cookie("never")?, CanaryDestination::Main);
    }
    Ok(matches)
}

fn app_root(text: &str) -> Option<Template> {
    if text.starts_with("//") || text.contains('$') {
        return None;
    }
    Template::for_redirect(text).ok()
}
