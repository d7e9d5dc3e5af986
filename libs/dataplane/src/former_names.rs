//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod capture {
    pub use crate::capture::CaptureFilter as Filter;
}

pub(crate) mod conntrack {
    pub use crate::conntrack::{
        ConnectionResets as Resets, ConntrackSelector as FlowSelector, OffloadSettings as Handover,
        RestoreCounts as Restored, SaveCursor as Cursor, SavePass as Pass, SlotRenewal as Renewal,
    };
}

pub(crate) mod egress {
    pub use crate::egress::{EgressGateway as Gateway, EgressRoute as WayOut};
}

pub(crate) mod history {
    pub use crate::history::{
        ActiveRecording as Recording, BaselineFilters as Baseline, ChangeEffect as Effect,
        DescribeOutcome as Described, DryRunFinding as Finding, FlowDescription as Description,
        FlowObserver as Observer, HistoryEnd as Side, HistorySnapshot as Recollection, NodeDryRun as Trial,
        PodProfile as Profile, PolicySuggestion as Suggestion, RememberedFlow as Remembered, ReplayedFlows as Replayed,
        SuggestionScope as Scope, describe_traffic as traffic_words,
    };
}

pub(crate) mod learned {
    pub use crate::learned::{DeliveredPacket as Delivery, LearnedStats as LearnedFigures, NameRenewal as Renewal};
}

pub(crate) mod policy {
    pub use crate::policy::{
        AddressSet as Addresses, CallDestination as Destination, DecidingPolicy as Decider, DefaultReason as Grounds,
        DeviceAccessTable as DeviceTable, FLOW_EVENT_DELAY as SIGHTING_DELAY, FilterDecision as Decision,
        FlowDecision as Ruled, FlowEventBatch as SightingBatch, FlowTuple as Tuple, GuardedPorts as Guarded,
        HostDirection as HostWay, KubernetesNode as Node, LearnedAnswers as Answers, LookupVerdict as Lookup,
        OpenPort as Opening, PacketEvent as Sighting, PolicyWarning as Warning, PublishedPortTable as Published,
        RequestInspection as Inspection, ServedPorts as Served, pod_policy as gates,
    };
}

pub(crate) mod policy_pod_policy {
    pub use crate::policy::pod_policy::{
        CompiledPodPolicy as Gates, DenialSource as Source, KernelPath as Crossing, NetworkPolicySet as Policies,
        OtherEnd as Counterpart, PermitTraffic as Traffic, PodAddresses as Population, PodFlow as Flow,
        PodPermit as Permit, PodPolicyBuilder as GateBuilder, PodVerdict as Ruling, PodVerdicts as Passage,
    };
}

pub(crate) mod probing {
    pub use crate::probing::{
        EchoProbe as Probe, EchoRound as Round, PathFindings as Findings, ProbePace as Pace, RunDelivery as Runs,
    };
}

pub(crate) mod root {
    pub use crate::{
        AddressSet as Addresses, ConntrackSelector as FlowSelector, DefaultReason as Grounds, DirectionRate as Rate,
        EndClass as End, EngineCounters as Counters, EngineLimits as Limits, FilterDecision as Decision,
        FlowTuple as Tuple, HostDirection as HostWay, OpenPort as Opening, OwnerLocation as Route,
        PacketOrigin as Origin, PacketQuery as Question, PacketStage as Stage, PacketTables as Tables,
        PathStep as Step, PolicyWarning as Warning, PublishedPortTable as Published, ReleasedFragment as Released,
        ReplyBuffer as Reply, RestoreCounts as Restored, SaveCursor as Cursor, SavePass as Pass, ServedPorts as Served,
        SharedLimit as Limit, StepOutcome as Outcome, TraceNotes as Notes, TrafficCount as Traffic,
        trace_packet as rehearse,
    };
}

pub(crate) mod service {
    pub use crate::service::{
        BackwardOutcome as Back, BalancingAlgorithm as Algorithm, ConnectionResets as Resets, FlowEnding as Outcome,
        FlowResets as Ending, FlowTranslation as Translation, ForwardOutcome as Way, FrontendClients as Clients,
        MeshFrontend as Entrance, MeshTicket as Ticket, NatContext as Scene, NatTranslator as Translator,
        OutlierSettings as Outlier, PersistentMemory as LastingMemory, UnlistedAction as Unlisted,
    };
}

pub(crate) mod slots {
    pub use crate::slots::{FlowSlot as Slot, SharedSlots as Slots};
}

pub(crate) mod trace {
    pub use crate::trace::describe_policy as policy_words;
}

impl crate::egress::EgressTable {
    #[doc(hidden)]
    #[must_use]
    pub fn way_out(
        &self,
        container: std::net::IpAddr,
        destination: std::net::IpAddr,
    ) -> Option<&crate::egress::EgressRoute> {
        self.egress_route(container, destination)
    }
}

impl crate::Engine {
    #[doc(hidden)]
    pub fn count_no_room(&mut self, segments: u32) {
        self.count_queue_full(segments);
    }

    #[doc(hidden)]
    pub fn take_sightings(&mut self, now: std::time::Instant) -> Option<crate::policy::FlowEventBatch> {
        self.take_flow_events(now)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn sightings_due_at(&self) -> Option<std::time::Instant> {
        self.flow_events_due_at()
    }
}

impl crate::history::FlowObserver {
    #[doc(hidden)]
    pub fn handle_sightings(
        &mut self,
        batch: &crate::policy::FlowEventBatch,
        pod_policy: &crate::policy::pod_policy::CompiledPodPolicy,
        now: std::time::Instant,
    ) {
        self.handle_flow_events(batch, pod_policy, now);
    }

    #[doc(hidden)]
    pub fn poll_wanted(&mut self, now: std::time::Instant) -> Vec<std::net::IpAddr> {
        self.poll_pod_queries(now)
    }
}

impl crate::history::ActiveRecording {
    #[doc(hidden)]
    pub fn handle_sightings(
        &mut self,
        batch: &crate::policy::FlowEventBatch,
        describe: impl Fn(&crate::FlowTuple) -> crate::history::DescribeOutcome,
        now: std::time::Instant,
    ) {
        self.handle_flow_events(batch, describe, now)
    }
}

impl crate::learned::LearnedTable {
    #[doc(hidden)]
    #[must_use]
    pub fn figures(&self) -> crate::learned::LearnedStats {
        self.stats()
    }
}

impl crate::HostPolicy {
    #[doc(hidden)]
    #[must_use]
    pub fn with_gates(
        self,
        pod_policy: &crate::policy::pod_policy::CompiledPodPolicy,
        own_addresses: &[std::net::IpAddr],
    ) -> Self {
        self.with_pod_policy(pod_policy, own_addresses)
    }
}

impl crate::FlowEnd {
    #[doc(hidden)]
    #[must_use]
    pub fn of(self, tuple: &crate::FlowTuple) -> std::net::IpAddr {
        self.address_in(tuple)
    }
}

impl crate::CompiledPolicy {
    #[doc(hidden)]
    #[must_use]
    pub fn with_gates(self, pod_policy: Option<std::sync::Arc<crate::policy::pod_policy::CompiledPodPolicy>>) -> Self {
        self.with_pod_policy(pod_policy)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn gates(&self) -> Option<&std::sync::Arc<crate::policy::pod_policy::CompiledPodPolicy>> {
        self.pod_policy()
    }
}

impl crate::policy::pod_policy::NetworkPolicySet {
    #[doc(hidden)]
    #[must_use]
    pub fn rule_words(
        &self,
        direction: overlay_wire::kubernetes::policy::PolicyDirection,
        rule: crate::policy::pod_policy::RuleRef,
    ) -> String {
        self.describe_rule(direction, rule)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn denial_words(
        &self,
        direction: overlay_wire::kubernetes::policy::PolicyDirection,
        source: crate::policy::pod_policy::DenialSource,
    ) -> String {
        self.describe_denial(direction, source)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn ruling_words(
        &self,
        direction: overlay_wire::kubernetes::policy::PolicyDirection,
        verdict: crate::policy::pod_policy::PodVerdict,
    ) -> String {
        self.describe_verdict(direction, verdict)
    }
}

impl crate::policy::pod_policy::CompiledPodPolicy {
    #[doc(hidden)]
    #[must_use]
    pub fn passage_words(
        &self,
        tuple: &crate::FlowTuple,
        verdicts: &crate::policy::pod_policy::PodVerdicts,
    ) -> Vec<String> {
        self.describe_verdicts(tuple, verdicts)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn awaits_occupant(&self, address: std::net::IpAddr) -> bool {
        self.awaits_pod(address)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn limits_requests(&self) -> bool {
        self.has_request_rules()
    }
}

impl crate::policy::pod_policy::PodVerdicts {
    #[doc(hidden)]
    pub fn rulings(
        &self,
    ) -> impl Iterator<Item = (overlay_wire::kubernetes::policy::PolicyDirection, crate::policy::pod_policy::PodVerdict)>
    {
        self.by_direction()
    }
}

impl crate::service::NatContext<'_> {
    #[doc(hidden)]
    #[must_use]
    pub fn stand_in(
        &self,
        frontend: &crate::service::Frontend,
        client: std::net::SocketAddr,
        backend: std::net::SocketAddr,
    ) -> Option<std::net::IpAddr> {
        self.masquerade_address(frontend, client, backend)
    }
}
