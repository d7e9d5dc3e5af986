//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod edge {
    pub use crate::edge::EdgeRole as Stance;
}

pub(crate) mod gossip {
    pub use crate::gossip::chunks as pieces;
}

pub(crate) mod gossip_body {
    pub use crate::gossip::body::FEATURE_INDIRECT_PATHS as FEATURE_BYPASS;
}

pub(crate) mod gossip_chunks {
    pub use crate::gossip::chunks::ChunkLimits as Room;
}

pub(crate) mod gossip_definition_message {
    pub use crate::gossip::definition::message::OfferAck as Receipt;
}

pub(crate) mod gossip_document {
    pub use crate::gossip::document::{ChunkHash as PieceHash, ChunkMessage as PieceMessage};
}

pub(crate) mod gossip_edge {
    pub use crate::gossip::edge::EdgeRoles as Stances;
}

pub(crate) mod gossip_message {
    pub use crate::gossip::message::MAX_REQUESTED_KEYS as MAX_WANTED;
}

pub(crate) mod gossip_pod_message {
    pub use crate::gossip::pod_message::{
        CHUNK_BYTES as PIECE_BYTES, MAX_CHUNKS as MAX_PIECES, PodRecordChunk as Piece,
    };
}

pub(crate) mod gossip_pods {
    pub use crate::gossip::pods::{decode_workload as decode_occupant, encode_workload as encode_occupant};
}

pub(crate) mod gossip_presence {
    pub use crate::gossip::presence::PresenceQuery as PresenceQuestion;
}

pub(crate) mod gossip_query {
    pub use crate::gossip::query::{MAX_CHUNK_BYTES as MAX_PIECE_BYTES, MAX_CHUNKS as MAX_PIECES};
}

pub(crate) mod icmp {
    pub use crate::icmp::tcp_ack_probe as tcp_prompt;
}

pub(crate) mod kubernetes_policy {
    pub use crate::kubernetes::policy::{PolicyDirection as Gate, Workload as Occupant};
}

pub(crate) mod membership_policy {
    pub use crate::membership::policy::POLICY_CHUNK_BYTES as POLICY_PIECE_BYTES;
}

pub(crate) mod policy_recorded {
    pub use crate::policy::recorded::RecordedOutcome as Fate;
}
