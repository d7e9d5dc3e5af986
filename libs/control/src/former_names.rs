//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod api {
    pub use crate::api::{
        CertifiedNode as NodeFacts, DryRunEffect as TrialEffect, DryRunRequest as TrialRequest,
        DryRunResult as PolicyTrial, GatewayProxyReport as GatewayNews, GatewayRouting as GatewayWay,
        IssuerMetrics as IssuerFigures, MAX_PROXY_REPORT_BYTES as MAX_NEWS_BYTES, MESH_NEEDED_FILE as MESH_WANTED_FILE,
        MeshUpdate as MeshNews, NodeMembershipRequest as CustodyRequest, NodeMembershipResponse as CustodyResponse,
        NodeMembershipStatus as NodeStanding, PROXY_NEEDED_FILE as PROXY_WANTED_FILE, ProgramMetrics as ProgramFigures,
    };
}
