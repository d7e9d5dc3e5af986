//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod egress {
    pub use crate::egress::EgressRoute as WayOut;
}

pub(crate) mod history {
    pub use crate::history::{NodeDryRun as Trial, describe_traffic as traffic_words};
}

pub(crate) mod learned {
    pub use crate::learned::LearnedStats as LearnedFigures;
}

pub(crate) mod policy {
    pub use crate::policy::{
        DefaultReason as Grounds, FLOW_EVENT_DELAY as SIGHTING_DELAY, FlowEventBatch as SightingBatch,
        HostDirection as HostWay, PacketEvent as Sighting, pod_policy as gates,
    };
}

pub(crate) mod policy_pod_policy {
    pub use crate::policy::pod_policy::{
        CompiledPodPolicy as Gates, PodPolicyBuilder as GateBuilder, PodVerdict as Ruling,
    };
}

pub(crate) mod root {
    pub use crate::{
        DefaultReason as Grounds, HostDirection as HostWay, PacketQuery as Question, trace_packet as rehearse,
    };
}

pub(crate) mod service {
    pub use crate::service::{ForwardOutcome as Way, MeshFrontend as Entrance, NatContext as Scene};
}

pub(crate) mod trace {
    pub use crate::trace::describe_policy as policy_words;
}
