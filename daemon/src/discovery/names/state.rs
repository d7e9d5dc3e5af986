//! The DNS state that tasks share.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use overlay_services::DnsZone;

use crate::discovery::names::{DnsQueryEventQueue, DnsUpstreams, NameCounters, RelayedQueries};

/// The DNS server's zone, counters and upstream servers.
#[derive(Debug)]
pub(crate) struct NameState {
    pub(crate) zone: Arc<ArcSwap<DnsZone>>,
    pub(crate) counters: Arc<NameCounters>,
    pub(crate) upstreams: Arc<DnsUpstreams>,
    pub(crate) lookups: Arc<DnsQueryEventQueue>,
    pub(crate) relayed: Arc<RelayedQueries>,
    /// The addresses that the server answers at, once it listens.
    pub(crate) served_at: OnceLock<Vec<IpAddr>>,
}
