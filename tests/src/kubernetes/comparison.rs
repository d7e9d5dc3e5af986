//! Sends the same random connections in a cluster with kube-proxy and the reference plugins, and in one with the overlay.
//!
//! The backends that answer must agree, and so must the client that they see, apart from the allowed differences. `trace` must agree too.

mod differences;
mod guards;
mod scenario;
mod stage;

use anyhow::{Context as _, Result, bail};
use overlay_control::api::{Request, Response, Trace, TraceOutcome, TraceRequest};
use overlay_netns_harness::kubernetes::{KubeProxy, Kubernetes, POD_RANGES, Spec, who_program};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use self::scenario::{Address, Backend, Family, NODES, Probe, Scenario, Target};
use self::stage::{Outcome, Stage, backend_named};
use super::site::{self, THREE_NODES, eventually, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const OURS: Spec = Spec { nodes: NODES.len(), ..THREE_NODES };
const THEIRS: Spec = Spec { kube_proxy: KubeProxy::Iptables, ..OURS };
/// The time for an answer in each round. A probe that has not agreed is repeated, because either cluster may lag or be busy.
const ROUNDS_MS: [u64; 5] = [300, 500, 1000, 2000, 3000];

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let (theirs, ours) =
        in_both(|| reference_cluster(run), || site::install(&lab_name("kours"), OURS, run.binaries.clone()))?;
    prepare(&theirs)?;
    prepare(&ours)?;

    let mut tally = Tally::default();
    for seed in (run.seed..).take(run.count(5, 1) as usize) {
        let scenario = Scenario::generate(seed);
        let (theirs, ours) = in_both(|| Stage::set(&theirs, &scenario), || Stage::set(&ours, &scenario))?;
        compare(&theirs, &ours, &mut tally).with_context(|| format!("with the seed {seed}"))?;
    }
    let guarded = guards::compare(&theirs, &ours)?;
    wait_healthy(&ours)?;
    ours.check_logs();

    tally.faults.iter().for_each(|fault| println!("{fault}"));
    tally.allowed.iter().for_each(|(row, count)| println!("{count} allowed: {row}"));
    let count = |what, count: usize, bound| Figure::new(what, count as f64, "connections", bound);
    let mut figures = vec![
        count("kinds of connections that were compared", tally.compared, Bound::None),
        count("of these, answered alike", tally.answered_alike, Bound::AtLeast(tally.compared as f64 / 3.0)),
        count("with a difference that the manual lists", tally.allowed.values().sum(), Bound::None),
        count("with another difference, or another trace", tally.faults.len(), Bound::AtMost(0.0)),
    ];
    figures.extend(guarded);
    Ok(figures)
}

#[derive(Default)]
struct Tally {
    compared: usize,
    answered_alike: usize,
    allowed: BTreeMap<&'static str, usize>,
    faults: Vec<String>,
}

fn in_both<T: Send>(theirs: impl FnOnce() -> Result<T> + Send, ours: impl FnOnce() -> Result<T>) -> Result<(T, T)> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(theirs);
        let ours = ours();
        Ok((thread.join().ok().context("the thread of the reference has panicked")??, ours?))
    })
}

/// Its pods leave the pod range with their node's address, as they do with flannel.
fn reference_cluster(run: &Run) -> Result<Kubernetes> {
    let cluster = Kubernetes::create(&lab_name("ktheirs"), THEIRS, run.binaries.clone())?;
    cluster.install_bridge_plugin()?;
    for node in NODES {
        for (program, pods) in ["iptables", "ip6tables"].into_iter().zip(POD_RANGES) {
            let rule = format!("{program} -w -t nat -A POSTROUTING -s {pods} ! -d {pods} -j MASQUERADE");
            cluster.host(node).run(&rule.split(' ').collect::<Vec<_>>())?;
        }
    }
    Ok(cluster)
}

fn prepare(cluster: &Kubernetes) -> Result<()> {
    for (number, node) in NODES.into_iter().enumerate() {
        cluster.host(node).start("who", &[&who_program()?.to_string_lossy()])?;
        // kube-proxy and kind both set this.
        cluster.host(node).run(&["sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet"])?;
        cluster.route_to(node, &[Family::V4, Family::V6].map(|family| Address::RoutedTo(number).of(family)))?;
    }
    Ok(())
}

fn compare(theirs: &Stage<'_>, ours: &Stage<'_>, tally: &mut Tally) -> Result<()> {
    let scenario = ours.scenario;
    for stage in [theirs, ours] {
        eventually("the Services to be active", || stage.ensure_settled())?;
    }
    tally.compared += scenario.probes.len();

    let mut open = scenario.probes.clone();
    let mut faults = Vec::new();
    for timeout in ROUNDS_MS.map(Duration::from_millis) {
        let (expected, found) = in_both(|| theirs.observe(&open, timeout), || ours.observe(&open, timeout))?;
        faults.clear();
        for ((probe, expected), found) in std::mem::take(&mut open).into_iter().zip(expected).zip(found) {
            let row = differences::allowed(scenario, &probe, &expected, &found).filter(|_| expected != found);
            let fault = if expected == found || row.is_some() {
                trace_fault(ours, &probe, &found)?
            } else {
                Some(format!("kube-proxy gives {expected:?}"))
            };

            match (fault, row) {
                (Some(fault), _) => {
                    let service = scenario.service_at(probe.target);
                    faults.push(format!("seed {}: {probe:?} gives {found:?}, but {fault}; {service:?}", scenario.seed));
                    open.push(probe);
                }
                (None, Some(row)) => *tally.allowed.entry(row).or_default() += 1,
                (None, None) => tally.answered_alike += usize::from(!found.is_empty()),
            }
        }
    }
    tally.faults.append(&mut faults);
    Ok(())
}

/// Returns what `trace` says, if the outcome does not bear it out. It does not read other programs' rules.
fn trace_fault(stage: &Stage<'_>, probe: &Probe, outcome: &Outcome) -> Result<Option<String>> {
    let entered = match probe.target {
        Target::At(address, _) => address.node(),
        Target::ClusterIp(_) => None,
    };
    let first = stage.scenario.node_of(probe.client).or(entered).context("a probe passes a node")?;
    let mut traced = trace(stage, probe, first, stage.source(probe)?)?;

    // A packet that leaves for another node's own address is traced on there.
    let is_translated = traced.steps.iter().any(|step| matches!(step.step.as_str(), "service" | "published"));
    if let Some(second) =
        entered.filter(|node| *node != first && !is_translated && traced.outcome == TraceOutcome::Pass)
    {
        traced = trace(stage, probe, second, Address::OfNode(first).of(probe.family))?;
    }

    let pod = traced
        .names
        .destination_pod
        .as_deref()
        .map(|pod| backend_named(pod.trim_start_matches("default/")))
        .transpose()?;
    let said =
        traced.steps.iter().find_map(|step| step.text.split_once(" sees ")?.1.split([',', ' ']).next()?.parse().ok());
    let seen = said.map(|address| stage.classify(probe, address)).transpose()?;
    let is_traced = |backend: &Backend| pod.map_or(matches!(backend, Backend::Node(_)), |pod| pod == *backend);

    let agrees = match traced.outcome {
        // It leaves open whether anything listens on a node.
        TraceOutcome::Pass if outcome.is_empty() => pod.is_none(),
        TraceOutcome::Pass => {
            outcome.iter().any(|(backend, client)| is_traced(backend) && seen.is_none_or(|seen| seen == *client))
        }
        _ => outcome.is_empty(),
    };
    let steps = Vec::from_iter(traced.steps.iter().map(|step| step.text.as_str()));
    Ok((!agrees).then(|| format!("trace gives {:?} to {pod:?}: {steps:?}", traced.outcome)))
}

fn trace(stage: &Stage<'_>, probe: &Probe, node: usize, from: IpAddr) -> Result<Trace> {
    let to = stage.destination(probe);
    let request = TraceRequest {
        from: from.to_string(),
        to: to.ip().to_string(),
        protocol: Some(if probe.is_udp { 17 } else { 6 }),
        source_port: 49_152,
        port: to.port(),
        size: 0,
        may_fragment: false,
        send: false,
    };
    match stage
        .cluster
        .lab()
        .control(NODES[node])?
        .call(Request::Trace(request))
        .with_context(|| format!("tracing {probe:?}"))?
    {
        Response::Trace(trace) => Ok(*trace),
        other => bail!("a trace was answered with {other:?}"),
    }
}
