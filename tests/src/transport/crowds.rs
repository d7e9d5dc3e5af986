//! A well-behaved client beside a crowd that takes all it can get, and comes back for whatever it loses.
//!
//! Each crowd has a lab of its own, so that the proxy's peak memory and the problems in `status` are due to it alone.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, wait_at_most, wait_slowly};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::testbed::{Testbed, WEB_PORT, connect, post, wait_until_served};
use crate::Lan;
use crate::figures::{Bound, Figure, Run};
use crate::sites::Helper;
use crate::snapshot::peak_resident_kib;

const HOST: &str = "web.test";
/// The numbers of machines on the [`Lan`]. A crowd's addresses count up from its first.
const PROXY_NUMBER: u8 = 65;
const CLIENT_NUMBER: u8 = 70;
const CROWD_NUMBER: u8 = 80;

/// The default of a site's proxy. Twice as many requests may be in flight.
const MAX_CONNECTIONS: u64 = 8192;
const CLIENT_REQUESTS: u64 = 500;
const CLIENT_PAUSE: Duration = Duration::from_millis(10);
/// The time for all of the client's requests. The rest count as failed, before the crowd's requests begin to time out.
const CLIENT_TIME: Duration = Duration::from_secs(30);
/// The time in which a problem must reach `status`.
const REPORT_TIME: Duration = Duration::from_secs(3);

struct Crowd {
    title: &'static str,
    origin: Origin,
    /// One of the behaviours of `crowd.py`.
    behaviour: &'static str,
    members: u8,
    connections_per_member: u32,
    requests_per_connection: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Addresses outside, which call a site.
    Outside,
    /// The same, but the well-behaved client shares the crowd's address.
    Office,
    /// Containers, which call a service in the mesh.
    Mesh,
}

const HOLDING_CROWDS: [Crowd; 4] = [
    Crowd {
        title: "8 addresses with 516 unfinished POSTs each",
        origin: Origin::Outside,
        behaviour: "unfinished",
        members: 8,
        connections_per_member: 6,
        requests_per_connection: 86,
    },
    Crowd {
        title: "2 containers with 2,100 unfinished POSTs each",
        origin: Origin::Mesh,
        behaviour: "unfinished",
        members: 2,
        connections_per_member: 21,
        requests_per_connection: 100,
    },
    Crowd {
        title: "32 addresses with 256 idle connections each",
        origin: Origin::Outside,
        behaviour: "idle",
        members: 32,
        connections_per_member: 256,
        requests_per_connection: 1,
    },
    Crowd {
        title: "an office with 300 WebSockets",
        origin: Origin::Office,
        behaviour: "websocket",
        members: 1,
        connections_per_member: 300,
        requests_per_connection: 1,
    },
];

/// Crowds that hold connections or requests, against the default limits.
pub(super) fn holding(run: &Run) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for crowd in &HOLDING_CROWDS {
        let testbed = Testbed::start(run, Duration::ZERO)?;
        figures.extend(crowd.measure(run, &testbed, "")?);
    }
    Ok(figures)
}

/// Crowds that take all room for requests, and fill the buffers of each. A smaller run lowers `max_connections`.
pub(super) fn filling(run: &Run) -> Result<Vec<Figure>> {
    const MEMBERS: u8 = 32;
    const CONNECTIONS_PER_MEMBER: u32 = 8;
    let max_connections = run.count(MAX_CONNECTIONS, 0).max(512);
    let crowd_connections = u64::from(MEMBERS) * u64::from(CONNECTIONS_PER_MEMBER);

    let mut figures = Vec::new();
    for (title, behaviour) in [("unread uploads", "upload"), ("unread downloads", "download")] {
        let testbed = Testbed::start(run, Duration::ZERO)?;
        testbed.mesh.ctl("h1", &format!("proxy set edge --set max_connections={max_connections}"))?;
        limit_socket_buffers(&testbed.site_proxy.view, 48 * 1024)?;
        limit_socket_buffers(&testbed.near().view, 16 * 1024)?;

        let crowd = Crowd {
            title,
            origin: Origin::Outside,
            behaviour,
            members: MEMBERS,
            connections_per_member: CONNECTIONS_PER_MEMBER,
            requests_per_connection: (2 * max_connections).div_ceil(crowd_connections),
        };
        figures.extend(crowd.measure(run, &testbed, "max_requests = 1000000")?);
    }
    Ok(figures)
}

/// All namespaces share the kernel's memory for TCP, and thousands of full sockets of the usual size would exhaust it.
fn limit_socket_buffers(view: &View, bytes: u32) -> Result<()> {
    let sizes = format!("4096 {bytes} {bytes}");
    netns::within(view.namespace(), || {
        netns::sysctl("net/ipv4/tcp_rmem", &sizes)?;
        netns::sysctl("net/ipv4/tcp_wmem", &sizes)
    })
}

/// The places from which the client and the crowd call.
struct Callers {
    client: View,
    crowd: Vec<Machine>,
    target: SocketAddr,
}

struct Machine {
    view: View,
    addresses: Vec<String>,
}

impl Crowd {
    fn measure(&self, run: &Run, testbed: &Testbed, site_keys: &str) -> Result<Vec<Figure>> {
        let mesh = &testbed.mesh;
        let _server = testbed.start_web()?;
        let service = testbed.add_service("web", testbed.near(), WEB_PORT)?;
        mesh.apply(&format!("[service.web]\nprotocol = 'http1'\n[site.'{HOST}']\nto = 'web'\n{site_keys}"))?;

        let is_mesh = self.origin == Origin::Mesh;
        let proxy = if is_mesh { &mesh.proxies[0] } else { &testbed.site_proxy };
        let code = if is_mesh { "MESH_UNSERVED" } else { "PROXY_OVERLOADED" };
        mesh.lab.expect_problems(&[code]);

        let callers = if is_mesh { self.attach_containers(testbed, service)? } else { self.add_machines(testbed)? };
        wait_until_served(&callers.client, callers.target, HOST)?;
        let mut programs = self.gather(testbed, &callers)?;
        let served_percent = served_percent(&callers, run.count(CLIENT_REQUESTS, 10));

        let find_problem = || mesh.lab.status("h1").ok()?.problems.into_iter().find(|problem| problem.code == code);
        let is_reported = wait_at_most(REPORT_TIME, || find_problem().is_some());
        if let Some(problem) = find_problem() {
            println!("{}: {code}: {}: {}", self.title, problem.what, problem.why);
        }

        for program in &mut programs {
            ensure!(program.0.try_wait()?.is_none(), "the crowd has ended: {}", program.logged());
        }
        let losses: usize = programs.iter().map(|program| program.logged().matches("lost\n").count()).sum();
        let has_given_way = losses > 0 || served_percent < 100.0;
        let report_bound = if has_given_way { Bound::AtLeast(1.0) } else { Bound::AtMost(0.0) };
        let loss_bound = if self.origin == Origin::Office { Bound::AtMost(0.0) } else { Bound::None };
        let peak_kib = proxy.pids().into_iter().find_map(peak_resident_kib).context("the proxy has ended")?;

        let title = self.title;
        Ok(vec![
            Figure::new(format!("{title}: another client is served"), served_percent, "%", Bound::AtLeast(99.0)),
            Figure::new(format!("{title}: requests and connections lost"), losses as f64, "", loss_bound),
            Figure::new(format!("{title}: status shows {code}"), is_reported.into(), "", report_bound),
            Figure::new(format!("{title}: the proxy's peak memory"), peak_kib as f64 / 1024.0, "MiB", Bound::None),
        ])
    }

    fn attach_containers(&self, testbed: &Testbed, service: SocketAddr) -> Result<Callers> {
        let mut crowd = Vec::new();
        for number in 0..self.members {
            let container = testbed.mesh.attach(&format!("h1m{number}"), "")?;
            wait_until_served(&container.view, service, HOST)?;
            crowd.push(Machine { view: container.view, addresses: vec![container.v4.to_string()] });
        }
        Ok(Callers { client: testbed.mesh.containers[0][1].view.clone(), crowd, target: service })
    }

    fn add_machines(&self, testbed: &Testbed) -> Result<Callers> {
        let lab = &testbed.mesh.lab;
        let lan = Lan::new(lab)?;
        let view = lan.add_machine(lab, "crowd", CROWD_NUMBER)?;

        let numbers = CROWD_NUMBER..CROWD_NUMBER + self.members;
        let addresses: Vec<_> = numbers.map(|number| Lan::addresses(number)[0].to_string()).collect();
        for address in &addresses[1..] {
            run_in(&view, &["ip", "address", "add", address, "dev", "lan0"])?;
        }

        let client =
            if self.origin == Origin::Office { view.clone() } else { lan.add_machine(lab, "client", CLIENT_NUMBER)? };
        let target = SocketAddr::new(Lan::addresses(PROXY_NUMBER)[0], 80);
        Ok(Callers { client, crowd: vec![Machine { view, addresses }], target })
    }

    /// Starts the crowd, and waits until it has taken all it can.
    fn gather(&self, testbed: &Testbed, callers: &Callers) -> Result<Vec<Helper>> {
        let script = testbed.mesh.write("py", include_str!("crowd.py"))?;
        let mut programs = Vec::new();
        for machine in &callers.crowd {
            let line = format!(
                "python3 {script} {} --target {} --connections {} --requests {} --sources {}",
                self.behaviour,
                callers.target.ip(),
                self.connections_per_member,
                self.requests_per_connection,
                machine.addresses.join(" "),
            );
            let program = testbed.spawn(&machine.view, &line)?;

            let has_gathered = || program.logged().contains("gathered\n").then_some(());
            wait_slowly("the crowd to gather", 4 * MAX_WAIT, has_gathered).with_context(|| program.logged())?;
            programs.push(program);
        }
        Ok(programs)
    }
}

/// Sends POSTs one after another, each on a new connection.
fn served_percent(callers: &Callers, requests: u64) -> f64 {
    let deadline = Instant::now() + CLIENT_TIME;
    let mut served = 0;
    let mut last_error = None;

    for _ in 0..requests {
        if Instant::now() > deadline {
            break;
        }
        match connect(&callers.client, callers.target).and_then(|mut wire| post(&mut wire, HOST)) {
            Ok(()) => served += 1,
            Err(error) => last_error = Some(error),
        }
        std::thread::sleep(CLIENT_PAUSE);
    }

    if let Some(error) = last_error {
        println!("the client's last failure: {error:#}");
    }
    100.0 * f64::from(served) / requests as f64
}
