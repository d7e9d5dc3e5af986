//! The statuses of routes and policies. They have one entry for each parent, and those of other controllers are kept.

use super::conditions::ConditionsBuilder;
use super::rollout::{ObjectRollout, ProxyDelivery};
use crate::gateway::kind::{Kind, ObjectId};
use crate::gateway::object::{KubeMetadata, Route};
use crate::gateway::outcome::{AncestorVerdict, ParentVerdict};
use crate::gateway::resources::condition::{ConditionStatus, ConditionType};
use crate::gateway::resources::reference::{ObjectRef, VerbatimValue};
use crate::gateway::resources::status::{AncestorStatuses, ObjectStatus, ParentStatus, RouteStatus, StatusEntry};

pub(super) fn route(rollout: &ObjectRollout<'_>, route: &Route, verdicts: &[ParentVerdict]) -> Option<ObjectStatus> {
    let own = verdicts.iter().map(|verdict| parent_entry(rollout, route, verdict)).collect::<Option<_>>()?;
    Some(ObjectStatus::Route(RouteStatus { parents: merge(&route.status.parents, own)? }))
}

pub(super) fn policy(
    policy: &KubeMetadata,
    old: &AncestorStatuses,
    verdicts: &[AncestorVerdict],
) -> Option<ObjectStatus> {
    let mut own = Vec::new();
    for verdict in verdicts {
        let old = own_entry(&old.ancestors, &verdict.ancestor);
        let mut conditions = ConditionsBuilder::new(policy, old.map_or(&[], |entry| &entry.conditions));
        conditions.accepted_unless(verdict.refusal.as_ref());
        conditions.resolved_unless(verdict.unresolved.as_ref());

        own.push(StatusEntry::own(ParentStatus {
            ancestor_ref: Some(verdict.ancestor.clone()),
            conditions: conditions.finish(),
            ..ParentStatus::default()
        }));
    }
    Some(ObjectStatus::Policy(AncestorStatuses { ancestors: merge(&old.ancestors, own)? }))
}

/// `None` if the route is about to reach its proxies or its ConfigMap.
fn parent_entry(rollout: &ObjectRollout<'_>, route: &Route, verdict: &ParentVerdict) -> Option<StatusEntry> {
    let reference = route.spec.parent_refs.get(verdict.index)?;
    let old = own_entry(&route.status.parents, reference);
    let mut conditions = ConditionsBuilder::new(&route.meta, old.map_or(&[], |entry| &entry.conditions));

    // A restart of the proxies or of the controller does not rewrite every route.
    let was_accepted = old.and_then(|entry| entry.acceptance(route.meta.generation)) == Some(ConditionStatus::True);
    if was_accepted || verdict.refusal.is_some() {
        conditions.accepted_unless(verdict.refusal.as_ref());
    } else if let Some(config_map) = &verdict.config_map
        && !rollout.state.has_current_mesh_routes(config_map)
    {
        conditions.acceptance_pending(rollout.state.write_errors.get(&ObjectId::new(Kind::ConfigMap, config_map))?);
    } else if let Some(proxies) = &verdict.proxies
        && rollout.delivery(proxies)? == ProxyDelivery::NoProxy
    {
        conditions.acceptance_pending("it is valid, but no proxy of the Gateway runs yet");
    } else {
        conditions.accepted_unless(None);
    }

    conditions.resolved_unless(verdict.unresolved.as_ref());
    if let Some(fault) = &verdict.invalid_rule {
        conditions.true_with(ConditionType::PartiallyInvalid, fault);
    }

    Some(StatusEntry::own(ParentStatus {
        parent_ref: Some(reference.clone()),
        conditions: conditions.finish(),
        ..ParentStatus::default()
    }))
}

fn own_entry<'a>(entries: &'a [StatusEntry], reference: &VerbatimValue<ObjectRef>) -> Option<&'a ParentStatus> {
    entries.iter().find(|entry| entry.is_own() && entry.status.is_for(reference)).map(|entry| &entry.status)
}

/// The entries of other controllers, and then ours. `None` if ours are as they should be, wherever they stand.
fn merge(old: &[StatusEntry], own: Vec<StatusEntry>) -> Option<Vec<StatusEntry>> {
    if old.iter().filter(|entry| entry.is_own()).eq(&own) {
        return None;
    }
    Some(old.iter().filter(|entry| !entry.is_own()).cloned().chain(own).collect())
}
