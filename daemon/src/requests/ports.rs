//! Published ports: what `overlay_control::api::NatRequest` means.

use overlay_control::ApiError;
use overlay_control::api::{NatRequest, PublishRequest, Response};
use tokio::sync::oneshot;

use super::{Api, done};
use crate::core::Change;
use crate::errors::ended;

impl Api {
    pub(super) async fn nat(&self, request: NatRequest) -> Result<Response, ApiError> {
        let plumbing = &self.core.plumbing;
        match request {
            NatRequest::Publish(request) => self.publish(vec![request], Vec::new()).await,
            NatRequest::PublishAll(requests) => self.publish(requests, Vec::new()).await,
            NatRequest::PublishBeside { ports, sockets } => self.publish(ports, sockets).await,
            NatRequest::Unpublish(selector) => {
                let gone = plumbing.unpublish(selector).await.map_err(ApiError::from)?;
                if !gone.is_empty() {
                    self.in_force().await?;
                }
                for port in &gone {
                    self.core.events.info("port-unpublished", Some(&port.owner), port.to_string());
                }
                Ok(done(
                    !gone.is_empty(),
                    gone.iter().map(|port| format!("{port} is not published any more")).collect(),
                ))
            }
            NatRequest::List => Ok(Response::PublishedPorts(plumbing.published().await.map_err(ApiError::from)?)),
        }
    }

    async fn publish(&self, requests: Vec<PublishRequest>, beside: Vec<u64>) -> Result<Response, ApiError> {
        let ports = self.core.plumbing.publish(requests, beside).await.map_err(ApiError::from)?;
        // Also when none is new: a caller that asks again may not have waited for the first answer.
        self.in_force().await?;
        for (port, _) in ports.iter().filter(|(_, is_new)| *is_new) {
            self.core.events.info("port-published", Some(&port.owner), port.to_string());
            // A thousand at once would cut off who follows events.
            tokio::task::yield_now().await;
        }
        Ok(Response::PublishedPorts(ports.into_iter().map(|(port, _)| port).collect()))
    }

    /// Waits until the packet path knows what the plumbing told.
    async fn in_force(&self) -> Result<(), ApiError> {
        let (done, rebuilt) = oneshot::channel();
        self.core.changes.send(Change::Rebuild(done)).await.map_err(|_| ended("director"))?;
        rebuilt.await.map_err(|_| ended("director"))
    }
}
