//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod api {
    pub use crate::api::{CertifiedNode as NodeFacts, GatewayRouting as GatewayWay};
}
