//! The addresses that hosts have outside the overlay: it publishes this host's list, and builds the filter's table from all lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use overlay_dataplane::{OwnerLocation, UnderlayHost, UnderlayTable};
use overlay_plumbing::tables::external_ports::{ExternalPort, ExternalPorts};
use overlay_routing::gossip::{MemberView, is_reachable_from_elsewhere};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::gossip::body::FEATURE_NAT;
use overlay_wire::gossip::underlay::{DirectPorts, UnderlayEntry, UnderlayList};
use overlay_wire::packet::protocol;
use overlay_wire::{HostId, Prefix, metadata};

use crate::step_context::StepContext;
use crate::{HostKind, host_addresses};

/// The underlay addresses of each member to which calls are carried.
pub(crate) type CarriedAddresses = BTreeMap<HostId, BTreeSet<IpAddr>>;

/// Publishes this host's list. `services` are the external ports of a node's Services.
pub(crate) fn publish(context: &mut StepContext<'_>, services: &ExternalPorts) {
    let port = context.host_info.config.overlay.listen_port;
    let mut entries: BTreeSet<UnderlayEntry> =
        own_listed(context).map(|address| UnderlayEntry::Address((address, port).into())).collect();
    // The list of the last run stands until the host has been scanned.
    if entries.is_empty() {
        return;
    }

    let direct = [own_direct_ports(context), service_ports(context, services)].concat();
    entries.extend(DirectPorts::merged(direct).into_iter().map(UnderlayEntry::Direct));
    entries.extend((HostKind::in_gossip(context.gossip) == HostKind::Node).then_some(UnderlayEntry::Node));

    let entries = entries.into_iter().map(|entry| (entry, ())).collect();
    if context.gossip.table_of::<UnderlayList>(context.gossip.host_id()) != entries {
        context.gossip.publish_table::<UnderlayList>(&entries, &[], context.now);
    }
}

fn own_listed<'a>(context: &'a StepContext<'_>) -> impl Iterator<Item = IpAddr> + use<'a> {
    let config = &context.host_info.config;
    context.inputs.openings.reachable.iter().copied().filter(move |address| may_be_listed(config, *address))
}

fn may_be_listed(config: &overlay_config::Config, address: IpAddr) -> bool {
    let is_inside = config.overlay.pool.iter().chain(&config.services.cidr).any(|range| range.contains(address));
    is_reachable_from_elsewhere(address) && !is_inside && !metadata::contains(address)
}

fn own_direct_ports(context: &StepContext<'_>) -> Vec<DirectPorts> {
    let of_proxies = context.inputs.proxies.direct_ports.iter().map(|at| DirectPorts::one(protocol::TCP, *at));
    context.inputs.openings.forwarded.iter().copied().chain(of_proxies).collect()
}

/// A node's NodePorts, as one range for each protocol so that the list seldom changes, and its Services at its own addresses.
fn service_ports(context: &StepContext<'_>, services: &ExternalPorts) -> Vec<DirectPorts> {
    let mut node_ports: BTreeMap<u8, DirectPorts> = BTreeMap::new();
    let mut ports = Vec::new();
    for (protocol, external_port) in services.entrances.keys() {
        let protocol = protocol.number();
        match *external_port {
            ExternalPort::NodePort(_, port) => {
                let one = DirectPorts { address: None, protocol, first: port, last: port };
                let range = node_ports.entry(protocol).or_insert(one);
                range.first = range.first.min(port);
                range.last = range.last.max(port);
            }
            ExternalPort::Address(at) if context.inputs.openings.reachable.contains(&at.ip()) => {
                ports.push(DirectPorts::one(protocol, at));
            }
            ExternalPort::Address(_) => {}
        }
    }
    ports.extend(node_ports.into_values());
    ports
}

/// A member's claim to an address. Of two, the greater wins: an address may have moved on from a host that is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressClaim {
    /// Gossip reaches the member there, but it has no list, or it and this host are both nodes. Only rules use the address.
    Seen,
    /// It was proven in an earlier run.
    Remembered,
    /// It was proven at this time.
    Proven(Instant),
}

/// Builds the filter's table, and returns it with the addresses to remember. `remembered` are those of the last call or run.
pub(crate) fn build(
    context: &mut StepContext<'_>,
    members: &[MemberView],
    announced: &[Prefix],
    remembered: &CarriedAddresses,
) -> (UnderlayTable, CarriedAddresses) {
    let rib = context.gossip.rib();
    let is_announced = |address| announced.iter().any(|network| network.contains(address));
    let in_family =
        |overlay: &[IpAddr], like: IpAddr| overlay.iter().copied().find(|it| it.is_ipv4() == like.is_ipv4());

    let mut claimed: BTreeMap<IpAddr, (AddressClaim, HostId, UnderlayHost)> = BTreeMap::new();
    for member in members {
        let Some(peer) = context.host.peers().member(member.host) else { continue };
        let mut overlay = member.host_record.as_ref().map_or_else(Vec::new, |record| host_addresses(&record.prefixes));
        overlay.retain(|address| rib.owner(*address) == Some(PrefixOwner::Member(member.host)));

        let (claims, direct) = claims_of(context, member, remembered.get(&member.host));
        for (address, claim) in claims {
            if claimed.get(&address).is_some_and(|(other, ..)| *other > claim) {
                continue;
            }
            let host = UnderlayHost {
                location: OwnerLocation::Peer(peer.index),
                overlay: in_family(&overlay, address),
                is_carried: claim != AddressClaim::Seen,
                is_announced: is_announced(address),
                direct: Arc::clone(&direct),
            };
            claimed.insert(address, (claim, member.host, host));
        }
    }

    let own = &context.inputs.openings.addresses;
    claimed.retain(|address, _| !own.contains(address));
    let mut carried = CarriedAddresses::new();
    for (address, (_, member, _)) in claimed.iter().filter(|(_, (.., host))| host.is_carried) {
        carried.entry(*member).or_default().insert(*address);
    }
    // After a start, the members themselves may not be known yet.
    if !context.has_heard_members() {
        let is_unknown = |host: &HostId| members.iter().all(|member| member.host != *host);
        carried.extend(remembered.clone().into_iter().filter(|(host, _)| is_unknown(host)));
    }

    let listed: BTreeSet<IpAddr> = own_listed(context).collect();
    let direct: Arc<[DirectPorts]> = own_direct_ports(context).into();
    let own_overlay = &context.host_info.addresses;
    let own_host = |address: IpAddr| UnderlayHost {
        location: OwnerLocation::Local,
        overlay: in_family(own_overlay, address),
        is_carried: listed.contains(&address),
        is_announced: is_announced(address),
        direct: Arc::clone(&direct),
    };
    let own = own.iter().filter(|address| may_be_listed(&context.host_info.config, **address));
    let others = claimed.into_iter().map(|(address, (.., host))| (address, host));
    let hosts = others.chain(own.map(|address| (*address, own_host(*address))));
    (UnderlayTable::new(own_overlay.clone(), hosts), carried)
}

/// The addresses of a member, and its ports that are called without the overlay.
fn claims_of(
    context: &mut StepContext<'_>,
    member: &MemberView,
    remembered: Option<&BTreeSet<IpAddr>>,
) -> (BTreeMap<IpAddr, AddressClaim>, Arc<[DirectPorts]>) {
    let list = context.gossip.table_of::<UnderlayList>(member.host);
    let mut listed: BTreeSet<SocketAddr> = BTreeSet::new();
    let mut direct = Vec::new();
    for entry in list.keys() {
        match entry {
            UnderlayEntry::Address(at) => {
                listed.extend(may_be_listed(&context.host_info.config, at.ip()).then_some(at))
            }
            UnderlayEntry::Direct(ports) => direct.push(*ports),
            UnderlayEntry::Node => {}
        }
    }
    listed.retain(|at| !context.inputs.openings.addresses.contains(&at.ip()));

    // The address of a NAT is shared with other machines.
    let is_its_own = |at: &SocketAddr| {
        let is_endpoint = member.host_record.iter().flat_map(|record| &record.endpoints).any(|it| it.ip() == at.ip());
        listed.iter().any(|it| it.ip() == at.ip()) || list.is_empty() && is_endpoint && member.lacks(FEATURE_NAT)
    };
    let seen = member.validated_source.filter(is_its_own).map(|at| (at.ip(), AddressClaim::Seen));
    let mut claims: BTreeMap<IpAddr, AddressClaim> = seen.into_iter().collect();

    // Kubernetes requires that pods reach all nodes.
    if list.contains_key(&UnderlayEntry::Node) && HostKind::in_gossip(context.gossip) == HostKind::Node {
        return (claims, direct.into());
    }

    let may_still_have = |address: &&IpAddr| list.is_empty() || listed.iter().any(|at| at.ip() == **address);
    claims.extend(remembered.into_iter().flatten().filter(may_still_have).map(|it| (*it, AddressClaim::Remembered)));
    let proven = context.gossip.prove_addresses(member.host, &listed, context.now);
    claims.extend(proven.into_iter().map(|(at, since)| (at.ip(), AddressClaim::Proven(since))));
    (claims, direct.into())
}
