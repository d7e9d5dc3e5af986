//! How soon the last node uses a changed endpoint, beside a second cluster with kube-proxy (nftables) and the reference plugins.
//!
//! Both clusters are up at the same time and take turns. The time runs from the API server's answer to the write until a pod on
//! each node has been answered by the new endpoint. kube-proxy applies at most about one change a second, so a change after a
//! quiet time and one right after another are measured apart.

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::kubernetes::{Families, KubeProxy, Kubernetes, Pod, REFERENCE_PLUGINS, Spec};
use overlay_netns_harness::netns;
use serde_json::json;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use super::client::ask_udp_here;
use super::objects::{SERVICE_PORT, create_service, set_slice};
use super::site::{self, start_who};
use super::speed::in_turns;
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// Long enough for kube-proxy's `minSyncPeriod` of one second not to delay the next change.
const QUIET: Duration = Duration::from_millis(1100);
/// The pause between two probes of a node. Probing without one would take the processor from what is measured.
const PROBE_PAUSE: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster with a Service whose one endpoint is moved.
struct Contender {
    cluster: Kubernetes,
    pods: Vec<Pod>,
    service: SocketAddr,
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let spec = Spec { nodes: 3, control_planes: 0, families: Families::Ipv4, kube_proxy: KubeProxy::None };
    let ours = Contender::new(site::install(&lab_name("kours"), spec, run.binaries.clone())?)?;
    let spec = Spec { kube_proxy: KubeProxy::Nftables, ..spec };
    let reference = Kubernetes::create(&lab_name("kproxy"), spec, run.binaries.clone())?;
    install_reference_plugins(&reference)?;
    let reference = Contender::new(reference)?;
    let mut in_a_row = [Vec::new(), Vec::new()];
    let after_quiet = in_turns(run.count(20, 3), [(0, &ours), (1, &reference)], |(index, contender)| {
        std::thread::sleep(QUIET);
        let first = contender.move_endpoint(1)?;
        in_a_row[index].push(contender.move_endpoint(2)?);
        Ok(first)
    })?;
    let mut figures = Vec::new();
    for (what, mut times) in [("a single change", after_quiet), ("a change right after another", in_a_row)] {
        let [ours, theirs] = times.each_mut().map(|times| percentile(times, 0.5));
        figures.extend([
            Figure::new(format!("{what}: overlayd, median"), ours, "ms", Bound::None),
            Figure::new(format!("{what}: kube-proxy, median"), theirs, "ms", Bound::None),
            Figure::new(format!("{what}: overlayd / kube-proxy"), ours / theirs, "times", Bound::AtMost(0.5)),
        ]);
    }
    Ok(figures)
}

impl Contender {
    fn new(cluster: Kubernetes) -> Result<Contender> {
        let pods = start_who(&cluster)?;
        let service = SocketAddr::new(create_service(&cluster.api(), "moving", json!({}))?[0], SERVICE_PORT);
        let contender = Contender { cluster, pods, service };
        contender.move_endpoint(2)?;
        Ok(contender)
    }

    /// Makes one pod the only endpoint, and returns the milliseconds until all nodes have used it.
    fn move_endpoint(&self, index: usize) -> Result<f64> {
        let target = &self.pods[index];
        std::thread::scope(|scope| {
            let probe = |pod: &Pod| netns::within(&pod.network, || self.first_answer_of(target));
            let probes: Vec<_> = self.pods.iter().map(|pod| scope.spawn(move || probe(pod))).collect();
            let endpoints = json!([{ "addresses": [target.addresses[0]], "nodeName": target.node }]);
            set_slice(&self.cluster.api(), "moving", "IPv4", &endpoints)?;
            let accepted = Instant::now();
            let mut last = accepted;
            for probe in probes {
                last = last.max(probe.join().ok().context("a probe panicked")??);
            }
            Ok((last - accepted).as_secs_f64() * 1e3)
        })
    }

    fn first_answer_of(&self, target: &Pod) -> Result<Instant> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            // A probe that is lost in the change must not add its wait to the result, so the wait is short.
            if ask_udp_here(self.service, Duration::from_millis(5)).is_ok_and(|answer| answer.pod == target.name) {
                return Ok(Instant::now());
            }
            std::thread::sleep(PROBE_PAUSE);
        }
        bail!("{} did not answer at {} within {TIMEOUT:?}", target.name, self.service)
    }
}

/// The plugins `ptp` and `host-local` on each node, and routes to the nodes' podCIDRs in the switch.
fn install_reference_plugins(cluster: &Kubernetes) -> Result<()> {
    for node in cluster.spec().node_names() {
        let (host, range) = (cluster.host(&node), cluster.wait_registered(&node)?.remove(0));
        for plugin in ["ptp", "host-local"] {
            fs::copy(Path::new(REFERENCE_PLUGINS).join(plugin), host.on_disk("/opt/cni/bin").join(plugin))?;
        }
        let address = cluster.lab().host(&node)?.underlay_v4().to_string();
        overlay_netns_harness::run_in(
            &cluster.lab().switch(),
            &["ip", "route", "add", &range, "via", &address, "dev", &node, "onlink"],
        )?;
        let ipam = json!({ "type": "host-local", "subnet": range, "routes": [{ "dst": "0.0.0.0/0" }] });
        let list = json!({ "cniVersion": "1.0.0", "name": "reference", "plugins": [{ "type": "ptp", "ipam": ipam }] });
        fs::create_dir_all(host.on_disk("/etc/cni/net.d"))?;
        // containerd notices a rename only within the directory.
        fs::write(host.on_disk("/etc/cni/net.d/new"), list.to_string())?;
        host.run(&["mv", "/etc/cni/net.d/new", "/etc/cni/net.d/10-reference.conflist"])?;
    }
    Ok(())
}
