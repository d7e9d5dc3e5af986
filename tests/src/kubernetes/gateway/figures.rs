//! How soon a Gateway serves a new route, whether changes cost requests, and the memory that 5,000 routes take.
//!
//! The clients are on the administrator's machine and call the Gateway's address. None of them repeats a request.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes, NAMESPACE, Pod};
use overlay_netns_harness::netns;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{CONTROLLER, GATEWAY_LABEL, TWO_NODES, collection, create, route, wait_for_reason, wait_programmed};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::kubernetes::client::{Connection, ask};
use crate::kubernetes::footprint::resident_mib;
use crate::kubernetes::guide::{GATEWAY_GUIDE, block};
use crate::kubernetes::load::{Connections, Way, under_load_of};
use crate::kubernetes::objects::{PODS, SERVICE_PORT, create_service};
use crate::kubernetes::rollout::{self, deploy, roll_out};
use crate::kubernetes::site::eventually;
use crate::lab_name;

const GATEWAY: &str = "measured";
const PROXIES: usize = 2;
/// Two Services of the same pods. The route under load changes from one to the other.
const BACKENDS: [&str; 2] = ["rolling", "rolling-too"];
/// The pause between two probes. Probing without one would take the processor from what is measured.
const PROBE_PAUSE: Duration = Duration::from_millis(1);
/// The pause before a timed write, in which the status of the last route is written.
const QUIET: Duration = Duration::from_millis(200);
/// How many answers after a route's first 200 must be 200 too.
const CONFIRMATIONS: usize = 10;
/// How many clients write the 5,000 routes.
const WRITERS: u64 = 4;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster with one Gateway.
struct Stage {
    cluster: Kubernetes,
    way: Way,
}

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let stage = Stage::new(run)?;
    let cluster = &stage.cluster;
    let mut figures = stage.time_new_routes(run.count(50, 5))?;
    let mut under_load = |what: &str, work: &dyn Fn() -> Result<()>| {
        println!("under load: {what}");
        let outcome = under_load_of(&[stage.way.clone(), stage.way.clone()], Connections::BOTH, work);
        outcome.map(|outcome| figures.extend(rollout::figures(what, &outcome))).context(what.to_owned())
    };
    let changes = run.count(1000, 20);
    under_load(&format!("{changes} route changes"), &|| stage.change_route(changes))?;
    under_load("rollout of the backend", &|| roll_out(cluster, 0))?;
    under_load("rollout of the proxies", &|| stage.replace_proxies())?;
    under_load("API server stopped", &|| stage.stop_api_server(Duration::from_secs(run.count(15, 5))))?;
    figures.extend(stage.weigh(run.count(5000, 100))?);
    cluster.check_logs();
    Ok(figures)
}

impl Stage {
    fn new(run: &Run) -> Result<Stage> {
        let cluster = Kubernetes::create(&lab_name("kgateway"), TWO_NODES, run.binaries.clone())?;
        cluster.install_with_gateway(PROXIES)?;
        let [switch_on] = block(GATEWAY_GUIDE, "helm upgrade")?;
        switch_on.run(&cluster)?;
        let (api, listener) = (cluster.api(), json!({ "name": "http", "protocol": "HTTP", "port": 80 }));
        create(
            &api,
            "default",
            "Gateway",
            GATEWAY,
            &json!({ "gatewayClassName": "overlay", "listeners": [listener] }),
        )?;
        deploy(&cluster, 1)?;
        create_service(&api, BACKENDS[1], json!({ "selector": { "app": BACKENDS[0] } }))?;
        create(&api, "default", "HTTPRoute", "loaded", &loaded_route(0))?;
        let to = SocketAddr::from((wait_programmed(&api, "default", GATEWAY).with_context(|| cluster.describe())?, 80));
        let network = cluster.lab().host(API_HOST)?.view().namespace().to_owned();
        let stage = Stage { cluster, way: Way { client: API_HOST.to_owned(), network, to } };
        stage.proxies()?;
        eventually("the Gateway to answer", || (0..20).try_for_each(|_| ask(&stage.way.network, to).map(drop)))?;
        Ok(stage)
    }

    fn proxies(&self) -> Result<Vec<Pod>> {
        self.cluster.wait_for_pods("default", &format!("{GATEWAY_LABEL}={GATEWAY}"), PROXIES)
    }

    fn connect(&self) -> Result<Connection> {
        netns::within(&self.way.network, || Connection::open_here(self.way.to, TIMEOUT))
    }

    /// The time runs from the API server's answer to the write. One connection is used for each route, and so one proxy.
    fn time_new_routes(&self, count: u64) -> Result<Vec<Figure>> {
        let (api, mut times, mut wrong) = (self.cluster.api(), Vec::new(), 0);
        for number in 0..count {
            std::thread::sleep(QUIET);
            let (name, mut connection) = (format!("new-{number}"), self.connect()?);
            let host = format!("{name}.test");
            ensure!(connection.status(&host, "/new")? == 404, "{host} is known before its route");
            let (accepted, probed) = std::thread::scope(|scope| {
                let probe = scope.spawn(|| first_success(&mut connection, &host, "/new"));
                let written = create(&api, "default", "HTTPRoute", &name, &route(GATEWAY, &host, BACKENDS[0]));
                (written.map(|()| Instant::now()), probe.join())
            });
            let (accepted, (served, others)) = (accepted?, probed.ok().context("the probe panicked")??);
            times.push(served.saturating_duration_since(accepted).as_secs_f64() * 1e3);
            wrong += others;
            for _ in 0..CONFIRMATIONS {
                wrong += u32::from(connection.status(&host, "/new")? != 200);
            }
        }
        let [median, slowest] = [0.5, 1.0].map(|part| percentile(&mut times, part));
        Ok(vec![
            Figure::time("from a route's write to its first 200, median", median, "ms", Bound::AtMost(50.0)),
            Figure::new("from a route's write to its first 200, slowest", slowest, "ms", Bound::None),
            Figure::new("answers other than 404 and then 200", wrong.into(), "requests", Bound::AtMost(0.0)),
        ])
    }

    /// Each change is active before the next is written, so that the controller cannot merge them.
    fn change_route(&self, changes: u64) -> Result<()> {
        let (api, path) = (self.cluster.api(), format!("{}/loaded", collection("default", "httproutes")));
        for number in 1..=changes {
            api.patch(&path, &json!({ "spec": loaded_route(number) }))?;
            let (_, others) = first_success(&mut self.connect()?, "who", &format!("/change/{number}"))?;
            ensure!(others == 0, "change {number} caused answers other than 404 and 200");
        }
        Ok(())
    }

    fn replace_proxies(&self) -> Result<()> {
        let old = self.proxies()?;
        self.cluster.kubectl(&["rollout", "restart", &format!("deployment/{GATEWAY}-overlay")])?;
        eventually("the old proxies to be gone", || {
            let pods = self.cluster.api().list(&format!("{PODS}?labelSelector={GATEWAY_LABEL}={GATEWAY}"))?;
            let is_old = |pod: &&Value| old.iter().any(|old| pod["metadata"]["name"] == old.name);
            let left = pods.iter().filter(is_old).count();
            ensure!(left == 0, "{left} are left");
            Ok(())
        })?;
        self.proxies().map(drop)
    }

    /// Returns once the controller follows the new API server.
    fn stop_api_server(&self, time: Duration) -> Result<()> {
        let (control_plane, api) = (self.cluster.control_plane()?, self.cluster.api());
        control_plane.stop_api_server()?;
        std::thread::sleep(time);
        control_plane.start_api_server()?;
        let later = route(GATEWAY, "later.test", BACKENDS[0]);
        eventually("a route to be written", || create(&api, "default", "HTTPRoute", "later", &later))?;
        self.wait_served("later")
    }

    /// The memory with this many more routes, each with a host name of its own, once a sample is served and has its status.
    fn weigh(&self, routes: u64) -> Result<Vec<Figure>> {
        println!("writing {routes} routes");
        let (api, start) = (&self.cluster.api(), Instant::now());
        let write = |number: u64| {
            let name = format!("many-{number}");
            create(api, "default", "HTTPRoute", &name, &route(GATEWAY, &format!("{name}.test"), BACKENDS[0]))
        };
        std::thread::scope(|scope| {
            let share = |first: u64| scope.spawn(move || (first..routes).step_by(WRITERS as usize).try_for_each(write));
            let writers: Vec<_> = (0..WRITERS).map(share).collect();
            writers.into_iter().try_for_each(|writer| writer.join().ok().context("a writer panicked")?)
        })?;
        (0..routes).rev().step_by(101).try_for_each(|number| self.wait_served(&format!("many-{number}")))?;
        let took = start.elapsed().as_secs_f64();
        let (proxy, controller) =
            (largest_mib(&self.proxies()?)?, largest_mib(&self.cluster.ready_pods(NAMESPACE, CONTROLLER)?)?);
        Ok(vec![
            Figure::new(format!("{routes} routes: written, served and accepted"), took, "s", Bound::None),
            Figure::new(format!("{routes} routes: the larger proxy, resident"), proxy, "MiB", Bound::AtMost(50.0)),
            Figure::new(format!("{routes} routes: the controller, resident"), controller, "MiB", Bound::AtMost(150.0)),
        ])
    }

    /// Waits until the route of the host `NAME.test` is accepted and answers.
    fn wait_served(&self, name: &str) -> Result<()> {
        wait_for_reason(&self.cluster.api(), "default", name, "Accepted", "Accepted")?;
        eventually(&format!("the route {name} to answer"), || {
            let status = self.connect()?.status(&format!("{name}.test"), "/new")?;
            ensure!(status == 200, "it answers {status}");
            Ok(())
        })
    }
}

/// The route that the load uses, after this many changes. It matches only two paths, so other requests get 404.
fn loaded_route(number: u64) -> Value {
    let matches =
        ["/".to_owned(), format!("/change/{number}")].map(|it| json!({ "path": { "type": "Exact", "value": it } }));
    let backend = json!({ "name": BACKENDS[(number % 2) as usize], "port": SERVICE_PORT });
    json!({ "parentRefs": [{ "name": GATEWAY }], "rules": [{ "matches": matches, "backendRefs": [backend] }] })
}

/// Asks until the answer is 200. Returns that moment, and how many answers before it were not 404.
fn first_success(connection: &mut Connection, host: &str, path: &str) -> Result<(Instant, u32)> {
    let (deadline, mut others) = (Instant::now() + TIMEOUT, 0);
    loop {
        let status = connection.status(host, path)?;
        if status == 200 {
            return Ok((Instant::now(), others));
        }
        ensure!(Instant::now() < deadline, "{host}{path} still answers {status} after {TIMEOUT:?}");
        others += u32::from(status != 404);
        std::thread::sleep(PROBE_PAUSE);
    }
}

/// The resident memory of the pod that has most, over all its containers.
fn largest_mib(pods: &[Pod]) -> Result<f64> {
    let of_pod = |pod: &Pod| pod.processes.values().map(|process| resident_mib(process)).sum::<Result<f64>>();
    let all = pods.iter().map(of_pod).collect::<Result<Vec<_>>>()?;
    all.into_iter().reduce(f64::max).context("no pod is ready")
}
