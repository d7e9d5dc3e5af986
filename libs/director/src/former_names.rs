//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod mesh {
    pub use crate::mesh::{MeshRequirements as MeshFacts, MeshServicePort as Way, MeshServicePorts as Ways};
}

pub(crate) mod root {
    pub use crate::ProxyRequirements as ProxyFacts;
}
