//! Finds the RoutePolicies that an object *demands*: those of its namespace that it names in an annotation or a filter, and must not
//! be served without.

use std::collections::{BTreeMap, BTreeSet};

use overlay_routes::kubernetes::ObjectKey;

use crate::gateway::kind::{Kind, ObjectId};
use crate::gateway::object::KubeMetadata;
use crate::gateway::objects::Objects;
use crate::gateway::resources::route::{FilterType, RuleSpec};

/// The annotation for objects that have no filters. It has the names of policies, with commas between.
pub(in crate::gateway::translate) const POLICIES_ANNOTATION: &str = "overlay/policies";

pub(super) fn of_object(object: &KubeMetadata) -> impl Iterator<Item = ObjectKey> {
    let names = object.annotation(POLICIES_ANNOTATION).unwrap_or_default().split(',');
    names.map(str::trim).filter(|name| !name.is_empty()).map(|name| ObjectKey::new(&object.key.namespace, name))
}

pub(super) fn of_rule(route: &KubeMetadata, rule: &RuleSpec) -> impl Iterator<Item = ObjectKey> {
    rule.filters
        .iter()
        .filter(|filter| filter.r#type == FilterType::ExtensionRef && filter.extension_ref.is(Kind::RoutePolicy))
        .map(|filter| filter.extension_ref.local_key(&route.key.namespace))
}

pub(super) fn all(object: &KubeMetadata, rules: &[RuleSpec]) -> impl Iterator<Item = ObjectKey> {
    of_object(object).chain(rules.iter().flat_map(move |rule| of_rule(object, rule)))
}

/// The objects that demand each policy.
pub(super) fn by_policy(objects: &Objects) -> BTreeMap<ObjectKey, BTreeSet<ObjectId>> {
    let mut demanders = BTreeMap::<ObjectKey, BTreeSet<ObjectId>>::new();
    let mut add = |object: &KubeMetadata, rules: &[RuleSpec]| {
        for policy in all(object, rules) {
            demanders.entry(policy).or_default().insert(object.id());
        }
    };

    for kind in [Kind::Gateway, Kind::ListenerSet] {
        for parent in objects.of_kind(kind).all_metadata() {
            add(parent, &[]);
        }
    }
    for route in objects.all_routes() {
        add(&route.meta, &route.spec.rules);
    }
    demanders
}
