//! RoutePolicies: limits, retries, faults, authentication, source ranges, compression and the cache.
//!
//! All policies of a Gateway, its listener, a route and its rule apply together, so none can weaken another. A rule whose policies are not
//! valid, or cannot be combined, answers 500.

mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routes::gateway::RouteRule;
use overlay_routes::kubernetes::{Key, Pools};

use self::settings::{DisjointSources, InvalidPolicy, Settings};
use super::backends::Backends;
use crate::gateway::kind::{Kind, ObjectId};
use crate::gateway::object::{Metadata, RoutePolicy};
use crate::gateway::objects::Objects;
use crate::gateway::outcome::{AncestorVerdict, Fault, MAX_ANCESTORS};
use crate::gateway::resources::condition::Reason;
use crate::gateway::resources::reference::{Reference, Verbatim};

/// The reason why a policy cannot be applied to a rule.
#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyError {
    #[error("the RoutePolicy {0} is not valid: {1}")]
    Invalid(Key, Box<InvalidPolicy>),
    #[error("the RoutePolicy {0} needs HTTP")]
    NeedsHttp(Key),
    #[error("the RoutePolicy {0} and an earlier policy both authenticate in the same way")]
    SameAuthentication(Key),
    #[error("the RoutePolicy {0} and an earlier policy have no sources in common")]
    DisjointSources(Key),
}

#[derive(Debug)]
pub(super) struct Policy {
    pub(super) key: Key,
    settings: Result<Settings, InvalidPolicy>,
}

impl Policy {
    /// Applies all its settings to a rule for requests, and adds the pool that they need.
    pub(super) fn apply(&self, route: &mut RouteRule, pools: &mut Pools) -> Result<(), PolicyError> {
        let settings = self.settings()?;
        if settings.authenticates_like(&route.rule) {
            return Err(PolicyError::SameAuthentication(self.key.clone()));
        }

        self.apply_sources(route)?;
        settings.apply_to_requests(route, &format!("RoutePolicy {}", self.key));
        pools.extend(settings.auth_pool());
        Ok(())
    }

    /// Applies only its source ranges.
    pub(super) fn apply_sources(&self, route: &mut RouteRule) -> Result<(), PolicyError> {
        let applied = self.settings()?.apply_to_sources(&mut route.rule);
        applied.map_err(|DisjointSources| PolicyError::DisjointSources(self.key.clone()))
    }

    pub(super) fn check_suits_streams(&self) -> Result<(), PolicyError> {
        if self.settings()?.suits_streams() { Ok(()) } else { Err(PolicyError::NeedsHttp(self.key.clone())) }
    }

    fn settings(&self) -> Result<&Settings, PolicyError> {
        self.settings.as_ref().map_err(|why| PolicyError::Invalid(self.key.clone(), why.clone().into()))
    }
}

/// All policies.
#[derive(Debug, Default)]
pub(super) struct Policies {
    /// The oldest come first.
    by_target: BTreeMap<ObjectId, Vec<Attachment>>,
    by_name: BTreeMap<Key, Arc<Policy>>,
}

#[derive(Debug)]
struct Attachment {
    /// The listener or rule that the policy is confined to.
    section: Option<String>,
    policy: Arc<Policy>,
}

impl Policies {
    pub(super) fn new(backends: &Backends<'_>) -> Self {
        let mut policies = Self::default();
        for object in backends.objects.route_policies.oldest_first() {
            let policy = Arc::new(Policy { key: object.key().clone(), settings: Settings::read(backends, object) });

            for reference in &object.spec.target_refs {
                let Some(target) = target(object, reference) else { continue };
                let attachment = Attachment { section: reference.section_name.clone(), policy: Arc::clone(&policy) };
                policies.by_target.entry(target).or_default().push(attachment);
            }
            policies.by_name.insert(object.key().clone(), policy);
        }
        policies
    }

    /// The policies of a whole object, and of one of its listeners or rules.
    pub(super) fn of(&self, target: &Metadata, section: Option<&str>) -> Vec<Arc<Policy>> {
        let attachments = self.by_target.get(&target.id()).into_iter().flatten();
        attachments
            .filter(|attachment| attachment.section.is_none() || attachment.section.as_deref() == section)
            .map(|attachment| Arc::clone(&attachment.policy))
            .collect()
    }

    /// The verdict on a policy, for each of its targets.
    pub(super) fn judge(&self, objects: &Objects, policy: &RoutePolicy) -> Vec<AncestorVerdict> {
        let verdict = |reference: &Verbatim<Reference>| AncestorVerdict {
            ancestor: reference.clone(),
            refusal: self.refusal(objects, policy, reference),
            unresolved: None,
        };
        policy.spec.target_refs.iter().take(MAX_ANCESTORS).map(verdict).collect()
    }

    fn refusal(&self, objects: &Objects, policy: &RoutePolicy, reference: &Reference) -> Option<Fault> {
        let section = reference.section_name.as_deref();
        let Some(target) = target(policy, reference).filter(|target| exists(objects, target, section)) else {
            return Some(Fault::new(Reason::TargetNotFound, "the target, or its listener or rule, does not exist"));
        };

        match &self.by_name.get(policy.key())?.settings {
            Err(why) => Some(Fault::new(Reason::Invalid, format!("{why}; the target answers 500"))),
            Ok(settings) if target.kind.is_stream_route() && !settings.suits_streams() => {
                let why = "only sources and denySources apply to this kind; the target is closed";
                Some(Fault::new(Reason::Invalid, why))
            }
            Ok(_) => None,
        }
    }
}

fn target(policy: &RoutePolicy, reference: &Reference) -> Option<ObjectId> {
    Some(ObjectId { kind: reference.kind_or(Kind::Gateway)?, key: reference.local_key(policy.namespace()) })
}

/// Whether a target is a Gateway or a route that exists, and has this listener or rule.
fn exists(objects: &Objects, target: &ObjectId, section: Option<&str>) -> bool {
    if target.kind == Kind::Gateway {
        let Some(gateway) = objects.gateways.get(&target.key) else { return false };
        return section.is_none_or(|name| gateway.spec.listeners.iter().any(|listener| listener.name == name));
    }

    let Some(route) = objects.routes(target.kind).and_then(|routes| routes.get(&target.key)) else { return false };
    section.is_none() || route.spec.rules.iter().any(|rule| rule.name.as_deref() == section)
}
