//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod changes {
    pub use crate::changes::member_probes as asking;
}

pub(crate) mod changes_director_handle {
    pub use crate::changes::director_handle::GossipInputs as SiteNews;
}

pub(crate) mod changes_member_probes {
    pub use crate::changes::member_probes::MemberProbe as Question;
}

pub(crate) mod health_doctor {
    pub use crate::health::doctor::{
        CheckContext as Facts, context as facts, describe_route as route_words, peer_findings as asked,
    };
}

pub(crate) mod health_doctor_context {
    pub use crate::health::doctor::context::{CheckContext as Facts, describe_route as route_words};
}

pub(crate) mod health_metrics {
    pub use crate::health::metrics::HttpMetrics as HttpFigures;
}

pub(crate) mod state {
    pub use crate::state::host_info as host_facts;
}

pub(crate) mod state_host_info {
    pub use crate::state::host_info::StaticHostInfo as HostFacts;
}

pub(crate) mod storage_flows {
    pub use crate::storage::flows::SaveMetrics as SaveFigures;
}
