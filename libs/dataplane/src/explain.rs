//! Why a flow would pass or not: the same decisions as the packet path's, for a tuple without a packet.

use std::net::IpAddr;

use overlay_wire::policy::FilterAction;

use crate::early;
use crate::end::EndClass;
use crate::note::PacketStage;
use crate::party::{Party, PartyKind};
use crate::path::{self, PathExit};
use crate::policy::{FlowTuple, LabelUse};
use crate::reason::DropReason;
use crate::step::{PathStep, StepOutcome};
use crate::tables::{OwnerLocation, PacketTables};
use crate::trace::{self, describe_end};
use crate::verdict::PacketOrigin;

/// Explains what happens here to the first packet of a flow; the last step decides. The packet is taken to come from the
/// owner of its source: from a peer if a peer owns it, else from the TUN. `is_own` tells addresses of this host that are
/// not the overlay's: flows between this host and its containers do not pass the packet path, but the same rules in the
/// kernel ([`HostPolicy`](crate::HostPolicy)).
#[must_use]
pub fn explain(tables: &PacketTables, tuple: &FlowTuple, is_own: impl Fn(IpAddr) -> bool) -> Vec<PathStep> {
    let mut steps = Vec::with_capacity(3);
    let mut step = |stage, outcome, detail: String, decided_by| {
        steps.push(PathStep { stage, outcome, detail, decided_by });
        outcome == StepOutcome::Pass
    };
    // A node's own link-local addresses are reached without the packet path.
    let of_node = [tuple.src, tuple.dst].into_iter().filter(|address| tables.is_node && is_own(*address));
    let allowed: Vec<IpAddr> =
        of_node.filter(|it| !it.is_loopback()).chain(tables.link_local.iter().copied()).collect();
    let is_allowed = |address| {
        let port = if address == tuple.src { tuple.src_port } else { tuple.dst_port };
        tables.may_call_reserved(address, &allowed) || early::is_resolver(address, Some(port))
    };
    let early = early::check_addresses(tuple.src, tuple.dst, is_allowed)
        .and_then(|()| early::check_tunnel(tuple.protocol))
        .and_then(|()| early::check_icmp_family(tuple.src.is_ipv4(), tuple.protocol));
    let (outcome, detail) = match early {
        Ok(()) => (StepOutcome::Pass, "addresses and protocol may appear on the overlay".to_owned()),
        Err(reason) => (StepOutcome::Drop(reason), format!("{tuple} never belongs on the overlay ({reason})")),
    };
    if !step(PacketStage::Early, outcome, detail, None) {
        return steps;
    }
    let (outcome, detail, classes) = match direct(tables, tuple, is_own) {
        Some(ends) => {
            let describe = |end| match end {
                EndClass::Host => "this host itself",
                EndClass::Behind => "in a network that this host announces",
                _ => "a container of this host",
            };
            let (from, to) = (describe(ends.0), describe(ends.1));
            let route = "directly, filtered by the kernel with the same rules";
            let classes = Some((ends.0, ends.1, LabelUse::Count));
            (StepOutcome::Pass, format!("{} is {from}, {} is {to}: {route}", tuple.src, tuple.dst), classes)
        }
        None => route(tables, tuple),
    };
    if !step(PacketStage::Path, outcome, detail, None) {
        return steps;
    }
    let Some((from, to, labels)) = classes else { return steps };
    let decision = tables.policy.decide_with(tuple, from, to, labels);
    let detail = trace::describe_policy(tables, tuple, decision.by);
    let outcome = match decision.action {
        FilterAction::Allow => StepOutcome::Pass,
        FilterAction::Deny => StepOutcome::Drop(decision.drop_reason()),
        FilterAction::Reject => StepOutcome::Reject(decision.drop_reason()),
    };
    step(PacketStage::Policy, outcome, detail, Some(decision.by));
    steps
}

/// The two ends, where one is this host and the other one of its containers, or where a network that it announces calls its overlay
/// address. Such packets do not pass the packet path.
#[must_use]
pub fn direct(
    tables: &PacketTables,
    tuple: &FlowTuple,
    is_own: impl Fn(IpAddr) -> bool,
) -> Option<(EndClass, EndClass)> {
    let local = &tables.local;
    let end = |address: IpAddr| {
        if local.host.contains(&address) || is_own(address) {
            Some(EndClass::Host)
        } else if local.prefixes.iter().any(|prefix| prefix.contains(address))
            && tables.policy.device_name(address).is_none()
        {
            Some(EndClass::Member)
        } else {
            None
        }
    };
    let announced = Party { kind: PartyKind::Network, location: Some(OwnerLocation::Local) };
    if local.host.contains(&tuple.dst) && tables.routed_party(tuple.src) == announced && !is_own(tuple.src) {
        return Some((EndClass::Behind, EndClass::Host));
    }

    let ends = (end(tuple.src)?, end(tuple.dst)?);
    (ends.0 != ends.1).then_some(ends)
}

/// Looks up the path: whether there is one, a description of it, and what its ends are.
fn route(tables: &PacketTables, tuple: &FlowTuple) -> (StepOutcome, String, Option<(EndClass, EndClass, LabelUse)>) {
    let source = tables.owner(tuple.src);
    let target = tables.owner(tuple.dst);
    let origin = match source {
        Some(OwnerLocation::Peer(peer)) => PacketOrigin::Peer(peer),
        Some(OwnerLocation::Local) | None => PacketOrigin::Tun,
    };
    let owners = format!(
        "{} is {}, {} is {}",
        tuple.src,
        describe_end(tables, tuple.src, source),
        tuple.dst,
        describe_end(tables, tuple.dst, target)
    ) + &trace::describe_domains(tables, tuple);
    match path::of_new_flow(tables, origin, tuple) {
        Ok(path) => {
            let route = match (origin, path.exit) {
                (_, PathExit::Peer(peer)) => format!("forwarded to {}", tables.peer_name(OwnerLocation::Peer(peer))),
                _ if tables.spoke(tuple.dst).is_some() => "goes into its tunnel".to_owned(),
                (PacketOrigin::Peer(_), PathExit::Tun) => "delivered here".to_owned(),
                (PacketOrigin::Tun, PathExit::Tun) => match path.to {
                    EndClass::Outside => "leaves through this host".to_owned(),
                    EndClass::Host | EndClass::Member | EndClass::Behind | EndClass::Foreign => {
                        "stays on this host".to_owned()
                    }
                },
            };
            (StepOutcome::Pass, format!("{owners}: {route}"), Some((path.from, path.to, path.labels)))
        }
        Err(DropReason::NoOwner) => (StepOutcome::Reject(DropReason::NoOwner), owners, None),
        Err(reason) => (StepOutcome::Drop(reason), format!("{owners}: this host is not on the way ({reason})"), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{DecidedBy, DefaultReason};
    use crate::testing::{ip, tables};

    const CONTAINER: &str = "10.42.1.5";

    #[test]
    fn explanation_knows_the_host_behind_every_address_of_its_own() {
        let tables = tables("reject tcp/22 from any to 192.0.2.1\nallow tcp/22 from any to any\ndefault members");
        let nic = ip("192.0.2.1");
        let last = |src: &str, dst: &str, protocol, dst_port| {
            let tuple = FlowTuple { src: ip(src), dst: ip(dst), protocol, src_port: 1000, dst_port };
            explain(&tables, &tuple, |address| address == nic).pop().expect("at least one step")
        };
        let (rule, default) = (|describe| Some(DecidedBy::Rule(describe)), |reason| Some(DecidedBy::Default(reason)));
        for (src, dst, protocol, port, outcome, by) in [
            (CONTAINER, "10.42.1.1", 6, 22, StepOutcome::Pass, rule(1)),
            (
                CONTAINER,
                "10.42.1.1",
                6,
                23,
                StepOutcome::Reject(DropReason::PolicyDefault),
                default(DefaultReason::HostClosed),
            ),
            (CONTAINER, "10.42.1.1", 1, 0, StepOutcome::Pass, default(DefaultReason::HostEcho)),
            (CONTAINER, "192.0.2.1", 6, 22, StepOutcome::Reject(DropReason::PolicyReject), rule(0)),
            (
                CONTAINER,
                "192.0.2.1",
                6,
                23,
                StepOutcome::Reject(DropReason::PolicyDefault),
                default(DefaultReason::HostClosed),
            ),
            ("192.0.2.1", CONTAINER, 6, 23, StepOutcome::Pass, default(DefaultReason::Members)),
            // The same address on the outside is not a host.
            (CONTAINER, "192.0.2.2", 6, 23, StepOutcome::Pass, default(DefaultReason::Egress)),
            (
                "192.0.2.2",
                CONTAINER,
                6,
                23,
                StepOutcome::Reject(DropReason::PolicyDefault),
                default(DefaultReason::Stranger),
            ),
            (CONTAINER, "10.42.1.1", 47, 0, StepOutcome::Drop(DropReason::NestedTunnel), None),
            (CONTAINER, "10.42.1.1", 58, 0, StepOutcome::Drop(DropReason::IcmpType), None),
            (CONTAINER, "127.0.0.1", 6, 22, StepOutcome::Drop(DropReason::Martian), None),
        ] {
            let step = last(src, dst, protocol, port);
            assert_eq!((step.outcome, step.decided_by), (outcome, by), "{src} to {dst}: {step:?}");
        }
    }
}
