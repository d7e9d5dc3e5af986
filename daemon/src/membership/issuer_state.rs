//! Kubernetes steps shared by standby and the issuer's task: creating a cluster, reading a lent state, and replacing a node's membership.

use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use overlay_config::Config;
use overlay_control::api::{
    CertifiedNode, IssuerStateLoan, MembershipResponse, NodeMembershipResponse, Response, SecretText,
};
use overlay_control::{ApiError, Code};
use overlay_plumbing::host_networks::HostNetworks;
use overlay_routing::gossip::MemberIntroduction;
use overlay_routing::identity::IdentityPublic;
use overlay_routing::membership::{
    CaKey, DEFAULT_VALIDITY_SECS, GrantRefusal, Issuer, IssuerConfig, IssuerError, LedgerStateError, NodeAttributes,
    verify_certificate,
};
use overlay_wire::ShellWord;
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::{ClusterSettings, SignedCertificate};
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, HostId, Prefix};
use rand_core::UnwrapErr;
use zeroize::Zeroizing;

use super::create::{SUBNET_V4, SUBNET_V6};
use super::leave::leave;
use super::store::MembershipStore;

/// The name of every cluster that is created in Kubernetes. Their authorities tell them apart.
const CLUSTER: &str = "kubernetes";
/// The largest state that is lent. In base64 it still fits a request, and a Secret, of 1 MiB.
const MAX_STATE_BYTES: usize = 740_000;
/// How many nodes a new issuer contacts first. They tell it about the others.
const MAX_SEEDS: usize = 16;
/// How to make the issuer create the cluster again.
const RECREATE_ADVICE: &str = "`kubectl -n overlay-system patch secret overlay-authority -p '{\"data\":null}'` creates the cluster \
                           again; nodes follow by themselves, and other members have to join again";

pub(crate) fn answer(response: NodeMembershipResponse) -> Response {
    Response::Membership(MembershipResponse::Custody(response))
}

/// The answer that hands a state to the issuer's pod.
///
/// # Errors
/// When the state is too large.
pub(crate) fn to_save(number: u64, state: &[u8]) -> Result<NodeMembershipResponse, ApiError> {
    if state.len() > MAX_STATE_BYTES {
        return Err(ApiError::new(
            Code::Conflict,
            "the issuer's state is full",
            format!("it would take {} bytes, and its Secret can hold only {MAX_STATE_BYTES}", state.len()),
            "remove members that are gone with `overlayctl node rm`",
        ));
    }
    Ok(NodeMembershipResponse::Save { number, state: SecretText::new(STANDARD.encode(state)) })
}

/// Makes the state of a new cluster's issuer.
///
/// # Errors
/// When the ranges do not make a pool, or the one for outside members overlaps a network of this host.
pub(crate) async fn create_cluster(
    pod_ranges: &[Prefix],
    outside: &[Prefix],
    config: &Config,
) -> Result<Response, ApiError> {
    let networks = HostNetworks::now(&config.overlay.interface, config.plumbing.group).await?;
    if let Some((range, network)) = outside.iter().find_map(|range| Some((range, networks.overlap(range)?))) {
        return Err(ApiError::new(
            Code::HostNetwork,
            "the cluster cannot be created",
            format!("{range}, the pool for members outside the cluster, overlaps {network}"),
            "set OVERLAY_OUTSIDE_POOL in the ConfigMap overlay-settings to an unused range, and restart the issuer",
        ));
    }
    let issuer = first_issuer(pod_ranges, outside, config.overlay.listen_port).map_err(|error| {
        let next = "correct OVERLAY_POD_RANGES and OVERLAY_OUTSIDE_POOL in the ConfigMap overlay-settings, which may have \
                    four ranges in all, and restart the issuer";
        ApiError::new(Code::Invalid, "the cluster cannot be created", error.to_string(), next)
    })?;
    to_save(0, &issuer.state_bytes()).map(answer)
}

fn first_issuer(pod_ranges: &[Prefix], outside: &[Prefix], listen_port: u16) -> Result<Issuer, IssuerError> {
    let pool = [pod_ranges, outside].concat();
    // No range of a pool may be smaller than a subnet.
    let subnet = |is_ipv4: bool, usual: u8| {
        pool.iter().filter(|range| range.is_ipv4() == is_ipv4).map(Prefix::len).fold(usual, u8::max)
    };
    let (subnet_v4, subnet_v6) = (subnet(true, SUBNET_V4), subnet(false, SUBNET_V6));
    let settings = ClusterSettings {
        name: CLUSTER.to_owned(),
        pool,
        encapsulation: Encapsulation::Wireguard,
        listen_port,
        policy_default: DefaultPolicy::Members,
        mtu: None,
    };
    let config = IssuerConfig { settings, subnet_v4, subnet_v6, validity_secs: DEFAULT_VALIDITY_SECS };
    let mut issuer = Issuer::found(CaKey::generate(&mut UnwrapErr(SysRng)), config)?;
    for range in pod_ranges {
        let pending = issuer.reserve(*range)?;
        issuer.commit(pending).expect("no other change was prepared");
    }
    Ok(issuer)
}

/// The issuer whose state is lent.
///
/// # Errors
/// When the state is damaged or newer than this program.
pub(crate) fn restore(state: &SecretText) -> Result<Issuer, ApiError> {
    let bytes = STANDARD.decode(state.reveal()).map(Zeroizing::new).map_err(|_| LedgerStateError::Damaged);
    bytes.and_then(|bytes| Issuer::restore(&bytes)).map_err(|error| {
        let (code, next) = match error {
            LedgerStateError::Newer(_) => (Code::StateNewer, "use the image that wrote it, or a newer one".to_owned()),
            LedgerStateError::Damaged => {
                (Code::StateDamaged, format!("restore it from a backup; otherwise {RECREATE_ADVICE}"))
            }
        };
        ApiError::new(code, "the Secret overlay-authority cannot be used", error.to_string(), next)
    })
}

/// Whether a certificate is a node's.
pub(crate) fn is_node(signed: &SignedCertificate) -> bool {
    signed.certificate.labels.contains_key(NODE_LABEL)
}

/// The host that a certificate is for.
pub(crate) fn subject(signed: &SignedCertificate) -> Option<HostId> {
    IdentityPublic::from_bytes(&signed.certificate.identity).ok().map(|identity| identity.host_id())
}

/// The node information in a certificate; `None` for other members.
pub(crate) fn node_info(signed: &SignedCertificate, pool: &[Prefix]) -> Option<CertifiedNode> {
    NodeAttributes::of(&signed.certificate, pool).map(|NodeAttributes { name, label, subnets }| CertifiedNode {
        name,
        label,
        subnets,
    })
}

/// A node as the issuer takes it.
pub(crate) fn node(node_info: &CertifiedNode) -> NodeAttributes {
    let CertifiedNode { name, label, mut subnets } = node_info.clone();
    subnets.sort_unstable();
    NodeAttributes { name, label, subnets }
}

/// Whether an issuer accepts a certificate as that of a node.
pub(crate) fn is_current(issuer: &Issuer, signed: &SignedCertificate, node_info: &CertifiedNode) -> bool {
    let subject = verify_certificate(signed, &issuer.cluster(), &issuer.trusted());
    subject.is_ok_and(|identity| !issuer.revoked().contains(&identity.host_id()))
        && NodeAttributes::of(&signed.certificate, &issuer.settings().pool) == Some(node(node_info))
}

/// The nodes in the ledger whose addresses the issuer's pod knows.
pub(crate) fn seeds(issuer: &Issuer, lending: &IssuerStateLoan) -> Vec<MemberIntroduction> {
    let port = issuer.settings().listen_port;
    let introduce = |(name, addresses): &(String, Vec<IpAddr>)| {
        let (_, signed) = issuer.nodes().find(|(_, signed)| signed.certificate.name == *name)?;
        let endpoints = addresses.iter().map(|address| SocketAddr::new(*address, port)).collect();
        Some(MemberIntroduction { certificate: signed.clone(), endpoints })
    };
    lending.seeds.iter().filter(|(name, _)| *name != lending.node.name).filter_map(introduce).take(MAX_SEEDS).collect()
}

/// Gives up a node's membership and its identity. If the next membership has the same subnets, the plumbing stays, so that
/// running pods keep their network.
///
/// # Errors
/// When a file cannot be removed.
pub(crate) fn leave_to_rejoin(
    store: &MembershipStore,
    config: &Config,
    next_subnets: &[Prefix],
) -> Result<(), ApiError> {
    let present = &config.node.prefixes;
    let is_same = present.len() == next_subnets.len() && present.iter().all(|subnet| next_subnets.contains(subnet));
    let outcome = leave(store, config, false);
    if is_same && store.saved_membership().is_none() {
        store.keep_plumbing();
    }
    outcome
}

/// Explains why the issuer refuses a node.
pub(crate) fn node_refused(name: &str, error: &IssuerError) -> ApiError {
    let (why, next) = match error {
        IssuerError::OutsidePool(subnet) => (
            format!("its podCIDR {subnet} lies outside the pod ranges that the overlay was created with"),
            format!(
                "create the Node again with another podCIDR; or set OVERLAY_POD_RANGES and restart the issuer, then {RECREATE_ADVICE}"
            ),
        ),
        IssuerError::Grant(GrantRefusal::Held { prefix, member }) => (
            format!("its podCIDR overlaps {prefix} of the node {member}"),
            "delete one of the two Nodes; if that is done already, this ends by itself".to_owned(),
        ),
        IssuerError::NameTaken => (
            "a member outside the cluster has its name".to_owned(),
            format!(
                "`kubectl -n overlay-system exec deployment/overlay-issuer -- overlayctl node rm {}`",
                ShellWord(&name)
            ),
        ),
        IssuerError::Full("revoked hosts") => (error.to_string(), RECREATE_ADVICE.to_owned()),
        _ => (error.to_string(), "see the log of deployment/overlay-issuer; the node keeps trying".to_owned()),
    };
    ApiError::new(Code::JoinRefused, format!("the issuer refuses the node {name}"), why, next)
}

/// The refusal of a state whose key the cluster has retired.
pub(crate) fn retired_key_refusal() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "the Secret overlay-authority cannot be used",
        "its key was retired by `overlayctl ca rotate --finish`, so it is from an older backup",
        format!("restore a later backup of it; otherwise {RECREATE_ADVICE}"),
    )
}

/// The refusal of a host that is a member, but not as a node.
pub(crate) fn non_node_refusal(cluster: &str) -> ApiError {
    ApiError::new(
        Code::AlreadyMember,
        format!("this host is a member of the overlay cluster {cluster}"),
        "it did not join as a Kubernetes node, so its membership is left alone",
        "run `overlayctl leave` on it, or take [node] and [[member]] out of overlayd.toml",
    )
}

/// The refusal of a request that needs the lent state.
pub(crate) fn not_lent() -> ApiError {
    ApiError::new(
        Code::NotIssuer,
        "this node is not the issuer at present",
        "in Kubernetes the issuer is the node on which the pod of deployment/overlay-issuer runs",
        "run the command there: `kubectl -n overlay-system exec deployment/overlay-issuer -- overlayctl ...`",
    )
}

/// The refusal of `ca export` and `ca import` on a node.
pub(crate) fn kept_in_secret() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "the authority of a Kubernetes cluster is neither exported nor imported",
        "it is kept in the Secret overlay-authority, and a second issuer would not know which Nodes exist",
        "back it up with `kubectl -n overlay-system get secret overlay-authority -o yaml`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(texts: &[&str]) -> Vec<Prefix> {
        texts.iter().map(|text| text.parse().expect("a prefix")).collect()
    }

    #[test]
    fn new_cluster_gives_outside_members_nothing_of_the_pod_ranges() {
        let outside = prefixes(&["10.43.0.0/16", "fd43::/48"]);
        let issuer = first_issuer(&prefixes(&["10.42.0.0/16", "fd42::/112"]), &outside, 51821).expect("a pool");
        assert_eq!(issuer.slice().free().collect::<Vec<_>>(), outside);
        assert_eq!(issuer.settings().pool.len(), 4);
        assert!(first_issuer(&prefixes(&["10.0.0.0/8"]), &outside, 51821).is_err());
    }

    #[test]
    fn largest_state_fits_a_request() {
        let Ok(NodeMembershipResponse::Save { state, .. }) = to_save(1, &vec![0; MAX_STATE_BYTES]) else {
            panic!("it fits")
        };
        assert!(state.reveal().len() + 32_000 < overlay_control::frame::MAX_REQUEST_BYTES);
        assert!(to_save(1, &vec![0; MAX_STATE_BYTES + 1]).is_err());
    }
}
