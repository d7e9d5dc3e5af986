//! The DNS state that tasks share.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use overlay_services::Zone;

use crate::discovery::names::{NameCounters, Upstreams};

/// What the server of names works with.
#[derive(Debug)]
pub struct NameState {
    /// What is known by name.
    pub(crate) zone: Arc<ArcSwap<Zone>>,
    /// What the server of names did.
    pub(crate) counters: Arc<NameCounters>,
    /// Who is asked about all other names.
    pub(crate) upstreams: Arc<Upstreams>,
    /// Where it is asked, once it listens.
    pub(crate) served_at: OnceLock<Vec<IpAddr>>,
}
