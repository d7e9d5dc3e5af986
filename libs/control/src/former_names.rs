//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod api {
    pub use crate::api::{
        AddressInventory as AddressBook, AuthorityExport as Export, BalancerCandidate as Candidate,
        BalancerChoice as Choice, BaseVersion as Base, CaptureBatch as Captured, CertificateValidity as Validity,
        CertifiedNode as NodeFacts, DefinitionAuthor as SaidBy, DryRunEffect as TrialEffect, DryRunFlow as TriedFlow,
        DryRunRequest as TrialRequest, DryRunResult as PolicyTrial, FlowInfo as Flow, FlowTableUsage as FlowUse,
        GatewayProxyReport as GatewayNews, GatewayRouting as GatewayWay, IssuerMetrics as IssuerFigures,
        IssuerStateLoan as Lending, LedgerInfo as Ledger, LocalEdgeRole as EdgePart,
        MAX_PROXY_REPORT_BYTES as MAX_NEWS_BYTES, MESH_NEEDED_FILE as MESH_WANTED_FILE, MemberContact as Contact,
        MeshRunState as MeshRun, MeshStats as MeshFigure, MeshUpdate as MeshNews, NewMembership as Joined,
        NodeMembershipRequest as CustodyRequest, NodeMembershipResponse as CustodyResponse,
        NodeMembershipStatus as NodeStanding, OmittedPart as Omission, OverallHealth as Health,
        PROXY_NEEDED_FILE as PROXY_WANTED_FILE, PolicyTestResult as TestVerdict, PolicyTestVerdict as Verdict,
        ProgramMetrics as ProgramFigures, PromotionKind as Promotion, ProxyRunState as ProxyRun,
        PruneRequest as Pruning, PublishedRevision as PolicyWritten, RefusedRoute as Refusal,
        RefusingMember as RefusedBy, RequestRow as Row, RouteDetail as RouteWhy, SiteStats as SiteFigure,
        TapBatch as Tapped, TrafficHandler as Handler, WatchBatch as Watched,
    };
}

pub(crate) mod client {
    pub use crate::client::ControlClient as Client;
}

pub(crate) mod frame {
    pub use crate::frame::{BodyAndRest as Split, ControlReply as Reply};
}

pub(crate) mod problem_codes {
    pub use crate::problem_codes::ProblemScope as Scope;
}

pub(crate) mod root {
    pub use crate::ControlClient as Client;
}

impl crate::api::RequestLog {
    #[doc(hidden)]
    pub fn add_figures(&mut self, stats: &[crate::api::SiteStats]) {
        self.add_stats(stats);
    }
}

impl crate::api::PeerStatus {
    #[doc(hidden)]
    #[must_use]
    pub fn way(&self) -> Option<String> {
        self.describe_path()
    }
}
