//! The cost of a ClusterIP: throughput and the time of a connect, beside the pod's own address, in turns. The rates of a pod with
//! bandwidth annotations are measured on the same cluster.

use anyhow::Result;
use overlay_netns_harness::kubernetes::Spec;
use overlay_netns_harness::netns;
use serde_json::json;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::bandwidth;
use super::client::{Connection, ask};
use super::objects::{Condition, POD_PORT, SERVICE_PORT, create_service, set_endpoints};
use super::site::{self, THREE_NODES, eventually, start_who};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// The size of one download. Many short ones let the median bear a few in which the machine did something else.
const BYTES: u64 = 64 << 20;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kspeed"), Spec { nodes: 2, ..THREE_NODES }, run.binaries.clone())?;
    let pods = start_who(&cluster)?;
    let (client, server) = (&pods[0], &pods[1]);
    let address = create_service(&cluster.api(), "far", json!({}))?[0];
    set_endpoints(&cluster.api(), "far", &[(server, Condition::Ready)])?;
    let ways = [SocketAddr::new(server.addresses[0], POD_PORT), SocketAddr::new(address, SERVICE_PORT)];
    eventually("the Service to answer", || ask(&client.network, ways[1]))?;
    let timeout = Duration::from_secs(10);
    let (mut rates, mut connects) = netns::within(&client.network, || {
        let rates = in_turns(run.count(60, 5), ways, |to| Connection::open_here(to, timeout)?.download(BYTES))?;
        let connects = in_turns(run.count(4000, 400), ways, |to| {
            let start = Instant::now();
            let mut connection = Connection::open_here(to, timeout)?;
            let took = start.elapsed();
            // The server is done with this connection before the next is timed.
            connection.ask()?;
            Ok(took.as_secs_f64() * 1e6)
        })?;
        Ok((rates, connects))
    })?;
    // Each is compared with its neighbour in time, because the machine's pace changes by more than the difference.
    let mut ratios: Vec<f64> = rates[1].iter().zip(&rates[0]).map(|(service, direct)| service / direct).collect();
    let mut longer: Vec<f64> = connects[1].iter().zip(&connects[0]).map(|(service, direct)| service - direct).collect();
    let figures = vec![
        Figure::new("from a pod on another node, median", percentile(&mut rates[0], 0.5), "Mbit/s", Bound::None),
        Figure::new("through the ClusterIP, median", percentile(&mut rates[1], 0.5), "Mbit/s", Bound::None),
        Figure::new(
            "ClusterIP / direct, median of rounds",
            percentile(&mut ratios, 0.5),
            "times",
            Bound::AtLeast(0.95),
        ),
        Figure::new("connect to the pod, median", percentile(&mut connects[0], 0.5), "us", Bound::None),
        Figure::new(
            "connect through the ClusterIP: longer by",
            percentile(&mut longer, 0.5),
            "us",
            Bound::AtMost(20.0),
        ),
    ];
    Ok([figures, bandwidth::figures(&cluster, client, server)?].concat())
}

/// Measures both ways in each round, and changes which goes first.
pub(super) fn in_turns<T: Copy>(
    rounds: u64,
    ways: [T; 2],
    mut measure: impl FnMut(T) -> Result<f64>,
) -> Result<[Vec<f64>; 2]> {
    let mut values = [Vec::new(), Vec::new()];
    for round in 0..rounds as usize {
        for way in [round % 2, (round + 1) % 2] {
            values[way].push(measure(ways[way])?);
        }
    }
    Ok(values)
}
