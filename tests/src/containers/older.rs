//! DNS answers and attachments of this tree and of an older release. Two clusters take turns, and each figure is the median of the ratios.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_netns_harness::{Topology, netns, older};

use super::dns::{FIRST_HOST, ask_ahead, client_socket};
use super::engine::Engine;
use super::pod::Pod;
use super::{Bound, Figure, LIMIT, Run, pair, percentile};
use crate::Overlay;

const RELEASE: &str = "0.4.0";
/// The length of one turn of queries.
const TURN: Duration = Duration::from_millis(300);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let old = Side::start("costold", &Run { binaries: older::build_optimised(RELEASE)?, ..run.clone() })?;
    let new = Side::start("costnew", run)?;
    let compare = |what: &str, unit: &'static str, bound: Bound, measure: &dyn Fn(&Side) -> Result<f64>| {
        let mut values = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..run.count(25, 1) {
            let [before, first, second, after] = [&old, &new, &new, &old].map(measure);
            let value = f64::midpoint(first?, second?);
            values.push(value);
            ratios.push(value / f64::midpoint(before?, after?));
        }
        anyhow::Ok([
            Figure::new(what, percentile(&mut values, 0.5), unit, Bound::None),
            Figure::rate(format!("{what}, relative to {RELEASE}"), percentile(&mut ratios, 0.5), "times", bound),
        ])
    };
    let rate = |what, measure| compare(what, "per second", Bound::AtLeast(0.9), measure);
    let time = |what, measure| compare(what, "ms", Bound::AtMost(1.1), measure);
    let figures = [
        rate("answers of the daemon", &|side| answers_per_second(&side.to_daemon, FIRST_HOST))?,
        rate("answers in Docker for an overlay name", &|side| answers_per_second(&side.to_docker, FIRST_HOST))?,
        rate("answers in Docker for a local container", &|side| answers_per_second(&side.to_docker, "asker"))?,
        rate("answers in Docker for two local replicas", &|side| answers_per_second(&side.to_docker, "both"))?,
        time("CNI ADD", &Side::cni_add_ms)?,
        time("docker start", &Side::docker_start_ms)?,
    ];
    Ok(figures.into_iter().flatten().collect())
}

/// The cluster of one release.
struct Side {
    to_daemon: UdpSocket,
    /// A socket in a Docker container, connected to its resolver.
    to_docker: UdpSocket,
    pod: Pod,
    engine: Engine,
    overlay: Overlay,
}

impl Side {
    fn start(subject: &str, run: &Run) -> Result<Self> {
        let overlay = pair(subject, run, &[1, 0], Topology::Routed)?;
        let server = overlay.lab.host("h1")?.overlay_v4();
        let to_daemon = client_socket(overlay.container("h1c1"), SocketAddr::new(server.into(), 53))?;
        let pod = Pod::new(&overlay.lab, "h1", "pod")?;

        let mut engine = Engine::new(&overlay.lab, "h1")?;
        engine.start()?;
        engine.import()?;
        engine.run("network create -d overlayd --ipam-driver overlayd front")?;
        engine.run("create --name started --network front box sleep 6000")?;
        engine
            .run(&format!("run -d --name asker --network front --network-alias both --dns {server} box sleep 6000"))?;
        engine.run("run -d --network front --network-alias both box sleep 6000")?;
        let to_docker = netns::within(&engine.namespace_of("asker")?, || Ok(UdpSocket::bind("127.0.0.1:0")?))?;
        to_docker.connect("127.0.0.11:53")?;
        to_docker.set_read_timeout(Some(LIMIT))?;
        Ok(Self { to_daemon, to_docker, pod, engine, overlay })
    }

    fn cni_add_ms(&self) -> Result<f64> {
        let took = self.pod.ok(&self.overlay.lab, "ADD")?.took;
        self.pod.ok(&self.overlay.lab, "DEL")?;
        Ok(took.as_secs_f64() * 1e3)
    }

    fn docker_start_ms(&self) -> Result<f64> {
        let began = Instant::now();
        self.engine.run("start started")?;
        let took = began.elapsed();
        self.engine.run("stop -t 0 started")?;
        Ok(took.as_secs_f64() * 1e3)
    }
}

fn answers_per_second(socket: &UdpSocket, name: &str) -> Result<f64> {
    let began = Instant::now();
    let answers = ask_ahead(socket, name, |_| began.elapsed() < TURN)?;
    Ok(answers as f64 / began.elapsed().as_secs_f64())
}
