//! Take-overs: a new daemon, the *successor*, gets the host from the running one, its *predecessor*, without losing a packet.
//!
//! The successor asks and the predecessor answers. Up to the *switch*, the predecessor carries all packets, and a failure costs
//! nothing. From then on the successor is on *probation*, and if it fails, the predecessor starts again as after a crash.
//! `docs/internals/take-over.md` has the steps and the formats.

mod flows;
mod link;
mod listener;
mod message;
mod predecessor;
mod probation;
mod shared_settings;
mod successor;
#[cfg(test)]
mod tests;

pub(crate) use listener::{HandOverClient, HandOverListener};
pub(crate) use message::RunConstants;
pub(crate) use predecessor::{HandOverPlan, HandOverSource, ProbationOutcome, Successor, TakeBackState};
pub(crate) use probation::Probation;
pub(crate) use shared_settings::{SharedHostSettings, note_joined};
pub(crate) use successor::{InheritedRun, Predecessor, ReceivedOffer, check_members, report_failure};
