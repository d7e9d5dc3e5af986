//! Finds the listeners and host names that a route's reference to a Gateway selects.

use overlay_routes::gateway::ANY_HOST;

use crate::gateway::object::{KubeMetadata, Route};
use crate::gateway::objects::Objects;
use crate::gateway::outcome::ConditionFault;
use crate::gateway::resources::condition::{Condition, ConditionReason, ConditionStatus, ConditionType};
use crate::gateway::translate::listeners::ListenerState;

/// One reference of a route to a Gateway or to one of its ListenerSets.
pub(super) struct ParentRef<'a> {
    pub(super) route: &'a Route,
    /// Its position in `parentRefs`.
    pub(super) index: usize,
    pub(super) parent: &'a KubeMetadata,
}

/// A reference with the sites that it selects.
pub(super) struct RouteAttachment<'a> {
    pub(super) route: &'a Route,
    /// The position of the reference in `parentRefs`.
    pub(super) index: usize,
    pub(super) bindings: Result<Vec<ListenerBinding<'a>>, ConditionFault>,
}

/// One host name of a route at one listener.
pub(super) struct ListenerBinding<'a> {
    /// The position of the listener.
    pub(super) listener: usize,
    /// The name as the route writes it, or [`ANY_HOST`].
    pub(super) hostname: &'a str,
    /// The narrower of that and the listener's name.
    pub(super) effective_hostname: String,
    /// The listener's port, if it speaks plain HTTP.
    pub(super) plain_port: Option<u16>,
}

impl<'a> ParentRef<'a> {
    pub(super) fn bind(&self, objects: &Objects, listeners: &[ListenerState<'_>]) -> RouteAttachment<'a> {
        RouteAttachment { route: self.route, index: self.index, bindings: self.bindings(objects, listeners) }
    }

    fn bindings(
        &self,
        objects: &Objects,
        listeners: &[ListenerState<'_>],
    ) -> Result<Vec<ListenerBinding<'a>>, ConditionFault> {
        let route = self.route;
        let reference = &route.spec.parent_refs[self.index];
        let parent = &self.parent.key;

        let mut selected: Vec<_> = listeners.iter().enumerate().collect();
        selected.retain(|(_, listener)| {
            listener.belongs_to(self.parent) && reference.selects(&listener.spec.name, listener.spec.port)
        });
        if selected.is_empty() {
            let why = format!("{parent} has no listener of this name and port");
            return Err(ConditionFault::new(ConditionReason::NoMatchingParent, why));
        }

        selected.retain(|(_, listener)| listener.allows(objects, route));
        if selected.is_empty() {
            let why = format!("no listener of {parent} allows a {} from {}", route.meta.kind, route.namespace());
            return Err(ConditionFault::new(ConditionReason::NotAllowedByListeners, why));
        }

        let mut hostnames: Vec<&str> = route.spec.hostnames.iter().map(String::as_str).collect();
        if hostnames.is_empty() {
            hostnames.push(ANY_HOST);
        }

        let mut bindings = Vec::new();
        for (index, listener) in selected {
            for &hostname in &hostnames {
                if let Some(common) = intersection(hostname, listener.hostname()) {
                    bindings.push(ListenerBinding {
                        listener: index,
                        hostname,
                        effective_hostname: common.to_owned(),
                        plain_port: listener.plain_port(),
                    });
                }
            }
        }
        if bindings.is_empty() {
            let why = format!("no listener of {parent} takes one of its host names");
            return Err(ConditionFault::new(ConditionReason::NoMatchingListenerHostname, why));
        }
        Ok(bindings)
    }
}

impl RouteAttachment<'_> {
    /// Whether the route's status says that it is served as it is now.
    pub(super) fn was_accepted(&self) -> bool {
        self.acceptance().is_some_and(|condition| condition.observed_generation == Some(self.route.meta.generation))
    }

    /// The condition that says that the route is served, perhaps as it was before an edit.
    pub(super) fn acceptance(&self) -> Option<&Condition> {
        let reference = &self.route.spec.parent_refs[self.index];
        let entries = self.route.status.parents.iter().filter(|entry| entry.status.is_for(reference));
        entries
            .flat_map(|entry| &entry.status.conditions)
            .filter(|condition| {
                condition.r#type == ConditionType::Accepted && condition.status != ConditionStatus::False
            })
            .max_by_key(|condition| condition.observed_generation)
    }
}

/// Whether every host of one name is a host of another.
pub(super) fn lies_in(name: &str, wider: &str) -> bool {
    name == wider || wider.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
}

/// The narrower of two names, if they have hosts in common.
pub(super) fn intersection<'a>(first: &'a str, second: &'a str) -> Option<&'a str> {
    if lies_in(first, second) { Some(first) } else { lies_in(second, first).then_some(second) }
}
