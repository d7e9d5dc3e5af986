//! One object of a set of proxies, and the edits by others that survive when it is applied.
//!
//! Server-side apply leaves alone the fields that we do not send, but resets one that we stop sending while nobody else owns it. So a
//! default is sent until `managedFields` shows another owner.

use overlay_control::api::GATEWAY_CONTROLLER;
use serde_json::Value;

use super::service;
use crate::gateway::kind::Kind;
use crate::gateway::proxy_names::hash;

/// The annotation with the hash of a manifest.
pub(in crate::gateway) const APPLIED: &str = "overlay/applied";

pub(in crate::gateway) struct WorkloadManifest {
    object: Value,
    /// The fields that give way to an edit, as paths with dots. An item of a list is named by its `name`.
    defaults: Vec<&'static str>,
    pub(in crate::gateway) hash: String,
}

impl WorkloadManifest {
    pub(super) fn new(mut object: Value, defaults: Vec<&'static str>) -> Self {
        let hash = hash(&format!("{object}{}", defaults.join(",")));
        object["metadata"]["annotations"][APPLIED] = hash.as_str().into();
        Self { object, defaults, hash }
    }

    /// The object to apply over the one that the API server has, which is null if there is none.
    pub(in crate::gateway) fn over(&self, live: &Value) -> Value {
        let mut object = self.object.clone();
        // An edit that comes in between makes the write fail.
        if let Some(version) = live["metadata"].get("resourceVersion") {
            object["metadata"]["resourceVersion"] = version.clone();
        }

        // An edit may own only a part of its field, so the whole is repeated.
        for path in &self.defaults {
            if let (Some(edited), Some(ours)) = (edited_field(live, path), field_mut(&mut object, path)) {
                *ours = edited.clone();
            }
        }

        // A shared owner would be a conflict for an autoscaler that uses server-side apply.
        if edited_field(live, "spec.replicas").is_some()
            && let Some(Value::Object(spec)) = object.get_mut("spec")
        {
            spec.remove("replicas");
        }

        if object["kind"] == Kind::Service.name() {
            service::fit_to_type(&mut object["spec"]);
        }
        object
    }
}

/// The value of a field, if another manager owns it or a part of it.
fn edited_field<'a>(live: &'a Value, path: &str) -> Option<&'a Value> {
    let managers = live["metadata"]["managedFields"].as_array()?;
    let others = managers.iter().filter(|entry| entry["manager"] != GATEWAY_CONTROLLER);
    let mut owned: Vec<_> = others.map(|entry| &entry["fieldsV1"]).collect();

    let mut value = live;
    for step in path.split('.') {
        let key = if value.is_array() { format!(r#"k:{{"name":"{step}"}}"#) } else { format!("f:{step}") };
        owned = owned.into_iter().filter_map(|fields| fields.get(&key)).collect();
        value = match value {
            Value::Array(items) => items.iter().find(|item| item["name"] == step)?,
            _ => value.get(step)?,
        };
    }
    (!owned.is_empty()).then_some(value)
}

fn field_mut<'a>(object: &'a mut Value, path: &str) -> Option<&'a mut Value> {
    path.split('.').try_fold(object, |value, step| match value {
        Value::Array(items) => items.iter_mut().find(|item| item["name"] == step),
        _ => value.get_mut(step),
    })
}
