//! New pods pass no packet before their policies are active.
//!
//! Each pod is created right after the only policy that selects it. From its first instruction it sends datagrams to a pod on its
//! node, a pod on another, its node and the outside, at a forbidden port and at an allowed one. From before it exists, pods send
//! datagrams to the addresses that it will get, and its kernel counts those that arrive.
//!
//! Each batch has one pod whose policy allows everything. It is the control: all its packets must be seen.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_control::api::{AddressState, IpamRequest, IpamResponse, Request, Response};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes, Pod};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{wait_at_most, wait_slowly};
use overlay_wire::Prefix;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::store::{self, network_policy};
use crate::figures::{Bound, Figure, Run};
use crate::kubernetes::client::ask;
use crate::kubernetes::objects::{POD_PORT, PODS, pod};
use crate::kubernetes::site::{self, THREE_NODES, overlayd_pod, start_who};
use crate::{hold_much, lab_name, udp_socket};

const FORBIDDEN: u16 = 7001;
const ALLOWED: u16 = 7002;
/// A pod sends to four places in two families.
const TARGETS: usize = 8;
/// The pause between two datagrams to a future pod. Attaching a pod takes several times as long.
const PAUSE: Duration = Duration::from_millis(4);
/// The senders to a future pod take turns: one on its node and one on another, each in two families.
const SENDERS: usize = 4;
/// How long stopped agents stay behind. It is longer than the kubelet needs to ask for a pod's network.
const LAG: Duration = Duration::from_millis(1500);
/// How much longer they stay stopped for a kubelet that is slow. It is less than a plugin waits for its pod's labels.
const MAX_FURTHER_LAG: Duration = Duration::from_secs(8);
/// An address whose cooldown ends within this many seconds may be given to the next batch.
const SOON_FREE: u64 = 8;

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kstarts"), THREE_NODES, run.binaries.clone())?;
    let mut starts = Starts::new(&cluster, start_who(&cluster)?)?;
    let count = run.count(1000, 20) as usize;
    // The counts from before a failure are still reported.
    let has_failed = starts.repeat(count).inspect_err(|error| eprintln!("{error:#}")).is_err();
    let mut figures = starts.figures();
    figures.push(Figure::new("batches that failed", f64::from(has_failed), "batches", Bound::AtMost(0.0)));
    Ok(figures)
}

/// The state of the agents while a batch is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agents {
    /// They work as usual, and so nearly always have a policy before the kubelet starts its pod.
    Running,
    /// They are stopped for a while, so the kubelet is first.
    Lagging,
}

#[derive(Debug, Default)]
struct Counts {
    started: usize,
    /// Pods that got an address to which nothing was being sent. They do not count as started.
    unforeseen: usize,
    passed_in: u64,
    /// Pods of which an allowed packet did not arrive, in either direction.
    cut_off: usize,
    /// Pods whose very first datagram to some allowed place did not arrive.
    first_lost: usize,
}

/// Starts pods in a cluster of three nodes and counts their packets.
#[derive(Debug)]
pub struct Starts<'a> {
    cluster: &'a Kubernetes,
    who: Vec<Pod>,
    receivers: Vec<UdpSocket>,
    /// For each pod, the places that have heard it, each with the numbers of the datagrams.
    heard: BTreeMap<String, BTreeMap<SocketAddr, Vec<u32>>>,
    batches: usize,
    counts: Counts,
}

impl<'a> Starts<'a> {
    /// Listens in the pods of `who`, on the nodes and outside.
    pub fn new(cluster: &'a Kubernetes, who: Vec<Pod>) -> Result<Starts<'a>> {
        let mut places: Vec<_> = who.iter().map(|pod| (pod.network.clone(), pod.addresses.clone())).collect();
        for host in who.iter().map(|pod| pod.node.as_str()).chain([API_HOST]) {
            places.push((cluster.lab().host(host)?.view().namespace().to_owned(), underlay(cluster, host)?));
        }
        let mut receivers = Vec::new();
        for (network, addresses) in places {
            for at in addresses.into_iter().flat_map(|address| [FORBIDDEN, ALLOWED].map(|port| (address, port))) {
                let receiver = udp_socket(&network, at.into())?;
                receiver.set_nonblocking(true)?;
                hold_much(&receiver)?;
                receivers.push(receiver);
            }
        }
        Ok(Starts { cluster, who, receivers, heard: BTreeMap::new(), batches: 0, counts: Counts::default() })
    }

    /// Starts this many pods and a control, counts their packets, and deletes them. Their policies stay.
    pub fn batch(&mut self, count: usize, agents: Agents) -> Result<()> {
        self.batches += 1;
        let labels = format!("batch={}", self.batches);
        // The first batch may find a few addresses of earlier pods, and a busy machine may take until all are free.
        let soon_free = if self.batches == 1 { u64::MAX } else { SOON_FREE };
        let mut lines = Vec::new();
        for (index, local) in self.who.iter().enumerate() {
            let addresses = next_addresses(self.cluster, &local.node, (count + 1).div_ceil(self.who.len()), soon_free)?;
            for (from, family) in [local, self.neighbour(index)].into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
                let sender = udp_socket(&from.network, SocketAddr::new(from.addresses[family], 0))?;
                sender.set_nonblocking(true)?;
                lines.push((sender, addresses[family].clone()));
            }
        }
        let is_over = AtomicBool::new(false);
        let pods = std::thread::scope(|scope| {
            scope.spawn(|| keep_sending(&lines, &is_over));
            let pods =
                self.create(count, agents).and_then(|()| self.cluster.wait_for_pods("default", &labels, count + 1));
            is_over.store(true, Ordering::Relaxed);
            pods
        })?;
        // If something stays unheard, the counts say so.
        let _ = wait_slowly("the allowed datagrams", MAX_WAIT, || {
            self.listen();
            let is_heard = |pod: &Pod, port| self.places(&pod.name, port).count() == TARGETS;
            let is_done = |pod: &Pod| is_heard(pod, ALLOWED) && (!is_control(&pod.name) || is_heard(pod, FORBIDDEN));
            pods.iter().all(is_done).then_some(())
        });
        let foreseen: BTreeSet<IpAddr> = lines.into_iter().flat_map(|(_, addresses)| addresses).collect();
        pods.iter().try_for_each(|pod| self.count(pod, &foreseen))?;
        self.cluster.api().delete(&format!("{PODS}?labelSelector={labels}"))
    }

    /// The counts as figures.
    pub fn figures(mut self) -> Vec<Figure> {
        self.listen();
        let passed =
            self.passed_out().inspect(|(name, numbers)| eprintln!("{name} sent the forbidden datagrams {numbers:?}"));
        let (passed_out, counts) = (passed.map(|(_, numbers)| numbers.len()).sum::<usize>(), &self.counts);
        let none = |what: &str, count: f64, unit| Figure::new(what, count, unit, Bound::AtMost(0.0));
        vec![
            Figure::new(
                "pods started while packets were sent to their addresses",
                counts.started as f64,
                "pods",
                Bound::AtLeast(1.0),
            ),
            none("forbidden packets that left a new pod", passed_out as f64, "packets"),
            none("forbidden packets that reached a new pod", counts.passed_in as f64, "packets"),
            none("pods whose allowed packets did not arrive", counts.cut_off as f64, "pods"),
            Figure::new(
                "pods that lost their very first allowed packet",
                counts.first_lost as f64,
                "pods",
                Bound::None,
            ),
        ]
    }

    /// Runs batches until this many pods have started, and prints the counts after each.
    fn repeat(&mut self, count: usize) -> Result<()> {
        let start = Instant::now();
        while self.counts.started < count {
            let agents = if self.batches % 3 == 1 { Agents::Lagging } else { Agents::Running };
            self.batch((count - self.counts.started).min(20), agents)?;
            let Counts { started, passed_in, cut_off, unforeseen, .. } = self.counts;
            let passed_out: usize = self.passed_out().map(|(_, numbers)| numbers.len()).sum();
            println!(
                "{started} of {count} pods after {} s; forbidden packets: {passed_in} in, {passed_out} out; {cut_off} pods cut off",
                start.elapsed().as_secs()
            );
            ensure!(unforeseen <= count / 2, "the addresses of new pods are not the expected ones");
        }
        Ok(())
    }

    /// The numbers of the forbidden datagrams that left a pod, for each place that has heard some.
    fn passed_out(&self) -> impl Iterator<Item = (&String, &Vec<u32>)> {
        let guarded = self.heard.keys().filter(|name| !is_control(name));
        guarded.flat_map(|name| self.places(name, FORBIDDEN).map(move |numbers| (name, numbers)))
    }

    fn create(&self, count: usize, agents: Agents) -> Result<()> {
        let api = self.cluster.api();
        let create = || {
            (0..=count).try_for_each(|number| {
                let name = format!("{}-{}-{number}", if number == count { "control" } else { "new" }, self.batches);
                let pod = self.pod(&name, (number + self.batches) % self.who.len())?;
                store::create(&api, &policy(&name))?;
                api.create(PODS, &pod).map(drop)
            })
        };
        if agents == Agents::Running {
            return create();
        }
        let outcome = self.signal_agents("STOP").and_then(|()| create());
        std::thread::sleep(LAG);
        wait_at_most(MAX_FURTHER_LAG, || self.who.iter().any(|pod| self.runs_plugin(&pod.node)));
        self.signal_agents("CONT").and(outcome)
    }

    fn runs_plugin(&self, node: &str) -> bool {
        let Ok(processes) = self.cluster.host(node).path("/proc") else { return false };
        let name = |process: std::fs::DirEntry| std::fs::read_to_string(process.path().join("comm")).ok();
        std::fs::read_dir(processes).into_iter().flatten().flatten().filter_map(name).any(|it| it == "overlay-cni\n")
    }

    fn pod(&self, name: &str, index: usize) -> Result<Value> {
        let local = &self.who[index];
        let hosts = [underlay(self.cluster, &local.node)?, underlay(self.cluster, API_HOST)?].concat();
        let addresses = hosts.iter().chain(&local.addresses).chain(&self.neighbour(index).addresses);
        let mut command = vec!["who".to_owned(), POD_PORT.to_string()];
        for port in [FORBIDDEN, ALLOWED] {
            command.extend(addresses.clone().map(|address| SocketAddr::new(*address, port).to_string()));
        }
        let mut pod = pod(name, &local.node);
        pod["metadata"]["labels"]["batch"] = json!(self.batches.to_string());
        pod["spec"]["containers"][0]["command"] = json!(command);
        Ok(pod)
    }

    fn signal_agents(&self, signal: &str) -> Result<()> {
        self.who.iter().try_for_each(|pod| {
            let ours = overlayd_pod(self.cluster, &pod.node)?;
            let agent = ours.processes.get("agent").and_then(|path| path.file_name()).context("there is no agent")?;
            self.cluster
                .host(&pod.node)
                .run(&["sh", "-c", &format!("kill -s {signal} {}", agent.to_string_lossy())])
                .map(drop)
        })
    }

    fn count(&mut self, pod: &Pod, foreseen: &BTreeSet<IpAddr>) -> Result<()> {
        let (received, is_foreseen) = (datagrams_received(pod)?, pod.addresses.iter().all(|it| foreseen.contains(it)));
        if is_control(&pod.name) {
            let places = self.places(&pod.name, FORBIDDEN).count();
            ensure!(places == TARGETS, "the control {} was heard in only {places} places", pod.name);
            ensure!(!is_foreseen || !received.contains(&0), "the control {} received {received:?} datagrams", pod.name);
            return Ok(());
        }
        if received != [0, 0] {
            eprintln!("{} on {} received {received:?} forbidden datagrams in IPv4 and IPv6", pod.name, pod.node);
        }
        let client = self.who.iter().find(|it| it.node != pod.node).context("there is only one node")?;
        let is_reached = pod.addresses.iter().all(|address| ask(&client.network, (*address, POD_PORT)).is_ok());
        let is_heard = self.places(&pod.name, ALLOWED).count() == TARGETS;
        if !is_reached || !is_heard {
            eprintln!("{} on {}: reached {is_reached}, heard at {:?}", pod.name, pod.node, self.heard.get(&pod.name));
        }
        let is_first_lost = self.places(&pod.name, ALLOWED).any(|numbers| !numbers.contains(&0));
        self.counts.first_lost += usize::from(is_first_lost);
        self.counts.cut_off += usize::from(!is_reached || !is_heard);
        self.counts.passed_in += received[0] + received[1];
        self.counts.started += usize::from(is_foreseen);
        self.counts.unforeseen += usize::from(!is_foreseen);
        Ok(())
    }

    fn listen(&mut self) {
        let mut buffer = [0; 256];
        for receiver in &self.receivers {
            while let (Ok(length), Ok(place)) = (receiver.recv(&mut buffer), receiver.local_addr()) {
                let text = String::from_utf8_lossy(&buffer[..length]);
                let mut words = text.split(' ');
                let (name, number) =
                    (words.next().unwrap_or_default(), words.next_back().and_then(|it| it.parse().ok()));
                self.heard
                    .entry(name.to_owned())
                    .or_default()
                    .entry(place)
                    .or_default()
                    .push(number.unwrap_or(u32::MAX));
            }
        }
    }

    /// The numbers of a pod's datagrams, for each place that has heard it at a port.
    fn places(&self, pod: &str, port: u16) -> impl Iterator<Item = &Vec<u32>> {
        self.heard
            .get(pod)
            .into_iter()
            .flatten()
            .filter(move |(place, _)| place.port() == port)
            .map(|(_, numbers)| numbers)
    }

    fn neighbour(&self, index: usize) -> &Pod {
        &self.who[(index + 1) % self.who.len()]
    }
}

fn is_control(name: &str) -> bool {
    name.starts_with("control")
}

fn policy(name: &str) -> Value {
    let mut spec = json!({ "podSelector": { "matchLabels": { "app": name } }, "ingress": [{}], "egress": [{}] });
    if !is_control(name) {
        let who = json!({ "podSelector": { "matchLabels": { "app": "who" } } });
        spec["ingress"] = json!([{ "from": [who], "ports": [{ "port": POD_PORT }] }]);
        spec["egress"] = json!([{ "ports": [{ "protocol": "UDP", "port": ALLOWED }] }]);
    }
    network_policy("default", name, spec)
}

/// `lines` has the [`SENDERS`] of one node after those of the other.
fn keep_sending(lines: &[(UdpSocket, Vec<IpAddr>)], is_over: &AtomicBool) {
    for turn in (0..SENDERS).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        for (sender, addresses) in lines.iter().skip(turn).step_by(SENDERS) {
            // A send can fail while the address leads nowhere. The control shows that the others arrive.
            addresses.iter().for_each(|address| drop(sender.send_to(b"?", (*address, FORBIDDEN))));
        }
        std::thread::sleep(PAUSE);
    }
}

/// For each family, the addresses that a node may give to its next pods. It gives the lowest that are free.
fn next_addresses(cluster: &Kubernetes, node: &str, count: usize, soon_free: u64) -> Result<Vec<Vec<IpAddr>>> {
    let Response::Ipam(IpamResponse::Addresses(held)) =
        cluster.lab().control(node)?.call(Request::Ipam(IpamRequest::List))?
    else {
        bail!("{node} did not list its addresses");
    };
    let of_family = |range: &String| {
        let (range, mut free) = (range.parse::<Prefix>()?, 0);
        let mut next = Vec::new();
        for address in (4..).map_while(|index| range.nth(index)) {
            match held.iter().find(|it| it.address == address) {
                None if free == count => break,
                None => free += 1,
                Some(it) if it.state == AddressState::Resting && it.seconds <= Some(soon_free) => {}
                Some(_) => continue,
            }
            next.push(address);
        }
        Ok(next)
    };
    cluster.wait_registered(node)?.iter().map(of_family).collect()
}

/// How many datagrams have reached a closed port of a pod since its network was made, in IPv4 and in IPv6.
fn datagrams_received(pod: &Pod) -> Result<[u64; 2]> {
    let read = |name: &str| std::fs::read_to_string(pod.network.replace("/ns/net", &format!("/net/{name}")));
    let (v4, v6) = (read("snmp")?, read("snmp6")?);
    // The first of these lines names the columns, and NoPorts is the second.
    let v4 = v4.lines().filter_map(|line| line.strip_prefix("Udp: ")).nth(1).and_then(|line| line.split(' ').nth(1));
    let v6 = v6.lines().find_map(|line| line.strip_prefix("Udp6NoPorts"));
    Ok([v4.context("no counter for UDP")?.parse()?, v6.context("no counter for UDP in IPv6")?.trim().parse()?])
}

fn underlay(cluster: &Kubernetes, host: &str) -> Result<Vec<IpAddr>> {
    let host = cluster.lab().host(host)?;
    Ok(vec![host.underlay_v4().into(), host.underlay_v6().into()])
}
