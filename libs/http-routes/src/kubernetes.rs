//! The part of the translation from Kubernetes objects to rules that the controller and `overlayctl kubernetes check` share.

pub mod fields;
pub mod ingress;
mod key;
pub mod lenient;
pub mod maps;
mod plan;
pub mod service;

pub use self::key::ObjectKey;
pub use self::plan::{GatewayPlan, InstanceSource, PlannedPool, PlannedPools};
