//! The shared state of edge addresses.

use std::sync::atomic::AtomicU64;

use arc_swap::ArcSwap;
use overlay_control::api::EdgeReport;

#[derive(Debug, Default)]
pub(crate) struct EdgeState {
    /// The director's last report.
    pub(crate) report: ArcSwap<EdgeReport>,
    /// How often this host has begun to announce an address.
    pub(crate) takeovers: AtomicU64,
}
