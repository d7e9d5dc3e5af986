//! Turns the filters of a route into the values of a rule.

use std::collections::BTreeMap;

use overlay_routes::cors::CorsPolicy;
use overlay_routes::kubernetes::fields::{parse, parse_list, parse_optional};
use overlay_routes::rewrite::{HeaderChanges, Redirect, UrlRewrite};
use overlay_routes::values::{Field, FieldValue};
use overlay_routes::{Rule, ValidationError};
use overlay_wire::service::TimeSpan;

use crate::gateway::resources::route::{
    CorsFilter, FilterType, HeaderFilter, HttpHeader, MirrorFilter, RedirectFilter, RewriteFilter, RouteFilter,
};

/// The Gateway API's default for `maxAge`.
const CORS_MAX_AGE_SECONDS: u32 = 5;

/// Sets the key of a rule that a filter stands for, if there is one.
pub(super) fn apply(filter: &RouteFilter, rule: &mut Rule) -> Result<(), ValidationError> {
    match filter.r#type {
        FilterType::RequestHeaderModifier => {
            let changes = header_changes(&filter.request_header_modifier);
            rule.request_headers = Some(changes.map_err(|invalid| invalid.below("request_headers"))?.into());
        }
        FilterType::ResponseHeaderModifier => {
            let changes = header_changes(&filter.response_header_modifier);
            rule.response_headers = Some(changes.map_err(|invalid| invalid.below("response_headers"))?.into());
        }
        FilterType::UrlRewrite => rule.rewrite = Some(rewrite(&filter.url_rewrite)?.into()),
        FilterType::RequestRedirect => rule.redirect = Some(redirect(&filter.request_redirect)?.into()),
        FilterType::Cors => rule.cors = Some(cors(&filter.cors)?.into()),
        FilterType::RequestMirror | FilterType::ExtensionRef | FilterType::Other(_) => {}
    }
    Ok(())
}

pub(super) fn header_changes(filter: &HeaderFilter) -> Result<HeaderChanges, ValidationError> {
    Ok(HeaderChanges {
        add: headers("add", &filter.add)?,
        remove: parse_list("remove", &filter.remove)?,
        set: headers("set", &filter.set)?,
    })
}

/// The share of requests that a mirror gets.
pub(super) fn mirrored_percent(filter: &MirrorFilter) -> f64 {
    match filter.fraction.numerator {
        Some(numerator) => numerator * 100.0 / filter.fraction.denominator.unwrap_or(100.0).max(1.0),
        None => filter.percent.unwrap_or(100.0),
    }
}

fn headers(key: &str, specs: &[HttpHeader]) -> Result<BTreeMap<Field, FieldValue>, ValidationError> {
    // Of names that differ only in case, the one that sorts last counts.
    let sorted: BTreeMap<_, _> = specs.iter().map(|header| (&header.name, &header.value)).collect();

    let mut headers = BTreeMap::new();
    for (name, value) in sorted {
        let key = format!("{key}.{name}");
        headers.insert(parse(&key, name)?, value.check(&key)?);
    }
    Ok(headers)
}

fn rewrite(filter: &RewriteFilter) -> Result<UrlRewrite, ValidationError> {
    Ok(UrlRewrite {
        host: parse_optional("rewrite.host", filter.hostname.as_deref())?,
        path: parse_optional("rewrite.path", filter.path.replace_full_path.as_deref().map(or_root))?,
        prefix: parse_optional("rewrite.prefix", filter.path.replace_prefix_match.as_deref().map(or_root))?,
        ..UrlRewrite::default()
    })
}

fn redirect(filter: &RedirectFilter) -> Result<Redirect, ValidationError> {
    Ok(Redirect {
        host: parse_optional("redirect.host", filter.hostname.as_deref())?,
        path: parse_optional("redirect.path", filter.path.replace_full_path.as_deref().map(or_root))?,
        prefix: parse_optional("redirect.prefix", filter.path.replace_prefix_match.as_deref().map(or_root))?,
        scheme: parse_optional("redirect.scheme", filter.scheme.as_deref())?,
        port: filter.port,
        status: filter.status_code,
    })
}

fn or_root(path: &str) -> &str {
    if path.is_empty() { "/" } else { path }
}

fn cors(filter: &CorsFilter) -> Result<CorsPolicy, ValidationError> {
    Ok(CorsPolicy {
        expose: parse_list("cors.expose", &filter.expose_headers)?,
        headers: parse_list("cors.headers", &filter.allow_headers)?,
        methods: parse_list("cors.methods", &filter.allow_methods)?,
        origins: parse_list("cors.origins", &filter.allow_origins)?,
        credentials: filter.allow_credentials,
        max_age: Some(TimeSpan::from_secs(filter.max_age.unwrap_or(CORS_MAX_AGE_SECONDS))),
    })
}
