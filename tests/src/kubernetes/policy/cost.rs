//! The cost of a new connection between two pods with 10 policies and with 10,000, in two clusters that take turns.
//!
//! Nine of ten policies select both pods in both directions. Each names the other pod at another port, or the right port for other
//! pods or addresses, so none can be ruled out by its subject, its peers or its ports alone. The one that allows comes last.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{Kubernetes, Pod, Spec};
use overlay_netns_harness::netns;
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::delay::Door;
use super::store::{self, network_policy};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::kubernetes::footprint::resident_mib;
use crate::kubernetes::site::{self, THREE_NODES, overlayd_pod, start_who, wait_healthy};
use crate::kubernetes::speed::in_turns;
use crate::lab_name;

/// The port that is measured.
const PORT: u16 = 9000;
/// The first of the ports that the other policies name.
const OTHER_PORTS: u64 = 40_000;
/// Connections in one turn.
const TURN: usize = 200;
/// Clients that create policies at once.
const WRITERS: usize = 4;

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let count = run.count(10_000, 100).max(10);
    let (few, many) = (Contender::new("kfew", 10, run)?, Contender::new("kmany", count, run)?);
    let mut processor = [Vec::new(), Vec::new()];
    let connects = in_turns(run.count(100, 10).max(10), [(0, &few), (1, &many)], |(index, contender)| {
        let before = contender.processor_time()?;
        let median = contender.connect_often()?;
        processor[index].push(contender.processor_time()?.saturating_sub(before).as_secs_f64() * 1e6 / TURN as f64);
        Ok(median)
    })?;
    let mut figures = Vec::new();
    for (what, mut values) in [("a connect", connects), ("both daemons' processor time for a connection", processor)] {
        // Each turn is compared with its neighbour in time, because the machine's pace changes.
        let mut ratios: Vec<f64> = values[1].iter().zip(&values[0]).map(|(many, few)| many / few).collect();
        let [few, many] = values.each_mut().map(|values| percentile(values, 0.5));
        figures.extend([
            Figure::new(format!("{what}, 10 policies"), few, "us", Bound::None),
            Figure::new(format!("{what}, {count} policies"), many, "us", Bound::None),
            Figure::new(format!("{what}, {count} / 10"), percentile(&mut ratios, 0.5), "times", Bound::AtMost(1.3)),
        ]);
    }
    figures.extend(few.delay_and_memory(10)?);
    figures.extend(many.delay_and_memory(count)?);
    Ok(figures)
}

/// A cluster of two nodes with a pod on each.
struct Contender {
    cluster: Kubernetes,
    pods: Vec<Pod>,
    listener: TcpListener,
    /// The directories in `/proc` of overlayd and the agent, for each node.
    programs: Vec<[PathBuf; 2]>,
    delays: Vec<f64>,
}

impl Contender {
    fn new(name: &str, count: u64, run: &Run) -> Result<Contender> {
        let cluster = site::install(&lab_name(name), Spec { nodes: 2, ..THREE_NODES }, run.binaries.clone())?;
        let (pods, api) = (start_who(&cluster)?, cluster.api());
        // The one that allows and the door are two more.
        let write =
            |first: usize| (first as u64..count - 2).step_by(WRITERS).try_for_each(|it| store::create(&api, &miss(it)));
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS).map(|first| scope.spawn(move || write(first))).collect();
            writers.into_iter().try_for_each(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })?;
        store::create(&api, &policy("the-last", "who", &pods_of("who"), PORT.into()))?;
        // The door is written last, so all others are active once it has moved.
        let mut door = Door::new(&cluster, &pods)?;
        let delays = (0..20).map(|_| door.move_on()).collect::<Result<_>>()?;
        wait_healthy(&cluster)?;
        let listener = netns::within(&pods[1].network, || Ok(TcpListener::bind((pods[1].addresses[0], PORT))?))?;
        let programs = |pod: &Pod| {
            let mut processes = overlayd_pod(&cluster, &pod.node)?.processes;
            let [daemon, agent] = ["overlayd", "agent"].map(|name| processes.remove(name).context("no such container"));
            Ok([daemon?, agent?])
        };
        let programs = pods.iter().map(programs).collect::<Result<_>>()?;
        Ok(Contender { cluster, pods, listener, programs, delays })
    }

    /// Opens and closes the connections of one turn, and returns the median time of a connect in microseconds.
    fn connect_often(&self) -> Result<f64> {
        let to: SocketAddr = self.listener.local_addr()?;
        let connect = |_| {
            let start = Instant::now();
            let stream = TcpStream::connect_timeout(&to, Duration::from_secs(10))?;
            let took = start.elapsed();
            let accepted = self.listener.accept()?;
            // A reset leaves no port waiting.
            socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
            drop((stream, accepted));
            Ok(took.as_secs_f64() * 1e6)
        };
        let mut times: Vec<f64> = netns::within(&self.pods[0].network, || (0..TURN).map(connect).collect())?;
        Ok(percentile(&mut times, 0.5))
    }

    /// How long the threads of both daemons have run. Threads that end are lost, so it can go back.
    fn processor_time(&self) -> Result<Duration> {
        let mut nanoseconds = 0;
        for [daemon, _] in &self.programs {
            for thread in std::fs::read_dir(daemon.join("task"))? {
                let text = std::fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
                nanoseconds += text.split(' ').next().and_then(|it| it.parse().ok()).unwrap_or(0);
            }
        }
        ensure!(nanoseconds > 0, "the kernel does not tell how long a thread has run");
        Ok(Duration::from_nanos(nanoseconds))
    }

    fn delay_and_memory(mut self, count: u64) -> Result<Vec<Figure>> {
        self.cluster.check_logs();
        let told = |what: &str, value, unit| Figure::new(format!("{count} policies: {what}"), value, unit, Bound::None);
        let [daemon, agent] = &self.programs[1];
        Ok(vec![
            told("until both nodes enforce a change, median", percentile(&mut self.delays, 0.5), "ms"),
            told("the same, the longest of 20", percentile(&mut self.delays, 1.0), "ms"),
            told("overlayd, resident", resident_mib(daemon)?, "MiB"),
            told("overlay-kubernetes, resident", resident_mib(agent)?, "MiB"),
        ])
    }
}

/// A policy that does not allow the measured connection.
fn miss(number: u64) -> Value {
    let (name, other) = (format!("miss-{number}"), format!("other-{number}"));
    let block = json!({ "ipBlock": { "cidr": format!("{}/32", Ipv4Addr::from_bits(0xc612_0000 + number as u32)) } });
    match (number % 10, number % 4) {
        (0, _) => policy(&name, &other, &pods_of("who"), PORT.into()),
        (_, 0) => policy(&name, "who", &pods_of("who"), OTHER_PORTS + number),
        (_, 1) => policy(&name, "who", &pods_of(&other), PORT.into()),
        (_, 2) => policy(&name, "who", &block, PORT.into()),
        _ => policy(&name, "who", &pods_of(&other), OTHER_PORTS + number),
    }
}

fn policy(name: &str, app: &str, peer: &Value, port: u64) -> Value {
    let mut spec = pods_of(app);
    spec["ingress"] = json!([{ "from": [peer], "ports": [{ "port": port }] }]);
    spec["egress"] = json!([{ "to": [peer], "ports": [{ "port": port }] }]);
    network_policy("default", name, spec)
}

fn pods_of(app: &str) -> Value {
    json!({ "podSelector": { "matchLabels": { "app": app } } })
}
