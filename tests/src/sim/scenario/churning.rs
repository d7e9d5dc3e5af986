//! A Kubernetes cluster in which pods start and end all the time: what gossip costs each node, and how soon it has the labels
//! that it needs.
//!
//! Both nodes of a flow need the PODS record of the other end, and its container labels too if hand-written rules name labels. Every
//! pod calls some others and one of a few DNS servers, and one monitor calls every pod, so its node follows the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_routing::gossip::Gossip;
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::Request;
use crate::sim::link::below;
use crate::sim::outcome::{Outcome, Row, percentile};
use crate::sim::pods::{Pod, Pods, with_engine};
use crate::sim::violation::Violation;
use crate::sim::world::{Members, Settings, Start, World};

/// Each node starts one pod in this time and ends one, on average: a hundred a second among a thousand nodes.
const CHURN_INTERVAL: Duration = Duration::from_secs(10);
/// How many other pods each pod calls.
const CALLED: usize = 5;
const DNS_SERVERS: usize = 4;
/// How often waiting packets and ended pods are looked at.
const STEP: Duration = Duration::from_millis(10);
/// As in the packet path: how often labels are asked for, and how long a packet waits for them.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
const PACKET_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may go on knowing a pod that has ended. Its address is given out again after 60 s.
const FORGET_TIMEOUT: Duration = Duration::from_secs(10);
/// The most gossip that a node may send and receive together for each thing that it needs to know about pods, in kB/s.
const MAX_TRAFFIC: f64 = 100.0;

/// The facts that a node needs about the other end of a flow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    Record,
    RecordAndLabels,
}

impl Needs {
    fn max_traffic(self) -> f64 {
        if self == Self::Record { MAX_TRAFFIC } else { 2.0 * MAX_TRAFFIC }
    }

    fn ask(self, engine: &mut Gossip, addresses: &[IpAddr], now: Instant) {
        engine.ask_pods(addresses, now);
        if self == Self::RecordAndLabels {
            engine.ask_labels(&engine.labels_to_ask_for(addresses), now);
        }
    }

    /// Whether what a node knows about a pod is right; `None` if something is missing.
    fn is_right_at(self, pods: &Pods, world: &World, node: usize, pod: Pod) -> Option<bool> {
        let are_labels_right = self == Self::Record || pods.is_right_at(world, node, pod)?;
        Some(pods.is_record_right_at(world, node, pod)? && are_labels_right)
    }
}

/// The first packet of a flow, on its way.
struct Packet {
    from: Pod,
    to: Pod,
    began: Duration,
    /// Whether it has passed the sender's node.
    has_left: bool,
    /// When the node that has it first asked for labels, and when it asks next.
    asking: Option<(Duration, Duration)>,
}

#[derive(Default)]
struct Tally {
    waits: Vec<Duration>,
    denied: usize,
    wrong: usize,
    forgetting: Vec<Duration>,
}

struct Cluster {
    world: World,
    needs: Needs,
    pods: Pods,
    rng: ChaCha8Rng,
    /// The monitor and the DNS servers, which stay.
    fixed: Vec<Pod>,
    /// All other pods.
    running: Vec<Pod>,
    /// The nodes that have needed each pod's labels.
    needed_at: BTreeMap<Pod, Vec<usize>>,
    packets: Vec<Packet>,
    /// Pods that have ended, when, and a node that still knows them.
    remembered: Vec<(Pod, Duration, usize)>,
    tally: Tally,
}

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    churn(request, "pods", Needs::RecordAndLabels)
}

pub(super) fn run_without_rules(request: &Request) -> Result<Outcome, Box<Violation>> {
    churn(request, "pods-no-rules", Needs::Record)
}

fn churn(request: &Request, scenario: &str, needs: Needs) -> Result<Outcome, Box<Violation>> {
    let settings = Settings { members: Members::Nodes, ..request.settings(Start::Introduced, 0) };
    let mut cluster = Cluster {
        world: World::new(settings)?,
        needs,
        pods: Pods::new(request.nodes),
        rng: ChaCha8Rng::seed_from_u64(request.seed ^ 3),
        fixed: Vec::new(),
        running: Vec::new(),
        needed_at: BTreeMap::new(),
        packets: Vec::new(),
        remembered: Vec::new(),
        tally: Tally::default(),
    };
    cluster.world.run_for(Duration::from_secs(2))?;
    cluster.fill(request.runs(100))?;
    let bytes = |world: &World| world.nodes.iter().map(|it| it.sent.bytes + it.received.bytes).collect::<Vec<_>>();
    let (before, length) = (bytes(&cluster.world), request.length(1.0));
    let replaced = cluster.churn(length)?;
    let after = bytes(&cluster.world);
    let rates = after.iter().zip(before).map(|(after, before)| (after - before) as f64 / 1e3 / length.as_secs_f64());
    let rates: Vec<f64> = rates.collect();
    while !cluster.packets.is_empty() || !cluster.remembered.is_empty() {
        cluster.step()?;
    }
    cluster.world.require_equal_tables()?;
    let (mean, most) = (rates.iter().sum::<f64>() / rates.len() as f64, rates.iter().copied().fold(0.0, f64::max));
    let Tally { waits, denied, wrong, forgetting } = &cluster.tally;
    let rows = vec![
        Row::shown("pods", (cluster.running.len() + cluster.fixed.len()) as f64, ""),
        Row::shown("pods that start, and that end", replaced as f64 / length.as_secs_f64(), "1/s"),
        Row::limited("sent and received per node, mean, headers included", mean, "kB/s", MAX_TRAFFIC),
        Row::limited("sent and received per node, most", most, "kB/s", needs.max_traffic()),
        Row::shown("flows opened", waits.len() as f64, ""),
        Row::shown("both ends have the labels, p50", percentile(waits, 50.0), "s"),
        Row::limited("both ends have the labels, p99", percentile(waits, 99.0), "s", 1.0),
        Row::limited("packets denied for lack of labels", *denied as f64, "", 0.0),
        Row::limited("packets judged by wrong labels", *wrong as f64, "", 0.0),
        Row::limited("an ended pod is forgotten, p99", percentile(forgetting, 99.0), "s", 1.0),
        Row::limited("an ended pod is forgotten, slowest", percentile(forgetting, 100.0), "s", 5.0),
        Row::limited("labels missing or wrong at the end", cluster.count_missing() as f64, "", 0.0),
    ];
    Ok(request.outcome(scenario, &cluster.world, rows))
}

impl Cluster {
    /// Starts the first pods, and lets each node ask for all the labels that their flows need.
    fn fill(&mut self, pods_per_node: usize) -> Result<(), Box<Violation>> {
        let nodes = self.world.nodes.len();
        for node in 0..nodes {
            let mut started: Vec<Pod> = (0..pods_per_node).filter_map(|_| self.pods.start(node)).collect();
            self.fixed.extend(started.pop_if(|_| node <= DNS_SERVERS));
            self.running.extend(started);
            self.pods.publish(&mut self.world, node)?;
        }
        let mut needed: Vec<BTreeSet<IpAddr>> = vec![BTreeSet::new(); nodes];
        for pod in self.running.clone() {
            for (node, other) in self.flows_of(pod).into_iter().flat_map(|(a, b)| [(a.node, b), (b.node, a)]) {
                if needed[node].insert(other.address) {
                    self.needed_at.entry(other).or_default().push(node);
                }
            }
        }
        for (node, addresses) in needed.into_iter().enumerate() {
            with_engine(&mut self.world, node, |engine, now| self.needs.ask(engine, &Vec::from_iter(addresses), now))?;
            self.world.run_for(STEP)?;
        }
        self.world.run_for(Duration::from_secs(5))
    }

    /// The flows between nodes that a new pod brings.
    fn flows_of(&mut self, pod: Pod) -> Vec<(Pod, Pod)> {
        let mut pick = |among: &[Pod]| among.get(below(&mut self.rng, among.len().max(1))).map(|other| (pod, *other));
        let mut flows: Vec<_> = (0..CALLED).filter_map(|_| pick(&self.running)).collect();
        flows.extend(pick(&self.fixed[1..]));
        flows.push((self.fixed[0], pod));
        flows.retain(|(from, to)| from.node != to.node);
        flows
    }

    /// Replaces pods at the steady rate, and returns how many.
    fn churn(&mut self, length: Duration) -> Result<u32, Box<Violation>> {
        let (began, gap) = (self.world.now(), CHURN_INTERVAL / self.world.nodes.len() as u32);
        let mut replaced = 0;
        while self.world.now() < began + length {
            while began + gap * replaced <= self.world.now() {
                self.start_pod()?;
                self.end_pod()?;
                replaced += 1;
            }
            self.step()?;
        }
        Ok(replaced)
    }

    fn start_pod(&mut self) -> Result<(), Box<Violation>> {
        let Some(pod) = self.pods.start(below(&mut self.rng, self.world.nodes.len())) else { return Ok(()) };
        let (flows, began) = (self.flows_of(pod), self.world.now());
        self.packets.extend(flows.into_iter().map(|(from, to)| Packet {
            from,
            to,
            began,
            has_left: false,
            asking: None,
        }));
        self.running.push(pod);
        self.pods.publish(&mut self.world, pod.node)
    }

    fn end_pod(&mut self) -> Result<(), Box<Violation>> {
        if self.running.is_empty() {
            return Ok(());
        }
        let pod = self.running.swap_remove(below(&mut self.rng, self.running.len()));
        let (nodes, now) = (self.needed_at.remove(&pod).unwrap_or_default(), self.world.now());
        self.remembered.extend(nodes.into_iter().map(|node| (pod, now, node)));
        self.pods.end(pod);
        self.pods.publish(&mut self.world, pod.node)
    }

    fn step(&mut self) -> Result<(), Box<Violation>> {
        for packet in std::mem::take(&mut self.packets) {
            let waiting = self.decide(packet)?;
            self.packets.extend(waiting);
        }
        self.world.run_for(STEP)?;
        let Self { world, pods, remembered, tally, .. } = self;
        remembered.retain(|(pod, ended, node)| {
            let age = world.now() - *ended;
            let known = pods.is_record_right_at(world, *node, *pod).or_else(|| pods.is_right_at(world, *node, *pod));
            let is_waiting = known.is_some() && age < FORGET_TIMEOUT;
            tally.forgetting.extend((!is_waiting).then_some(age));
            is_waiting
        });
        Ok(())
    }

    /// Does with a packet what the node that has it does. Returns it unless its way has ended.
    fn decide(&mut self, packet: Packet) -> Result<Option<Packet>, Box<Violation>> {
        let (Packet { from, to, .. }, now) = (&packet, self.world.now());
        if self.pods.labels(*from).is_none() || self.pods.labels(*to).is_none() {
            return Ok(None);
        }
        let (node, other) = if packet.has_left { (to.node, *from) } else { (from.node, *to) };
        let Some(is_right) = self.needs.is_right_at(&self.pods, &self.world, node, other) else {
            let (first, mut next) = packet.asking.unwrap_or((now, now));
            if now >= first + PACKET_TIMEOUT {
                self.tally.denied += 1;
                return Ok(None);
            }
            if now >= next {
                with_engine(&mut self.world, node, |engine, now| self.needs.ask(engine, &[other.address], now))?;
                next += ASK_INTERVAL;
            }
            return Ok(Some(Packet { asking: Some((first, next)), ..packet }));
        };
        self.tally.wrong += usize::from(!is_right);
        self.needed_at.entry(other).or_default().push(node);
        if packet.has_left {
            self.tally.waits.push(now - packet.began);
            return Ok(None);
        }
        let member = self.pods.host(to.node);
        with_engine(&mut self.world, node, |engine, now| {
            engine.introduce_pod(member, from.address, now);
            if self.needs == Needs::RecordAndLabels {
                engine.introduce_labels(member, from.address, now);
            }
        })?;
        Ok(Some(Packet { has_left: true, asking: None, ..packet }))
    }

    /// How often a node lacks the right labels of a running pod that it has needed.
    fn count_missing(&self) -> usize {
        let pairs = self.needed_at.iter().flat_map(|(pod, nodes)| nodes.iter().map(move |node| (*node, *pod)));
        pairs.filter(|(node, pod)| self.needs.is_right_at(&self.pods, &self.world, *node, *pod) != Some(true)).count()
    }
}
