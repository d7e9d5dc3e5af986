//! The meaning of an endpoint's conditions, for the nodes and for the proxies of Gateways alike.

use k8s_openapi::api::discovery::v1::EndpointConditions;
use overlay_wire::kubernetes::EndpointState;

/// Absent conditions have the defaults of the Kubernetes API reference.
pub(crate) fn endpoint_state(conditions: &EndpointConditions) -> EndpointState {
    if conditions.ready.unwrap_or(true) {
        EndpointState::Ready
    } else if conditions.serving.unwrap_or(true) && conditions.terminating.unwrap_or(false) {
        EndpointState::Terminating
    } else {
        EndpointState::NotReady
    }
}
