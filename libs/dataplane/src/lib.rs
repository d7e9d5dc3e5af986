//! Decides one packet or one super-packet: source checks, packet filter, connection tracking, fragments, MTU.
//!
//! The crate is pure: no sockets, clock or threads of its own. The daemon builds an immutable [`PacketTables`] snapshot, parses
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
mod fragment;
pub mod history;
mod introductions;
mod journal;
pub mod learned;
mod limiter;
mod note;
mod party;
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
mod underlay;
mod verdict;

#[cfg(test)]
mod testing;

pub use conntrack::{
    Conntrack, ConntrackSelector, FLOW_BYTES, FlowSnapshot, FlowState, RestoreCounts, SaveCursor, SavePass, SavedWhile,
};
pub use delay::QueueDelay;
pub use end::EndClass;
pub use engine::{Engine, EngineLimits, PacketQuery, trace_packet};
pub use explain::{direct, explain};
pub use fair::{EvenShares, FairQueue, QueueKey};
pub use note::{FlowNote, PacketStage, SizeNote, TraceNotes};
pub use party::{Party, PartyKind};
pub use policy::{
    AddressSet, CompiledPolicy, DecidedBy, DefaultReason, FilterDecision, FlowEnd, FlowTuple, HostDirection,
    HostPolicy, HostRule, LabelUse, OpenPort, PolicyWarning, PublishedPortTable, RuleEvent, ServedPorts,
};
pub use rate::{DirectionRate, MAX_RATE, MIN_RATE, RateTable, SharedLimit};
pub use reason::{DropReason, EngineCounters, TrafficCount};
pub use step::{PathStep, StepOutcome};
pub use tables::{LocalAddresses, OwnerLocation, PacketTables, PeerInfo, Spoke, SpokeKind};
pub use underlay::{UnderlayHost, UnderlayTable};
pub use verdict::{PacketOrigin, ReleasedFragment, ReplyBuffer, Verdict};
