//! Routes a request between services. On the server's side, the policy decides first.
//!
//! The proxy adds no header, and removes none that speaks of earlier clients. The instance sees the real address.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_routes::access::{self, AccessVerdict};
use overlay_routes::normalise::{CheckedRequest, PathForm};
use overlay_routes::{Reason, forwarded};
use overlay_wire::mesh::MeshSide;

use crate::observe::ProxyEvent;
use crate::request::caller::CallerConnection;
use crate::request::context::{MatchedRoute, RequestContext};
use crate::request::mode::ProxyMode;
use crate::response::EarlyResponse;
use crate::shared::SharedState;
use crate::tables::{ActiveTables, CompiledMesh, CompiledSite};
use crate::tickets::{ResolvedTicket, Ticket};

/// Finds the current meaning of a connection's ticket. Without one, the connection ends after this request.
pub(in crate::request) async fn identify(
    shared: &SharedState,
    caller: &CallerConnection,
    ticket: &Arc<Ticket>,
) -> Result<ResolvedTicket, Reason> {
    if let Some(resolved) = shared.tickets.cached(ticket) {
        return Ok(resolved);
    }
    if let Some(resolved) = Box::pin(shared.tickets.resolve(ticket)).await {
        return Ok(resolved);
    }

    caller.permit.end_connection();
    Err(if shared.is_daemon_away.load(Relaxed) { Reason::DaemonAway } else { Reason::NotInMesh })
}

/// The ticket chooses the service, so even a request with bad framing is counted under it.
pub(super) fn route(
    context: &mut RequestContext<'_>,
    tables: &ActiveTables,
    resolved: ResolvedTicket,
    checked: Result<CheckedRequest, Reason>,
) -> Result<MatchedRoute, EarlyResponse> {
    let compiled = choose_site(&tables.mesh, &resolved, context.caller)?;
    context.record.count_under(&resolved.series(&compiled.name, &context.shared.observers));
    context.record.describe(|line| {
        line.side = Some(resolved.ticket.side);
        line.client_name = Some(resolved.info().client_name.clone());
        line.site = Some(resolved.service(&compiled.name).to_owned());
    });

    let mut checked = checked?;
    let paths = tables.settings.normalise_paths;
    check_policy(context, &resolved, &mut checked, paths)?;
    let rule_index = choose_rule(context, compiled, &mut checked, paths)?;
    if resolved.ticket.side == MeshSide::Client {
        context.record.describe(|line| line.rule = Some(compiled.site.rule_name(rule_index)));
    }

    Ok(MatchedRoute { mode: ProxyMode::Mesh(resolved), compiled: Arc::clone(compiled), rule_index, checked })
}

/// Finds the rules of the service that was called, and ends a connection that no longer needs the proxy.
fn choose_site<'a>(
    mesh: &'a CompiledMesh,
    resolved: &ResolvedTicket,
    caller: &CallerConnection,
) -> Result<&'a Arc<CompiledSite>, Reason> {
    let info = resolved.info();
    if resolved.is_outdated {
        caller.permit.end_connection();
    }

    if resolved.ticket.side == MeshSide::Server {
        if info.checks.is_empty() {
            caller.permit.end_connection();
        }
        return Ok(CompiledMesh::server_side());
    }

    let frontend = mesh.frontends.get(&info.called);
    if frontend.is_none_or(|frontend| frontend.is_ending()) {
        caller.permit.end_connection();
    }
    frontend.ok_or(Reason::NotInMesh)?.rules_for(info.namespace.as_deref()).ok_or(Reason::NoBackend)
}

fn check_policy(
    context: &mut RequestContext<'_>,
    resolved: &ResolvedTicket,
    checked: &mut CheckedRequest,
    paths: PathForm,
) -> Result<(), Reason> {
    let checks = &resolved.info().checks;
    if checks.is_empty() {
        return Ok(());
    }

    match access::admit(checks, &mut context.head, checked, paths) {
        AccessVerdict::Allowed(_) => {}
        AccessVerdict::Audited(rule) => {
            context.record.series().count(ProxyEvent::Audited);
            context.record.describe(|line| line.audited_by = Some(rule.to_owned()));
            context.record.force_log();
        }
        AccessVerdict::Refused(rule, reason) => {
            context.record.describe(|line| line.refused_by = Some(rule.to_owned()));
            return Err(reason);
        }
    }

    Ok(())
}

fn choose_rule(
    context: &mut RequestContext<'_>,
    compiled: &CompiledSite,
    checked: &mut CheckedRequest,
    paths: PathForm,
) -> Result<usize, Reason> {
    if !compiled.identity.is_empty() {
        forwarded::remove_alike(&mut context.head.headers, &compiled.identity);
    }
    compiled.site.route(&mut context.head, checked, paths)
}

#[cfg(test)]
mod tests;
