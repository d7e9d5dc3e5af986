//! Edge addresses: what is defined, which host should announce each, and the election that settles it.
//!
//! Gossip only suggests an order of the candidates. The link decides: a host announces an address only after nobody has answered for
//! it there, and two announcers that hear each other agree on one. So the election holds while gossip is cut.

mod announcer;
mod plan;

pub use announcer::{AddressCandidacy, AnnouncerStatus, EdgeAnnouncer};
pub use plan::{EdgeCandidate, EdgePlacement, plan};
