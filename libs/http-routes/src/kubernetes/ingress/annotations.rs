//! Reads the annotations of ingress-nginx, with its defaults.

mod auth;
mod reader;
mod rule;

use http::header::AUTHORIZATION;

use self::reader::Reader;
use super::protections;
use super::settings::{Canary, CanaryMatch, Destination, Settings, UpstreamTls};
use super::spec::Annotations;
use super::verdict::Refusal;
use crate::kubernetes::fields::parse;
use crate::rewrite::Template;
use crate::rule::{Protocol, ValueMatch};
use crate::values::{Field, Invalid};

/// The settings, and the annotations that have no effect.
pub(super) fn read(annotations: &Annotations) -> Result<(Settings, Vec<String>), Refusal> {
    let mut reader = Reader::new(annotations);
    let settings = settings(&mut reader)?;

    let mut ignored: Vec<String> = reader.unread().map(str::to_owned).collect();
    if settings.is_passthrough && !settings.rule.rate_limit.is_empty() {
        ignored.push("limit-rps or limit-rpm".to_owned());
        ignored.sort();
    }
    ignored.extend(annotations.keys().filter(|name| protections::is_of_other_nginx(name)).cloned());

    for name in &ignored {
        protections::check_ignorable(name)?;
    }
    Ok((settings, ignored))
}

pub(super) fn uses_regex(annotations: &Annotations) -> bool {
    let mut reader = Reader::new(annotations);
    reader.text("rewrite-target").is_some() || reader.is_on("use-regex") == Ok(true)
}

/// The annotation that ingress-nginx applies to a whole server, and that may protect it.
pub(super) fn guard_of_hosts(annotations: &Annotations) -> Option<String> {
    let mut reader = Reader::new(annotations);
    ["auth-tls-secret", "server-snippet"].into_iter().find(|name| reader.text(name).is_some()).map(str::to_owned)
}

fn settings(reader: &mut Reader<'_>) -> Result<Settings, Refusal> {
    reader.flag("use-regex")?;
    let backend =
        reader.parsed("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", backend_protocol)?.unwrap_or_default();

    let mut settings = Settings {
        rule: rule::read(reader)?,
        rewrite_target: reader.parsed("rewrite-target", "a path in which only $1 to $9 are variables", template)?,
        app_root: reader.parsed("app-root", "a path", app_root)?,
        redirects_with_tls: reader.flag("ssl-redirect")?.unwrap_or(true),
        redirects_always: reader.is_on("force-ssl-redirect")?,
        redirects_www: reader.is_on("from-to-www-redirect")?,
        is_passthrough: reader.is_on("ssl-passthrough")?,
        protocol: backend.version,
        tls: if backend.is_secure { Some(upstream_tls(reader)?) } else { None },
        users: auth::password_secret(reader)?,
        auth: auth::service(reader)?,
        canary: canary(reader)?,
    };
    if settings.is_passthrough && (settings.users.is_some() || settings.auth.is_some()) {
        return Err(Refusal::PassthroughWithAuth);
    }

    // ingress-nginx keeps the password from the backend, unless the authentication service replaces it.
    let authorization = Field(AUTHORIZATION);
    let forward_auth = settings.auth.as_ref().and_then(|auth| auth.rule.as_ref().ok());
    if settings.users.is_some() && !forward_auth.is_some_and(|auth| auth.copy.contains(&authorization)) {
        settings.rule.request_headers.get_or_insert_default().remove.push(authorization);
    }
    Ok(settings)
}

#[derive(Default)]
struct BackendProtocol {
    version: Protocol,
    is_secure: bool,
}

fn backend_protocol(value: &str) -> Option<BackendProtocol> {
    match value.to_ascii_uppercase().as_str() {
        "HTTP" | "AUTO_HTTP" => Some(BackendProtocol { version: Protocol::Http1, is_secure: false }),
        "HTTPS" => Some(BackendProtocol { version: Protocol::Http1, is_secure: true }),
        "GRPC" => Some(BackendProtocol { version: Protocol::Http2, is_secure: false }),
        "GRPCS" => Some(BackendProtocol { version: Protocol::Http2, is_secure: true }),
        _ => None,
    }
}

fn upstream_tls(reader: &mut Reader<'_>) -> Result<UpstreamTls, Refusal> {
    let name = reader.text("proxy-ssl-name").map(str::to_owned);
    let mut tls = UpstreamTls { secret: reader.text("proxy-ssl-secret").map(str::to_owned), ..UpstreamTls::default() };

    if reader.is_on("proxy-ssl-verify")? {
        if tls.secret.is_none() || name.is_none() {
            return Err(Refusal::IncompleteVerification);
        }
        tls.verified_name = name.clone();
    }
    if reader.is_on("proxy-ssl-server-name")? {
        tls.server_name = name;
    }
    Ok(tls)
}

fn canary(reader: &mut Reader<'_>) -> Result<Option<Canary>, Refusal> {
    if !reader.is_on("canary")? {
        return Ok(None);
    }

    let matches = canary_matches(reader).map_err(Refusal::InvalidCanary)?;
    let total = reader.number("canary-weight-total")?.unwrap_or(100).clamp(100, 1_000_000);
    let weight = reader.number("canary-weight")?.unwrap_or(0).min(total);
    Ok(Some(Canary { matches, weight, main_weight: total - weight }))
}

fn canary_matches(reader: &mut Reader<'_>) -> Result<Vec<CanaryMatch>, Invalid> {
    let exactly = |value: &str| ValueMatch::Exactly(value.to_owned());
    let like = |regex: String| parse("header", &regex).map(ValueMatch::Like);
    let mut matches = Vec::new();
    let mut add = |header: &Field, value, destination| {
        matches.push(CanaryMatch { header: header.clone(), value, destination });
    };

    if let Some(name) = reader.text("canary-by-header") {
        let header = parse("header", name)?;
        match (reader.text("canary-by-header-value"), reader.text("canary-by-header-pattern")) {
            (Some(value), _) => add(&header, exactly(value), Destination::Canary),
            (None, Some(pattern)) => add(&header, like(format!(".*(?:{pattern}).*"))?, Destination::Canary),
            (None, None) => {
                add(&header, exactly("always"), Destination::Canary);
                add(&header, exactly("never"), Destination::Main);
            }
        }
    }

    if let Some(name) = reader.text("canary-by-cookie").map(regex_lite::escape) {
        let header = Field(http::header::COOKIE);
        let cookie = |value| like(format!("(?:.*; ?)?{name}={value}(?:;.*)?"));
        add(&header, cookie("always")?, Destination::Canary);
        add(&header, cookie("never")?, Destination::Main);
    }
    Ok(matches)
}

fn app_root(text: &str) -> Option<Template> {
    if text.starts_with("//") || text.contains('$') {
        return None;
    }
    Template::for_redirect(text).ok()
}

/// A replacement of nginx as a rule's template. nginx takes only one digit after `$`.
fn template(text: &str) -> Option<Template> {
    if text.contains("://") {
        return None;
    }

    let mut parts = text.split('$');
    let mut path = format!("/{}", parts.next()?.trim_start_matches('/'));
    for part in parts {
        let (digit, rest) = part.split_at_checked(1).filter(|(digit, _)| matches!(digit.as_bytes(), [b'1'..=b'9']))?;
        path += &format!("${{{digit}}}{rest}");
    }
    Template::try_from(path).ok()
}
