//! Sends one change to the API server.

use std::time::Duration;

use kube::Client;
use kube::api::{DeleteParams, GetParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use overlay_control::api::GATEWAY_CONTROLLER;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::timeout;

use super::changes::{Action, Change};
use crate::api;
use crate::gateway::kind::{ObjectId, PROXY_LABEL};
use crate::gateway::object::RawObject;

const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("somebody else's {0} is in the way of its proxies")]
    Foreign(ObjectId),
    #[error("{what}: {why}")]
    Api { what: String, why: String },
}

pub(super) struct Write {
    pub(super) change: Change,
    /// The version in which the server has the object's kind.
    pub(super) version: &'static str,
}

impl Write {
    pub(super) async fn send(&self, client: &Client) -> Result<(), WriteError> {
        let action = &self.change.action;
        if let Action::ApplyUnlessForeign(_) = action {
            self.check_not_foreign(client).await?;
        }

        let Err(error) = call::<IgnoredAny>(client, self.request()).await else { return Ok(()) };
        let is_apply = matches!(action, Action::Apply(_) | Action::ApplyUnlessForeign(_));
        match api::status_code(&error) {
            // The object has changed or gone meanwhile, and the watch will say so.
            Some(404 | 409) if !is_apply => Ok(()),
            _ => Err(self.explain(&error)),
        }
    }

    async fn check_not_foreign(&self, client: &Client) -> Result<(), WriteError> {
        let request = self.collection().get(&self.change.object.key.name, &GetParams::default());
        match call::<RawObject>(client, request).await {
            Ok(existing) if !existing.has_label(PROXY_LABEL) => Err(WriteError::Foreign(self.change.object.clone())),
            Err(error) if api::status_code(&error) != Some(404) => Err(self.explain(&error)),
            _ => Ok(()),
        }
    }

    fn request(&self) -> BuiltRequest {
        let collection = self.collection();
        let name = &self.change.object.key.name;
        match &self.change.action {
            Action::PatchStatus(patch) => {
                collection.patch_subresource("status", name, &PatchParams::default(), &Patch::Merge(patch))
            }
            Action::Create(object) => collection.create(&PostParams::default(), object.to_string().into_bytes()),
            Action::Apply(object) | Action::ApplyUnlessForeign(object) => {
                collection.patch(name, &PatchParams::apply(GATEWAY_CONTROLLER).force(), &Patch::Apply(object))
            }
            Action::Delete { uid } => {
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
