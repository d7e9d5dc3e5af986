//! The servers that a proxy calls for itself, such as the issuer of a site's tokens.
//!
//! Any member can join a service or share a container's name. Without TLS, only those on trusted hosts may answer.

use std::net::{IpAddr, SocketAddr};

use overlay_routing::ownership::PrefixOwner;

use super::SiteContext;
use super::definitions::service_at;
use super::pools::{SitePool, TrustScope};

/// The servers among those at a host name and port that `trusted` hosts or nobody in the cluster stand for.
///
/// `resolved` has the name's addresses. An address that the user wrote counts as it is, unless it is a service's.
#[must_use]
pub fn trusted_servers(
    host: &str,
    port: u16,
    resolved: &[IpAddr],
    trusted: &[String],
    here: &SiteContext<'_>,
) -> Vec<SocketAddr> {
    let definers = here.definer_names();
    let scope = TrustScope { hosts: trusted, definers: &definers, withheld: &here.view.withheld, claim: None };

    let mut names = [host.to_owned()].into_iter().chain(resolved.iter().map(ToString::to_string));
    if let Some(target) = names.find_map(|name| service_at(&name, port, here)) {
        let instances = SitePool::new(here.catalogue, &target, scope, &here.config.node.name).instances;
        return instances.iter().filter(|instance| instance.weight > 0).map(|instance| instance.address).collect();
    }

    let is_trusted = |address: &&IpAddr| match here.view.rib.owner(**address) {
        _ if host.parse::<IpAddr>().is_ok()
            || !here.config.overlay.pool.iter().any(|pool| pool.contains(**address)) =>
        {
            true
        }
        Some(PrefixOwner::Local) => scope.trusts(&here.config.node.name),
        Some(PrefixOwner::Member(id)) => here.view.member(id).is_some_and(|member| scope.trusts(&member.name)),
        Some(PrefixOwner::Foreign(_)) | None => true,
    };
    resolved.iter().filter(is_trusted).map(|address| SocketAddr::new(*address, port)).collect()
}
