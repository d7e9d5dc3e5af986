//! Edge addresses, as far as the daemon is concerned: public addresses of services, and egress addresses.
//!
//! The director calls these parts in `director/edge.rs`. The election itself is in `overlay_services::edge`.

mod egress;
mod links;
mod neighbours;
mod public;
mod report;
mod state;
mod wanted;

pub(crate) use egress::{Choice, Rule, Sources, kernel_rules, rules, table};
pub(crate) use neighbours::{Neighbours, Order, Orders, Outcome, Outcomes};
pub(crate) use public::PublicPorts;
pub(crate) use report::{Reporting, ignoring_members};
pub(crate) use state::EdgeState;
pub(crate) use wanted::{Surroundings, WantedAddresses, common_hosts};
