//! Handles `overlay_control::api::NatRequest`, which manages published ports.

use std::sync::Arc;

use overlay_control::api::{NatRequest, PortProtocol, PublishRequest, Response};
use overlay_control::{ApiError, Code};
use overlay_plumbing::{PlumbingError, PlumbingHandle};

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::health::events::EventLog;
use crate::requests::done;
use crate::sites::SiteState;
use crate::storage::UNSAVED_NOTE;

#[derive(Debug)]
pub(crate) struct PortRequests {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) events: EventLog,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) sites: Arc<SiteState>,
}

impl PortRequests {
    pub(crate) async fn nat(&self, request: NatRequest) -> Result<Response, ApiError> {
        let plumbing = &self.plumbing;
        match request {
            NatRequest::Publish(request) => self.publish(vec![request], Vec::new()).await,
            NatRequest::PublishAll(requests) => self.publish(requests, Vec::new()).await,
            NatRequest::PublishBeside { ports, sockets } => self.publish(ports, sockets).await,
            NatRequest::Unpublish(selector) => {
                let (gone, is_unsaved) = plumbing
                    .change(async move |plumber| Ok((plumber.unpublish(&selector).await?, plumber.has_unsaved_ports())))
                    .await
                    .map_err(ApiError::from)?;
                if !gone.is_empty() {
                    self.await_active().await?;
                }
                for port in &gone {
                    self.events.info("port-unpublished", Some(&port.owner), port.to_string());
                }
                let mut notes: Vec<String> = gone.iter().map(|port| format!("{port} is no longer published")).collect();
                if is_unsaved {
                    notes.push(UNSAVED_NOTE.to_owned());
                }
                Ok(done(!gone.is_empty(), notes))
            }
            NatRequest::List => Ok(Response::PublishedPorts(
                plumbing.read(|plumber| plumber.published()).await.map_err(ApiError::from)?,
            )),
        }
    }

    async fn publish(&self, requests: Vec<PublishRequest>, beside: Vec<u64>) -> Result<Response, ApiError> {
        let ports = self
            .plumbing
            .change(async move |plumber| plumber.publish(&requests, &beside).await)
            .await
            .map_err(|error| self.explain(error))?;
        // Wait even if no port is new: a caller that retries may not have waited for the first answer.
        self.await_active().await?;
        for (port, _) in ports.iter().filter(|(_, is_new)| *is_new) {
            self.events.info("port-published", Some(&port.owner), port.to_string());
            // A burst of a thousand events would disconnect subscribers.
            tokio::task::yield_now().await;
        }
        Ok(Response::PublishedPorts(ports.into_iter().map(|(port, _)| port).collect()))
    }

    /// Names the proxy as the owner of its ports. The kernel shows only that systemd has opened them.
    fn explain(&self, error: PlumbingError) -> ApiError {
        let proxy_ports = self.sites.plan.load().proxy_ports;
        match error {
            PlumbingError::PortHeld { port, protocol: PortProtocol::Tcp, .. }
                if proxy_ports.is_some_and(|ports| ports.contains(&port)) =>
            {
                ApiError::new(
                    Code::Conflict,
                    format!("port {port}/tcp is in use: the overlay's proxy listens on it"),
                    "the proxy serves all sites of this host there",
                    "leave the port out, and give the container the label `overlay.service.host=NAME` to make it a site",
                )
            }
            other => other.into(),
        }
    }

    /// Waits until the packet path has the plumbing's published ports.
    async fn await_active(&self) -> Result<(), ApiError> {
        self.director.call(DirectorRequest::Rebuild).await
    }
}
