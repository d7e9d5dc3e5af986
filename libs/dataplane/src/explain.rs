//! Why a flow would pass or not: the same decisions as the packet path's, for a tuple without a packet.

use std::net::IpAddr;

use overlay_wire::policy::Action;

use crate::early;
use crate::end::End;
use crate::note::Stage;
use crate::path::{self, Exit};
use crate::policy::{LabelUse, Tuple};
use crate::reason::DropReason;
use crate::step::{Outcome, Step};
use crate::tables::{Route, Tables};
use crate::trace::{self, describe_end};
use crate::verdict::Origin;

/// Explains what happens here to the first packet of a flow; the last step decides. The packet is taken to come from the
/// owner of its source: from a peer if a peer owns it, else from the TUN. `is_own` tells addresses of this host that are
/// not the overlay's: flows between this host and its containers do not pass the packet path, but the same rules in the
/// kernel ([`HostPolicy`](crate::HostPolicy)).
#[must_use]
pub fn explain(tables: &Tables, tuple: &Tuple, is_own: impl Fn(IpAddr) -> bool) -> Vec<Step> {
    let mut steps = Vec::with_capacity(3);
    let mut step = |stage, outcome, detail: String, decided_by| {
        steps.push(Step { stage, outcome, detail, decided_by });
        outcome == Outcome::Pass
    };
    // A node's own link-local addresses are reached without the packet path.
    let of_node = [tuple.src, tuple.dst].into_iter().filter(|address| tables.is_node && is_own(*address));
    let allowed: Vec<IpAddr> =
        of_node.filter(|it| !it.is_loopback()).chain(tables.link_local.iter().copied()).collect();
    let early = early::addresses(tuple.src, tuple.dst, &allowed)
        .and_then(|()| early::tunnel(tuple.protocol))
        .and_then(|()| early::family(tuple.src.is_ipv4(), tuple.protocol));
    let (outcome, detail) = match early {
        Ok(()) => (Outcome::Pass, "addresses and protocol may appear on the overlay".to_owned()),
        Err(reason) => (Outcome::Drop(reason), format!("{tuple} never belongs on the overlay ({reason})")),
    };
    if !step(Stage::Early, outcome, detail, None) {
        return steps;
    }
    let (outcome, detail, classes) = match direct(tables, tuple, is_own) {
        Some(ends) => {
            let describe = |end| if end == End::Host { "this host itself" } else { "a container of this host" };
            let (from, to) = (describe(ends.0), describe(ends.1));
            let route = "directly, filtered by the kernel with the same rules";
            let classes = Some((ends.0, ends.1, LabelUse::Count));
            (Outcome::Pass, format!("{} is {from}, {} is {to}: {route}", tuple.src, tuple.dst), classes)
        }
        None => route(tables, tuple),
    };
    if !step(Stage::Path, outcome, detail, None) {
        return steps;
    }
    let Some((from, to, labels)) = classes else { return steps };
    let decision = tables.policy.decide_with(tuple, from, to, labels);
    let detail = trace::describe_policy(tables, tuple, decision.by);
    let outcome = match decision.action {
        Action::Allow => Outcome::Pass,
        Action::Deny => Outcome::Drop(decision.drop_reason()),
        Action::Reject => Outcome::Reject(decision.drop_reason()),
    };
    step(Stage::Policy, outcome, detail, Some(decision.by));
    steps
}

/// The two ends, where one is this host and the other one of its containers: such packets do not pass the packet path.
#[must_use]
pub fn direct(tables: &Tables, tuple: &Tuple, is_own: impl Fn(IpAddr) -> bool) -> Option<(End, End)> {
    let local = &tables.local;
    let end = |address: IpAddr| {
        if local.host.contains(&address) || is_own(address) {
            Some(End::Host)
        } else if local.prefixes.iter().any(|prefix| prefix.contains(address))
            && tables.policy.device_name(address).is_none()
        {
            Some(End::Member)
        } else {
            None
        }
    };
    let ends = (end(tuple.src)?, end(tuple.dst)?);
    (ends.0 != ends.1).then_some(ends)
}

/// Looks up the path: whether there is one, a description of it, and what its ends are.
fn route(tables: &Tables, tuple: &Tuple) -> (Outcome, String, Option<(End, End, LabelUse)>) {
    let source = tables.owner(tuple.src);
    let target = tables.owner(tuple.dst);
    let origin = match source {
        Some(Route::Peer(peer)) => Origin::Peer(peer),
        Some(Route::Local) | None => Origin::Tun,
    };
    let owners = format!(
        "{} is {}, {} is {}",
        tuple.src,
        describe_end(tables, tuple.src, source),
        tuple.dst,
        describe_end(tables, tuple.dst, target)
    ) + &trace::describe_domains(tables, tuple);
    match path::find(tables, origin, tuple.src, tuple.dst) {
        Ok(path) => {
            let route = match (origin, path.exit) {
                (_, Exit::Peer(peer)) => format!("forwarded to {}", tables.peer_name(Route::Peer(peer))),
                _ if tables.spoke(tuple.dst).is_some() => "goes into its tunnel".to_owned(),
                (Origin::Peer(_), Exit::Tun) => "delivered here".to_owned(),
                (Origin::Tun, Exit::Tun) => match path.to {
                    End::Outside => "leaves through this host".to_owned(),
                    End::Host | End::Member | End::Behind | End::Foreign => "stays on this host".to_owned(),
                },
            };
            (Outcome::Pass, format!("{owners}: {route}"), Some((path.from, path.to, path.labels)))
        }
        Err(DropReason::NoOwner) => (Outcome::Reject(DropReason::NoOwner), owners, None),
        Err(reason) => (Outcome::Drop(reason), format!("{owners}: this host is not on the path ({reason})"), None),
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
            let tuple = Tuple { src: ip(src), dst: ip(dst), protocol, src_port: 1000, dst_port };
            explain(&tables, &tuple, |address| address == nic).pop().expect("at least one step")
        };
        let (rule, default) = (|describe| Some(DecidedBy::Rule(describe)), |reason| Some(DecidedBy::Default(reason)));
        for (src, dst, protocol, port, outcome, by) in [
            (CONTAINER, "10.42.1.1", 6, 22, Outcome::Pass, rule(1)),
            (
                CONTAINER,
                "10.42.1.1",
                6,
                23,
                Outcome::Reject(DropReason::PolicyDefault),
                default(DefaultReason::HostClosed),
            ),
            (CONTAINER, "10.42.1.1", 1, 0, Outcome::Pass, default(DefaultReason::HostEcho)),
            (CONTAINER, "192.0.2.1", 6, 22, Outcome::Reject(DropReason::PolicyReject), rule(0)),
            (
                CONTAINER,
                "192.0.2.1",
                6,
                23,
                Outcome::Reject(DropReason::PolicyDefault),
                default(DefaultReason::HostClosed),
            ),
            ("192.0.2.1", CONTAINER, 6, 23, Outcome::Pass, default(DefaultReason::Members)),
            // The same address on the outside is not a host.
            (CONTAINER, "192.0.2.2", 6, 23, Outcome::Pass, default(DefaultReason::Egress)),
            (
                "192.0.2.2",
                CONTAINER,
                6,
                23,
                Outcome::Reject(DropReason::PolicyDefault),
                default(DefaultReason::Stranger),
            ),
            (CONTAINER, "10.42.1.1", 47, 0, Outcome::Drop(DropReason::NestedTunnel), None),
            (CONTAINER, "10.42.1.1", 58, 0, Outcome::Drop(DropReason::IcmpType), None),
            (CONTAINER, "127.0.0.1", 6, 22, Outcome::Drop(DropReason::Martian), None),
        ] {
            let step = last(src, dst, protocol, port);
            assert_eq!((step.outcome, step.decided_by), (outcome, by), "{src} to {dst}: {step:?}");
        }
    }
}
