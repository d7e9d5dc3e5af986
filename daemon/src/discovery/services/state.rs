//! The service state that tasks share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwapOption;

use crate::discovery::services::{self, Registry};

/// The services of this host and of the cluster.
#[derive(Debug)]
pub struct ServiceState {
    /// Every service of the cluster.
    pub(crate) catalogue: services::View,
    /// What is registered on this host.
    pub(crate) registry: Arc<Registry>,
    /// Whether this host may say what services are, for the whole cluster.
    pub(crate) may_define: AtomicBool,
    /// Which services this host's certificate grants it; `None`: all.
    pub(crate) grant: ArcSwapOption<String>,
}
