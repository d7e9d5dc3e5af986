//! Routes a request to a site of plain hosts.

use std::sync::Arc;

use hyper::header;
use overlay_routes::Reason;
use overlay_routes::normalise::CheckedRequest;
use overlay_routes::rewrite::{MatchedPath, Redirect, Scheme};
use overlay_routes::site::PlainHttp;

use super::{record_match, remove_spoofable};
use crate::request::context::{MatchedRoute, RequestContext};
use crate::request::mode::{ClientNetwork, ProxyMode};
use crate::response::{BodySource, EarlyResponse, local_response, local_response_with};
use crate::tables::{ActiveTables, CompiledSite};

/// The start of the path of the HTTP-01 challenge.
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

pub(super) fn route(
    context: &mut RequestContext<'_>,
    tables: &ActiveTables,
    network: ClientNetwork,
    mut checked: CheckedRequest,
) -> Result<MatchedRoute, EarlyResponse> {
    intercept_challenge(context, checked.host())?;

    let compiled = choose_site(context, tables, network, checked.host())?;
    let rule_index = check_connection(context, tables, network, compiled, &checked)
        .and_then(|()| choose_rule(context, tables, compiled, &mut checked));
    record_match(context, compiled, &rule_index);

    Ok(MatchedRoute {
        mode: ProxyMode::Site(network),
        rule_index: rule_index?,
        compiled: Arc::clone(compiled),
        checked,
    })
}

/// Responds to a certificate authority that checks one of the proxy's own orders.
fn intercept_challenge(context: &RequestContext<'_>, host: &str) -> Result<(), EarlyResponse> {
    if let Some(token) = context.head.uri.path().strip_prefix(CHALLENGE_PATH)
        && let Some(key_authorization) = context.shared.certificates.challenges.http_response(host, token)
    {
        let mut response = local_response(Reason::Challenge);
        *response.body_mut() = BodySource::Memory(key_authorization.into());
        return Err(response.into());
    }
    Ok(())
}

fn choose_site<'a>(
    context: &RequestContext<'_>,
    tables: &'a ActiveTables,
    network: ClientNetwork,
    host: &str,
) -> Result<&'a Arc<CompiledSite>, Reason> {
    let found = tables.site_for(host, &context.site_client(network));

    // A browser would use this connection for every reload, also once the name has an address in its tunnel.
    let is_browser = context.caller.tls.is_some() && !context.client.is_behind_trusted_proxy();
    if found.is_none() && network == ClientNetwork::Host && is_browser {
        context.caller.permit.end_connection();
    }
    found.ok_or(Reason::NoSite)
}

/// Refuses a TLS connection that was made for another site, and redirects plain HTTP to HTTPS.
fn check_connection(
    context: &RequestContext<'_>,
    tables: &ActiveTables,
    network: ClientNetwork,
    compiled: &CompiledSite,
    checked: &CheckedRequest,
) -> Result<(), EarlyResponse> {
    let settings = &compiled.site.settings;
    let scheme = context.client.scheme;
    let needs_own_tls = settings.passthrough || compiled.client_auth.is_some();

    let is_misdirected = match &context.caller.tls {
        Some(tls) => {
            settings.passthrough
                || tls.client_auth != compiled.client_auth_id()
                || !tls.covers(checked.host())
                || tls.version < settings.min_tls.unwrap_or_default()
        }
        None => needs_own_tls && scheme == Scheme::Https,
    };
    if is_misdirected {
        return Err(Reason::Misdirected.into());
    }

    let has_tls = || context.shared.certificates.expects_tls(compiled, checked.host(), tables);
    if scheme == Scheme::Http && (needs_own_tls || settings.http == PlainHttp::Redirect && has_tls()) {
        let port = match network {
            ClientNetwork::Host => Some(tables.settings.https_port),
            ClientNetwork::Overlay => None,
        };
        let redirect = Redirect { scheme: Some(Scheme::Https), port, ..Redirect::default() };
        let location =
            redirect.location(MatchedPath { prefix: "", regex: None }, (scheme, checked), &context.head.uri)?;
        return Err(local_response_with(Reason::HttpsOnly, header::LOCATION, location).into());
    }
    Ok(())
}

fn choose_rule(
    context: &mut RequestContext<'_>,
    tables: &ActiveTables,
    compiled: &CompiledSite,
    checked: &mut CheckedRequest,
) -> Result<usize, EarlyResponse> {
    remove_spoofable(context, compiled);
    Ok(compiled.site.route(&mut context.head, checked, tables.settings.normalise_paths)?)
}
