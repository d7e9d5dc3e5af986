//! The nodes of a Kubernetes cluster in the ledger.
//!
//! A node is a member whose certificate has [`NODE_LABEL`]. Kubernetes assigns its subnets, from a part of the pool that
//! is not in the slice. They are free again as soon as its certificate leaves the ledger.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use overlay_wire::gossip::{Grant, GrantKind};
use overlay_wire::kubernetes::{DNS_LABEL, GATEWAY_LABEL, NODE_LABEL};
use overlay_wire::membership::{Certificate, MemberLabels, MemberRights, SignedCertificate};
use overlay_wire::{HostId, Prefix};

use super::authority::add_revoked;
use super::{Issuer, IssuerError, PendingChange, TokenRequest};
use crate::identity::IdentityPublic;
use crate::membership::state::LedgerState;
use crate::membership::{GrantRefusal, Token, supersedes};

/// How long a node's token is valid. The node redeems it at once.
const NODE_TOKEN_SECS: u64 = 60;
/// The labels that only nodes get.
const RESERVED_LABELS: [&str; 3] = [NODE_LABEL, GATEWAY_LABEL, DNS_LABEL];
/// How many changed certificates are published at a time: half of the records that an issuer has for them.
const MAX_UNPUBLISHED: usize = 16;

/// The fields of a Node object that a certificate carries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAttributes {
    /// Its name as a host.
    pub name: String,
    /// The value of its [`NODE_LABEL`].
    pub label: String,
    /// Its podCIDRs, in ascending order.
    pub subnets: Vec<Prefix>,
}

impl NodeAttributes {
    /// The node that a certificate is for; `None` for any other member.
    #[must_use]
    pub fn of(certificate: &Certificate, pool: &[Prefix]) -> Option<Self> {
        let label = certificate.labels.get(NODE_LABEL)?.clone();
        let granted = certificate.grants.iter().map(Grant::prefix);
        let subnets = granted.filter(|prefix| pool.iter().any(|range| range.covers(prefix))).collect();
        Some(Self { name: certificate.name.clone(), label, subnets })
    }

    fn request(&self, rights: MemberRights) -> TokenRequest {
        TokenRequest {
            uses: 1,
            ttl_secs: NODE_TOKEN_SECS,
            labels: MemberLabels::from([(NODE_LABEL.to_owned(), self.label.clone())]),
            rights,
            name: Some(self.name.clone()),
            subnets: self.subnets.clone(),
            allow: Vec::new(),
        }
    }
}

/// The nodes that translate Service addresses for members outside the cluster, and what their certificates say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayAssignment {
    /// The nodes.
    pub hosts: Vec<HostId>,
    /// The Service ranges.
    pub ranges: Vec<Prefix>,
    /// The value of [`GATEWAY_LABEL`].
    pub domain: String,
    /// The value of [`DNS_LABEL`].
    pub dns: Option<String>,
}

impl TokenRequest {
    pub(super) fn is_for_node(&self) -> bool {
        self.labels.contains_key(NODE_LABEL) && self.name.is_some() && !self.subnets.is_empty()
    }

    pub(super) fn has_reserved_label(&self) -> bool {
        RESERVED_LABELS.iter().any(|label| self.labels.contains_key(*label))
    }
}

impl Issuer {
    /// The nodes that are not revoked, with their newest certificates.
    pub fn nodes(&self) -> impl Iterator<Item = (HostId, &SignedCertificate)> {
        nodes(&self.state)
    }

    /// The ranges of the pool that Kubernetes takes the subnets of nodes from.
    #[must_use]
    pub fn pod_ranges(&self) -> Vec<Prefix> {
        self.settings().pool.iter().copied().filter(|range| !is_for_others(&self.state, range)).collect()
    }

    /// Makes a token for one node and withdraws its earlier ones. The host that redeems it replaces any other node with
    /// that name.
    ///
    /// # Errors
    /// When a subnet is not one that Kubernetes assigns, another node has it, or a member that is not a node has the name.
    pub fn invite_node(
        &self,
        node: &NodeAttributes,
        issuer: &IdentityPublic,
        endpoints: &[SocketAddr],
        random: &[u8; 24],
        unix_now: u64,
    ) -> Result<PendingChange<Token>, IssuerError> {
        let mut next = self.next(0);
        check(&next, node)?;
        prune(&mut next, Some(&node.name), unix_now);
        let token = self.add_token(&mut next, node.request(MemberRights::NONE), issuer, endpoints, random, unix_now)?;
        Ok(PendingChange::new(next, token))
    }

    /// Revokes nodes and frees their names and subnets at once. Hosts that are not nodes are left alone.
    ///
    /// # Errors
    /// When the list of revoked hosts is full.
    pub fn remove_nodes(&self, hosts: &[HostId], unix_now: u64) -> Result<PendingChange<()>, IssuerError> {
        let mut next = self.next(0);
        let gone: Vec<HostId> = nodes(&next).map(|(host, _)| host).filter(|host| hosts.contains(host)).collect();
        evict(&mut next, &gone)?;
        // A token that is still open may be for a new Node with the same name.
        next.tokens.retain(|_, entry| !gone.iter().any(|host| entry.redeemed.contains_key(host)));
        prune(&mut next, None, unix_now);
        Ok(PendingChange::new(next, ()))
    }

    /// The change that makes a node the only issuer; `None` if it already is. A host without a certificate for this
    /// Node gets one, and replaces the nodes that have its name or subnets.
    ///
    /// # Errors
    /// When the host is revoked, or as [`Self::invite_node`].
    pub fn take_over(
        &self,
        identity: &IdentityPublic,
        node: &NodeAttributes,
        unix_now: u64,
    ) -> Result<Option<PendingChange<()>>, IssuerError> {
        let (host, rights) = (identity.host_id(), MemberRights::ISSUER | MemberRights::POLICY);
        let mut next = self.next(0);
        let is_this_node = |held: &Certificate| NodeAttributes::of(held, &self.settings().pool).as_ref() == Some(node);
        let own = nodes(&next).find(|(known, _)| *known == host).map(|(_, signed)| signed.certificate.clone());
        match own.filter(is_this_node) {
            Some(held) if held.rights.contains(rights) => {}
            Some(held) => drop(self.reissue_in(&mut next, host, Certificate { rights, ..held }, unix_now)?),
            None => {
                check(&next, node)?;
                // Nobody else could remove a deleted Node whose subnets this one has inherited.
                let conflicting =
                    nodes(&next).filter(|(other, held)| *other != host && overlap(held, &node.subnets).is_some());
                let conflicting: Vec<HostId> = conflicting.map(|(other, _)| other).collect();
                evict(&mut next, &conflicting)?;
                prune(&mut next, Some(&node.name), unix_now);
                self.certify(&mut next, identity, &node.name, &node.request(rights), unix_now)?;
            }
        }
        let former =
            nodes(&next).filter(|(other, held)| *other != host && held.certificate.rights != MemberRights::NONE);
        let former: Vec<_> = former.map(|(other, held)| (other, held.certificate.clone())).collect();
        for (other, held) in former {
            self.reissue_in(&mut next, other, Certificate { rights: MemberRights::NONE, ..held }, unix_now)?;
        }
        Ok((next.issued != self.state.issued).then(|| PendingChange::new(next, ())))
    }

    /// The change that makes exactly these nodes gateways; `None` if they already are.
    ///
    /// The Service ranges are pool grants, which tells them apart from the networks that people grant.
    ///
    /// # Errors
    /// When a range overlaps the pool, or the ranges and labels do not fit into a certificate.
    pub fn set_gateways(
        &self,
        gateways: &GatewayAssignment,
        unix_now: u64,
    ) -> Result<Option<PendingChange<()>>, IssuerError> {
        let mut ranges = Vec::new();
        for range in &gateways.ranges {
            if let Some(pool) = self.settings().pool.iter().find(|pool| pool.overlaps(range)) {
                return Err(GrantRefusal::Overlay(*pool).into());
            }
            ranges.extend(Grant::pool(*range, Prefix::host(range.addr()).len()));
        }
        let mut next = self.next(0);
        let mut changed = Vec::new();
        for (host, SignedCertificate { certificate: held, .. }) in nodes(&next) {
            let mut desired = held.clone();
            desired.grants.retain(|grant| grant.kind() == GrantKind::Explicit);
            desired.labels.retain(|key, _| key != GATEWAY_LABEL && key != DNS_LABEL);
            if gateways.hosts.contains(&host) {
                desired.grants.extend(&ranges);
                desired.grants.sort_unstable();
                desired.grants.dedup();
                desired.labels.insert(GATEWAY_LABEL.to_owned(), gateways.domain.clone());
                desired.labels.extend(gateways.dns.clone().map(|address| (DNS_LABEL.to_owned(), address)));
            }
            if desired != *held {
                changed.push((host, desired));
            }
        }
        if changed.is_empty() {
            return Ok(None);
        }
        for (host, desired) in changed {
            self.reissue_in(&mut next, host, desired, unix_now)?;
        }
        Ok(Some(PendingChange::new(next, ())))
    }

    /// A batch of the ledger's certificates that their subjects do not present yet. An earlier issuer may have stopped before publishing
    /// them, and its records are ignored once it has lost its rights.
    #[must_use]
    pub fn unpublished(&self) -> Vec<SignedCertificate> {
        let shown = self.heard.certificates.iter().chain(&self.heard.outdated);
        let newer = shown.filter_map(|(host, shown)| {
            self.state.issued.get(host).filter(|newest| supersedes(&newest.certificate, &shown.certificate))
        });
        newer.take(MAX_UNPUBLISHED).cloned().collect()
    }
}

/// The nodes that a host replaces by redeeming a token.
pub(super) fn replaced_by(state: &LedgerState, request: &TokenRequest, host: HostId) -> Vec<HostId> {
    let name = request.name.as_ref().filter(|_| request.is_for_node());
    let namesakes = nodes(state).filter(|(other, held)| *other != host && Some(&held.certificate.name) == name);
    namesakes.map(|(other, _)| other).collect()
}

/// Evicts the nodes that a new one replaces, and returns its subnets.
pub(super) fn evict_replaced(
    next: &mut LedgerState,
    request: &TokenRequest,
    host: HostId,
) -> Result<Vec<Prefix>, IssuerError> {
    let replaced = replaced_by(next, request, host);
    evict(next, &replaced)?;
    for (_, held) in nodes(next).filter(|(other, _)| *other != host) {
        if let Some(prefix) = overlap(held, &request.subnets) {
            return Err(GrantRefusal::Held { prefix, member: held.certificate.name.clone() }.into());
        }
    }
    Ok(request.subnets.clone())
}

fn nodes(state: &LedgerState) -> impl Iterator<Item = (HostId, &SignedCertificate)> {
    let revoked: BTreeSet<&HostId> = state.revoked.iter().collect();
    let nodes = state.issued.iter().filter(|(_, signed)| signed.certificate.labels.contains_key(NODE_LABEL));
    nodes.map(|(host, signed)| (*host, signed)).filter(move |(host, _)| !revoked.contains(host))
}

fn overlap(held: &SignedCertificate, subnets: &[Prefix]) -> Option<Prefix> {
    let mut granted = held.certificate.grants.iter().map(Grant::prefix);
    granted.find(|prefix| subnets.iter().any(|subnet| subnet.overlaps(prefix)))
}

/// Whether a part of a prefix is meant for the members outside the cluster.
fn is_for_others(state: &LedgerState, prefix: &Prefix) -> bool {
    let given = state.given.values().flatten().copied();
    let mut of_others = state.slice.free().chain(given).chain(state.freeing.iter().map(|(_, prefix)| *prefix));
    of_others.any(|other| other.overlaps(prefix))
}

/// Refuses a node whose subnets or name belong to the members outside the cluster.
fn check(state: &LedgerState, node: &NodeAttributes) -> Result<(), IssuerError> {
    if !matches!(node.subnets[..], [_]) && !matches!(node.subnets[..], [a, b] if a.is_ipv4() != b.is_ipv4()) {
        return Err(IssuerError::Request("a node has one subnet, or one of each address family"));
    }
    for subnet in &node.subnets {
        let is_in_pool = state.config.settings.pool.iter().any(|range| range.covers(subnet));
        if !is_in_pool || is_for_others(state, subnet) {
            return Err(IssuerError::OutsidePool(*subnet));
        }
    }
    let has_name = |(host, SignedCertificate { certificate, .. }): (&HostId, &SignedCertificate)| {
        certificate.name == node.name && !certificate.labels.contains_key(NODE_LABEL) && !state.revoked.contains(host)
    };
    if state.issued.iter().any(has_name) { Err(IssuerError::NameTaken) } else { Ok(()) }
}

fn evict(next: &mut LedgerState, hosts: &[HostId]) -> Result<(), IssuerError> {
    add_revoked(next, hosts)?;
    next.issued.retain(|host, _| !hosts.contains(host));
    Ok(())
}

/// Removes the nodes' tokens that have expired or are for this name, and the certificates of nodes that were revoked by hand.
fn prune(next: &mut LedgerState, name: Option<&str>, unix_now: u64) {
    let revoked: BTreeSet<&HostId> = next.revoked.iter().collect();
    next.issued.retain(|host, held| !held.certificate.labels.contains_key(NODE_LABEL) || !revoked.contains(host));
    next.tokens.retain(|_, entry| {
        let is_named = entry.request.name.as_deref() == name;
        !entry.request.is_for_node() || (entry.expires > unix_now && !is_named)
    });
}
