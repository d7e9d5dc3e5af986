//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod root {
    pub use crate::{
        DumpRetries as Dump, NetlinkClient as Client, NetlinkMessage as Message, NetlinkRequest as Request,
    };
}
