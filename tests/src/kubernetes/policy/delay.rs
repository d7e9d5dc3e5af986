//! How soon the last node enforces a changed policy, measured with packets.
//!
//! One NetworkPolicy opens a single port of a pod on each node, and each write moves it to a new one. The time runs from the API
//! server's answer until a datagram has reached the new port on every node. The old port must be closed by then.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{Api, Kubernetes, Pod};
use serde_json::{Value, json};
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use super::probe::wait_for_policies;
use super::store::{self, network_policy};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::kubernetes::fixture::ways;
use crate::kubernetes::objects::POD_PORT;
use crate::kubernetes::site::{self, THREE_NODES, start_who};
use crate::{lab_name, udp_socket};

const FIRST_PORT: u16 = 20_000;
/// The pause between two probes of a node. Probing without one would take the processor from what is measured.
const PROBE_PAUSE: Duration = Duration::from_millis(1);
/// How long a port is probed to see that it is closed.
const SILENCE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kdelay"), THREE_NODES, run.binaries.clone())?;
    let pods = start_who(&cluster)?;
    let mut door = Door::new(&cluster, &pods)?;
    let mut times = Vec::new();
    for write in 0..run.count(300, 20) {
        // The pauses vary, so that the writes do not fall in step with a timer.
        std::thread::sleep(Duration::from_millis(write * 137 % 700));
        times.push(door.move_on()?);
    }
    cluster.check_logs();
    Ok(vec![
        Figure::new("writes", times.len() as f64, "writes", Bound::None),
        Figure::new(
            "until the last of three nodes enforces one, median",
            percentile(&mut times, 0.5),
            "ms",
            Bound::None,
        ),
        Figure::new("the same, p99", percentile(&mut times, 0.99), "ms", Bound::AtMost(500.0)),
        Figure::new("the same, at most", percentile(&mut times, 1.0), "ms", Bound::None),
    ])
}

/// A policy that opens one port of the pods of `who` to each other.
pub(super) struct Door<'a> {
    api: Api,
    pods: &'a [Pod],
    port: u16,
}

impl<'a> Door<'a> {
    /// Creates the policy, and waits until it is active. No other policy may open the port of `who` to these pods.
    pub(super) fn new(cluster: &Kubernetes, pods: &'a [Pod]) -> Result<Door<'a>> {
        let mut door = Door { api: cluster.api(), pods, port: FIRST_PORT };
        store::create(&door.api, &door.policy())?;
        let closed = door.pairs().flat_map(|(from, to)| ways(&from.name, &from.network, &to.addresses, POD_PORT));
        wait_for_policies(cluster, &[], &closed.collect::<Vec<_>>())?;
        door.move_on()?;
        Ok(door)
    }

    /// Opens the next port instead, and returns the milliseconds until all nodes have done so.
    pub(super) fn move_on(&mut self) -> Result<f64> {
        self.port += 1;
        let (old, new) = (self.lines(self.port - 1)?, self.lines(self.port)?);
        ensure!(first_arrivals(&new, SILENCE)?.iter().all(Option::is_none), "port {} is open too early", self.port);
        let (accepted, arrivals) = std::thread::scope(|scope| {
            let probes = scope.spawn(|| first_arrivals(&new, TIMEOUT));
            let accepted = store::change(&self.api, &self.policy()).map(|()| Instant::now());
            (accepted, probes.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let (accepted, arrivals) = (accepted?, arrivals?.into_iter().collect::<Option<Vec<_>>>());
        let last = arrivals.and_then(|all| all.into_iter().max()).context("a node never enforced the change")?;
        ensure!(first_arrivals(&old, SILENCE)?.iter().all(Option::is_none), "port {} stays open", self.port - 1);
        Ok(last.saturating_duration_since(accepted).as_secs_f64() * 1e3)
    }

    fn policy(&self) -> Value {
        let who = json!({ "matchLabels": { "app": "who" } });
        let ports = json!([{ "protocol": "UDP", "port": self.port }]);
        let spec = json!({
            "podSelector": who,
            "ingress": [{ "from": [{ "podSelector": who }], "ports": ports }],
            "egress": [{ "to": [{ "podSelector": who }], "ports": ports }],
        });
        network_policy("default", "door", spec)
    }

    fn pairs(&self) -> impl Iterator<Item = (&Pod, &Pod)> {
        self.pods.iter().zip(self.pods.iter().cycle().skip(1))
    }

    /// For each pod, a socket that sends to the next pod and the one that receives there. The families take turns.
    fn lines(&self, port: u16) -> Result<Vec<[UdpSocket; 2]>> {
        let family = usize::from(port % 2);
        let line = |(from, to): (&Pod, &Pod)| {
            let receiver = udp_socket(&to.network, SocketAddr::new(to.addresses[family], port))?;
            receiver.set_nonblocking(true)?;
            let sender = udp_socket(&from.network, SocketAddr::new(from.addresses[family], 0))?;
            sender.connect(receiver.local_addr()?)?;
            Ok([sender, receiver])
        };
        self.pairs().map(line).collect()
    }
}

/// Sends on each line until a datagram arrives or the time is over, and says when each first did.
fn first_arrivals(lines: &[[UdpSocket; 2]], limit: Duration) -> Result<Vec<Option<Instant>>> {
    let (start, mut arrivals) = (Instant::now(), vec![None; lines.len()]);
    while arrivals.contains(&None) && start.elapsed() < limit {
        for ([sender, receiver], arrival) in lines.iter().zip(&mut arrivals).filter(|(_, it)| it.is_none()) {
            if receiver.recv(&mut [0]).is_ok() {
                *arrival = Some(Instant::now());
            } else {
                sender.send(b"?")?;
            }
        }
        std::thread::sleep(PROBE_PAUSE);
    }
    Ok(arrivals)
}
