//! Steps 1 to 3: checks a request's framing, and lets its mode find the site and the rule.

mod gateway;
mod health;
pub(super) mod mesh;
mod site;

use hyper::header;
use overlay_routes::normalise::{self, CheckedRequest};
use overlay_routes::{Reason, forwarded};

use super::context::{MatchedRoute, RequestContext};
use super::mode::ProxyMode;
use crate::response::EarlyResponse;
use crate::tables::{ActiveTables, CompiledSite};
use crate::tickets::ResolvedTicket;

/// The most characters of a path and of a user agent in logs.
const LOGGED_CHARS: usize = 256;

/// Finds the route of a request. `mode` is an error if the mesh cannot identify the client.
pub(super) fn route(
    context: &mut RequestContext<'_>,
    tables: &ActiveTables,
    mode: Result<ProxyMode<ResolvedTicket>, Reason>,
) -> Result<MatchedRoute, EarlyResponse> {
    let checked = match mode {
        Ok(ProxyMode::Site(_) | ProxyMode::Gateway { .. }) => normalise::for_site(&mut context.head),
        Ok(ProxyMode::Mesh(_)) | Err(_) => normalise::framing(&mut context.head),
    };
    record_request(context, checked.as_ref().ok());

    let routed = match (mode?, checked) {
        (ProxyMode::Mesh(resolved), checked) => return mesh::route(context, tables, resolved, checked),
        (ProxyMode::Site(network), Ok(checked)) => site::route(context, tables, network, checked),
        (ProxyMode::Gateway { port }, Ok(checked)) => gateway::route(context, tables, port, checked),
        (_, Err(reason)) => Err(reason.into()),
    };
    let route = routed.map_err(|refusal| health::intercept_probe(context, refusal))?;

    // A stored response or a permission holds for the URL that the proxy knows, and these headers could name another.
    if context.client.keeps_forwarded && (route.rule().cache || route.rule().forward_auth.is_some()) {
        forwarded::remove_spoofable(&mut context.head.headers, &[]);
    }
    Ok(route)
}

/// Removes the headers that a client of this site could have forged, so that no rule can match them.
fn remove_spoofable(context: &mut RequestContext<'_>, compiled: &CompiledSite) {
    let headers = &mut context.head.headers;
    if !context.client.keeps_forwarded {
        forwarded::remove_spoofable(headers, &compiled.identity);
        return;
    }

    forwarded::remove_spoofable_except_forwarded(headers, &compiled.identity);
    if compiled.authenticates {
        forwarded::remove_alike(headers, &[forwarded::USER]);
    }
}

/// Records the request as it was sent, even if it is refused.
fn record_request(context: &mut RequestContext<'_>, checked: Option<&CheckedRequest>) {
    let RequestContext { head, client, record, .. } = context;
    record.describe(|line| {
        line.client = Some(client.address);
        line.scheme = client.scheme.name().to_owned();
        line.protocol = format!("{:?}", head.version);
        line.method = truncated(head.method.as_str().as_bytes());
        line.path = truncated(head.uri.path().as_bytes());
        line.host = checked.map_or("", CheckedRequest::host).to_owned();
        if let Some(user_agent) = head.headers.get(header::USER_AGENT) {
            line.user_agent = truncated(user_agent.as_bytes());
        }
    });
}

fn truncated(text: &[u8]) -> String {
    String::from_utf8_lossy(text).chars().take(LOGGED_CHARS).collect()
}

/// Records the site and the rule. A request that has a rule is counted later, under its service.
fn record_match<E>(context: &mut RequestContext<'_>, compiled: &CompiledSite, rule_index: &Result<usize, E>) {
    context.record.describe(|line| line.site = Some(compiled.name.clone()));
    match rule_index {
        Ok(index) => context.record.describe(|line| line.rule = Some(compiled.site.rule_name(*index))),
        Err(_) => context.record.count_under(compiled.series(&context.shared.observers)),
    }
}

#[cfg(test)]
mod tests;
