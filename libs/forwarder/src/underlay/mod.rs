//! The underlay: one UDP port for WireGuard and gossip, and raw sockets for protocols 4, 41 and 47.
//!
//! Every socket carries a mark that our routing rules keep out of the overlay, so the overlay can never swallow its
//! own datagrams.

mod address;
pub mod encapsulator;
pub mod receive;
pub mod refusal;
pub mod route;
pub mod segment_sizes;
pub mod send;
pub mod socket;

pub use encapsulator::{Encapsulator, EncapsulatorBatch};
pub(crate) use receive::{ReceiveBatch, SocketMessage, UdpMessage};
pub(crate) use segment_sizes::SegmentSizes;
pub use send::{FlushOutcome, OuterDestination, SendBatch};
pub use socket::{ListenPort, OuterFragments, RawProtocol, SocketError, UnderlayFamily, open_raw, open_udp};
