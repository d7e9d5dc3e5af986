//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod coordinator {
    pub use crate::coordinator::{
        CoordinatorAction as Action, CoordinatorInput as Input, CoordinatorJob as Job, ProxyDemand as Demand,
        ReportAck as Receipt, SitePublication as Publication,
    };
}

pub(crate) mod definitions {
    pub use crate::definitions::{ProposalReview as Review, TrialVerdict as Verdict};
}

pub(crate) mod devices {
    pub use crate::devices::{DeviceReviewContext as Surroundings, KnownDevices as Devices};
}

pub(crate) mod elections {
    pub use crate::elections::{
        ElectionOrder as Order, ElectionOrders as Orders, ElectionOutcome as Outcome, ElectionOutcomes as Outcomes,
    };
}

pub(crate) mod exposure {
    pub use crate::exposure::{ExposureReports as Reports, HostExposure as HostReport, ReviewedChange as Candidate};
}

pub(crate) mod mesh {
    pub use crate::mesh::{
        MeshRequirements as MeshFacts, MeshServicePort as Way, MeshServicePorts as Ways, MeshedPorts as Switched,
        PairMetrics as Pairs,
    };
}

pub(crate) mod networks {
    pub use crate::networks::{NetworkCorrection as Correction, NetworkReviewContext as Surroundings};
}

pub(crate) mod revocation {
    pub use crate::revocation::RevocationReason as Reason;
}

pub(crate) mod root {
    pub use crate::{
        ClockReading as Now, ClusterView as View, DirectorHost as Host, DirectorInput as Input,
        DirectorOutputs as Outputs, DirectorStep as Step, GatewayNodes as Gateways, LogEvent as Event,
        PodStats as Census, PolicyValidation as PolicyTrial, ProxyRequirements as ProxyFacts, RevisionId as Revision,
        StartState as Start, TimedTask as Chore, with_initial_pod_policy as with_first_gates,
    };
}

pub(crate) mod rules {
    pub use crate::rules::{
        LastRunContext as Circumstances, LastRunState as Remembered, OverlayState as Known, PolicyNames as Names,
    };
}

pub(crate) mod sites {
    pub use crate::sites::{
        GossipInputs as SiteNews, LegacySiteStore as SiteBook, NameOwners as Holders, ResolvedAddresses as Resolved,
        SiteCheckpoint as Checkpoint, SiteContext as Surroundings, SitePlanner as Planner, SitesPlan as Plan,
        TrialVerdict as Verdict, active_definitions as in_force, add_placeholders as add_stand_ins,
    };
}

impl crate::coordinator::Coordinator {
    #[doc(hidden)]
    pub fn handle_turn(&mut self, host: &crate::coordinator::HostState, now: crate::ClockReading) {
        self.run_due_work(host, now);
    }
}

impl crate::Director {
    #[doc(hidden)]
    pub fn end_turn(&mut self, began: std::time::Instant, took: std::time::Duration) {
        self.end_iteration(began, took);
    }

    #[doc(hidden)]
    pub fn poll_chore(&mut self, now: std::time::Instant) -> Option<crate::TimedTask> {
        self.poll_timed_task(now)
    }
}

impl crate::mesh::PairMetrics {
    #[doc(hidden)]
    pub fn figures(&self) -> impl Iterator<Item = overlay_control::api::SiteStats> {
        self.stats()
    }
}

impl crate::sites::SiteInputs {
    #[doc(hidden)]
    #[must_use]
    pub fn surroundings<'a>(
        &'a self,
        gossip_inputs: &'a crate::sites::GossipInputs,
        now_ms: u64,
    ) -> crate::sites::SiteContext<'a> {
        self.site_context(gossip_inputs, now_ms)
    }
}
