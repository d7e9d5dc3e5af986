//! Steps 1 to 3: normalises a request, and lets its mode find the site and the rule.

mod gateway;
pub(super) mod mesh;
mod site;

use hyper::header;
use overlay_routes::Reason;
use overlay_routes::normalise::{self, Checked};

use super::context::{RequestContext, Route};
use super::mode::Mode;
use crate::response::EarlyResponse;
use crate::tables::{CompiledSite, Tables};
use crate::tickets::ResolvedTicket;

/// The most characters of a path and of a user agent in logs.
const LOGGED_CHARS: usize = 256;

/// Finds the route of a request. `mode` is an error if the mesh cannot identify the client.
pub(super) fn route(
    context: &mut RequestContext<'_>,
    tables: &Tables,
    mode: Result<Mode<ResolvedTicket>, Reason>,
) -> Result<Route, EarlyResponse> {
    let normalised = normalise(context);
    match mode? {
        Mode::Site(network) => site::route(context, tables, network, normalised?),
        Mode::Gateway { port } => gateway::route(context, &tables.listeners, port, normalised?),
        Mode::Mesh(resolved) => mesh::route(context, &tables.mesh, resolved, normalised),
    }
}

/// Brings the request into the form that is matched and forwarded, and records it even if it is refused.
fn normalise(context: &mut RequestContext<'_>) -> Result<Checked, Reason> {
    let RequestContext { head, client, record, .. } = context;
    let normalised = normalise::request(head);

    record.describe(|line| {
        line.client = Some(client.address);
        line.scheme = client.scheme.name().to_owned();
        line.protocol = format!("{:?}", head.version);
        line.method = truncated(head.method.as_str().as_bytes());
        line.path = truncated(head.uri.path().as_bytes());
        line.host = normalised.as_ref().map_or("", Checked::host).to_owned();
        if let Some(user_agent) = head.headers.get(header::USER_AGENT) {
            line.user_agent = truncated(user_agent.as_bytes());
        }
    });
    normalised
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
