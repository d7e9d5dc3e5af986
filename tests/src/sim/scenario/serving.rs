//! Ten thousand instances of a thousand services: all at once, and then one change after the other.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_wire::service::{Health, Instance, Registration};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::Request;
use crate::sim::cast;
use crate::sim::link::below;
use crate::sim::outcome::{Outcome, Row, percentile};
use crate::sim::violation::Violation;
use crate::sim::world::{Start, World};

/// Instances on each host.
const EACH: usize = 100;
/// How long a change may take until every host knows it, for 99 of 100 changes.
const CHANGE: f64 = 5.0;
/// How long to wait for a change that does not arrive.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The instances of a host, another one of double weight from turn to turn.
fn instances(host: usize, turn: usize) -> BTreeMap<String, Instance> {
    let one = |n: usize| {
        let subnet = cast::subnet(host).addr();
        let address = match subnet {
            IpAddr::V4(ip) => IpAddr::from((u32::from(ip) + 4 + n as u32).to_be_bytes()),
            IpAddr::V6(_) => subnet,
        };
        let service = format!("service-{}", (host * EACH + n) % 1000);
        let weight = if turn > 0 && n == turn % EACH { 2 } else { 1 };
        let registration = Registration { id: format!("i{n}"), weight, ..Registration::new(&service, address, 8080) };
        (format!("i{n}"), registration.instance(|_| Health::Passing))
    };
    (0..EACH).map(one).collect()
}

fn publish(world: &mut World, host: usize, turn: usize) -> Result<(), Box<Violation>> {
    let clock = world.nodes[host].clock(world.base, world.now());
    if let Some(engine) = world.nodes[host].engine_mut() {
        let left_out = engine.publish_services(&instances(host, turn), clock);
        assert_eq!(left_out, 0, "a hundred instances have room");
    }
    world.drain(host)
}

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut world = World::new(request.settings(Start::Introduced, 0))?;
    world.run_for(Duration::from_secs(5))?;
    for host in 0..request.nodes {
        publish(&mut world, host, 0)?;
    }
    let step = Duration::from_millis(50);
    let all = world.run_to(TIMEOUT, step, World::same_records)?;
    let mut rng = ChaCha8Rng::seed_from_u64(request.seed ^ 2);
    let mut took = Vec::new();
    for turn in 1..=request.runs(100) {
        let origin = below(&mut rng, request.nodes);
        publish(&mut world, origin, turn)?;
        took.push(world.run_to(TIMEOUT, step, World::same_records)?.unwrap_or(TIMEOUT));
    }
    let rows = vec![
        Row::shown("instances", (request.nodes * EACH) as f64, ""),
        Row::limited("all registered at once, known to all", all.unwrap_or(TIMEOUT).as_secs_f64(), "s", 60.0),
        Row::shown("changes", took.len() as f64, ""),
        Row::shown("known to all, p50", percentile(&took, 50.0), "s"),
        Row::limited("known to all, p99", percentile(&took, 99.0), "s", CHANGE),
    ];
    Ok(request.outcome("services", &world, rows))
}
