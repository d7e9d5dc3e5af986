//! Sends one change to the API server.

use std::time::Duration;

use kube::Client;
use kube::api::{DeleteParams, GetParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use overlay_control::api::GATEWAY_CONTROLLER;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::timeout;

use super::changes::{ObjectChange, WriteAction};
use crate::api;
use crate::gateway::kind::{ObjectId, PROXY_LABEL};

const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("a {0} with another owner conflicts with its proxies")]
    Foreign(ObjectId),
    #[error("{what}: {why}")]
    Api { what: String, why: String },
}

pub(super) struct ApiWrite {
    pub(super) change: ObjectChange,
    /// The version in which the server has the object's kind.
    pub(super) version: &'static str,
}

impl ApiWrite {
    pub(super) async fn send(&self, client: &Client) -> Result<(), WriteError> {
        let action = &self.change.action;
        let live = match action {
            WriteAction::ApplyUnlessForeign(_) => self.read_own(client).await?,
            _ => Value::Null,
        };

        let Err(error) = call::<IgnoredAny>(client, self.request(&live)).await else { return Ok(()) };
        let is_apply = matches!(action, WriteAction::Apply(_) | WriteAction::ApplyUnlessForeign(_));
        match api::status_code(&error) {
            // The object has changed or gone meanwhile, and the watch will say so.
            Some(404 | 409) if !is_apply => Ok(()),
            Some(409) if !live.is_null() => Ok(()),
            _ => Err(self.explain(&error)),
        }
    }

    /// Reads an object of the proxies; null if it does not exist.
    async fn read_own(&self, client: &Client) -> Result<Value, WriteError> {
        let request = self.collection().get(&self.change.object.key.name, &GetParams::default());
        match call::<Value>(client, request).await {
            Ok(live) if live["metadata"]["labels"][PROXY_LABEL].is_string() => Ok(live),
            Ok(_) => Err(WriteError::Foreign(self.change.object.clone())),
            Err(error) if api::status_code(&error) == Some(404) => Ok(Value::Null),
            Err(error) => Err(self.explain(&error)),
        }
    }

    fn request(&self, live: &Value) -> BuiltRequest {
        let as_manager = PatchParams::apply(GATEWAY_CONTROLLER);
        let collection = self.collection();
        let name = &self.change.object.key.name;
        match &self.change.action {
            WriteAction::PatchStatus(patch) => {
                collection.patch_subresource("status", name, &as_manager, &Patch::Merge(patch))
            }
            WriteAction::Create(object) => collection.create(&PostParams::default(), object.to_string().into_bytes()),
            WriteAction::Apply(object) => collection.patch(name, &as_manager.force(), &Patch::Apply(object)),
            WriteAction::ApplyUnlessForeign(manifest) => {
                collection.patch(name, &as_manager.force(), &Patch::Apply(manifest.over(live)))
            }
            WriteAction::Delete { uid } => {
                let preconditions = Some(Preconditions { uid: Some(uid.clone()), resource_version: None });
                collection.delete(name, &DeleteParams { preconditions, ..DeleteParams::default() })
            }
        }
    }

    fn collection(&self) -> Request {
        let ObjectId { kind, key } = &self.change.object;
        let root = if kind.group().is_empty() { "api" } else { "apis" };
        let scope = if key.namespace.is_empty() { String::new() } else { format!("/namespaces/{}", key.namespace) };
        Request::new(format!("/{root}/{}{scope}/{}", kind.api_version(self.version), kind.plural()))
    }

    fn explain(&self, error: &kube::Error) -> WriteError {
        let problem = api::problem(&format!("write the {}", self.change.object), error);
        WriteError::Api { what: problem.what, why: problem.why }
    }
}

type BuiltRequest = Result<hyper::Request<Vec<u8>>, kube::core::request::Error>;

async fn call<T: DeserializeOwned>(client: &Client, request: BuiltRequest) -> kube::Result<T> {
    let response = client.request(request.map_err(kube::Error::BuildRequest)?);
    timeout(TIMEOUT, response).await.map_err(|elapsed| kube::Error::Service(elapsed.into()))?
}
