//! Standby on a Kubernetes node: joining as a node, and certifying this host with the state that the issuer's pod lends.

use std::sync::atomic::Ordering;

use overlay_config::{Config, PublicKey};
use overlay_control::api::{
    IssuerStateLoan, NodeMembership, NodeMembershipRequest, NodeMembershipResponse, NodeMembershipStatus, Response,
    SecretText,
};
use overlay_control::{ApiError, Code};
use overlay_plumbing::host_networks::HostNetworks;
use overlay_routing::identity::{IdentityKey, IdentityPublic};
use overlay_routing::membership::{Issuer, ca_id};
use overlay_wire::gossip::Record;
use overlay_wire::gossip::codec::Reader;
use overlay_wire::membership::JoinRefusal;
use overlay_wire::{HostId, Prefix};

use super::{StandbyHandler, authority_exists, check_service_overlap, clear_host, refuse_overlap};
use crate::membership::{
    EncodedBytes, SavedMemberEndpoints, SavedMembership, identity_or_new, is_refusal, issuer_state, join, leave,
};
use crate::process::clock::unix_now;

/// The name in a node's JOIN. Its token decides the real one.
const ANY_NAME: &str = "node";

impl StandbyHandler {
    pub(super) async fn issuer_state(&self, request: NodeMembershipRequest) -> Result<Response, ApiError> {
        let response = match request {
            NodeMembershipRequest::Standing { .. } => NodeMembershipResponse::Standing(self.node_status()),
            NodeMembershipRequest::Found { pod_ranges, outside_pool } => {
                return issuer_state::create_cluster(&pod_ranges, &outside_pool, &self.config().await?).await;
            }
            NodeMembershipRequest::PodRanges { state } => {
                NodeMembershipResponse::PodRanges(issuer_state::restore(&state)?.pod_ranges())
            }
            NodeMembershipRequest::Lend(lending) => self.certify_self(&lending).await?,
            NodeMembershipRequest::Join { token } => self.join_as_node(&token).await?,
            NodeMembershipRequest::Leave { host, subnets } => {
                self.leave_as_node(host, &subnets).await?;
                NodeMembershipResponse::Done
            }
            _ => return Err(issuer_state::not_lent()),
        };
        Ok(issuer_state::answer(response))
    }

    fn node_status(&self) -> NodeMembershipStatus {
        let failure = self.failure.lock().clone();
        let Some(saved) = self.store.saved_membership() else { return NodeMembershipStatus::Standby };
        let own = saved.certificate();
        let node = own.and_then(|own| issuer_state::subject(&own).zip(issuer_state::node_info(&own, &saved.pool)));
        let Some((host, node)) = node else { return NodeMembershipStatus::Foreign(saved.cluster) };
        let keys = saved.authorities.iter().filter_map(|key| IdentityPublic::from_bytes(&key.0).ok());
        let authorities = keys.map(|key| ca_id(&key).to_string()).collect();
        NodeMembershipStatus::Node(Box::new(NodeMembership {
            host,
            node,
            authorities,
            is_revoked: false,
            reaches_issuer: false,
            failure,
        }))
    }

    async fn leave_as_node(&self, host: HostId, subnets: &[Prefix]) -> Result<(), ApiError> {
        if !matches!(self.node_status(), NodeMembershipStatus::Node(member) if member.host == host) {
            return Ok(());
        }
        let config = self.config().await?;
        issuer_state::leave_to_rejoin(&self.store, &config, subnets)?;
        if !self.store.keeps_plumbing() {
            clear_host(&config.paths.state_dir).await;
        }
        *self.failure.lock() = None;
        Ok(())
    }

    async fn join_as_node(&self, token: &SecretText) -> Result<NodeMembershipResponse, ApiError> {
        let mut text = self.text.lock().await;
        let (config, identity) = self.prepare(&mut text)?;
        match join((token.reveal(), None), &identity, ANY_NAME, &config).await {
            Ok(saved) => self.become_node(&text, saved, &identity).await.map(|()| NodeMembershipResponse::Done),
            Err(error) if is_refusal(&error, JoinRefusal::Revoked) => {
                leave(&self.store, &config, false).and(Err(error))
            }
            Err(error) => Err(error),
        }
    }

    /// One step towards being the issuer. The certificate is used only once a lent state has it, and so the Secret too.
    async fn certify_self(&self, lending: &IssuerStateLoan) -> Result<NodeMembershipResponse, ApiError> {
        let issuer = issuer_state::restore(&lending.state)?;
        match self.node_status() {
            NodeMembershipStatus::Standby => {}
            NodeMembershipStatus::Foreign(cluster) => return Err(issuer_state::non_node_refusal(&cluster)),
            NodeMembershipStatus::Node(member) => {
                // Without a failure the daemon is about to start as a member.
                let Some(failure) = member.failure else { return Ok(NodeMembershipResponse::Pending) };
                let saved = self.store.saved_membership();
                if saved.as_ref().is_some_and(|saved| knows_as_retired(saved, &issuer)) {
                    return Err(issuer_state::retired_key_refusal());
                }
                let own = saved.and_then(|saved| saved.certificate());
                let is_current = own.is_some_and(|own| issuer_state::is_current(&issuer, &own, &lending.node));
                if is_current && failure.code != Code::Identity.name() {
                    return Err(failure);
                }
                self.leave_as_node(member.host, &lending.node.subnets).await?;
            }
        }
        let mut text = self.text.lock().await;
        let (config, identity) = self.prepare(&mut text)?;
        if issuer.revoked().contains(&identity.host_id()) {
            return leave(&self.store, &config, false).map(|()| NodeMembershipResponse::Pending);
        }
        let change = issuer.take_over(&identity.public(), &issuer_state::node(&lending.node), unix_now());
        if let Some(pending) = change.map_err(|error| issuer_state::node_refused(&lending.node.name, &error))? {
            return issuer_state::to_save(0, &pending.state_bytes());
        }
        let saved = membership_from(&issuer, identity.host_id(), lending).ok_or_else(issuer_state::not_lent)?;
        self.become_node(&text, saved, &identity).await.map(|()| NodeMembershipResponse::Pending)
    }

    fn prepare(&self, text: &mut String) -> Result<(Config, IdentityKey), ApiError> {
        self.refuse_second()?;
        if self.store.issuer().map_err(|error| error.to_api())?.is_some() {
            return Err(authority_exists());
        }
        let config = self.read_for_member(text)?;
        let identity = identity_or_new(&config.node.identity_file)?;
        Ok((config, identity))
    }

    async fn become_node(&self, text: &str, saved: SavedMembership, identity: &IdentityKey) -> Result<(), ApiError> {
        let next = "set `cidr` under [services] in the ConfigMap overlayd to an unused range, or to []";
        check_service_overlap(&self.check_alone(text)?, &saved.pool, next)?;
        let next = "remove what an earlier network plugin has left on this node, such as the link cni0 and its routes, or \
                    restart the node; if flannel is in use, follow docs/guide/kubernetes-move.md; if the network is the \
                    node's own, the cluster needs other ranges";
        let config = self.check(text, &saved)?;
        let mut networks = HostNetworks::now(&config.overlay.interface, config.plumbing.group).await?;
        if self.is_beside_flannel.load(Ordering::Relaxed) {
            networks = networks.without_flannel();
        }
        refuse_overlap(&config, &networks, next)?;
        self.become_member(saved, identity).await.map(drop)
    }

    fn check_alone(&self, text: &str) -> Result<Config, ApiError> {
        crate::state::settings::load_text(text, &self.config_path, None)
    }
}

/// Whether gossip knew an issuer's key as retired when this membership was saved.
fn knows_as_retired(saved: &SavedMembership, issuer: &Issuer) -> bool {
    let trusted: Vec<_> = saved.authorities.iter().filter_map(|key| IdentityPublic::from_bytes(&key.0).ok()).collect();
    let records = saved.records.iter().filter_map(|bytes| Record::decode(&mut Reader::new(&bytes.0)).ok());
    issuer.is_retired(&trusted, &records.collect::<Vec<_>>())
}

/// The membership of a node that the ledger has, with other nodes as its first peers.
fn membership_from(issuer: &Issuer, host: HostId, lending: &IssuerStateLoan) -> Option<SavedMembership> {
    let (_, own) = issuer.nodes().find(|(known, _)| *known == host)?;
    let authorities = issuer.trusted().iter().map(|key| PublicKey(*key.as_bytes())).collect();
    let mut saved = SavedMembership::new(issuer.settings(), authorities, own);
    let seeds = issuer_state::seeds(issuer, lending).into_iter();
    saved.peers = seeds
        .map(|seed| SavedMemberEndpoints {
            certificate: EncodedBytes(seed.certificate.to_bytes()),
            endpoints: seed.endpoints,
        })
        .collect();
    Some(saved)
}
