//! The service state that tasks share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwapOption;

use crate::discovery::services::{self, ServiceRegistry};

/// The services of this host and of the cluster.
#[derive(Debug)]
pub(crate) struct ServiceState {
    /// Every service of the cluster.
    pub(crate) catalogue: services::CatalogueView,
    pub(crate) registry: Arc<ServiceRegistry>,
    /// Whether this host may define services for the cluster.
    pub(crate) may_define: AtomicBool,
    /// The services that this host's certificate grants; `None` means all.
    pub(crate) grant: ArcSwapOption<String>,
}
