//! The fields of Kubernetes objects that the controller reads or writes, under the names that their APIs give them.
//!
//! All are read by [`overlay_routes::kubernetes::lenient`], so no object ever fails to parse. Services and Ingresses are declared in
//! `overlay_routes`, because `overlayctl kubernetes check` reads them too.

pub(super) mod builtin;
pub(super) mod condition;
pub(super) mod gateway;
pub(super) mod policy;
pub(super) mod reference;
pub(super) mod route;
pub(super) mod status;

/// The controller that our GatewayClasses name, and that signs our entries in statuses.
pub(super) const CONTROLLER: &str = "overlay.internal/gateway";
