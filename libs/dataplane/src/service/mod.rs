//! Virtual addresses. A packet to one is translated to a healthy backend's address, and replies are translated back.
//! This happens on the client's host, so that the backend sees the client's address and its own host's filter still
//! applies.
//!
//! Translation wraps the [`Engine`](crate::Engine), which sees only the client and the backend. [`Translator::forward`]
//! runs before a packet from the TUN is decided, and [`Translator::backward`] before a packet is written to the TUN.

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
use crate::tables::Tables;
pub use handover::Translation;
pub use log::{EndedFlow, FlowLog, Outcome};
pub use mesh_table::{MeshFrontend, MeshTable};
pub use overlay_wire::service::Algorithm;
pub use recent::{LastingMemory, RECENT_WORDS, RecentFlows};
pub use saved::SavedFlow;
pub use table::{
    Backend, BackendState, CONNECT_BOUNDS_US, Clients, Frontend, FrontendOptions, FrontendState, MAX_BACKENDS,
    NodeAddresses, Outlier, ServiceCounts, ServiceTable, Unlisted,
};
pub use tickets::Ticket;
pub use translator::{Back, Ending, ForwardOutcome, Translator};
pub use unchecked::{SweepResult, UncheckedSweep};

pub use crate::conntrack::Resets;

#[doc(hidden)]
pub use crate::former_names::service::*;

/// The tables that decide a packet to or from a virtual address.
#[derive(Clone, Copy, Debug)]
pub struct NatContext<'a> {
    /// Owners and this host's addresses.
    pub tables: &'a Tables,
    /// The services.
    pub services: &'a ServiceTable,
    /// The flows that are tracked, also those that have nothing to do with services.
    pub conntrack: &'a Conntrack,
}
