//! Creating a cluster: a new authority or one from a backup, and this host as its first member and issuer.

use getrandom::SysRng;
use overlay_config::PublicKey;
use overlay_control::api::{InitRequest, RestoreRequest};
use overlay_control::{ApiError, Code};
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::{
    AddressFamily, CaKey, DEFAULT_VALIDITY_SECS, Issuer, IssuerConfig, IssuerError, PoolSlice, TokenRequest,
};
use overlay_wire::Prefix;
use overlay_wire::codec::{MAX_NAME_BYTES, is_name};
use overlay_wire::membership::{ClusterSettings, MemberLabels, MemberRights};
use rand_core::UnwrapErr;

use super::backup::{decode_export, open_export};
use super::saved::SavedMembership;
use crate::process::clock::unix_now;

/// The length of a host's IPv4 subnet.
pub(super) const SUBNET_V4: u8 = 24;
/// The length of a host's IPv6 subnet.
pub(super) const SUBNET_V6: u8 = 64;

/// Makes a cluster; nothing is stored yet.
///
/// # Errors
/// When the request does not make a cluster.
pub(crate) fn create(
    request: &InitRequest,
    identity: &IdentityKey,
    name: &str,
    listen_port: u16,
) -> Result<(SavedMembership, Issuer), ApiError> {
    let invalid = |why: String| {
        ApiError::new(
            Code::Invalid,
            "the cluster cannot be created",
            why,
            "correct the reported problem, as in `overlayctl init prod --pool 10.42.0.0/16,fd42::/48`; nothing was changed",
        )
    };
    if !is_name(request.cluster.as_bytes()) || request.cluster.len() > MAX_NAME_BYTES {
        return Err(invalid(format!(
            "`{}` cannot be a cluster's name: a name has 1 to {MAX_NAME_BYTES} ASCII characters and no spaces",
            request.cluster
        )));
    }
    check_capacity(&request.pool)?;
    let mut pool = request.pool.clone();
    pool.sort_unstable();
    pool.dedup();
    let settings = ClusterSettings {
        name: request.cluster.clone(),
        pool,
        encapsulation: request.encapsulation,
        listen_port,
        policy_default: request.policy,
        mtu: None,
    };
    let config =
        IssuerConfig { settings, subnet_v4: SUBNET_V4, subnet_v6: SUBNET_V6, validity_secs: DEFAULT_VALIDITY_SECS };
    let mut issuer =
        Issuer::found(CaKey::generate(&mut UnwrapErr(SysRng)), config).map_err(|error| invalid(error.to_string()))?;
    let mut saved = admit_first_member(&mut issuer, identity, name, Vec::new(), MemberLabels::new())
        .map_err(|error| invalid(error.to_string()))?;
    saved.trusted_underlay.clone_from(&request.trusted_underlay);
    Ok((saved, issuer))
}

/// Makes a lost cluster again from its authority's backup; nothing is stored yet.
///
/// # Errors
/// When the backup cannot be opened, or its authority refuses this host.
pub(crate) async fn restore(
    request: RestoreRequest,
    labels: MemberLabels,
    identity: &IdentityKey,
    name: &str,
) -> Result<(SavedMembership, Issuer), ApiError> {
    let backup = open_export(decode_export(&request.export)?, request.passphrase).await?;
    let mut subnets = backup.spare_subnets();
    subnets.retain(|spare| {
        request.subnets.iter().all(|requested| AddressFamily::of(requested) != AddressFamily::of(spare))
    });
    subnets.extend(request.subnets);

    if labels.contains_key(overlay_wire::kubernetes::NODE_LABEL) {
        let why = "the host has the label of a Kubernetes node";
        return Err(ApiError::new(Code::Invalid, "the cluster cannot be rebuilt", why, "take it out of the file"));
    }

    let mut issuer = backup.rebuilt(unix_now());
    let mut saved = admit_first_member(&mut issuer, identity, name, subnets, labels).map_err(|error| {
        let next = match error {
            IssuerError::Revoked => "remove this host's identity.key, and run the command again",
            _ => "correct --subnet or --name; nothing was changed",
        };
        ApiError::new(Code::Invalid, "the cluster cannot be rebuilt", error.to_string(), next)
    })?;
    saved.trusted_underlay = request.trusted_underlay;
    Ok((saved, issuer))
}

fn admit_first_member(
    issuer: &mut Issuer,
    identity: &IdentityKey,
    name: &str,
    subnets: Vec<Prefix>,
    labels: MemberLabels,
) -> Result<SavedMembership, IssuerError> {
    let own = TokenRequest {
        uses: 1,
        ttl_secs: 1,
        labels,
        rights: MemberRights(MemberRights::ISSUER.0 | MemberRights::POLICY.0),
        name: None,
        subnets,
        allow: Vec::new(),
    };
    let pending = issuer.admit(&identity.public(), name, &own, unix_now())?;
    let certificate = issuer.commit(pending).expect("no other change was prepared");

    let authorities = issuer.trusted().iter().map(|key| PublicKey(*key.as_bytes())).collect();
    Ok(SavedMembership::new(issuer.settings(), authorities, &certificate))
}

/// Refuses a pool that has no subnet for a host in one of its families.
fn check_capacity(pool: &[Prefix]) -> Result<(), ApiError> {
    let free = PoolSlice::new(pool);
    for range in pool {
        let (family, len) =
            if range.is_ipv4() { (AddressFamily::V4, SUBNET_V4) } else { (AddressFamily::V6, SUBNET_V6) };
        if free.count(family, len) > 0 {
            continue;
        }
        return Err(ApiError::new(
            Code::Invalid,
            format!("the pool {range} has room for no host"),
            format!("each host takes a /{len}, and the pool cannot be changed later"),
            format!("give a larger --pool (a /{} holds 256 hosts); nothing was changed", len - 8),
        ));
    }
    Ok(())
}
