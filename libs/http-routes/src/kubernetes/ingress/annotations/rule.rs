//! The annotations that become keys of every rule of an Ingress.

use std::num::NonZeroU32;

use http::Uri;
use overlay_wire::Prefix;
use overlay_wire::service::TimeSpan;
use serde::de::DeserializeOwned;

use super::reader::{AnnotationReader, items};
use crate::cors::CorsPolicy;
use crate::kubernetes::fields::{parse, parse_list};
use crate::kubernetes::ingress::{IngressRefusal, replacement};
use crate::limit::{LimitBy, RateLimit};
use crate::nginx::FORWARDED_PREFIX;
use crate::rewrite::{HeaderChanges, Redirect, Template};
use crate::rule::{CookieName, Rule};
use crate::values::{Field, Range, Size};

/// The defaults of ingress-nginx.
const MAX_BODY: Size = Size(1 << 20);
const READ_TIMEOUT_SECONDS: u32 = 60;
const BURST_MULTIPLIER: u32 = 5;
const COOKIE: &str = "INGRESSCOOKIE";
const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str =
    "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE_SECONDS: u32 = 1_728_000;
/// The longest timeout that a rule can have.
const MAX_SECONDS: u32 = 30 * 86_400;
const RANGES: &str = "comma-separated addresses and ranges";

pub(super) fn read(reader: &mut AnnotationReader<'_>) -> Rule {
    let max_body = max_body(reader);
    let read_timeout = timeout(reader, "proxy-read-timeout");
    let send_timeout = timeout(reader, "proxy-send-timeout");
    // A short timeout for sending must not cut the wait for the response.
    let longest = read_timeout.or(send_timeout.and(Some(TimeSpan::from_secs(READ_TIMEOUT_SECONDS)))).max(send_timeout);

    Rule {
        max_body,
        timeout: longest,
        idle_timeout: longest,
        sources: allowed_ranges(reader),
        affinity: affinity(reader),
        deny_sources: denied_ranges(reader),
        rate_limit: rate_limits(reader),
        cors: cors(reader).map(Box::new),
        redirect: redirect(reader).map(Box::new),
        request_headers: forwarded_prefix(reader).map(Box::new),
        ..Rule::default()
    }
}

fn max_body(reader: &mut AnnotationReader<'_>) -> Option<Size> {
    if reader.text("proxy-body-size").is_none() {
        return Some(MAX_BODY);
    }
    let (number, unit) = reader.parsed("proxy-body-size", "a size such as 8m", size)?;
    if !unit.is_of_nginx {
        reader.differs("proxy-body-size", "has a unit that nginx does not know, so this limit applies only here");
    }
    (number > 0).then_some(Size(number.saturating_mul(unit.bytes)))
}

struct SizeUnit {
    bytes: u64,
    is_of_nginx: bool,
}

/// A size as nginx writes it, or as people do: `5t`, `100Mi` or `50mb`.
fn size(text: &str) -> Option<(u64, SizeUnit)> {
    let text = text.to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let letter = unit.trim_end_matches('b').trim_end_matches('i');
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == letter)?;
    Some((
        number.parse().ok()?,
        SizeUnit { bytes: 1 << (10 * power), is_of_nginx: matches!(unit, "" | "k" | "m" | "g") },
    ))
}

/// ingress-nginx takes only a number, and ignores the rest. People also write `600s` or `1h`.
fn timeout(reader: &mut AnnotationReader<'_>, name: &str) -> Option<TimeSpan> {
    let is_own = reader.overrides(name);
    let (seconds, has_unit) = reader.parsed_or_ignored(name, "a number of seconds above 0", |value| {
        let (number, unit) = value.split_at(value.find(|c: char| !c.is_ascii_digit()).unwrap_or(value.len()));
        let factor = match unit {
            "" | "s" => 1,
            "m" if is_own => 60,
            "h" if is_own => 3600,
            _ => return None,
        };
        Some((number.parse::<NonZeroU32>().ok()?.get().saturating_mul(factor), !unit.is_empty()))
    })?;

    if has_unit && is_own && seconds != READ_TIMEOUT_SECONDS {
        reader.differs(name, "has a unit, so ingress-nginx ignores it, and this timeout applies only here");
    }
    Some(TimeSpan::from_secs(seconds.min(MAX_SECONDS)))
}

/// The setting has two names, and the Ingress's own beats the class's under either.
fn allowed_ranges(reader: &mut AnnotationReader<'_>) -> Vec<Range> {
    let mut names = ["allowlist-source-range", "whitelist-source-range"];
    names.sort_by_key(|name| !reader.is_own(name));
    let [first, second] = names.map(|name| reader.parsed(name, RANGES, ranges));
    first.or(second).unwrap_or_default()
}

fn denied_ranges(reader: &mut AnnotationReader<'_>) -> Vec<Range> {
    let mut denied = reader.parsed("denylist-source-range", RANGES, ranges).unwrap_or_default();
    if let Some(text) = reader.take_default("block-cidrs") {
        let blocked = ranges(text).ok_or_else(|| IngressRefusal::malformed("block-cidrs", text, RANGES));
        denied.extend(reader.accept(blocked).unwrap_or_default());
    }
    denied
}

fn ranges(value: &str) -> Option<Vec<Range>> {
    let prefix = |item: &str| match item.split_once('/') {
        Some((address, length)) => Prefix::truncating(address.parse().ok()?, length.parse().ok()?).ok(),
        None => item.parse().ok().map(Prefix::host),
    };

    let ranges: Option<Vec<_>> = items(value).map(|item| prefix(item).map(Range)).collect();
    ranges.filter(|ranges| !ranges.is_empty())
}

fn affinity(reader: &mut AnnotationReader<'_>) -> Option<CookieName> {
    if !reader.keyword("affinity", "cookie") {
        return None;
    }
    let name = reader.text("session-cookie-name").unwrap_or(COOKIE);
    reader.accept(parse("affinity", name))
}

fn rate_limits(reader: &mut AnnotationReader<'_>) -> Vec<RateLimit> {
    let multiplier = reader.number("limit-burst-multiplier").filter(|factor| *factor > 0).unwrap_or(BURST_MULTIPLIER);

    let mut limits = Vec::new();
    for (name, unit) in [("limit-rps", "s"), ("limit-rpm", "m")] {
        let Some(count @ 1..) = reader.number(name) else { continue };
        let rate = parse(&format!("rate_limit[{}].rate", limits.len()), &format!("{count}/{unit}"));
        let Some(rate) = reader.accept(rate) else { continue };
        limits.push(RateLimit {
            rate,
            burst: NonZeroU32::new(count.saturating_mul(multiplier)),
            by: LimitBy::Client,
            group: None,
        });
    }
    limits
}

fn cors(reader: &mut AnnotationReader<'_>) -> Option<CorsPolicy> {
    if reader.guard("enable-cors", false) != Some(true) {
        return None;
    }

    let origins = reader.list("cors-allow-origin", "*");
    // ingress-nginx responds with a literal `*`, and browsers then send no credentials.
    let credentials = reader.guard("cors-allow-credentials", false).unwrap_or(true) && !origins.contains(&"*");
    let max_age = reader.number("cors-max-age").unwrap_or(CORS_MAX_AGE_SECONDS);

    Some(CorsPolicy {
        expose: cors_list(reader, "cors-expose-headers", ""),
        headers: cors_list(reader, "cors-allow-headers", CORS_HEADERS),
        methods: cors_list(reader, "cors-allow-methods", CORS_METHODS),
        origins: cors_list(reader, "cors-allow-origin", "*"),
        credentials,
        max_age: Some(TimeSpan::from_secs(max_age.min(MAX_SECONDS))),
    })
}

fn cors_list<T: DeserializeOwned>(reader: &mut AnnotationReader<'_>, name: &str, default: &'static str) -> Vec<T> {
    let items = reader.list(name, default);
    reader.accept(parse_list(name, &items)).unwrap_or_default()
}

fn redirect(reader: &mut AnnotationReader<'_>) -> Option<Redirect> {
    let temporary = redirect_of(reader, "temporal-redirect", 302);
    let permanent = redirect_of(reader, "permanent-redirect", 301);
    temporary.or(permanent)
}

fn redirect_of(reader: &mut AnnotationReader<'_>, name: &str, default_status: u16) -> Option<Redirect> {
    const EXPECTED: &str = "a URL in which only $scheme, $host, $1 to $9 and a final $request_uri are variables";
    let status = match reader.number(&format!("{name}-code")) {
        Some(status @ 300..=308) => status as u16,
        _ => default_status,
    };

    let with_variables = |url| replacement::is_url(url).then(|| replacement::redirect(url))?;
    let redirect = reader.parsed(name, EXPECTED, |url| literal_redirect(url).or_else(|| with_variables(url)))?;
    Some(Redirect { status: Some(status), ..redirect })
}

/// The redirect to a URL in which only a final `$request_uri` is a variable.
fn literal_redirect(value: &str) -> Option<Redirect> {
    let start = value.strip_suffix("$request_uri");
    let text = start.unwrap_or(value);
    let url: Uri = text.parse().ok()?;
    // A rule can replace the matched prefix, but cannot put anything before it.
    let prepends = start.is_some() && (url.path() != "/" || url.query().is_some());
    if prepends || url.to_string().contains('$') {
        return None;
    }

    let query_and_fragment = text.find(['?', '#']).map_or("", |at| &text[at..]);
    let path = match start {
        Some(_) => None,
        None => Some(Template(parse::<Template>("path", url.path()).ok()?.0 + query_and_fragment)),
    };
    Some(Redirect {
        host: Some(parse("host", &url.host()?.to_ascii_lowercase()).ok()?),
        scheme: Some(parse("scheme", url.scheme_str()?).ok()?),
        port: url.port_u16(),
        path,
        ..Redirect::default()
    })
}

fn forwarded_prefix(reader: &mut AnnotationReader<'_>) -> Option<HeaderChanges> {
    let prefix = reader.text("x-forwarded-prefix")?;

    let name = Field(FORWARDED_PREFIX);
    let value = reader.accept(parse("request_headers.set.x-forwarded-prefix", prefix))?;
    Some(HeaderChanges { set: [(name, value)].into(), ..HeaderChanges::default() })
}
