//! The ConfigMap by which a Gateway sizes its own proxies.
//!
//! Its author may be a tenant, and the controller acts with its own rights. So the parameters cannot choose nodes, priorities or
//! addresses, and cannot undo a restriction that the chart's values put on the Service.

use std::collections::BTreeMap;

use overlay_routes::kubernetes::Key;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::kind::Kind;
use super::object::Gateway;
use super::objects::Objects;
use super::outcome::Fault;
use super::proxy_names::name_for;
use super::resources::builtin::DataKey;
use super::resources::condition::Reason;
use super::settings::GatewaySettings;
use super::shape::{Exposure, ServiceShape, ServiceShapeError, Shape, TrafficPolicy};

/// Room for about 200 source ranges.
const MAX_TEXT_BYTES: usize = 4096;
/// Every proxy costs the controller a session. Whoever has permission to scale the Deployment can have more.
const MAX_REPLICAS: u32 = 32;

/// The shape of a Gateway's proxies.
pub(super) fn shape(objects: &Objects, settings: &GatewaySettings, gateway: &Gateway) -> Result<Shape, Fault> {
    let Some(reference) = &gateway.spec.infrastructure.parameters_ref else { return Ok(settings.shape.clone()) };
    if !reference.is(Kind::ConfigMap) {
        return Err(Fault::new(Reason::InvalidParameters, "parametersRef must name a ConfigMap, with the group \"\""));
    }

    let key = reference.local_key(gateway.namespace());
    read(objects, &key)
        .and_then(|parameters| parameters.apply_to(&settings.shape))
        .map_err(|error| Fault::new(Reason::InvalidParameters, format!("the ConfigMap {key} cannot be used: {error}")))
}

/// The reason why a Gateway gets no proxies. Those that run are kept as they are if the parameters turn invalid.
pub(super) fn refusal(objects: &Objects, settings: &GatewaySettings, gateway: &Gateway) -> Option<Fault> {
    let proxies = name_for(gateway.key());
    if settings.class_at(&proxies).is_some() {
        let why = format!("a class of Ingresses has the proxies {proxies}; give this Gateway another name");
        return Some(Fault::new(Reason::Invalid, why));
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
struct Parameters {
    replicas: Option<u32>,
    resources: Option<Resources>,
    service: ServiceParameters,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Resources {
    requests: BTreeMap<Resource, String>,
    limits: BTreeMap<Resource, String>,
}

/// Other resources are devices, which can bring tolerations with them.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Resource {
    Cpu,
    Memory,
    EphemeralStorage,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ServiceParameters {
    r#type: Option<Exposure>,
    external_traffic_policy: Option<TrafficPolicy>,
    load_balancer_class: Option<String>,
    load_balancer_source_ranges: Option<Vec<String>>,
}

fn read(objects: &Objects, key: &Key) -> Result<Parameters, ParametersError> {
    let text = objects.config_maps.get(key).and_then(|config_map| config_map.spec.get(DataKey::Parameters));
    let text = text.ok_or(ParametersError::Missing)?;
    if text.len() > MAX_TEXT_BYTES {
        return Err(ParametersError::TooLong);
    }
    serde_saphyr::from_str(text).map_err(|error| ParametersError::Unreadable(error.into()))
}

impl Parameters {
    fn apply_to(self, general: &Shape) -> Result<Shape, ParametersError> {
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
        let shape = Shape { replicas: self.replicas, resources, service, ..Shape::default() }.or(general);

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
        own.service_type() == Exposure::NodePort && general.service_type() == Exposure::LoadBalancer;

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
