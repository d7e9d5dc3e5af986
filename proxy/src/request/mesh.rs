//! Finds the rule for a request between services. On the server's side, the policy decides first.
//!
//! The proxy adds no header, and removes none that speaks of earlier clients. The instance sees the real address.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::http::request::Parts;
use overlay_routes::access::{self, Access};
use overlay_routes::{Reason, forwarded};
use overlay_wire::mesh::Side;

use super::caller::Caller;
use crate::observe::{Observers, Record};
use crate::tables::{CompiledSite, Mesh};
use crate::tickets::Visit;

/// The rules that a connection's requests are matched against.
pub(super) fn rules_for<'a>(mesh: &'a Mesh, visit: &Visit, caller: &Caller) -> Result<&'a Arc<CompiledSite>, Reason> {
    let info = visit.info();
    let (served, is_ending) = match (visit.ticket.side, mesh.entrances.get(&info.called)) {
        (Side::Server, _) => (Ok(&mesh.inward), info.checks.is_empty()),
        (Side::Client, Some(it)) => (it.rules_for(info.namespace.as_deref()).ok_or(Reason::NoBackend), it.is_ending()),
        (Side::Client, None) => (Err(Reason::NotInMesh), true),
    };
    if is_ending || visit.is_last {
        caller.permit.is_ending.store(true, Relaxed);
    }
    served
}

/// The position of the rule for a normalised request.
pub(super) fn find(
    (served, visit): (&CompiledSite, &Visit),
    head: &mut Parts,
    (record, observers): (&mut Record, &Observers),
) -> Result<usize, Reason> {
    let checks = &visit.info().checks;
    match access::judge(checks, head) {
        Access::Allowed(_) => {}
        Access::Audited(rule) => {
            visit.series(&served.name, observers).count("audited", 1);
            record.describe(|line| line.audited_by = Some(rule.to_owned()));
            record.log();
        }
        Access::Refused(rule, reason) => {
            record.describe(|line| line.refused_by = Some(rule.to_owned()));
            return Err(reason);
        }
    }
    access::remove_overrides(checks, &mut head.headers);
    if !served.identity.is_empty() {
        forwarded::remove_alike(&mut head.headers, &served.identity);
    }
    // The server's side has one rule, and only the policy may find a path ambiguous.
    if visit.ticket.side == Side::Server { Ok(0) } else { served.site.find(head) }
}
