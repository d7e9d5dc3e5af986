//! Membership requests from `overlay-kubernetes`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::{
    MemberContact, NodeMembership, NodeMembershipRequest, NodeMembershipResponse, NodeMembershipStatus, Response,
};
use overlay_control::{ApiError, Code};
use overlay_routing::gossip::MemberIntroduction;
use overlay_routing::membership::ca_id;
use overlay_wire::HostId;
use overlay_wire::membership::SignedCertificate;

use crate::changes::director_handle::{DirectorRequest, MembershipChange};
use crate::membership::{IssuerRequest, issuer_state};
use crate::process::errors::ended;
use crate::requests::membership::MembershipRequests;

impl MembershipRequests {
    pub(crate) async fn issuer_state(&self, request: NodeMembershipRequest) -> Result<Response, ApiError> {
        let config = self.settings.config.load_full();
        let response = match request {
            NodeMembershipRequest::Standing { issuer } => NodeMembershipResponse::Standing(self.node_status(issuer)),
            _ if !self.is_node() => return Err(issuer_state::non_node_refusal(&config.overlay.cluster)),
            NodeMembershipRequest::Found { pod_ranges, outside_pool } => {
                return issuer_state::create_cluster(&pod_ranges, &outside_pool, &config).await;
            }
            NodeMembershipRequest::PodRanges { state } => {
                NodeMembershipResponse::PodRanges(issuer_state::restore(&state)?.pod_ranges())
            }
            // The issuer's task waits for the poll, so it cannot answer it.
            NodeMembershipRequest::Poll { session, saved } => {
                let loan = self.member_state.issuer.load().as_ref().and_then(|issuer| issuer.loan.clone());
                loan.filter(|loan| loan.session == session).ok_or_else(issuer_state::not_lent)?.poll(saved).await
            }
            NodeMembershipRequest::Join { .. } => return Err(self.already_member()),
            NodeMembershipRequest::Leave { host, subnets } => {
                if host == self.host_info.id {
                    self.member_state.leave_to_rejoin(&config, &subnets)?;
                }
                NodeMembershipResponse::Done
            }
            NodeMembershipRequest::Introduce(contact) => self.introduce(contact).await?,
            NodeMembershipRequest::Lend(_)
            | NodeMembershipRequest::Ledger
            | NodeMembershipRequest::Admit { .. }
            | NodeMembershipRequest::Remove { .. }
            | NodeMembershipRequest::Gateways { .. } => {
                return self.ask_issuer(IssuerRequest::IssuerState(request)).await;
            }
        };
        Ok(issuer_state::answer(response))
    }

    /// Whether this host is a member as a Kubernetes node.
    pub(crate) fn is_node(&self) -> bool {
        self.member_state.own_certificate.load().as_deref().is_some_and(issuer_state::is_node)
    }

    fn node_status(&self, issuer: Option<HostId>) -> NodeMembershipStatus {
        let (config, host) = (self.settings.config.load(), self.host_info.id);
        let node = self.member_state.certificate().and_then(|own| issuer_state::node_info(&own, &config.overlay.pool));
        let Some(node) = node else { return NodeMembershipStatus::Foreign(config.overlay.cluster.clone()) };
        let view = self.gossip_view.view.load();
        let answers = |issuer| view.member(issuer).is_some_and(|member| member.state.is_reachable());
        NodeMembershipStatus::Node(Box::new(NodeMembership {
            host,
            node,
            authorities: self.member_state.trusted.load().iter().map(|key| ca_id(key).to_string()).collect(),
            is_revoked: self.member_state.revoked.load().contains(&host),
            reaches_issuer: issuer.is_some_and(|issuer| issuer == host || answers(issuer)),
            failure: None,
        }))
    }

    /// Gossip checks the certificate's signature.
    async fn introduce(
        &self,
        MemberContact { certificate, endpoints }: MemberContact,
    ) -> Result<NodeMembershipResponse, ApiError> {
        let certificate = STANDARD.decode(certificate).ok().and_then(|bytes| SignedCertificate::decode(&bytes).ok());
        let certificate = certificate.ok_or_else(|| {
            let next = "use the same image for the issuer and the nodes";
            ApiError::new(Code::Invalid, "the member was not introduced", "its certificate is malformed", next)
        })?;
        let change = MembershipChange::Introduce(Box::new(MemberIntroduction { certificate, endpoints }));
        self.director.changes.send(DirectorRequest::Membership(change)).await.map_err(|_| ended("director"))?;
        Ok(NodeMembershipResponse::Done)
    }
}
