//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod edge {
    pub use crate::edge::AnnouncerStatus as Standing;
}

pub(crate) mod prometheus {
    pub use crate::prometheus::TargetFilter as Wanted;
}

pub(crate) mod root {
    pub use crate::{QueryClient as Asker, legacy_store as book, query_key as essence};
}
