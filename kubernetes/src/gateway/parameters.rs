//! The ConfigMap by which a Gateway sizes its own proxies.
//!
//! Its author may be a tenant, and the controller acts with its own rights. So the parameters cannot choose nodes, priorities or
//! addresses, and cannot undo a restriction that the chart's values put on the Service.

use std::collections::BTreeMap;

use overlay_routes::kubernetes::ObjectKey;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::kind::Kind;
use super::object::Gateway;
use super::objects::Objects;
use super::outcome::ConditionFault;
use super::proxy_names::name_for;
use super::resources::builtin::DataKey;
use super::resources::condition::ConditionReason;
use super::settings::GatewaySettings;
use super::shape::{ExternalTrafficPolicy, ProxyServiceType, ServiceShape, ServiceShapeError, WorkloadShape};

/// Room for about 200 source ranges.
const MAX_TEXT_BYTES: usize = 4096;
/// Every proxy costs the controller a session. Whoever has permission to scale the Deployment can have more.
const MAX_REPLICAS: u32 = 32;

/// The shape of a Gateway's proxies.
pub(super) fn shape(
    objects: &Objects,
    settings: &GatewaySettings,
    gateway: &Gateway,
) -> Result<WorkloadShape, ConditionFault> {
    let Some(reference) = &gateway.spec.infrastructure.parameters_ref else { return Ok(settings.shape.clone()) };
    if !reference.is(Kind::ConfigMap) {
        return Err(ConditionFault::new(
            ConditionReason::InvalidParameters,
            "parametersRef must name a ConfigMap, with the group \"\"",
        ));
    }

    let key = reference.local_key(gateway.namespace());
    read(objects, &key).and_then(|parameters| parameters.apply_to(&settings.shape)).map_err(|error| {
        ConditionFault::new(ConditionReason::InvalidParameters, format!("the ConfigMap {key} cannot be used: {error}"))
    })
}

/// The reason why a Gateway gets no proxies. Those that run are kept as they are if the parameters turn invalid.
pub(super) fn refusal(objects: &Objects, settings: &GatewaySettings, gateway: &Gateway) -> Option<ConditionFault> {
    let proxies = name_for(gateway.key());
    if settings.class_at(&proxies).is_some() {
        let why = format!("a class of Ingresses has the proxies {proxies}; give this Gateway another name");
        return Some(ConditionFault::new(ConditionReason::Invalid, why));
    }

    if objects.deployments.get(&proxies).is_some() { None } else { shape(objects, settings, gateway).err() }
}

#[derive(Debug, thiserror::Error)]
enum ParametersError {
    #[error("it does not exist, or has no key {}", DataKey::Parameters.name())]
    Missing,
    #[error("its text is longer than {MAX_TEXT_BYTES} bytes")]
    TooLong,
    #[error("{}", .0.without_snippet())]
    Unreadable(Box<serde_saphyr::Error>),
    #[error("replicas must be 1 to {MAX_REPLICAS}")]
    Replicas,
    #[error("the chart's value gateway.service does not allow this service.{0}")]
    Restricted(&'static str),
    #[error(transparent)]
    Service(#[from] ServiceShapeError),
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GatewayParameters {
    replicas: Option<u32>,
    resources: Option<ResourceRequirements>,
    service: ServiceParameters,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ResourceRequirements {
    requests: BTreeMap<ResourceName, String>,
    limits: BTreeMap<ResourceName, String>,
}

/// Other resources are devices, which can bring tolerations with them.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum ResourceName {
    Cpu,
    Memory,
    EphemeralStorage,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ServiceParameters {
    r#type: Option<ProxyServiceType>,
    external_traffic_policy: Option<ExternalTrafficPolicy>,
    load_balancer_class: Option<String>,
    load_balancer_source_ranges: Option<Vec<String>>,
}

fn read(objects: &Objects, key: &ObjectKey) -> Result<GatewayParameters, ParametersError> {
    let text = objects.config_maps.get(key).and_then(|config_map| config_map.spec.get(DataKey::Parameters));
    let text = text.ok_or(ParametersError::Missing)?;
    if text.len() > MAX_TEXT_BYTES {
        return Err(ParametersError::TooLong);
    }
    serde_saphyr::from_str(text).map_err(|error| ParametersError::Unreadable(error.into()))
}

impl GatewayParameters {
    fn apply_to(self, general: &WorkloadShape) -> Result<WorkloadShape, ParametersError> {
        if self.replicas.is_some_and(|replicas| !(1..=MAX_REPLICAS).contains(&replicas)) {
            return Err(ParametersError::Replicas);
        }

        let service = ServiceShape {
            r#type: self.service.r#type,
            external_traffic_policy: self.service.external_traffic_policy,
            load_balancer_class: self.service.load_balancer_class,
            load_balancer_source_ranges: self.service.load_balancer_source_ranges,
            ..ServiceShape::default()
        };
        let resources: Option<Value> = self.resources.map(|resources| json!(resources));
        let shape =
            WorkloadShape { replicas: self.replicas, resources, service, ..WorkloadShape::default() }.or(general);

        if let Some(field) = lifted_restriction(&shape.service, &general.service) {
            return Err(ParametersError::Restricted(field));
        }
        shape.service.check()?;
        Ok(shape)
    }
}

fn lifted_restriction(own: &ServiceShape, general: &ServiceShape) -> Option<&'static str> {
    // Any of these may keep the balancer private. Node ports and a balancer of another class would ignore them.
    let configures_balancer = general.class().is_some()
        || !general.source_ranges().is_empty()
        || !general.annotations.is_empty()
        || !general.labels.is_empty();
    let bypasses_balancer =
        own.service_type() == ProxyServiceType::NodePort && general.service_type() == ProxyServiceType::LoadBalancer;

    if own.service_type() > general.service_type() || (configures_balancer && bypasses_balancer) {
        Some("type")
    } else if configures_balancer && own.class() != general.class() {
        Some("loadBalancerClass")
    } else if !general.source_ranges().is_empty() && own.source_ranges() != general.source_ranges() {
        Some("loadBalancerSourceRanges")
    } else {
        None
    }
}
