//! The issuer of a Kubernetes cluster: it borrows its state from the issuer's pod, and admits and removes nodes.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use overlay_control::api::{
    CertifiedNode, IssuerStateLoan, LedgerInfo, LedgerNode, MemberContact, NodeMembershipRequest,
    NodeMembershipResponse, SecretText,
};
use overlay_control::{ApiError, Code};
use overlay_routing::membership::{GatewayAssignment, Issuer, SlidingWindowLimit, ca_id};
use overlay_wire::HostId;
use overlay_wire::kubernetes::{GATEWAY_LABEL, NODE_LABEL};
use overlay_wire::membership::certificate::MAX_LABEL_BYTES;
use overlay_wire::membership::{MemberRights, SignedCertificate};
use rand_core::{Rng, UnwrapErr};

use super::IssuerTask;
use crate::changes::director_handle::MembershipChange;
use crate::membership::issuer_state::{self, node_refused, not_lent};
use crate::membership::loan::IssuerLoan;
use crate::membership::refusals::refused;
use crate::process::clock::unix_now;

/// New identities allowed per Node, and the period in seconds. Each costs a permanent revocation.
const REPLACEMENT_QUOTA: (usize, u64) = (5, 24 * 3600);
/// Tokens allowed per Node, and the period in seconds. Each costs a write to the Secret.
const INVITATION_QUOTA: (usize, u64) = (12, 60);

/// The loan, and the limits on each Node, which outlast it.
#[derive(Debug)]
pub(crate) struct LentIssuerState {
    pub(super) loan: Option<Arc<IssuerLoan>>,
    replacements: SlidingWindowLimit,
    invitations: SlidingWindowLimit,
}

impl Default for LentIssuerState {
    fn default() -> Self {
        Self {
            loan: None,
            replacements: SlidingWindowLimit::new(REPLACEMENT_QUOTA.0, REPLACEMENT_QUOTA.1),
            invitations: SlidingWindowLimit::new(INVITATION_QUOTA.0, INVITATION_QUOTA.1),
        }
    }
}

impl IssuerTask {
    /// Answers the issuer's pod.
    pub(super) async fn lent_state(
        &mut self,
        request: NodeMembershipRequest,
    ) -> Result<NodeMembershipResponse, ApiError> {
        match request {
            NodeMembershipRequest::Lend(lending) => self.borrow_state(&lending).await,
            NodeMembershipRequest::Ledger => self.ledger().map(NodeMembershipResponse::Ledger),
            NodeMembershipRequest::Admit { node, host } => self.admit_node(&node, host).await,
            NodeMembershipRequest::Remove { hosts } => self.remove_nodes(&hosts).await,
            NodeMembershipRequest::Gateways { hosts, ranges, domain, dns } => {
                // Without the label, outside members still reach Services by address.
                let dns = dns.map(|address| address.to_string()).filter(|text| text.len() <= MAX_LABEL_BYTES);
                self.set_gateways(&GatewayAssignment { hosts, ranges, domain, dns }).await
            }
            _ => Err(ApiError::new(Code::Internal, "the issuer was asked", "the request is not for it", "report this")),
        }
    }

    /// Forgets the lent state, and with it the authority's key.
    pub(super) async fn end_loan(&mut self, cause: &str) {
        if self.lent_state.loan.take().is_none() {
            return;
        }
        self.issuer = None;
        self.publish();
        self.send_to_director(MembershipChange::StopIssuing).await;
        self.events.info("issuer-ended", None, format!("this host no longer holds the authority's key: {cause}"));
    }

    /// The endpoints at which a joining host reaches this one.
    pub(super) fn endpoints(&self) -> Vec<SocketAddr> {
        let mut endpoints = self.gossip_view.reached_at();
        let of_node = self.lent_state.loan.as_ref().map_or(&[][..], |loan| &loan.endpoints);
        // A token has room for few, and other nodes are sure to reach the Node's own address.
        for endpoint in of_node.iter().take(2).rev() {
            endpoints.retain(|other| other != endpoint);
            endpoints.insert(0, *endpoint);
        }
        endpoints
    }

    /// Applies the ledger's certificates where members show older ones.
    pub(super) async fn publish_certificates(&self) {
        let Ok(issuer) = self.lent() else { return };
        let (own, active) = (self.own_ledger_certificate(), self.member_state.certificate());
        let is_newer =
            |own: &&SignedCertificate| active.iter().any(|held| own.certificate.serial > held.certificate.serial);
        // This host's own comes first, because members take the others only from an issuer.
        if let Some(own) = own.filter(is_newer) {
            self.send_to_director(MembershipChange::OwnCertificate(Box::new(own.clone()))).await;
        }
        for signed in issuer.unpublished().into_iter().filter(|signed| Some(signed) != own) {
            self.send_to_director(MembershipChange::Reissued(Box::new(signed))).await;
        }
    }

    /// Counts and publishes the replacement of a node's earlier identity.
    pub(super) async fn note_replacement(&mut self, admitted: &SignedCertificate) {
        let Some(label) = admitted.certificate.labels.get(NODE_LABEL) else { return };
        self.lent_state.replacements.count(label, unix_now());
        self.events.info("node-replaced", Some(&admitted.certificate.name), "its earlier identity is revoked");
        self.sync_ledger().await;
    }

    /// Ends the loan if a later issuer has taken this host's rights.
    pub(super) async fn yield_to_successor(&mut self) {
        let (Some(own), Some(held)) = (self.own_ledger_certificate(), self.member_state.certificate()) else { return };
        if held.certificate.serial > own.certificate.serial && !held.certificate.rights.contains(MemberRights::ISSUER) {
            self.end_loan("another node has become the issuer").await;
        }
    }

    fn own_ledger_certificate(&self) -> Option<&SignedCertificate> {
        self.lent().ok()?.nodes().find(|(host, _)| *host == self.host_info.id).map(|(_, signed)| signed)
    }

    fn lent(&self) -> Result<&Issuer, ApiError> {
        self.issuer.as_ref().filter(|_| self.lent_state.loan.is_some()).ok_or_else(not_lent)
    }

    async fn borrow_state(&mut self, lending: &IssuerStateLoan) -> Result<NodeMembershipResponse, ApiError> {
        let config = self.settings.config.load_full();
        let own = self.member_state.certificate().filter(issuer_state::is_node);
        let own = own.ok_or_else(|| issuer_state::non_node_refusal(&config.overlay.cluster))?;
        let mut issuer = issuer_state::restore(&lending.state)?;
        self.end_loan("the state is lent again").await;
        let heard = self.cluster_state().await;
        if issuer.is_retired(&self.member_state.trusted.load(), &heard.authority) {
            return Err(issuer_state::retired_key_refusal());
        }
        let is_revoked = self.member_state.revoked.load().contains(&self.host_info.id);
        if is_revoked || !issuer_state::is_current(&issuer, &own, &lending.node) {
            self.events.warn("node-rejoins", None, "its certificate is for another Node or from another authority");
            self.member_state.leave_to_rejoin(&config, &lending.node.subnets)?;
            return Ok(NodeMembershipResponse::Pending);
        }
        issuer.hear(heard);
        let change = issuer.take_over(&self.identity.public(), &issuer_state::node(&lending.node), unix_now());
        if let Some(pending) = change.map_err(|error| node_refused(&lending.node.name, &error))? {
            return issuer_state::to_save(0, &pending.state_bytes());
        }
        for seed in issuer_state::seeds(&issuer, lending) {
            self.send_to_director(MembershipChange::Introduce(Box::new(seed))).await;
        }
        let port = config.overlay.listen_port;
        let endpoints = lending.addresses.iter().map(|address| SocketAddr::new(*address, port)).collect();
        self.lent_state.loan = Some(Arc::new(IssuerLoan::new(lending.session, endpoints)));
        self.issuer = Some(issuer);
        self.send_to_director(MembershipChange::BecomeIssuer).await;
        self.publish_certificates().await;
        self.publish();
        // Following may change the ledger, which has to wait until the pod polls.
        self.needs_sync = true;
        self.events.info("issuer", None, "the issuer's pod has lent this host the authority's key");
        Ok(NodeMembershipResponse::Lent)
    }

    fn ledger(&self) -> Result<LedgerInfo, ApiError> {
        let issuer = self.lent()?;
        let entry = |(host, signed): (HostId, &SignedCertificate)| {
            let is_gateway = signed.certificate.labels.contains_key(GATEWAY_LABEL);
            Some(LedgerNode { host, node: issuer_state::node_info(signed, &issuer.settings().pool)?, is_gateway })
        };
        Ok(LedgerInfo {
            issuer: self.host_info.id,
            authorities: issuer.trusted().iter().map(|key| ca_id(key).to_string()).collect(),
            nodes: issuer.nodes().filter_map(entry).collect(),
        })
    }

    async fn admit_node(
        &mut self,
        node: &CertifiedNode,
        host: Option<HostId>,
    ) -> Result<NodeMembershipResponse, ApiError> {
        let (issuer, endpoints, now) = (self.lent()?, self.endpoints(), unix_now());
        let present = issuer.nodes().find(|(_, signed)| signed.certificate.name == node.name);
        if present.is_some_and(|(known, signed)| Some(known) == host && issuer_state::is_current(issuer, signed, node))
        {
            let own = self.member_state.certificate().ok_or_else(not_lent)?;
            return Ok(NodeMembershipResponse::Member(MemberContact {
                certificate: STANDARD.encode(own.to_bytes()),
                endpoints,
            }));
        }
        if present.is_some_and(|(known, _)| known == self.host_info.id) {
            let (why, next) = ("the issuer runs on a node with that name", "the node keeps trying");
            return Err(ApiError::new(Code::Busy, format!("the node {} has to wait", node.name), why, next));
        }
        self.lent_state.check_quotas(node, present.is_some(), now)?;
        self.check_clock_trusted()?;
        let mut random = [0; 24];
        UnwrapErr(SysRng).fill_bytes(&mut random);
        let invited = issuer.invite_node(&issuer_state::node(node), &self.identity.public(), &endpoints, &random, now);
        let token = self.commit(invited.map_err(|error| node_refused(&node.name, &error))?).await?;
        self.lent_state.invitations.count(&node.label, now);
        Ok(NodeMembershipResponse::Invitation(SecretText::new(token.to_text().to_string())))
    }

    async fn remove_nodes(&mut self, hosts: &[HostId]) -> Result<NodeMembershipResponse, ApiError> {
        let pending = self.lent()?.remove_nodes(hosts, unix_now()).map_err(|error| refused(&error))?;
        self.commit(pending).await?;
        self.sync_ledger().await;
        if hosts.contains(&self.host_info.id) {
            self.end_loan("its own Node was deleted").await;
        }
        Ok(NodeMembershipResponse::Done)
    }

    async fn set_gateways(&mut self, gateways: &GatewayAssignment) -> Result<NodeMembershipResponse, ApiError> {
        let change = self.lent()?.set_gateways(gateways, unix_now()).map_err(|error| {
            let next = "a certificate can hold six Service ranges outside the pool and a domain of 31 characters; \
                        check OVERLAY_SERVICE_RANGES and OVERLAY_CLUSTER_DOMAIN";
            ApiError::new(Code::Invalid, "no node can be made a gateway", error.to_string(), next)
        })?;
        if let Some(pending) = change {
            self.check_clock_trusted()?;
            self.commit(pending).await?;
            self.sync_ledger().await;
        }
        Ok(NodeMembershipResponse::Done)
    }
}

impl LentIssuerState {
    fn check_quotas(&self, node: &CertifiedNode, is_known: bool, now: u64) -> Result<(), ApiError> {
        let name = &node.name;
        if let Some(wait) = self.replacements.wait_secs(&node.label, now).filter(|_| is_known) {
            return Err(ApiError::new(
                Code::JoinRefused,
                format!("the node {name} has lost its identity too often"),
                format!(
                    "it got {} new ones within a day, and the next is due in {} h",
                    REPLACEMENT_QUOTA.0,
                    wait.div_ceil(3600)
                ),
                "keep /var/lib/overlay on persistent storage; to admit it now, delete the Node and restart its kubelet",
            ));
        }
        if self.invitations.wait_secs(&node.label, now).is_some() {
            let why = format!("it was invited {} times within a minute and has not joined", INVITATION_QUOTA.0);
            let next = "see the log of its container `agent`; it keeps trying";
            return Err(ApiError::new(Code::Busy, format!("the node {name} has to wait"), why, next));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_keeps_losing_its_identity_waits_unless_its_node_is_new() {
        let node = |label: &str| CertifiedNode { name: "n1".to_owned(), label: label.to_owned(), subnets: Vec::new() };
        let mut lent_state = LentIssuerState::default();
        for _ in 0..REPLACEMENT_QUOTA.0 {
            lent_state.check_quotas(&node("a"), true, 1000).expect("within the quota");
            lent_state.replacements.count("a", 1000);
        }
        assert!(lent_state.check_quotas(&node("a"), true, 2000).expect_err("used up").what.contains("too often"));
        lent_state.check_quotas(&node("b"), true, 2000).expect("another UID");
        lent_state.check_quotas(&node("a"), true, 1000 + REPLACEMENT_QUOTA.1).expect("a day later");
    }
}
