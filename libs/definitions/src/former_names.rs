//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod definition {
    pub use crate::definition::HostDefinition as Host;
}

pub(crate) mod file {
    pub use crate::file::{ClusterFileError as Mistake, ExportedFile as Export, SecretSources as Secrets};
}

pub(crate) mod hosts {
    pub use crate::hosts::HostDefinitions as Hosts;
}

pub(crate) mod http {
    pub use crate::http::ParsedSite as SiteDefinition;
}

pub(crate) mod older {
    pub use crate::older::ExchangeContext as Exchange;
}

pub(crate) mod older_requests {
    pub use crate::older::requests::active_definitions as in_force;
}

pub(crate) mod older_sites {
    pub use crate::older::sites::{
        LegacySiteStore as SiteBook, SiteImporter as Importer, add_placeholders as add_stand_ins,
    };
}

pub(crate) mod proposal {
    pub use crate::proposal::ProposalReview as Review;
}

pub(crate) mod root {
    pub use crate::{DefinitionId as Key, DefinitionKind as Kind};
}

pub(crate) mod trial {
    pub use crate::trial::TrialVerdict as Verdict;
}
