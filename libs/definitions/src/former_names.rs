//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod file {
    pub use crate::file::ClusterFileError as Mistake;
}

pub(crate) mod older_requests {
    pub use crate::older::requests::active_definitions as in_force;
}

pub(crate) mod older_sites {
    pub use crate::older::sites::add_placeholders as add_stand_ins;
}
