//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod coordinator {
    pub use crate::coordinator::ReportAck as Receipt;
}

pub(crate) mod definitions {
    pub use crate::definitions::ProposalReview as Review;
}

pub(crate) mod devices {
    pub use crate::devices::DeviceReviewContext as Surroundings;
}

pub(crate) mod mesh {
    pub use crate::mesh::{MeshRequirements as MeshFacts, MeshServicePort as Way, MeshServicePorts as Ways};
}

pub(crate) mod networks {
    pub use crate::networks::NetworkReviewContext as Surroundings;
}

pub(crate) mod root {
    pub use crate::{
        PolicyValidation as PolicyTrial, ProxyRequirements as ProxyFacts, TimedTask as Chore,
        with_initial_pod_policy as with_first_gates,
    };
}

pub(crate) mod sites {
    pub use crate::sites::{
        GossipInputs as SiteNews, LegacySiteStore as SiteBook, NameOwners as Holders, SiteContext as Surroundings,
        active_definitions as in_force, add_placeholders as add_stand_ins,
    };
}
