//! Applies a site's new guards (access checks, such as logins) to the requests, tunnels and connections that it has let in already.
//!
//! Each of them keeps a [`SiteAdmission`], which is judged again whenever the tables change. A site that is removed cuts nothing.

use std::sync::Arc;

use hyper::{Method, Request, header};
use overlay_routes::site::TlsVersion;
use overlay_routes::{Reason, guards, normalise};
use parking_lot::Mutex;

use super::{ActiveTables, CompiledSite, SiteClient};
use crate::clients::ClientLimiter;

/// The inputs on which a request, or a connection that is passed through, was admitted to a site.
#[derive(Debug)]
pub(crate) struct SiteAdmission {
    pub(crate) client: SiteClient,
    /// The host, followed by the path and query. It is a copy, because the request's own would keep the connection's buffer alive.
    pub(crate) url: String,
    pub(crate) host_bytes: usize,
    pub(crate) method: Method,
    /// The version of TLS, and the hash of the authorities that have vouched for the client.
    pub(crate) tls: Option<(TlsVersion, Option<u64>)>,
    /// The last version of the site that has admitted it, and the rule there.
    pub(crate) rule: Mutex<(Arc<CompiledSite>, usize)>,
}

/// Ends everything that the new tables would refuse.
pub(crate) fn evict_refused(clients: &ClientLimiter, before: &ActiveTables, tables: &ActiveTables) {
    let is_newly_hidden = |compiled: &&Arc<CompiledSite>| {
        compiled.site.settings.is_hidden() && before.sites.find(&compiled.name).is_some_and(|old| old.id != compiled.id)
    };
    let mut newly_hidden = Vec::new();
    if !Arc::ptr_eq(&before.sites, &tables.sites) {
        newly_hidden.extend(tables.sites.values().filter(is_newly_hidden));
    }

    for connection in clients.open_connections() {
        let last = connection.last_admission.lock().clone();
        let Some(last) = last.as_ref().and_then(|last| last.downcast_ref::<SiteAdmission>()) else { continue };
        let requests = connection.requests_in_flight();
        for request in &requests {
            let admission = request.admission.get().and_then(|admission| admission.downcast_ref::<SiteAdmission>());
            if admission.is_some_and(|admission| !admission.readmit(tables)) {
                request.evict();
            }
        }

        // A browser that keeps its connection would never ask for the name's new address. Over HTTP/2, it may use one for many names.
        let has_lost = |site: &&Arc<CompiledSite>| {
            is_visible_to(before, &site.name, &last.client) && !is_visible_to(tables, &site.name, &last.client)
        };
        if requests.is_empty() && !last.readmit(tables) {
            connection.evicted.raise();
        } else if newly_hidden.iter().any(has_lost) {
            connection.end_connection();
        }
    }
}

/// Whether a client gets the narrowest site that has a name.
fn is_visible_to(tables: &ActiveTables, name: &str, client: &SiteClient) -> bool {
    tables.site_for(name, client).map(Arc::as_ptr) == tables.sites.find(name).map(Arc::as_ptr)
}

impl SiteAdmission {
    /// Returns whether these tables would let it in too, and takes their rule if so.
    pub(crate) fn readmit(&self, tables: &ActiveTables) -> bool {
        let host = &self.url[..self.host_bytes];
        let mut rule = self.rule.lock();
        let Some(compiled) = tables.site_for(host, &self.client) else { return tables.sites.find(host).is_none() };

        if compiled.id != rule.0.id {
            if compiled.name != rule.0.name && !is_visible_to(tables, host, &self.client) {
                return false;
            }
            let index = match self.route(&rule.0, rule.1, compiled, tables) {
                Ok(index) => index,
                Err(reason) => return reason == Reason::NoRule,
            };
            let asks_more =
                guards::asks_more(&rule.0.site.rules[rule.1], &compiled.site.rules[index], self.client.address());
            if asks_more || !self.passes(compiled, index) {
                return false;
            }
            *rule = (Arc::clone(compiled), index);
        }
        matches!(tables.check_client(compiled, rule.1, &self.client), Ok(()) | Err(Reason::NoInstance))
    }

    /// Finds its rule in another site. Its headers are gone, so it keeps a rule that has matched them.
    fn route(
        &self,
        old: &CompiledSite,
        index: usize,
        new: &CompiledSite,
        tables: &ActiveTables,
    ) -> Result<usize, Reason> {
        let old = &old.site.rules[index];
        if !old.header.is_empty()
            && let Some(equivalent) = guards::equivalent_rule(old, &new.site)
        {
            return Ok(equivalent);
        }

        let (host, target) = self.url.split_at(self.host_bytes);
        let request = Request::builder().method(&self.method).uri(target).header(header::HOST, host).body(());
        let (mut head, ()) = request.map_err(|_| Reason::BadPath)?.into_parts();
        // A client that sent no server name has the site `*`.
        let Ok(mut checked) = normalise::for_site(&mut head) else { return new.site.find(&head) };
        new.site.route(&mut head, &mut checked, tables.settings.normalise_paths)
    }

    fn passes(&self, compiled: &CompiledSite, index: usize) -> bool {
        let rule = &compiled.site.rules[index];
        let (version, client_auth) = self.tls.unzip();
        let is_blocked = rule.respond.as_ref().is_some_and(|fixed| fixed.is_refusal());

        !is_blocked
            && compiled.client_auth_id().is_none_or(|id| client_auth == Some(Some(id)))
            && version.is_none_or(|version| version >= compiled.site.settings.min_tls.unwrap_or_default())
    }
}
