//! Decisions about each peer: the encapsulation to use, and the owner of a contested WireGuard key.
//!
//! Both decisions are functions of plain values. The daemon makes them whenever it rebuilds the snapshot, and the simulator makes
//! them on every simulated host.

mod encapsulation;
mod gateways;
mod keys;

pub use encapsulation::{EncapsulationChoice, PlainNegotiation, PlainPath, PlainRules, UnderlayInfo};
pub use gateways::ServiceGateway;
pub use keys::{KeyOwners, WireguardKey};
