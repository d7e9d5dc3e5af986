//! 5,000 Services with 50,000 endpoints on two nodes: first with kube-proxy (nftables) alone, then with overlayd alone.
//!
//! Both get the same objects on the same cluster, and each starts with no Services on disk or in the kernel. The clock runs
//! from the start of its processes until a sample of Services answers at every node, by ClusterIP from the node and by NodePort
//! from another host. Then every Service has to answer at the first try.

pub(super) mod labels;
mod services;

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Families, KubeProxy, Kubernetes, Pod, Spec};
use overlay_netns_harness::netns;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use self::services::{ENDPOINTS, Server, Service};
use super::site::{eventually, overlayd_pod};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const KUBE_PROXY: [&str; 3] = ["kube-proxy", "--config", "/var/lib/kube-proxy/config.conf"];
const SAVED_TABLES: &str = "/var/lib/overlay/kubernetes.json";
const KERNEL_TABLE: &str = "inet overlay-services";
const CONTAINERS: [&str; 2] = ["overlayd", "agent"];
const MAX_MEMORY_MIB: f64 = 150.0;
/// How many Services the clock waits for, besides the last one.
const SAMPLE: u32 = 10;
/// Long enough for kube-proxy's `minSyncPeriod` of one second not to delay the next change.
const QUIET: Duration = Duration::from_millis(1100);
/// A probe that nobody answers must not add much to the result.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// Probes must not take the processor from what is measured, so the pause grows to a hundredth of the time waited.
const PROBE_PAUSE: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(600);
/// The kernel reports times in hundredths of a second (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

struct Bench<'a> {
    cluster: &'a Kubernetes,
    services: Vec<Service>,
    /// The blocks of addresses that have been given to Services.
    blocks: u32,
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let spec = Spec { nodes: 2, control_planes: 0, families: Families::Ipv4, kube_proxy: KubeProxy::Nftables };
    let cluster = Kubernetes::create(&lab_name("kscale"), spec, run.binaries.clone())?;
    let (count, changes) = (run.count(5000, 50) as u32, run.count(5, 3).max(3));
    let mut bench = Bench { cluster: &cluster, services: (0..count).map(Service::first).collect(), blocks: count };
    let _server = Server::start(&cluster)?;
    bench.stop_kube_proxy()?;
    services::create(&cluster.api(), count)?;

    let their_start = bench.start_kube_proxy().context("with kube-proxy")?;
    bench.call_all().context("with kube-proxy")?;
    let their_change = bench.median_change(changes).context("with kube-proxy")?;
    let their_memory = bench.most(|node| peak_mib(&bench.kube_proxy_process(node)?))?;
    bench.stop_kube_proxy()?;

    cluster.load_image()?;
    cluster.apply_manifest()?;
    let our_start = bench.start_overlay_afresh().with_context(|| cluster.describe())?;
    bench.call_all()?;
    let our_change = bench.median_change(changes)?;
    let at_work = bench.our_memory()?;
    // The agents list everything again when the API server is back.
    cluster.control_plane()?.stop_api_server()?;
    cluster.control_plane()?.start_api_server()?;
    bench.change()?;
    let after_relist = bench.our_memory()?;
    // overlayd loads its saved tables, and then gets the whole tables beside them.
    bench.kill(&bench.our_pods()?, &CONTAINERS[..1])?;
    bench.change()?;
    bench.call_all()?;
    let after_restart = bench.our_memory()?;

    let mut figures = vec![
        Figure::new("Services", count.into(), "", Bound::None),
        Figure::new("endpoints", (count * ENDPOINTS).into(), "", Bound::None),
    ];
    for (what, ours, theirs, unit) in [
        ("from start to all active", our_start, their_start, "s"),
        ("one change in effect on every node, median", our_change, their_change, "ms"),
    ] {
        figures.extend([
            Figure::new(format!("{what}: overlayd"), ours, unit, Bound::None),
            Figure::new(format!("{what}: kube-proxy"), theirs, unit, Bound::None),
            Figure::new(format!("{what}: overlayd / kube-proxy"), ours / theirs, "times", Bound::AtMost(0.5)),
        ]);
    }
    for (when, mib) in [("at work", at_work), ("after a relist", after_relist), ("after a restart", after_restart)] {
        figures.push(Figure::new(
            format!("peak memory of both programs {when}"),
            mib,
            "MiB",
            Bound::AtMost(MAX_MEMORY_MIB),
        ));
    }
    figures.push(Figure::new(
        "peak memory of kube-proxy, without nft and the kernel",
        their_memory,
        "MiB",
        Bound::None,
    ));
    Ok(figures)
}

impl Bench<'_> {
    fn nodes(&self) -> Vec<String> {
        self.cluster.spec().node_names()
    }

    /// Does something for all nodes at once, and returns the results in their order.
    fn on_all_nodes<T: Send>(&self, work: impl Fn(&str) -> Result<T> + Sync) -> Result<Vec<T>> {
        let nodes = self.nodes();
        std::thread::scope(|scope| {
            let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(|| work(node))).collect();
            threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
        })
    }

    fn most(&self, value: impl Fn(&str) -> Result<f64> + Sync) -> Result<f64> {
        Ok(self.on_all_nodes(value)?.into_iter().fold(0.0, f64::max))
    }

    fn stop_kube_proxy(&self) -> Result<()> {
        let stop = |node: &str| {
            self.cluster.host(node).kill("kube-proxy")?;
            self.cluster.host(node).run(&[&KUBE_PROXY[..], &["--cleanup"]].concat())
        };
        self.on_all_nodes(stop).map(drop)
    }

    /// Starts kube-proxy, and returns the seconds until all Services are active.
    fn start_kube_proxy(&self) -> Result<f64> {
        self.most(|node| {
            self.check_unserved(node)?;
            self.cluster.host(node).start("kube-proxy", &KUBE_PROXY)?;
            let in_force = self.wait_in_force(node, &self.sample())?;
            Ok((in_force - start_of(&self.kube_proxy_process(node)?)?).as_secs_f64())
        })
    }

    fn kube_proxy_process(&self, node: &str) -> Result<PathBuf> {
        let host = self.cluster.host(node);
        host.path(&format!("/proc/{}", fs::read_to_string(host.path("/run/kube-proxy.pid")?)?.trim()))
    }

    /// Has the kubelet start both programs again without their saved tables, which leaves out what installing takes. Returns
    /// the seconds from the start of the first until all Services are active.
    fn start_overlay_afresh(&self) -> Result<f64> {
        self.cluster.wait_ready()?;
        let pods = self.our_pods()?;
        eventually("the tables to be saved", || {
            let saved = |pod: &Pod| anyhow::Ok(fs::metadata(self.cluster.host(&pod.node).path(SAVED_TABLES)?)?);
            pods.iter().try_for_each(|pod| saved(pod).map(drop).context("they are not"))
        })?;
        self.kill(&pods, &CONTAINERS)?;
        self.most(|node| {
            self.check_unserved(node)?;
            let in_force = self.wait_in_force(node, &self.sample())?;
            let starts = self.processes(node)?.iter().map(|process| start_of(process)).collect::<Result<Vec<_>>>()?;
            Ok((in_force - starts.into_iter().min().context("the pod has no process")?).as_secs_f64())
        })
    }

    fn our_pods(&self) -> Result<Vec<Pod>> {
        self.on_all_nodes(|node| overlayd_pod(self.cluster, node))
    }

    /// Kills containers of our pods. If those are all, the Services on disk and in the kernel go too, while overlayd is stopped.
    fn kill(&self, pods: &[Pod], containers: &[&str]) -> Result<()> {
        pods.iter().try_for_each(|pod| {
            let ids = containers.iter().filter_map(|name| pod.processes.get(*name)?.file_name()?.to_str());
            let ids = ids.collect::<Vec<_>>().join(" ");
            let clear = format!("rm {SAVED_TABLES} && nft 'add table {KERNEL_TABLE}; delete table {KERNEL_TABLE}'");
            let remove = if containers == CONTAINERS { &clear } else { "true" };
            let script = format!("kill -s STOP {ids} && {remove} && kill -s KILL {ids}");
            self.cluster.host(&pod.node).run(&["sh", "-c", &script]).map(drop)
        })
    }

    /// The processes of both programs on a node, once the kubelet has reported those that run now.
    fn processes(&self, node: &str) -> Result<Vec<PathBuf>> {
        eventually("both programs to run", || {
            let mut pod = overlayd_pod(self.cluster, node)?;
            let running = |name: &&str| pod.processes.remove(*name).filter(|process| process.exists());
            CONTAINERS.iter().map(running).collect::<Option<_>>().context("one has ended")
        })
    }

    /// The sum of both programs' peaks, on the node where it is highest.
    fn our_memory(&self) -> Result<f64> {
        self.most(|node| self.processes(node)?.iter().map(|process| peak_mib(process)).sum())
    }

    /// Services from the first to the last.
    fn sample(&self) -> Vec<Service> {
        let step = (self.services.len() / SAMPLE as usize).max(1);
        self.services.iter().step_by(step).chain(self.services.last()).copied().collect()
    }

    /// Calls Services at a node by `call`: their ClusterIPs from the node, then their NodePorts from another host.
    fn call_at(
        &self,
        node: &str,
        services: &[Service],
        call: impl Fn(Service, SocketAddr) -> Result<()> + Sync,
    ) -> Result<()> {
        let (host, outside) = (self.cluster.lab().host(node)?, self.cluster.lab().host(API_HOST)?);
        netns::within(host.view().namespace(), || services.iter().try_for_each(|it| call(*it, it.cluster_ip())))
            .with_context(|| format!("from {node}"))?;
        let mut exposed = services.iter().filter_map(|it| Some((*it, (host.underlay_v4(), it.node_port()?).into())));
        netns::within(outside.view().namespace(), || exposed.try_for_each(|(service, at)| call(service, at)))
    }

    /// The control: before its proxy has started, a node serves nothing.
    fn check_unserved(&self, node: &str) -> Result<()> {
        let outcome = self.call_at(node, &self.services[..1], |service, at| service.call(at, PROBE_TIMEOUT));
        ensure!(outcome.is_err(), "{node} serves a Service before its proxy has started");
        Ok(())
    }

    /// Returns when a node has led to the right endpoints of these Services.
    fn wait_in_force(&self, node: &str, services: &[Service]) -> Result<Instant> {
        let began = Instant::now();
        self.call_at(node, services, |service, at| {
            loop {
                match service.call(at, PROBE_TIMEOUT) {
                    Err(_) if began.elapsed() < TIMEOUT => std::thread::sleep(PROBE_PAUSE.max(began.elapsed() / 100)),
                    outcome => return outcome,
                }
            }
        })?;
        Ok(Instant::now())
    }

    fn call_all(&self) -> Result<()> {
        let call = |service: Service, at| service.call(at, Duration::from_secs(10));
        self.on_all_nodes(|node| self.call_at(node, &self.services, call)).map(drop)
    }

    fn median_change(&mut self, changes: u64) -> Result<f64> {
        let mut times = Vec::new();
        for _ in 0..changes {
            std::thread::sleep(QUIET);
            times.push(self.change()?);
        }
        Ok(percentile(&mut times, 0.5))
    }

    /// Gives a Service new endpoints. Returns the milliseconds from the API server's answer until all nodes have used them.
    fn change(&mut self) -> Result<f64> {
        // The step is a prime, so the changes go to different Services all over the list.
        let place = self.blocks as usize * 557 % self.services.len();
        self.services[place].block = self.blocks;
        self.blocks += 1;
        let (this, service) = (&*self, self.services[place]);
        std::thread::scope(|scope| {
            let probes = scope.spawn(|| this.on_all_nodes(|node| this.wait_in_force(node, &[service])));
            eventually("the change to be accepted", || service.write_endpoints(&this.cluster.api()))?;
            let accepted = Instant::now();
            let in_force = probes.join().map_err(|_| anyhow!("a probe panicked"))??;
            Ok((in_force.into_iter().fold(accepted, Instant::max) - accepted).as_secs_f64() * 1e3)
        })
    }
}

/// When a process started.
fn start_of(process: &Path) -> Result<Instant> {
    let stat = fs::read_to_string(process.join("stat"))?;
    // The 22nd field, where the second is the name in parentheses.
    let ticks = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(19));
    let after_boot = CLOCK_TICK.mul_f64(ticks.context("a process has no start time")?.parse()?);
    let (uptime, now) = (fs::read_to_string("/proc/uptime")?, Instant::now());
    let uptime = Duration::from_secs_f64(uptime.split_whitespace().next().unwrap_or_default().parse()?);
    Ok(now - uptime.saturating_sub(after_boot))
}

fn peak_mib(process: &Path) -> Result<f64> {
    let status = fs::read_to_string(process.join("status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    Ok(kib.context("the process has no memory")?.parse::<f64>()? / 1024.0)
}
