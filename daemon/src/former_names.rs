//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod changes {
    pub use crate::changes::member_probes as asking;
}

pub(crate) mod changes_director_handle {
    pub use crate::changes::director_handle::{DirectorRequest as Change, GossipInputs as SiteNews};
}

pub(crate) mod changes_member_probes {
    pub use crate::changes::member_probes::{AnswerListeners as Listeners, MemberProbe as Question};
}

pub(crate) mod changes_saved_driver {
    pub use crate::changes::saved_driver::SaveReason as Occasion;
}

pub(crate) mod discovery_services {
    pub use crate::discovery::services::{
        CatalogueView as View, OwningEndpoint as Attachment, RegistrationSource as Origin, RegistryActor as Actor,
        ServiceRegistry as Registry,
    };
}

pub(crate) mod health_doctor {
    pub use crate::health::doctor::{
        AppliedFixes as Remedies, CarrierProtocol as Carrier, CheckContext as Facts, CheckOutcome as Outcome,
        DaemonInputs as Inputs, DoctorCheck as Check, EchoResult as Data, FixAction as Action, NoPathCause as Cause,
        PathSizes as Sizes, ReachResult as Reach, UdpProbeResult as Udp, UnderlayTransport as Transport,
        context as facts, describe_route as route_words, peer_findings as asked,
    };
}

pub(crate) mod health_doctor_context {
    pub use crate::health::doctor::context::{
        CheckContext as Facts, DaemonInputs as Inputs, MachineRecord as Machine, ReachResult as Reach,
        UnderlayTransport as Transport, describe_route as route_words,
    };
}

pub(crate) mod health_doctor_networkd {
    pub use crate::health::doctor::networkd::NetworkdState as Networkd;
}

pub(crate) mod health_doctor_peer_findings {
    pub use crate::health::doctor::peer_findings::{
        CarrierProtocol as Carrier, EchoResult as Data, NoPathCause as Cause, PathSizes as Sizes, UdpProbeResult as Udp,
    };
}

pub(crate) mod health_doctor_remedy {
    pub use crate::health::doctor::remedy::{AppliedFixes as Remedies, FixAction as Action};
}

pub(crate) mod health_metrics {
    pub use crate::health::metrics::{
        HttpMetrics as HttpFigures, MetricDefinition as Definition, MetricKind as Kind, MetricsSnapshot as Page,
    };
}

pub(crate) mod health_metrics_definitions {
    pub use crate::health::metrics::definitions::{MetricDefinition as Definition, MetricKind as Kind};
}

pub(crate) mod start {
    pub use crate::start::{AfterHandOver as Afterwards, LaunchMode as Arrival};
}

pub(crate) mod state {
    pub use crate::state::host_info as host_facts;
}

pub(crate) mod state_host_info {
    pub use crate::state::host_info::StaticHostInfo as HostFacts;
}

pub(crate) mod state_limits {
    pub use crate::state::limits::LimitStore as Limits;
}

pub(crate) mod state_settings {
    pub use crate::state::settings::{DaemonSettings as Settings, ReloadCounters as Reloads};
}

pub(crate) mod storage {
    pub use crate::storage::{LoadedState as Loaded, StateFileError as StateError, TwoSlotFile as Slots};
}

pub(crate) mod storage_flows {
    pub use crate::storage::flows::{LoadedFlows as Loaded, SaveMetrics as SaveFigures};
}

impl crate::discovery::services::ServiceRegistry {
    #[doc(hidden)]
    pub fn keep_attached(
        &self,
        attachments: &std::collections::BTreeMap<String, overlay_plumbing::attachment::LocalAttachment>,
    ) -> bool {
        self.retain_attached(attachments)
    }
}
