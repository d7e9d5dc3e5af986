//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod gossip {
    pub use crate::gossip::{CertificateStatus as Standing, IndirectPath as Bypass};
}

pub(crate) mod peering {
    pub use crate::peering::KeyOwners as KeyHolders;
}

pub(crate) mod root {
    pub use crate::address_labels as identities;
}
