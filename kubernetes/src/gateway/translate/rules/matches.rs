//! Turns one match of a route into the conditions of a rule.

use std::collections::BTreeMap;

use overlay_routes::kubernetes::fields::{parse, parse_list, parse_optional};
use overlay_routes::rule::ValueMatch;
use overlay_routes::{Rule, ValidationError};
use serde::de::DeserializeOwned;

use crate::gateway::resources::route::{
    GrpcMethod, MatchType, MethodMatch, NamedMatch, PathMatch, PathMatchType, RouteMatch,
};

/// An expression for any gRPC service or method.
const ANY_SEGMENT: &str = "[^/]+";

/// A rule that matches the same requests, and does nothing with them.
pub(super) fn condition(spec: &RouteMatch) -> Result<Rule, ValidationError> {
    let mut rule = match &spec.method {
        Some(MethodMatch::Grpc(method)) => path(&grpc_path(method))?,
        Some(MethodMatch::Http(method)) => Rule { method: parse_list("method", &[method])?, ..path(&spec.path)? },
        None => path(&spec.path)?,
    };

    rule.header = values("header", &spec.headers, str::to_ascii_lowercase)?;
    rule.query = values("query", &spec.query_params, str::to_owned)?;
    Ok(rule)
}

fn path(spec: &PathMatch) -> Result<Rule, ValidationError> {
    let value = spec.value.as_deref();
    let mut rule = Rule::default();
    match spec.r#type {
        PathMatchType::Exact => rule.exact = parse_optional("exact", value)?,
        PathMatchType::RegularExpression => rule.regex = parse_optional("regex", value)?,
        PathMatchType::PathPrefix => rule.path = parse_optional("path", value)?,
    }
    Ok(rule)
}

/// gRPC calls a method at the path `/SERVICE/METHOD`.
fn grpc_path(spec: &GrpcMethod) -> PathMatch {
    let path = |r#type, value| PathMatch { r#type, value: Some(value) };
    match (spec.service.as_deref(), spec.method.as_deref(), spec.r#type) {
        (None, None, _) => PathMatch::default(),
        (Some(service), Some(method), MatchType::Exact) => path(PathMatchType::Exact, format!("/{service}/{method}")),
        (Some(service), None, MatchType::Exact) => path(PathMatchType::PathPrefix, format!("/{service}")),
        (service, method, _) => {
            let regex = format!("/(?:{})/(?:{})", service.unwrap_or(ANY_SEGMENT), method.unwrap_or(ANY_SEGMENT));
            path(PathMatchType::RegularExpression, regex)
        }
    }
}

/// The matches of headers or query parameters. Of several with the same name, only the first counts.
fn values<Name: DeserializeOwned + Ord>(
    key: &str,
    specs: &[NamedMatch],
    normalise: fn(&str) -> String,
) -> Result<BTreeMap<Name, ValueMatch>, ValidationError> {
    let mut matches = BTreeMap::new();
    for spec in specs {
        let name = normalise(&spec.name);
        let key = format!("{key}.{name}");
        let name = parse(&key, &name)?;
        if matches.contains_key(&name) {
            continue;
        }

        let value = match (&spec.value, spec.r#type) {
            (Some(text), MatchType::Exact) => ValueMatch::Exactly(text.clone()),
            (Some(regex), MatchType::RegularExpression) => ValueMatch::Like(parse(&key, regex)?),
            (None, _) => return Err(ValidationError::new(key, "it has no value")),
        };
        matches.insert(name, value);
    }
    Ok(matches)
}
