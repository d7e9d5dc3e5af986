//! The controller's settings. The chart passes them as JSON in one variable.

use anyhow::{Context as _, Result};
use overlay_routes::ProxyDefinition;
use overlay_routes::kubernetes::service::AllowedDomains;
use overlay_routes::site::{Table, text};
use serde::Deserialize;
use serde_json::{Value, json};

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
    pub(super) image: String,
    pub(super) image_pull_policy: String,
    pub(super) image_pull_secrets: Value,
    pub(super) replicas: u32,
    pub(super) resources: Value,
    pub(super) node_selector: Value,
    pub(super) tolerations: Value,
    /// The annotations of the Service of the Ingresses.
    pub(super) ingress_service_annotations: Value,
    #[serde(flatten)]
    pub(super) domains: AllowedDomains,
    proxy: Table,
}

impl GatewaySettings {
    pub(super) fn from_environment() -> Result<Self> {
        let given = std::env::var(VARIABLE).with_context(|| format!("{VARIABLE} is not set; the chart sets it"))?;
        let settings: Self = serde_json::from_str(&given).with_context(|| format!("{VARIABLE} cannot be read"))?;
        if let Some(key) = settings.proxy.keys().find(|key| !PROXY_KEYS.contains(&key.as_str())) {
            anyhow::bail!("the chart's value gateway.proxy has {key}, and can have only {}", PROXY_KEYS.join(", "));
        }
        ProxyDefinition::parse(&settings.proxy_text()).context("the chart's value gateway.proxy is not valid")?;
        Ok(settings)
    }

    pub(super) fn normalises_paths(&self) -> bool {
        self.proxy.get("normalise_paths") == Some(&Value::Bool(true))
    }

    /// The definition that every proxy gets.
    pub(super) fn proxy_text(&self) -> String {
        text(self.proxy.clone().into_iter().chain([("hosts".to_owned(), json!("pod"))]).collect())
    }
}
