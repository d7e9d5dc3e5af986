//! Containers: the daemon's half of attaching one (`overlay_control::api::EndpointRequest`).

pub(super) mod addresses;
pub(super) mod dns;
pub(super) mod engines;
pub(super) mod held;
pub(super) mod networks;
pub(super) mod pod_admission;
pub(super) mod ports;

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::{EndpointRequest, LabelChange, Response};
use overlay_control::{ApiError, Code};
use overlay_director::HostKind;
use overlay_plumbing::lease::Lease;
use overlay_plumbing::{PlumbingError, PlumbingHandle};
use overlay_wire::gossip::NetworkEntry;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::services::ServiceState;
use crate::health::events::EventLog;
use crate::requests::done;
use crate::requests::endpoints::networks::NetworkRequests;
use crate::requests::endpoints::pod_admission::PodAdmission;
use crate::requests::lookup::containers;
use crate::requests::policy::barrier::{KernelPolicyState, PolicyBarrier};
use crate::requests::policy::limits::LimitRequests;
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

pub(super) fn refused(error: &PlumbingError) -> ApiError {
    let code = match error {
        PlumbingError::EndpointExists { .. }
        | PlumbingError::AddressRefused { .. }
        | PlumbingError::AddressElsewhere { .. } => Code::Conflict,
        PlumbingError::EndpointUnknown { .. } | PlumbingError::NetworkUnknown(_) => Code::NotFound,
        PlumbingError::PrefixExhausted { .. }
        | PlumbingError::OutsidePool { .. }
        | PlumbingError::TooManyNetworks(_)
        | PlumbingError::NoOwnPrefix
        | PlumbingError::Labels(_)
        | PlumbingError::NotOwnPrefix(_) => Code::Invalid,
        PlumbingError::File { .. } => Code::Io,
        _ => Code::Plumbing,
    };
    ApiError::new(code, "the container cannot be attached or detached", error.to_string(), error.next())
}

/// Answers requests about endpoints and their addresses.
#[derive(Debug)]
pub(crate) struct EndpointRequests {
    pub(super) director: Arc<DirectorHandle>,
    pub(super) events: EventLog,
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) plumbing: PlumbingHandle,
    pub(super) service_state: Arc<ServiceState>,
    pub(super) settings: Arc<DaemonSettings>,
    pub(super) network_requests: Arc<NetworkRequests>,
    pub(super) rates: Arc<LimitRequests>,
    pub(super) policy_barrier: Arc<PolicyBarrier>,
    /// Holds back pods whose labels are not known.
    pub(super) admission: PodAdmission,
}

impl EndpointRequests {
    pub(super) async fn endpoint_prepare(
        &self,
        request: EndpointRequest,
        identity: Option<String>,
    ) -> Result<Response, ApiError> {
        if self.gossip_view.view.load().kind == HostKind::Node {
            self.admission.wait(&request).await?;
        }
        let before = self.plumbing.own_networks();
        let prepared = self.plumbing.prepare_for(request, identity).await;
        self.announce_blocks(&before).await?;
        let lease = prepared.map_err(|error| refused(&self.with_owner(error)))?;
        // This must finish before the caller lets the container send.
        if let Err(error) = self.ready_for_packets(&lease).await {
            // If the abort fails, the lease expires by itself.
            let _ = self.plumbing.change(async move |plumber| plumber.abort(lease.id).await).await;
            return Err(error);
        }
        self.rates.prune_limits().await;
        Ok(Response::Lease(lease.to_api(self.settings.config.load().overlay.listen_port)))
    }

    /// Applies the labels of a new endpoint. A pod must not start with network policies that only the packet path has.
    async fn ready_for_packets(&self, lease: &Lease) -> Result<(), ApiError> {
        let kernel = self.policy_barrier.apply(DirectorRequest::Labels).await?;
        let snapshot = self.policy_barrier.packet_path.shared.snapshot.load();
        let pod_policy = snapshot.tables.policy.pod_policy().filter(|pod_policy| !pod_policy.policies().is_empty());
        if kernel == KernelPolicyState::Refused && pod_policy.is_some() && lease.pod_uid.is_some() {
            return Err(ApiError::new(
                Code::NotReady,
                "the pod cannot start, because its network policies are not active",
                "the kernel has refused the nft table that holds them",
                "`overlayctl status` on this node says why; the kubelet tries again",
            ));
        }
        Ok(())
    }

    /// Announces a network's new block, so that no host attributes its first packets to another network.
    pub(super) async fn announce_blocks(&self, before: &Arc<BTreeMap<String, NetworkEntry>>) -> Result<(), ApiError> {
        if !Arc::ptr_eq(before, &self.plumbing.own_networks()) {
            self.network_requests.announce_networks().await?;
            self.network_requests.await_announcements().await;
        }
        Ok(())
    }

    /// Adds the owner, if there is one, to an error about an address that is not this host's.
    pub(super) fn with_owner(&self, error: PlumbingError) -> PlumbingError {
        let PlumbingError::AddressElsewhere { address, .. } = error else { return error };
        let best = self.gossip_view.view.load().rib.why_ip(address).best;
        PlumbingError::AddressElsewhere { address, owner: best.map(|claim| claim.name) }
    }

    pub(super) async fn endpoint_commit(&self, lease: u64) -> Result<Response, ApiError> {
        let lease =
            self.plumbing.change(async move |plumber| plumber.commit(lease)).await.map_err(|error| refused(&error))?;
        let addresses = lease.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        self.events.info("endpoint-attached", Some(&lease.name), format!("it has {addresses}"));
        Ok(done(true, Vec::new()))
    }

    pub(super) async fn endpoint_abort(&self, lease: u64) -> Result<Response, ApiError> {
        self.plumbing.change(async move |plumber| plumber.abort(lease).await).await.map_err(|error| refused(&error))?;
        Ok(done(true, Vec::new()))
    }

    pub(super) async fn endpoint_remove(&self, name: &str) -> Result<Response, ApiError> {
        // The director ends them too, and may be first.
        let endpoint = name.to_owned();
        let is_serving = self.service_state.registry.is_attached(name);
        self.plumbing
            .change(async move |plumber| plumber.remove(&endpoint).await)
            .await
            .map_err(|error| refused(&error))?;
        if is_serving {
            let attachments = self.plumbing.local_attachments().borrow().clone();
            self.service_state.registry.retain_attached(&attachments);
            self.director.call(DirectorRequest::Services).await?;
        }
        self.await_labels_active().await?;
        self.rates.prune_limits().await;
        self.events.info("endpoint-detached", Some(name), "asked for");
        Ok(done(true, vec![format!("endpoint {name} is detached")]))
    }

    pub(super) async fn endpoint_label(&self, change: LabelChange) -> Result<Response, ApiError> {
        let name = change.endpoint.clone();
        if !self
            .plumbing
            .change(async move |plumber| plumber.change_labels(&change))
            .await
            .map_err(|error| refused(&error))?
        {
            return Ok(done(false, Vec::new()));
        }
        self.await_labels_active().await?;
        self.events.info("endpoint-labelled", Some(&name), "its labels were changed");
        Ok(done(true, Vec::new()))
    }

    /// Publishes the labels of this host's containers and waits until the packet path and the kernel enforce them.
    async fn await_labels_active(&self) -> Result<(), ApiError> {
        self.policy_barrier.apply(DirectorRequest::Labels).await.map(drop)
    }

    pub(super) async fn endpoint_list(&self) -> Result<Response, ApiError> {
        containers::endpoints(&self.plumbing).await.map(Response::Endpoints).map_err(|error| refused(&error))
    }
}
