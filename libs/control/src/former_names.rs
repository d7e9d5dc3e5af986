//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod api {
    pub use crate::api::{
        CertifiedNode as NodeFacts, GatewayRouting as GatewayWay, MESH_NEEDED_FILE as MESH_WANTED_FILE,
        NodeMembershipStatus as NodeStanding, PROXY_NEEDED_FILE as PROXY_WANTED_FILE,
    };
}
