//! The Secret that holds the issuer's state.
//!
//! Every write names the version that this pod read or wrote last. A pod claims the Secret by writing its name there, so
//! from then on no earlier pod can save a change, and its daemon commits none.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use overlay_control::api::SecretText;
use overlay_control::{ApiError, Code};
use serde_json::{Value, json};

use super::cluster::{missing, request};
use crate::settings::EnvSettings;

/// The Secret's name.
const SECRET: &str = "overlay-authority";
/// The key of the state in its data.
const STATE: &str = "state";
/// The annotation that names the pod which may write it.
const HOLDER_ANNOTATION: &str = "overlay/holder";
/// How long a check for changes may take. A change of the daemon waits meanwhile.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// This pod's hold on the Secret.
pub(super) struct IssuerSecret {
    secrets: Api<Secret>,
    pods: Api<Pod>,
    pod: String,
    /// The version that this pod read or wrote last.
    version: Option<String>,
    has_claimed: bool,
}

impl IssuerSecret {
    pub(super) fn new(client: &Client, settings: &EnvSettings) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), &settings.namespace),
            pods: Api::namespaced(client.clone(), &settings.namespace),
            pod: settings.pod_name.clone().unwrap_or_else(|| settings.node_name.clone()),
            version: None,
            has_claimed: false,
        }
    }

    /// Claims the Secret and returns the state in base64; `None` if the Secret is empty.
    ///
    /// A new pod takes the Secret from any other. A pod that has lost it waits until the newer one is gone.
    pub(super) async fn claim(&mut self) -> Result<Option<SecretText>, ApiError> {
        let secret = request("get the Secret overlay-authority", self.secrets.get_opt(SECRET)).await?;
        let secret = secret.ok_or_else(|| missing("Secret", SECRET))?;
        let owner = secret.annotations().get(HOLDER_ANNOTATION);
        if let Some(other) = owner.filter(|owner| self.has_claimed && **owner != self.pod) {
            let pod = request("get pods", self.pods.get_opt(other)).await?;
            if pod.as_ref().is_some_and(is_running) {
                let why = format!("the pod {other} has taken over");
                let next = "one issuer is enough; this one takes over again when that pod is gone";
                return Err(ApiError::new(Code::Conflict, "this issuer stands by", why, next));
            }
        }
        self.version = secret.resource_version();
        if owner != Some(&self.pod) {
            self.write(json!({})).await?;
        }
        self.has_claimed = true;
        state(&secret)
    }

    /// Writes a state, given in base64.
    pub(super) async fn save(&mut self, state: &SecretText) -> Result<(), ApiError> {
        self.write(json!({ STATE: state.reveal() })).await
    }

    /// Whether the API server says that somebody else has changed or deleted the Secret.
    pub(super) async fn has_changed(&self) -> bool {
        let found = tokio::time::timeout(CHECK_TIMEOUT, self.secrets.get_metadata_opt(SECRET)).await;
        matches!(found, Ok(Ok(found)) if found.as_ref().and_then(|secret| secret.resource_version()) != self.version)
    }

    async fn write(&mut self, data: Value) -> Result<(), ApiError> {
        let metadata = json!({ "resourceVersion": self.version, "annotations": { HOLDER_ANNOTATION: self.pod } });
        let (params, patch) = (PatchParams::default(), Patch::Merge(json!({ "metadata": metadata, "data": data })));
        let written =
            request("write the Secret overlay-authority", self.secrets.patch_metadata(SECRET, &params, &patch));
        self.version = written.await?.resource_version();
        Ok(())
    }
}

fn is_running(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    pod.metadata.deletion_timestamp.is_none() && !matches!(phase, Some("Failed" | "Succeeded"))
}

/// Only a Secret without any data is empty. Anything else may be a backup that was restored wrongly.
fn state(secret: &Secret) -> Result<Option<SecretText>, ApiError> {
    let Some(data) = secret.data.as_ref().filter(|data| !data.is_empty()) else { return Ok(None) };
    let state = data.get(STATE).ok_or_else(|| {
        let why = format!("it has data, but not the key `{STATE}`");
        let next = "restore it from a backup; or remove its data, which creates the cluster again";
        ApiError::new(Code::StateDamaged, "the Secret overlay-authority cannot be used", why, next)
    })?;
    Ok(Some(SecretText::new(STANDARD.encode(&state.0))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_secret_without_data_is_empty() {
        let of = |data: Value| state(&serde_json::from_value(json!({ "data": data })).unwrap());
        assert_eq!((of(Value::Null), of(json!({}))), (Ok(None), Ok(None)));
        assert_eq!(of(json!({"state": "QUJD"})), Ok(Some(SecretText::new("QUJD".to_owned()))));
        assert_eq!(of(json!({"state": ""})), Ok(Some(SecretText::new(String::new()))));
        assert!(of(json!({"backup": "QUJD"})).is_err());
    }
}
