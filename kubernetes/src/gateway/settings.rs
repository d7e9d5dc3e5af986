//! The controller's settings. The chart passes them as JSON in one variable.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use overlay_routes::ProxyDefinition;
use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::kubernetes::ingress::ClassSettings;
use overlay_routes::kubernetes::service::AllowedDomains;
use overlay_routes::site::{KeyTable, text};
use serde::Deserialize;
use serde_json::{Value, json};

use super::proxy_names::{SHARED_CLASS, name_for_class};
use super::shape::{StringMap, WorkloadShape};

/// The port at which proxies reach the controller.
pub(super) const FEED_PORT: u16 = 9823;
const VARIABLE: &str = "OVERLAY_GATEWAY";
/// The keys of a proxy's definition that mean something in a pod.
const PROXY_KEYS: [&str; 10] = [
    "trusted",
    "keep_forwarded",
    "normalise_paths",
    "proxy_protocol",
    "access_log",
    "otlp",
    "sample_percent",
    "cache_size",
    "max_connections",
    "max_client_connections",
];

/// The checked settings. `dist/kubernetes/chart/values.yaml` describes them.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct GatewaySettings {
    /// The overlay's own namespace.
    pub(super) namespace: String,
    /// Whether it serves only the mesh. It then has no right to the other kinds.
    pub(super) is_mesh_only: bool,
    /// Whether the cluster chooses the user and the group of the proxies.
    pub(super) assigned_user_ids: bool,
    pub(super) image: String,
    pub(super) image_pull_policy: String,
    pub(super) image_pull_secrets: Value,
    /// The shape of all proxies, unless their class or Gateway overrides it.
    #[serde(flatten)]
    pub(super) shape: WorkloadShape,
    pub(super) classes: BTreeMap<String, ClassValues>,
    #[serde(flatten)]
    pub(super) domains: AllowedDomains,
    /// The annotations of the Service of the class `overlay`.
    ingress_service_annotations: StringMap,
    proxy: KeyTable,
}

/// One entry of `gateway.classes`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ClassValues {
    #[serde(default)]
    pub(super) default: bool,
    #[serde(flatten)]
    pub(super) ingresses: ClassSettings,
    #[serde(flatten)]
    shape: WorkloadShape,
    #[serde(default)]
    proxy: KeyTable,
}

impl GatewaySettings {
    pub(super) fn from_environment() -> Result<Self> {
        let given = std::env::var(VARIABLE).with_context(|| format!("{VARIABLE} is not set; the chart sets it"))?;
        Self::read(serde_json::from_str(&given).with_context(|| format!("{VARIABLE} is not JSON"))?)
    }

    /// Checks all values. A controller that fails here never turns ready, so the old ones stay.
    pub(super) fn read(mut values: Value) -> Result<Self> {
        remove_nulls(&mut values);
        let settings: Self = serde_json::from_value(values).with_context(|| format!("{VARIABLE} cannot be read"))?;

        let invalid = |key: &str| format!("the chart's value gateway.{key} is not valid");
        check_proxy(settings.proxy_keys(None)).with_context(|| invalid("proxy"))?;
        settings.shape.service.check().with_context(|| invalid("service"))?;

        for (name, class) in &settings.classes {
            let invalid = |key: &str| invalid(&format!("classes.{name}.{key}"));
            check_proxy(settings.proxy_keys(Some(class))).with_context(|| invalid("proxy"))?;
            settings.shape_of(name).service.check().with_context(|| invalid("service"))?;
            class.ingresses.validate().with_context(|| invalid("annotations"))?;
        }
        Ok(settings)
    }

    /// The name of the proxies that a class has to itself.
    pub(super) fn proxies_of(&self, class: &str) -> ObjectKey {
        ObjectKey::new(&self.namespace, &name_for_class(class))
    }

    pub(super) fn class_at(&self, proxies: &ObjectKey) -> Option<&ClassValues> {
        self.classes.iter().find(|(name, _)| self.proxies_of(name) == *proxies).map(|(_, class)| class)
    }

    pub(super) fn shape_of(&self, class: &str) -> WorkloadShape {
        let mut general = self.shape.clone();
        if class == SHARED_CLASS {
            general.service.annotations.extend(self.ingress_service_annotations.clone());
        }
        self.classes.get(class).map(|class| class.shape.clone()).unwrap_or_default().or(&general)
    }

    pub(super) fn normalises_paths(&self, proxies: &ObjectKey) -> bool {
        self.proxy_keys(self.class_at(proxies)).get("normalise_paths") == Some(&Value::Bool(true))
    }

    /// The definition that a set of proxies gets.
    pub(super) fn proxy_text(&self, proxies: &ObjectKey) -> String {
        definition(self.proxy_keys(self.class_at(proxies)))
    }

    fn proxy_keys(&self, class: Option<&ClassValues>) -> KeyTable {
        let mut keys = self.proxy.clone();
        if let Some(class) = class {
            keys.extend(class.proxy.clone());
        }

        // A definition has no empty lists. It leaves their keys out.
        keys.retain(|_, value| !value.as_array().is_some_and(Vec::is_empty));
        keys
    }
}

fn definition(mut keys: KeyTable) -> String {
    keys.insert("hosts".to_owned(), json!("pod"));
    text(keys)
}

fn check_proxy(keys: KeyTable) -> Result<()> {
    if let Some(key) = keys.keys().find(|key| !PROXY_KEYS.contains(&key.as_str())) {
        anyhow::bail!("it has {key}, and can have only {}", PROXY_KEYS.join(", "));
    }
    ProxyDefinition::parse(&definition(keys))?;
    Ok(())
}

/// `--set KEY=null` unsets a value, but Helm passes the null on unless the chart has a default for that key.
fn remove_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}
