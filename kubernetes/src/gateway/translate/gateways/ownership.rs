//! Decides which namespace owns which host name at a Gateway. The Gateway's own namespace may use any name.
//!
//! A tenant holds a name at all listeners, because cookies and certificates are not confined to a port. The Gateway's namespace also
//! works for its tenants, so it holds only the names that it serves itself, and over plain HTTP only at that port.

use std::collections::BTreeSet;

use overlay_routes::claims::{self, HostClaims, SHARE_ANNOTATION};
use overlay_routes::gateway::ANY_HOST;

use super::attachment::{ListenerBinding, RouteAttachment, intersection, lies_in};
use super::auxiliary::is_auxiliary;
use crate::gateway::object::Route;
use crate::gateway::outcome::ConditionFault;
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::translate::listeners::ListenerState;

pub(super) struct HostnameOwnership<'a> {
    gateway_namespace: &'a str,
    /// A name that is held at only one port is written as `HOST:PORT`.
    pub(super) claims: HostClaims,
    /// The names in `claims` that tenants hold.
    tenant_names: BTreeSet<String>,
}

impl<'a> HostnameOwnership<'a> {
    /// Leaves names with those who had them in the last pass, so that an older route cannot be edited to take one. After a restart, the
    /// statuses say who had them. The other names go to the oldest route.
    pub(super) fn settle(
        gateway_namespace: &'a str,
        attachments: &[RouteAttachment<'_>],
        earlier: Option<&HostClaims>,
    ) -> Self {
        let mut ownership = Self { gateway_namespace, claims: HostClaims::default(), tenant_names: BTreeSet::new() };
        match earlier {
            Some(earlier) => ownership.restore(attachments, earlier),
            None => ownership.restore_from_statuses(attachments),
        }

        // Nobody is refused yet, because an owner may share its name in a route that is newer than the guest's.
        for attachment in attachments {
            ownership.claim_if_available(attachment);
        }
        ownership
    }

    /// Gives a route its names, unless another namespace has one of them.
    pub(super) fn claim(&mut self, route: &Route, bindings: &[ListenerBinding<'_>]) -> Result<(), ConditionFault> {
        // Routes that name no host share their listener, as the specification demands.
        for binding in bindings.iter().filter(|binding| binding.hostname != ANY_HOST) {
            self.check_available(&binding.effective_hostname, binding.plain_port, route.namespace())?;
        }

        for binding in bindings {
            // A tenant that has the name already may still add routes at any port.
            let is_too_late =
                route.namespace() == self.gateway_namespace && self.tenant_names.contains(&binding.effective_hostname);
            if !is_too_late {
                self.reserve(route, binding);
            }
            self.share_port(route, binding);
        }
        Ok(())
    }

    /// Checks that a listener would not draw another namespace's host away from a wider listener.
    pub(super) fn check_listener(
        &self,
        listener: &ListenerState<'_>,
        all: &[ListenerState<'_>],
    ) -> Result<(), ConditionFault> {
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
                self.check_available(common, listener.plain_port(), namespace)?;
            }
        }
        Ok(())
    }

    fn restore(&mut self, attachments: &[RouteAttachment<'_>], earlier: &HostClaims) {
        let mut port_owners = Vec::new();
        for RouteAttachment { route, bindings, .. } in attachments {
            for binding in bindings.iter().flatten() {
                let hostname = &binding.effective_hostname;
                if earlier.is_held(hostname, route.namespace()) {
                    self.reserve(route, binding);
                } else if binding
                    .plain_port
                    .is_some_and(|port| earlier.is_held(&at_port(hostname, port), route.namespace()))
                {
                    port_owners.push((route, binding));
                }
            }
        }

        // These may ask for the whole name by now, which must not evict its owner.
        for (route, binding) in port_owners {
            self.reserve(route, binding);
        }
    }

    fn restore_from_statuses(&mut self, attachments: &[RouteAttachment<'_>]) {
        // Guests and the Gateway's namespace are accepted without being owners, so they come last.
        let mut accepted: Vec<_> = attachments.iter().filter(|attachment| attachment.was_accepted()).collect();
        accepted.sort_by_cached_key(|RouteAttachment { route, .. }| {
            (route.meta.annotation(SHARE_ANNOTATION).is_none(), route.namespace() == self.gateway_namespace)
        });

        let mut served_by_tenants = BTreeSet::new();
        for RouteAttachment { route, bindings, .. } in accepted {
            for binding in bindings.iter().flatten() {
                let site = (&binding.effective_hostname, binding.plain_port);
                if route.namespace() != self.gateway_namespace {
                    served_by_tenants.insert(site);
                } else if served_by_tenants.contains(&site) {
                    continue;
                }
                self.reserve(route, binding);
            }
        }

        // An owner that was edited while no controller ran still comes before the routes that were refused.
        for attachment in attachments.iter().filter(|attachment| attachment.acceptance().is_some()) {
            self.claim_if_available(attachment);
        }
    }

    fn claim_if_available(&mut self, attachment: &RouteAttachment<'_>) {
        if let Ok(bindings) = &attachment.bindings {
            let _ = self.claim(attachment.route, bindings);
        }
    }

    fn check_available(&self, hostname: &str, plain_port: Option<u16>, namespace: &str) -> Result<(), ConditionFault> {
        // If the Gateway's namespace has the whole name, its guests there are welcome at every port.
        let port = plain_port.filter(|_| !self.claims.is_held(hostname, self.gateway_namespace));
        let owner = self
            .claims
            .obstacle(hostname, namespace)
            .or_else(|| self.claims.obstacle(&at_port(hostname, port?), namespace));

        match owner {
            Some(owner) if namespace != self.gateway_namespace => {
                Err(ConditionFault::new(ConditionReason::HostnameConflict, claims::refusal(hostname, owner)))
            }
            _ => Ok(()),
        }
    }

    fn reserve(&mut self, route: &Route, binding: &ListenerBinding<'_>) {
        let Some(name) = self.claimed_name(route, binding) else { return };

        let shared_with = route.meta.annotation(SHARE_ANNOTATION).unwrap_or_default();
        self.claims.insert(&name, route.namespace(), shared_with);
        if route.namespace() != self.gateway_namespace && self.claims.is_held(&name, route.namespace()) {
            self.tenant_names.insert(name);
        }
    }

    /// Admits a route's guests to a port that its namespace holds.
    fn share_port(&mut self, route: &Route, binding: &ListenerBinding<'_>) {
        let Some(shared_with) = route.meta.annotation(SHARE_ANNOTATION) else { return };
        let Some(port) = binding.plain_port else { return };

        let name = at_port(&binding.effective_hostname, port);
        if self.claims.is_held(&name, route.namespace()) {
            self.claims.insert(&name, route.namespace(), shared_with);
        }
    }

    /// The entry of `claims` that a route asks for at one listener.
    fn claimed_name(&self, route: &Route, binding: &ListenerBinding<'_>) -> Option<String> {
        let hostname = &binding.effective_hostname;
        let is_named = binding.hostname != ANY_HOST;
        let is_exact = !hostname.starts_with('*');
        if route.namespace() != self.gateway_namespace {
            return (is_named || is_exact).then(|| hostname.clone());
        }

        // Catch-all routes in the Gateway's namespace must leave room for its tenants.
        if !is_named || !is_exact {
            return None;
        }
        // A list of guests says who may have the name, whatever the route does.
        if route.meta.annotation(SHARE_ANNOTATION).is_some() {
            return Some(hostname.clone());
        }
        if is_auxiliary(route, hostname) {
            return None;
        }
        Some(binding.plain_port.map_or_else(|| hostname.clone(), |port| at_port(hostname, port)))
    }
}

fn at_port(hostname: &str, port: u16) -> String {
    format!("{hostname}:{port}")
}
