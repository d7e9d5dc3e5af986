//! A cluster in which most hosts are behind NAT: every pair must talk, directly where it can, also after a relay has died.

use std::time::Duration;

use overlay_routing::gossip::{IndirectPath, MemberState, MemberView};

use super::Request;
use crate::sim::cast;
use crate::sim::disk::Damage;
use crate::sim::fault::Fault;
use crate::sim::nat::NatKind;
use crate::sim::outcome::{Outcome, Row};
use crate::sim::violation::Violation;
use crate::sim::world::{Start, World};

const STEP: Duration = Duration::from_millis(250);
const LONGEST: Duration = Duration::from_secs(600);

/// Each running host's view of each other one, with both numbers.
fn views(world: &World) -> impl Iterator<Item = (usize, usize, MemberView)> {
    let running = || world.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.engine()?)));
    running().flat_map(move |(at, gossip)| {
        running().filter_map(move |(of, other)| Some((at, of, gossip.member(other.host_id())?)))
    })
}

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut world = World::new(request.settings(Start::Cold { within: Duration::from_secs(2) }, 0))?;
    // The referee knows nothing of NATs.
    world.referee.is_strict = false;
    for host in (0..request.nodes).filter(|host| host % 4 != 0) {
        world.nats.add(host, if host % 4 == 1 { NatKind::Symmetric } else { NatKind::KeepsPort });
    }
    world.run_for(Duration::from_secs(2))?;
    let all_up = |world: &World| views(world).all(|(.., view)| view.state.is_reachable());
    let met = world.run_to(LONGEST, STEP, all_up)?.unwrap_or(LONGEST);
    world.run_for(request.length(1.0))?;
    let needs_relay = |one, other| {
        let kinds = [one, other].map(|host| world.nats.kind(host));
        !kinds.contains(&None) && kinds.contains(&Some(NatKind::Symmetric))
    };
    let relayed: Vec<bool> =
        views(&world).filter(|it| it.2.bypass.is_some()).map(|it| needs_relay(it.0, it.1)).collect();
    let needless = relayed.iter().filter(|is_needed| !**is_needed).count() as f64 / views(&world).count() as f64;
    let before = world.traffic();
    world.run_for(Duration::from_secs(20))?;
    let sent = world.traffic().iter().zip(before).map(|(now, before)| now.bytes - before.bytes).max().unwrap_or(0);

    let dead = Some(IndirectPath::Relay(cast::identity(0).host_id()));
    let orphans = views(&world).filter(|(.., view)| view.bypass == dead).count();
    world.apply(Fault::Crash(0, Damage::None))?;
    let has_moved = |world: &World| views(world).all(|(.., it)| it.bypass != dead && it.state != MemberState::Degraded);
    let moved = world.run_to(LONGEST, STEP, |world| all_up(world) && has_moved(world))?.unwrap_or(LONGEST);
    // Without the daemon's data probes, a host asks four members a second.
    let turn = request.nodes as f64 / 4.0;
    let rows = vec![
        Row::limited("all pairs talk", met.as_secs_f64(), "s", 60.0),
        Row::shown("paths through a relay", relayed.len() as f64, ""),
        Row::limited("paths through a relay that could be direct", needless * 100.0, "%", 2.0),
        Row::limited("sent by the busiest host while idle", sent as f64 / 20e3, "kB/s", 10.0 + turn * 2.0),
        Row::shown("paths through the relay that dies", orphans as f64, ""),
        Row::limited("all of them have another", moved.as_secs_f64(), "s", 10.0 + turn * 2.0),
    ];
    Ok(request.outcome("reach", &world, rows))
}
