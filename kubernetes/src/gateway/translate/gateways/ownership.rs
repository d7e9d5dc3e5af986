//! Decides which namespace owns which host name at a Gateway. The Gateway's own namespace may use any name.

use overlay_routes::claims::{self, Claims, SHARE_ANNOTATION};
use overlay_routes::gateway::ANY_HOST;

use super::attachment::{Attachment, Binding, intersection, lies_in};
use crate::gateway::object::Route;
use crate::gateway::outcome::Fault;
use crate::gateway::resources::condition::Reason;
use crate::gateway::translate::listeners::ListenerState;

pub(super) struct Ownership<'a> {
    gateway_namespace: &'a str,
    pub(super) claims: Claims,
}

impl<'a> Ownership<'a> {
    /// Leaves names with those who had them in the last pass, so that an older route cannot be edited to take one. After a restart, the
    /// statuses say who had them.
    pub(super) fn restore(
        gateway_namespace: &'a str,
        attachments: &[Attachment<'_>],
        earlier: Option<&Claims>,
    ) -> Self {
        let mut ownership = Self { gateway_namespace, claims: Claims::default() };

        // Guests and the Gateway's namespace are accepted without being holders, so they come last.
        let mut attachments: Vec<_> = attachments.iter().collect();
        attachments.sort_by_cached_key(|Attachment { route, .. }| {
            (route.meta.annotation(SHARE_ANNOTATION).is_none(), route.namespace() == gateway_namespace)
        });

        for attachment in attachments {
            for binding in attachment.bindings.iter().flatten() {
                let was_holder = match earlier {
                    Some(earlier) => earlier.is_held(&binding.effective_hostname, attachment.route.namespace()),
                    None => attachment.was_accepted(),
                };
                if was_holder {
                    ownership.reserve(attachment.route, binding);
                }
            }
        }
        ownership
    }

    /// Gives a route its names, unless another namespace has one of them.
    pub(super) fn claim(&mut self, route: &Route, bindings: &[Binding<'_>]) -> Result<(), Fault> {
        // Routes that name no host share their listener, as the specification demands.
        for binding in bindings.iter().filter(|binding| binding.hostname != ANY_HOST) {
            self.check_available(&binding.effective_hostname, route.namespace())?;
        }

        for binding in bindings {
            self.reserve(route, binding);
        }
        Ok(())
    }

    /// Checks that a listener would not draw another namespace's host away from a wider listener.
    pub(super) fn check_listener(&self, listener: &ListenerState<'_>, all: &[ListenerState<'_>]) -> Result<(), Fault> {
        let namespace = &listener.owner.key.namespace;
        if namespace == self.gateway_namespace {
            return Ok(());
        }

        let hostname = listener.hostname();
        let wider = all.iter().filter(|other| {
            other.spec.port == listener.spec.port && other.hostname() != hostname && lies_in(hostname, other.hostname())
        });
        for site in wider.flat_map(|other| other.sites.keys()).filter(|site| **site != ANY_HOST) {
            if let Some(common) = intersection(site, hostname) {
                self.check_available(common, namespace)?;
            }
        }
        Ok(())
    }

    fn check_available(&self, hostname: &str, namespace: &str) -> Result<(), Fault> {
        match self.claims.obstacle(hostname, namespace) {
            Some(holder) if namespace != self.gateway_namespace => {
                Err(Fault::new(Reason::HostnameConflict, claims::refusal(hostname, holder)))
            }
            _ => Ok(()),
        }
    }

    fn reserve(&mut self, route: &Route, binding: &Binding<'_>) {
        let is_named = binding.hostname != ANY_HOST;
        let is_exact = !binding.effective_hostname.starts_with('*');
        // Catch-all routes in the Gateway's namespace must leave room for its tenants.
        let reserves =
            if route.namespace() == self.gateway_namespace { is_named && is_exact } else { is_named || is_exact };

        if reserves {
            let shared_with = route.meta.annotation(SHARE_ANNOTATION).unwrap_or_default();
            self.claims.insert(&binding.effective_hostname, route.namespace(), shared_with);
        }
    }
}
