//! Turns Kubernetes objects into overlayd's tables. Nothing here does input or output, or reads a clock.
//!
//! [`reduce`] judges one object by itself. [`ServiceStore`] holds the results and judges them against each other.

pub(crate) mod chunks;
mod diagnostic;
mod external_ports;
mod findings;
pub(crate) mod limits;
pub(crate) mod reduce;
mod store;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use diagnostic::ObjectDiagnostic;
pub(crate) use findings::{ObjectFindings, VersionKind};
pub(crate) use store::{EdgeTables, HealthCheck, RecordUpdate, ServiceStore};
