//! Checks whether a request may reach its rule's service: by its source, the rate limits, and then authentication.

use std::hash::BuildHasher as _;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use overlay_routes::limit::{By, client_key};
use overlay_routes::rewrite::Redirect;
use overlay_routes::{Reason, cors, forwarded};

use super::Routed;
use super::caller::Caller;
use crate::clock::now_ms;
use crate::filters::{Permission, ask_forward_auth};
use crate::response::{Answer, local_response, local_response_with};
use crate::shared::Shared;

/// Checks a request. The error is its answer, which may also be a preflight's or a redirect.
pub(super) async fn check(
    (shared, caller): (&'static Shared, &Caller),
    routed: &Routed,
    head: &Parts,
) -> Result<Option<Box<Permission>>, Box<Answer>> {
    let rule = routed.rule();
    if !rule.admits(routed.client) || !caller.is_inner && !routed.served.is_public(rule) {
        return Err(local_response(Reason::SourceDenied).into());
    }
    if let Some(reason) = routed.plan().refusal {
        return Err(local_response(reason).into());
    }
    limit_rate(shared, routed, &head.headers)?;
    // Browsers send no credentials with a preflight.
    if rule.cors.is_some() && cors::is_preflight(head) {
        return Err(local_response(Reason::Preflight).into());
    }
    let permission = match rule.authenticates() {
        true => Some(Box::new(Box::pin(authenticate((shared, caller), routed, head)).await?)),
        false => None,
    };
    let Some(redirect) = &rule.redirect else { return Ok(permission) };
    // In the Gateway API, the port that stays is the listener's.
    let called = caller.listeners.or(routed.visit.as_ref().map(|_| caller.ends.server.port()));
    let port = redirect.port.or(called.filter(|_| redirect.scheme.is_none() && !routed.is_scheme_told(caller)));
    let redirect = Redirect { port, ..Redirect::clone(redirect) };
    let location =
        redirect.location(rule.matched(), (routed.scheme, &routed.checked), &head.uri).map_err(local_response)?;
    let mut answer = local_response_with(Reason::Redirect, header::LOCATION, location);
    *answer.status_mut() = redirect.status();
    for cookie in permission.into_iter().flat_map(|permission| permission.cookies) {
        answer.headers_mut().append(header::SET_COOKIE, cookie);
    }
    Err(answer.into())
}

fn limit_rate(shared: &Shared, routed: &Routed, headers: &HeaderMap) -> Result<(), Box<Answer>> {
    let limits = routed.served.site.settings.rate_limit.iter().chain(&routed.rule().rate_limit);
    let limits = limits.zip(&routed.plan().limit_ids);
    // The limits of one client come first, so that a client beyond its own does not use up that of all.
    let (personal, common) =
        (limits.clone().filter(|(it, _)| it.by != By::Site), limits.filter(|(it, _)| it.by == By::Site));
    for (limit, id) in personal.chain(common) {
        let value = match &limit.by {
            // Servers differ in which line they read, so a client could get a new bucket by adding one.
            By::Header(name) if headers.get_all(name).iter().nth(1).is_some() => {
                return Err(local_response(Reason::Malformed).into());
            }
            // The scheme can be spelt in many ways.
            By::Header(name) if name == header::AUTHORIZATION => {
                headers.get(name).and_then(|it| it.as_bytes().trim_ascii().rsplit(u8::is_ascii_whitespace).next())
            }
            By::Header(name) => headers.get(name).map(HeaderValue::as_bytes),
            _ => None,
        };
        let key = match (&limit.by, value) {
            (By::Site, _) => 0,
            (_, Some(value)) => shared.secret.hash_one(value),
            (_, None) if routed.visit.is_some() => shared.secret.hash_one(routed.client),
            (_, None) => shared.secret.hash_one(client_key(routed.client)),
        };
        let taken = shared.limiter.lock().take(limit, (*id, key), now_ms());
        taken.map_err(|wait| {
            local_response_with(
                Reason::RateLimited,
                header::RETRY_AFTER,
                (wait.as_millis().div_ceil(1000) as u64).max(1).into(),
            )
        })?;
    }
    Ok(())
}

async fn authenticate(
    (shared, caller): (&'static Shared, &Caller),
    routed: &Routed,
    head: &Parts,
) -> Result<Permission, Box<Answer>> {
    let (rule, mut identity) = (routed.rule(), HeaderMap::new());
    let refuse = |challenge: String| {
        move |reason| match HeaderValue::try_from(challenge) {
            Ok(challenge) if reason == Reason::Unauthenticated => {
                local_response_with(reason, header::WWW_AUTHENTICATE, challenge)
            }
            _ => local_response(reason),
        }
    };
    if !rule.basic_auth.is_empty() {
        let user = shared.passwords.check(&rule.basic_auth, &head.headers, routed.client).await;
        identity.insert(
            forwarded::USER,
            user.map_err(refuse(format!("Basic realm=\"{}\", charset=\"UTF-8\"", routed.served.name)))?,
        );
    }
    if let Some(jwt) = &rule.jwt {
        let hosts = shared.tables.load().limits_servers().then_some(&routed.served.site.settings.hosts[..]);
        let claims = shared.issuers.check(jwt, hosts, &head.headers, &shared.fetcher).await;
        identity.extend(claims.map_err(refuse(format!("Bearer realm=\"{}\"", routed.served.name)))?);
    }
    let mut permission = Permission::default();
    if let Some(auth) = rule.forward_auth.as_deref().zip(routed.plan().forward_auth.as_deref()) {
        let mut about = caller.tls.as_ref().map(|tls| tls.identity.clone()).unwrap_or_default();
        routed.introduce(&mut about);
        permission =
            ask_forward_auth(auth, head, about, caller.ends, routed.client_pool(), routed.session(caller)).await?;
    }
    permission.identity.extend(identity);
    Ok(permission)
}
