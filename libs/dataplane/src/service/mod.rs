//! Virtual addresses. A packet to one is translated to a healthy backend's address, and replies are translated back.
//! This happens on the client's host, so that the backend sees the client's address and its own host's filter still
//! applies.
//!
//! Translation wraps the [`Engine`](crate::Engine), which sees only the client and the backend. [`NatTranslator::forward`]
//! runs before a packet from the TUN is decided, and [`NatTranslator::backward`] before a packet is written to the TUN.

mod balance;
mod closed_ports;
mod connect_results;
mod echoes;
mod flows;
mod fragmented;
mod handover;
mod log;
mod maglev;
mod mesh_table;
mod opening;
mod outlier;
mod progress;
mod recent;
mod saved;
mod table;
mod tickets;
mod translator;
mod unchecked;
mod weights;

#[cfg(test)]
mod tests;

use crate::conntrack::Conntrack;
use crate::tables::PacketTables;
pub use handover::FlowTranslation;
pub use log::{EndedFlow, FlowEnding, FlowLog};
pub use mesh_table::{MeshFrontend, MeshTable};
pub use overlay_wire::service::BalancingAlgorithm;
pub use recent::{PersistentMemory, RECENT_WORDS, RecentFlows};
pub use saved::SavedFlow;
pub use table::{
    Backend, BackendState, CONNECT_BOUNDS_US, Frontend, FrontendClients, FrontendOptions, FrontendState, MAX_BACKENDS,
    NodeAddresses, OutlierSettings, ServiceCounts, ServiceTable, UnlistedAction,
};
pub use tickets::MeshTicket;
pub use translator::{BackwardOutcome, FlowResets, ForwardOutcome, NatTranslator};
pub use unchecked::{SweepResult, UncheckedSweep};

pub use crate::conntrack::ConnectionResets;

/// The tables that decide a packet to or from a virtual address.
#[derive(Clone, Copy, Debug)]
pub struct NatContext<'a> {
    /// Owners and this host's addresses.
    pub tables: &'a PacketTables,
    /// The services.
    pub services: &'a ServiceTable,
    /// The flows that are tracked, also those that have nothing to do with services.
    pub conntrack: &'a Conntrack,
}
