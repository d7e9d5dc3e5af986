//! Gossip formats: grants, signed records, messages and the envelope that carries them.
//!
//! Everything is fixed-order big-endian binary with one encoding per value: decoding accepts exactly what encoding emits.

pub mod body;
pub mod chunks;
pub mod definition;
pub mod document;
pub mod edge;
pub mod endpoint_names;
pub mod envelope;
pub mod identities;
pub mod key_proof;
pub mod label_message;
pub mod message;
pub mod names;
pub mod networks;
pub mod pod_message;
pub mod pods;
pub mod presence;
pub mod query;
pub mod reach;
pub mod record;
pub mod services;
pub mod sites;
pub mod trace;
pub mod underlay;
pub mod zone;

#[cfg(test)]
mod tests;

pub use crate::policy::weak_labels::WeakLabels;
pub use crate::{codec, grant};
pub use body::{BodyError, HostBody, RouteAnnouncement, RoutesBody};
pub use codec::DecodeError;
pub use grant::{Grant, GrantError, GrantKind};
pub use identities::{IdentitiesBody, LabelSet};
pub use label_message::LabelMessage;
pub use message::{GossipMessage, PlainStatus, RouteVerdict};
pub use names::NamesBody;
pub use networks::{NetworkEntry, NetworkMode, NetworkOptions, NetworksBody};
pub use pod_message::PodMessage;
pub use query::{QueryMessage, QueryPart};
pub use record::{Record, RecordKey, RecordKind};
pub use services::ServicesBody;
pub use trace::{TraceAnswer, TraceOutcome, TraceStep, TracedPacket};
pub use zone::HostZone;
