//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod gossip_message {
    pub use crate::gossip::message::MAX_REQUESTED_KEYS as MAX_WANTED;
}

pub(crate) mod gossip_presence {
    pub use crate::gossip::presence::PresenceQuery as PresenceQuestion;
}

pub(crate) mod kubernetes_policy {
    pub use crate::kubernetes::policy::PolicyDirection as Gate;
}
