//! The DNS names in `node.endpoints`, by which a host is found again after its address has changed.
//!
//! A host publishes both its names and their addresses. The addresses serve members without a resolver.
//! A member that has lost its direct path resolves the names itself, because the new addresses may have no way to reach it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_config::{Config, ConfiguredEndpoint, HostName};
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_routing::gossip::{Gossip, MemberView, is_private};
use overlay_wire::HostId;
use overlay_wire::gossip::body::MAX_ENDPOINTS;
use overlay_wire::gossip::endpoint_names::EndpointName;

use super::lookup::{EndpointLookups, PeerActivity, select};
use crate::driver::DriverParts;
use crate::health::problem_table::ProblemSource;
use crate::net::nat64::Nat64Prefix;

/// The most names that `status` lists one by one.
const MAX_REPORTED: usize = 8;

/// Publishes this host's names.
pub(crate) fn publish_names(gossip: &mut Gossip, config: &Config, now: Instant) {
    let names: Vec<EndpointName> =
        config.own_names().map(|name| EndpointName { host: name.host.clone(), port: name.port }).collect();
    gossip.publish_endpoint_names(&names, now);
}

/// Starts the lookups that are due, passes the results to gossip, and reports the failures.
pub(super) fn refresh(lookups: &mut EndpointLookups, parts: &DriverParts, gossip: &mut Gossip, now: Instant) {
    let config = parts.settings.config.load_full();
    publish_names(gossip, &config, now);

    let view = parts.gossip_view.view.load_full();
    let of_members = names_of_members(gossip, &view.members);
    let lost = view.members.iter().filter(|member| !member.state.is_reachable() || member.bypass.is_some());
    let sought: Vec<(&MemberView, &Vec<HostName>)> =
        lost.clone().filter_map(|member| Some((member, of_members.get(&member.host)?))).collect();
    let needs_nat64 = |endpoint: &SocketAddr| Nat64Prefix::is_needed_for(*endpoint, config.plumbing.mark_socket);
    let behind_nat64: Vec<&MemberView> = lost.filter(|member| member.candidates.iter().any(needs_nat64)).collect();

    let mut needed = BTreeMap::new();
    needed.extend(sought.iter().flat_map(|(_, names)| *names).map(|name| (name.clone(), PeerActivity::Idle)));
    needed.extend(behind_nat64.first().map(|_| (Nat64Prefix::name(), PeerActivity::Idle)));
    needed.extend(config.own_names().map(|name| (name.clone(), PeerActivity::Own)));
    lookups.resolve_names(parts, gossip, needed, now);

    let mut resolved: BTreeMap<HostId, Vec<SocketAddr>> =
        sought.iter().map(|(member, names)| (member.host, addresses_of(names, lookups))).collect();
    if let Some(nat64) = Nat64Prefix::from_answer(lookups.selected(&Nat64Prefix::name())) {
        for member in behind_nat64 {
            let mut endpoints = member.candidates.clone();
            // A translator rarely leads to private addresses, and gossip tries only a few.
            endpoints.sort_by_key(|endpoint| is_private(endpoint.ip()));
            resolved
                .entry(member.host)
                .or_default()
                .extend(endpoints.into_iter().filter_map(|endpoint| nat64.translate(endpoint)));
        }
    }
    gossip.set_resolved_endpoints(&resolved, now);

    let own = config.own_names().map(|name| ("this host", name));
    let others = sought.iter().flat_map(|(member, names)| names.iter().map(|name| (member.name.as_str(), name)));
    report(
        parts,
        own.chain(others).filter_map(|(host, name)| Some(unresolved(host, name, lookups.failure(name)?))).collect(),
    );
    parts.gossip_view.endpoint_names.store(Arc::new(of_members));
}

/// `node.endpoints` with addresses in place of its names. A name that has not resolved since the start stands for the
/// public addresses with its port that were published `earlier`.
pub(super) fn configured(config: &Config, lookups: &EndpointLookups, earlier: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut slots_left = MAX_ENDPOINTS.saturating_sub(config.node.endpoints.len());
    let mut all = Vec::new();
    for endpoint in config.own_endpoints() {
        let name = match endpoint {
            ConfiguredEndpoint::Name(name) => name,
            ConfiguredEndpoint::Address(address) => {
                all.push(address);
                continue;
            }
        };

        let mut addresses = lookups.selected(&name).to_vec();
        if addresses.is_empty() {
            let fits = |address: &SocketAddr| address.port() == name.port && !is_private(address.ip());
            addresses = select(earlier.iter().copied().filter(fits));
        }
        addresses.retain(|address| !all.contains(address) && !config.node.endpoints.contains(address));
        addresses.truncate(slots_left);
        slots_left -= addresses.len();
        all.extend(addresses);
    }
    all
}

/// The valid names of the members that have any.
fn names_of_members(gossip: &Gossip, members: &[MemberView]) -> BTreeMap<HostId, Vec<HostName>> {
    let mut all: BTreeMap<HostId, Vec<HostName>> = BTreeMap::new();
    for member in members {
        for EndpointName { host, port } in gossip.endpoint_names(member.host) {
            if let Ok(ConfiguredEndpoint::Name(name)) = format!("{host}:{port}").parse() {
                all.entry(member.host).or_default().push(name);
            }
        }
    }
    all
}

/// The first address of each name, then the second, and so on, because gossip tries only a few.
fn addresses_of(names: &[HostName], lookups: &EndpointLookups) -> Vec<SocketAddr> {
    let mut ranked: Vec<_> = names.iter().flat_map(|name| lookups.selected(name).iter().enumerate()).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| *address).collect()
}

fn unresolved(host: &str, name: &HostName, why: &str) -> Problem {
    Problem {
        code: ProblemCode::EndpointUnresolved.into(),
        what: format!("the endpoint {name} of {host} does not resolve, so the last known addresses are used"),
        why: why.to_owned(),
        next: format!("check its DNS record with `getent ahosts {}`, or correct node.endpoints on {host}", name.host),
    }
}

fn report(parts: &DriverParts, mut problems: Vec<Problem>) {
    let more = problems.len().saturating_sub(MAX_REPORTED);
    problems.truncate(MAX_REPORTED);
    if let Some(last) = problems.last_mut().filter(|_| more > 0) {
        last.what = format!("{}; the same goes for {more} more", last.what);
    }

    let known = parts.problem_table.set(ProblemSource::EndpointNames, problems.clone());
    if let Some(first) = problems.first().filter(|_| known.is_empty()) {
        parts.events.warn("endpoint-unresolved", None, format!("{}: {}", first.what, first.why));
    }
}
