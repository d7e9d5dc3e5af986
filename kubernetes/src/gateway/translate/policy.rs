//! RoutePolicies: limits, retries, faults, authentication, source ranges, compression and the cache.
//!
//! All policies of a Gateway, its listener, a route and its rule apply together, so none can weaken another. A rule whose policies are not
//! valid, or cannot be combined, answers 500. So does one that demands a policy that does not exist.

mod demands;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routes::gateway::RouteRule;
use overlay_routes::kubernetes::{ObjectKey, PlannedPools};

pub(super) use self::demands::POLICIES_ANNOTATION;
use self::settings::{DisjointSources, InvalidPolicy, RoutePolicySettings};
use super::backends::BackendResolver;
use crate::gateway::kind::{Kind, ObjectId};
use crate::gateway::object::{KubeMetadata, RoutePolicy};
use crate::gateway::objects::Objects;
use crate::gateway::outcome::{AncestorVerdict, ConditionFault, MAX_ANCESTORS, ObjectVerdict, TranslationOutcome};
use crate::gateway::resources::condition::ConditionReason;
use crate::gateway::resources::reference::{ObjectRef, VerbatimValue};
use crate::gateway::resources::route::RuleSpec;

/// The reason why a policy cannot be applied to a rule.
#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyError {
    #[error("the RoutePolicy {0} does not exist")]
    Missing(ObjectKey),
    #[error("the RoutePolicy {0} is not valid: {1}")]
    Invalid(ObjectKey, Box<InvalidPolicy>),
    #[error("the RoutePolicy {0} needs HTTP")]
    NeedsHttp(ObjectKey),
    #[error("the RoutePolicy {0} and an earlier policy both authenticate in the same way")]
    SameAuthentication(ObjectKey),
    #[error("the RoutePolicy {0} and an earlier policy have no sources in common")]
    DisjointSources(ObjectKey),
}

#[derive(Debug)]
pub(super) struct CheckedRoutePolicy {
    pub(super) key: ObjectKey,
    /// `None` if it is demanded, but does not exist.
    settings: Option<Result<RoutePolicySettings, InvalidPolicy>>,
}

impl CheckedRoutePolicy {
    /// Applies all its settings to a rule for requests, and adds the pool that they need.
    pub(super) fn apply(&self, route: &mut RouteRule, pools: &mut PlannedPools) -> Result<(), PolicyError> {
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

    fn settings(&self) -> Result<&RoutePolicySettings, PolicyError> {
        let settings = self.settings.as_ref().ok_or_else(|| PolicyError::Missing(self.key.clone()))?;
        settings.as_ref().map_err(|why| PolicyError::Invalid(self.key.clone(), why.clone().into()))
    }

    /// The fault of a reference to it.
    fn unresolved(&self) -> Option<ConditionFault> {
        let reason =
            if self.settings.is_none() { ConditionReason::PolicyNotFound } else { ConditionReason::PolicyNotValid };
        self.settings().err().map(|error| ConditionFault::new(reason, error))
    }
}

/// Keeps only the last mention of each policy, which is the narrowest.
pub(super) fn each_once<'a>(
    policies: impl DoubleEndedIterator<Item = &'a Arc<CheckedRoutePolicy>>,
) -> Vec<&'a Arc<CheckedRoutePolicy>> {
    let mut seen = BTreeSet::new();
    let mut distinct: Vec<_> = policies.rev().filter(|&policy| seen.insert(&policy.key)).collect();
    distinct.reverse();
    distinct
}

/// All policies.
#[derive(Debug, Default)]
pub(super) struct RoutePolicyIndex {
    /// The oldest come first.
    by_target: BTreeMap<ObjectId, Vec<PolicyAttachment>>,
    by_name: BTreeMap<ObjectKey, Arc<CheckedRoutePolicy>>,
}

#[derive(Debug)]
struct PolicyAttachment {
    /// The listener or rule that the policy is confined to.
    section: Option<String>,
    policy: Arc<CheckedRoutePolicy>,
}

impl RoutePolicyIndex {
    pub(super) fn new(backends: &BackendResolver<'_>) -> Self {
        let mut policies = Self::default();
        for object in backends.objects.route_policies.oldest_first() {
            let policy = Arc::new(CheckedRoutePolicy {
                key: object.key().clone(),
                settings: Some(RoutePolicySettings::read(backends, object)),
            });

            for reference in &object.spec.target_refs {
                let Some(target) = target(object, reference) else { continue };
                let attachment =
                    PolicyAttachment { section: reference.section_name.clone(), policy: Arc::clone(&policy) };
                policies.by_target.entry(target).or_default().push(attachment);
            }
            policies.by_name.insert(object.key().clone(), policy);
        }
        policies
    }

    /// The policies of a whole object, and then those of one of its listeners or rules.
    pub(super) fn of(&self, object: &KubeMetadata, section: Option<&str>) -> Vec<Arc<CheckedRoutePolicy>> {
        let mut policies = self.targeting(object, None);
        policies.extend(demands::of_object(object).map(|key| self.named(key)));
        if section.is_some() {
            policies.extend(self.targeting(object, section));
        }
        policies
    }

    /// The policies of a route and of one of its rules. Those in the rule's filters come last.
    pub(super) fn of_rule(&self, route: &KubeMetadata, rule: &RuleSpec) -> Vec<Arc<CheckedRoutePolicy>> {
        let mut policies = self.of(route, rule.name.as_deref());
        policies.extend(demands::of_rule(route, rule).map(|key| self.named(key)));
        policies
    }

    /// The first policy that an object or one of its rules demands in vain.
    pub(super) fn unmet_demand(&self, object: &KubeMetadata, rules: &[RuleSpec]) -> Option<ConditionFault> {
        demands::all(object, rules).find_map(|key| self.named(key).unresolved())
    }

    /// The first policy that targets a listener or rule that the object does not have.
    pub(super) fn stray_section(&self, objects: &Objects, object: &KubeMetadata) -> Option<ConditionFault> {
        let id = object.id();
        let mut attachments = self.by_target.get(&id)?.iter();
        let stray = attachments.find(|attachment| !exists(objects, &id, attachment.section.as_deref()))?;

        let part = if id.kind == Kind::Gateway { "listener" } else { "rule" };
        let why = format!(
            "the RoutePolicy {} targets the {part} {:?}, which does not exist, so that target protects nothing; correct its sectionName",
            stray.policy.key,
            stray.section.as_deref()?,
        );
        Some(ConditionFault::new(ConditionReason::PolicyNotAttached, why))
    }

    /// Records the verdict on each policy: for its targets, and then for those of our objects that demand it.
    pub(super) fn judge(&self, objects: &Objects, outcome: &mut TranslationOutcome) {
        let mut demanders = demands::by_policy(objects);
        for policy in objects.route_policies.iter() {
            let mut others = demanders.remove(policy.key()).unwrap_or_default();
            others.retain(|object| outcome.verdicts.contains_key(object));

            let mut ancestors = Vec::new();
            for reference in &policy.spec.target_refs {
                let section = reference.section_name.as_deref();
                let refusal = match target(policy, reference).filter(|target| exists(objects, target, section)) {
                    Some(target) => {
                        others.remove(&target);
                        self.refusal(policy, &target)
                    }
                    None => Some(ConditionFault::new(
                        ConditionReason::TargetNotFound,
                        "the target, or its listener or rule, does not exist",
                    )),
                };
                ancestors.push(AncestorVerdict { ancestor: reference.clone(), refusal, unresolved: None });
            }

            for object in others.iter().take(MAX_ANCESTORS) {
                let ancestor = VerbatimValue::new(ObjectRef::to(object.kind, &object.key));
                ancestors.push(AncestorVerdict { ancestor, refusal: self.refusal(policy, object), unresolved: None });
            }
            ancestors.truncate(MAX_ANCESTORS);
            outcome.verdicts.insert(policy.meta.id(), ObjectVerdict::Policy(ancestors));
        }
    }

    fn targeting(&self, object: &KubeMetadata, section: Option<&str>) -> Vec<Arc<CheckedRoutePolicy>> {
        let attachments = self.by_target.get(&object.id()).into_iter().flatten();
        attachments
            .filter(|attachment| attachment.section.as_deref() == section)
            .map(|attachment| Arc::clone(&attachment.policy))
            .collect()
    }

    fn named(&self, key: ObjectKey) -> Arc<CheckedRoutePolicy> {
        self.by_name.get(&key).cloned().unwrap_or_else(|| Arc::new(CheckedRoutePolicy { key, settings: None }))
    }

    fn refusal(&self, policy: &RoutePolicy, target: &ObjectId) -> Option<ConditionFault> {
        match self.by_name.get(policy.key())?.settings.as_ref()? {
            Err(why) => Some(ConditionFault::new(ConditionReason::Invalid, format!("{why}; the target answers 500"))),
            Ok(settings) if target.kind.is_stream_route() && !settings.suits_streams() => {
                let why = "only sources and denySources apply to this kind; the target is closed";
                Some(ConditionFault::new(ConditionReason::Invalid, why))
            }
            Ok(_) => None,
        }
    }
}

fn target(policy: &RoutePolicy, reference: &ObjectRef) -> Option<ObjectId> {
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
