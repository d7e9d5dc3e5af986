//! Decides one packet or one super-packet: source checks, packet filter, connection tracking, fragments, MTU.
//!
//! The crate is pure: no sockets, clock or threads of its own. The daemon builds an immutable [`Tables`] snapshot, parses
//! each inner packet once with `overlay_wire::packet`, and asks its [`Engine`] for a [`Verdict`]: [`Engine::outbound`] for a
//! packet read from the TUN, [`Engine::inbound`] for one decapsulated from a peer. [`explain`] runs the same decisions
//! for a tuple without a packet and names what decides. Every drop has a [`DropReason`] with its own counter.
//!
//! Order of the checks: addresses that never belong on an overlay, source and destination owner, fragments, connection
//! tracking with the filter for new flows, MTU, limits on rates. Nothing before connection tracking leaves state behind.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod capture;
pub mod conntrack;
mod delay;
mod early;
pub mod egress;
mod end;
mod engine;
mod explain;
mod fair;
mod flow_state;
mod former_names;
mod fragment;
pub mod history;
mod introductions;
mod journal;
pub mod learned;
mod limiter;
mod note;
mod path;
pub mod pending;
pub mod policy;
pub mod probing;
mod rate;
mod reason;
mod reply;
pub mod service;
pub mod slots;
mod step;
mod tables;
pub mod trace;
mod verdict;

#[cfg(test)]
mod testing;

pub use conntrack::{Conntrack, Cursor, FLOW_BYTES, FlowSelector, FlowSnapshot, FlowState, Pass, Restored, SavedWhile};
pub use delay::QueueDelay;
pub use end::End;
pub use engine::{Engine, Limits, PacketQuery, trace_packet};
pub use explain::{direct, explain};
pub use fair::{EvenShares, FairQueue, QueueKey};
pub use note::{FlowNote, Notes, SizeNote, Stage};
pub use policy::{
    Addresses, CompiledPolicy, DecidedBy, Decision, DefaultReason, FlowEnd, HostDirection, HostPolicy, HostRule,
    LabelUse, Opening, Published, RuleEvent, Served, Tuple, Warning,
};
pub use rate::{Limit, MAX_RATE, MIN_BURST, MIN_RATE, Rate, RateTable};
pub use reason::{Counters, DropReason, Traffic};
pub use step::{Outcome, Step};
pub use tables::{LocalAddresses, PeerInfo, Route, Spoke, SpokeKind, Tables};
pub use verdict::{Origin, Released, Reply, Verdict};

#[doc(hidden)]
pub use crate::former_names::root::*;
