//! The annotations for HTTPS, the backend's host, the choice of a pod, and the names of hosts.
//!
//! For most of them, a bad value gets only a warning, and the Ingress is served without it.

use http::uri::Authority;

use super::reader::{AnnotationReader, boolean, items};
use crate::kubernetes::ingress::IngressRefusal;
use crate::kubernetes::ingress::path::CHALLENGES;
use crate::kubernetes::ingress::replacement::braced_groups;
use crate::kubernetes::ingress::settings::IngressSettings;
use crate::names::site_name;
use crate::nginx::{CookieAttributes, FORWARDED_PREFIX, HeaderEdit, HeaderNames, HeaderOperation};
use crate::rewrite::HostName;
use crate::rule::UpstreamProtocol;
use crate::values::{Field, FieldValue};
use crate::variables::{MAX_VARIABLES, NginxText};

/// The defaults of ingress-nginx.
const HSTS_SECONDS: u32 = 31_536_000;
const REDIRECT_STATUS: u16 = 308;
/// The most aliases of one Ingress. Each costs a claim and a choice of certificate in every translation.
const MAX_ALIASES: usize = 256;
/// Settings that ingress-nginx reads only from its ConfigMap.
const GLOBAL_IN_NGINX: [&str; 9] = [
    "enable-brotli",
    "hide-headers",
    "hsts",
    "hsts-include-subdomains",
    "hsts-max-age",
    "hsts-preload",
    "http-redirect-code",
    "limit-req-status-code",
    "use-gzip",
];

pub(super) fn read(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    for name in GLOBAL_IN_NGINX {
        if reader.overrides(name) {
            reader.differs(name, "applies here, whereas ingress-nginx takes that setting only from its ConfigMap");
        }
    }

    let status = reader.parsed_or_ignored("http-redirect-code", "301, 302, 307 or 308", |value| {
        value.parse().ok().filter(|status| matches!(status, 301 | 302 | 307 | 308))
    });
    let plain_paths = reader.take_default("no-tls-redirect-locations").unwrap_or(CHALLENGES);
    settings.redirect_status = status.unwrap_or(REDIRECT_STATUS);
    settings.plain_paths = items(plain_paths).map(str::to_owned).collect();
    settings.extras.hsts = hsts(reader);
    settings.extras.header_names = header_names(reader);
    // nginx streams to gRPC backends in any case.
    settings.extras.buffers_uploads = buffers_uploads(reader) && settings.protocol == UpstreamProtocol::Http1;

    if settings.rule.affinity.is_some() {
        settings.extras.cookie = Some(cookie(reader));
        settings.has_cookie_path = reader.text("session-cookie-path").is_some();
        reader.harmless("upstream-hash-by");
    } else {
        settings.extras.hash_by = hash_key(reader);
    }

    let compressions = ["use-gzip", "enable-brotli"].map(|name| reader.flag_or_ignored(name));
    settings.rule.compress = compressions.contains(&Some(true));
    settings.aliases = aliases(reader);
    upstream_host(reader, settings);
    variables_in_prefix(reader, settings);
    limits(reader, settings);
}

/// Only the class decides. An invalid value keeps the default.
fn header_names(reader: &mut AnnotationReader<'_>) -> HeaderNames {
    let allows_underscores = reader.take_default("enable-underscores-in-headers").and_then(boolean);
    let drops_invalid = reader.take_default("ignore-invalid-headers").and_then(boolean);

    if drops_invalid == Some(false) {
        HeaderNames::Any
    } else if allows_underscores == Some(true) {
        HeaderNames::WithUnderscores
    } else {
        HeaderNames::Plain
    }
}

/// An Ingress with an invalid value gets that of its class.
fn buffers_uploads(reader: &mut AnnotationReader<'_>) -> bool {
    const NAME: &str = "proxy-request-buffering";
    let of_class = reader.of_class(NAME).and_then(boolean);
    reader.text(NAME).and_then(boolean).or(of_class).unwrap_or(true)
}

fn hsts(reader: &mut AnnotationReader<'_>) -> Option<FieldValue> {
    let mut value = format!("max-age={}", reader.number_or_ignored("hsts-max-age").unwrap_or(HSTS_SECONDS));
    if reader.flag_or_ignored("hsts-include-subdomains").unwrap_or(true) {
        value += "; includeSubDomains";
    }
    if reader.flag_or_ignored("hsts-preload").unwrap_or(false) {
        value += "; preload";
    }
    if reader.flag_or_ignored("hsts")? { value.try_into().ok() } else { None }
}

fn cookie(reader: &mut AnnotationReader<'_>) -> CookieAttributes {
    let mut attribute = |name| {
        reader.parsed_or_ignored(name, "a cookie's attribute", |value| {
            value.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';').then_some(value)
        })
    };
    let path = attribute("session-cookie-path").unwrap_or("/");
    let same_site = attribute("session-cookie-samesite").unwrap_or("Lax");
    let mut text = format!("Path={path}; HttpOnly; SameSite={same_site}");
    if let Some(domain) = attribute("session-cookie-domain") {
        text += &format!("; Domain={domain}");
    }

    let expires = reader.number_or_ignored("session-cookie-expires");
    if let Some(seconds) = reader.number_or_ignored("session-cookie-max-age").or(expires) {
        text += &format!("; Max-Age={seconds}");
    }
    CookieAttributes { text, is_always_secure: reader.flag_or_ignored("session-cookie-secure") == Some(true) }
}

fn hash_key(reader: &mut AnnotationReader<'_>) -> Option<NginxText> {
    let key = NginxText::parse(reader.text("upstream-hash-by")?).ok();
    if key.is_none() {
        reader.differs("upstream-hash-by", "has an unknown variable, so requests with one key reach several pods");
    }
    key
}

fn aliases(reader: &mut AnnotationReader<'_>) -> Vec<String> {
    let mut aliases = Vec::new();
    for written in reader.list("server-alias", "").into_iter().flat_map(str::split_whitespace) {
        match site_name(written) {
            Ok(alias) if alias != "*" => aliases.push(alias),
            _ => reader.differs("server-alias", "has an item that is not a host name, so its hosts are not served"),
        }
    }

    if aliases.len() > MAX_ALIASES {
        aliases.truncate(MAX_ALIASES);
        reader.differs("server-alias", "has more than 256 names, so the last ones are not served");
    }
    aliases
}

fn upstream_host(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    const NAME: &str = "upstream-vhost";
    const EXPECTED: &str = "a host with an optional port, in which all variables are known";
    let Some(written) = reader.text(NAME) else { return };
    let is_host = |text: &NginxText| Authority::try_from(text.expand(|_, sample| sample.push(b'1'))).is_ok();
    let parse = |value| NginxText::parse(value).ok().filter(is_host);

    // A fixed name still applies if the rest of the value is not valid.
    if let Ok(name) = HostName::try_from(written.split(':').next().unwrap_or_default().to_owned()) {
        settings.rule.rewrite.get_or_insert_default().host = Some(name);
        settings.extras.host = reader.parsed_or_ignored(NAME, EXPECTED, parse);
    } else {
        settings.extras.host =
            reader.accept(parse(written).ok_or_else(|| IngressRefusal::malformed(NAME, written, EXPECTED)));
    }
}

/// The rule itself sets the prefix as plain text, and this replaces it.
fn variables_in_prefix(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    const NAME: &str = "x-forwarded-prefix";
    if settings.rewrite_target.is_none() {
        reader.differs(NAME, "is sent, whereas ingress-nginx sends it only with rewrite-target");
    }

    let Some(written) = reader.text(NAME).filter(|written| written.contains('$')) else { return };
    if let Some(template) = braced_groups(written).filter(|_| written.matches('$').count() <= MAX_VARIABLES) {
        settings.extras.forwarded_prefix = Some(template);
    } else if let Ok(value) = NginxText::parse(written) {
        let edit = HeaderEdit { name: Field(FORWARDED_PREFIX), value, operation: HeaderOperation::Set };
        settings.extras.request_headers.push(edit);
    } else {
        reader.differs(
            NAME,
            "has an unknown variable, or both groups and variables, so the backend gets it as it is written",
        );
    }
}

fn limits(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    settings.extras.limited_status = reader.parsed_or_ignored("limit-req-status-code", "400 to 599", |value| {
        value.parse().ok().filter(|status| (400..600).contains(status))
    });

    if settings.is_passthrough && !(settings.rule.sources.is_empty() && settings.rule.deny_sources.is_empty()) {
        reader.differs("ssl-passthrough", "keeps the source ranges active, so clients outside them are turned away");
    }
    if settings.rule.rate_limit.is_empty() {
        return;
    }

    for name in ["limit-rps", "limit-rpm"] {
        if settings.is_passthrough {
            reader.differs(name, "has no effect with ssl-passthrough, so requests are not limited");
        } else if settings.extras.limited_status.is_none() {
            reader.differs(name, "refuses with 429 and not 503, unless the class sets limit-req-status-code");
        }
    }
    for name in ["limit-allowlist", "limit-whitelist"] {
        reader.differs(name, "has no effect, so these clients are limited too");
    }
}
