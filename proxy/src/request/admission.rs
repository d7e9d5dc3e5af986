//! Records the [`SiteAdmission`] of each request or connection that a site lets in, so that stricter access checks can end it later.

use std::sync::Arc;

use hyper::Method;
use parking_lot::Mutex;

use super::context::{MatchedRoute, RequestContext};
use super::mode::ProxyMode;
use crate::clients::{ConnectionPermit, RequestPermit};
use crate::shared::SharedState;
use crate::tables::admission::SiteAdmission;
use crate::tables::{CompiledSite, SiteClient};

/// Records a request that has passed its guards. `tables_id` is the address of the tables that have routed it.
pub(super) fn record_request(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    permit: &RequestPermit,
    tables_id: usize,
) {
    let ProxyMode::Site(network) = route.mode else { return };
    let host = route.checked.host();
    let admission = Arc::new(SiteAdmission {
        client: context.site_client(network),
        url: [host, context.head.uri.path_and_query().map_or("/", |target| target.as_str())].concat(),
        host_bytes: host.len(),
        method: context.head.method.clone(),
        tls: context.caller.tls.as_ref().map(|tls| (tls.version, tls.client_auth)),
        rule: Mutex::new((Arc::clone(&route.compiled), route.rule_index)),
    });
    *context.caller.permit.last_admission.lock() = Some(Arc::<SiteAdmission>::clone(&admission));
    permit.admission.get_or_init(|| Arc::<SiteAdmission>::clone(&admission));

    // Tables that have come since the routing have missed this request.
    let tables = context.shared.tables.load();
    if Arc::as_ptr(&tables).addr() != tables_id && !admission.readmit(&tables) {
        permit.evict();
    }
}

/// Records a connection that is passed through.
pub(crate) fn record_connection(
    shared: &SharedState,
    permit: &ConnectionPermit,
    client: SiteClient,
    host: &str,
    compiled: &Arc<CompiledSite>,
) {
    let admission = Arc::new(SiteAdmission {
        client,
        url: format!("{host}/"),
        host_bytes: host.len(),
        method: Method::GET,
        tls: None,
        rule: Mutex::new((Arc::clone(compiled), 0)),
    });
    *permit.last_admission.lock() = Some(Arc::<SiteAdmission>::clone(&admission));

    let tables = shared.tables.load();
    let is_outdated = tables.sites.get(&compiled.name).is_none_or(|now| now.id != compiled.id);
    if is_outdated && !admission.readmit(&tables) {
        permit.evicted.raise();
    }
}

#[cfg(test)]
mod tests;
