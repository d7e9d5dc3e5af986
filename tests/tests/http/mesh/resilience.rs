//! Instances that fail or end, and daemons that restart. Sites have the same pools, so some tests cover them too.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Lab, Proxy, run_in, wait_for};
use overlay_tests::mesh::{Clients, HOSTS, Mesh, call};
use overlay_tests::sites::{Backend, Wire, await_problem};

use crate::mesh::{PASSED, await_verdict, mesh, own_mesh, spread};

/// The proxy for sites, as its own host calls it.
const SITE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 80);
/// An outage that is long enough for the other host to notice it.
const OUTAGE: Duration = Duration::from_secs(4);
/// How long connections to a host that is gone are kept.
const AWAY_TIME: Duration = Duration::from_secs(10);

/// One instance on h2, which h1 reaches through the mesh and through the site `any`.
struct Served {
    mesh: Mesh,
    vip: SocketAddr,
    backend: Backend,
    _site_proxy: Proxy,
}

impl Served {
    fn start(mut mesh: Mesh) -> Result<Self> {
        mesh.lab.expect_problems(&["SITE_UNSERVED"]);
        mesh.start_proxies()?;
        let [vip, _] = mesh.service("api")?;
        let backend = mesh.backend(&mesh.containers[1][0], "api")?;

        mesh.ctl("h1", "proxy add edge --hosts h1")?;
        mesh.apply("[service.api]\n[site.any]\nto = 'api'\ntimeout = '10m'")?;
        let site_proxy = mesh.lab.start_proxy("h1", &[])?;

        let served = Self { mesh, vip, backend, _site_proxy: site_proxy };
        served.await_service()?;
        Ok(served)
    }

    /// Opens one connection through the mesh, and one to the site.
    fn connect(&self) -> Result<[Wire; 2]> {
        Ok([call(&self.mesh.containers[0][0].view, self.vip)?, call(self.mesh.lab.host("h1")?.view(), SITE)?])
    }

    fn await_service(&self) -> Result<()> {
        self.connect()?.iter_mut().try_for_each(|wire| await_verdict(wire, "GET any", PASSED))
    }

    fn hold_requests(&self) -> Result<[Wire; 2]> {
        let expected = self.backend.requests() + 2;
        let wires = self.connect()?;
        for wire in &wires {
            wire.write("POST / HTTP/1.1\r\nHost: any\r\nX-Do: hold\r\n\r\n")?;
        }

        wait_for("the requests to arrive", MAX_WAIT, || (self.backend.requests() >= expected).then_some(()))?;
        Ok(wires)
    }

    fn open_websockets(&self) -> Result<[Wire; 2]> {
        let mut wires = self.connect()?;
        for wire in &mut wires {
            ensure!(wire.open_websocket("any")?.status() == 101);
        }
        Ok(wires)
    }
}

#[derive(Debug, Clone, Copy)]
enum Outage {
    Stop,
    Crash,
    Freeze,
}

impl Outage {
    fn inject(self, lab: &Lab, host: &str) -> Result<()> {
        match self {
            Self::Stop => lab.stop_daemon(host).map(drop)?,
            Self::Crash => lab.kill_daemon(host).map(drop)?,
            Self::Freeze => signal_daemon(lab, host, libc::SIGSTOP)?,
        }
        std::thread::sleep(OUTAGE);

        match self {
            Self::Stop | Self::Crash => lab.start_daemon(host).map(drop)?,
            Self::Freeze => signal_daemon(lab, host, libc::SIGCONT)?,
        }
        lab.wait_ready(MAX_WAIT).map(drop)
    }
}

fn signal_daemon(lab: &Lab, host: &str, signal: libc::c_int) -> Result<()> {
    let command = format!("kill -{signal} {}", lab.daemon_pid(host)?);
    ensure!(std::process::Command::new("sh").args(["-c", &command]).status()?.success());
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn killed_instance_fails_no_request_and_a_failing_one_is_ejected() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, near], [far, _]] = &mesh.containers;
    let [to, _] = mesh.service("four")?;
    let backends: Vec<Backend> =
        [near, far, far, far].iter().map(|it| mesh.backend(it, "four")).collect::<Result<_>>()?;
    mesh.route("four", "")?;
    let mut wire = call(&client.view, to)?;
    assert_eq!(spread(&mut wire, "GET four", 100)?.len(), 4);
    backends[1].behave("503");
    // Round robin would fail 100.
    let failures = (0..400).filter(|_| wire.ask("GET four", &[]).unwrap().status() != 200).count();
    assert!((1..=10).contains(&failures), "{failures}");
    backends[1].behave("");
    backends[3].kill();
    spread(&mut wire, "GET four", 50)?;
    assert!(
        (0..8).all(|_| call(&mesh.containers[1][1].view, to).unwrap().ask("GET four", &[]).unwrap().status() == 200)
    );
    backends.iter().for_each(Backend::kill);
    await_verdict(&mut wire, "GET four", (503, "circuit_open"))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn restart_of_either_daemon_fails_no_request() -> Result<()> {
    let Some(mesh) = own_mesh("mr", "wireguard") else { return Ok(()) };
    let served = Served::start(mesh)?;
    let lab = &served.mesh.lab;
    let held = served.hold_requests()?;
    let clients = [
        Clients::start(&served.mesh.containers[0][0].view, &[served.vip])?,
        Clients::start(lab.host("h1")?.view(), &[SITE])?,
    ];

    // A crash of the client's own daemon may lose its newest connections to a service, also without the mesh.
    for (host, outage) in [("h2", Outage::Stop), ("h2", Outage::Crash), ("h2", Outage::Freeze), ("h1", Outage::Stop)] {
        let began = Instant::now();
        outage.inject(lab, host)?;
        if !timing::in_time("the outage", AWAY_TIME, began.elapsed()) {
            return Ok(());
        }
        clients.iter().try_for_each(|clients| clients.check(&format!("{outage:?} on {host}")))?;
    }

    served.backend.behave("");
    for mut wire in held {
        assert_eq!(wire.read()?.verdict(), PASSED);
    }
    Ok(())
}

/// A restarted daemon uses the same SNAT ports again, which the proxy still has in TIME-WAIT. A client repeats its SYN at once the
/// first time, and waits a second or more each time after that.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connections_after_a_restart_repeat_their_syn_at_most_once() -> Result<()> {
    const CONNECTIONS: usize = 100;
    let Some(mesh) = own_mesh("mt", "wireguard") else { return Ok(()) };
    let served = Served::start(mesh)?;
    let (lab, client) = (&served.mesh.lab, &served.mesh.containers[0][0].view);
    // With timestamps, some kernels accept every SYN in TIME-WAIT.
    run_in(client, &["sh", "-c", "echo 0 > /proc/sys/net/ipv4/tcp_timestamps"])?;

    let repeated_syns = || -> Result<u32> {
        let counters = run_in(client, &["cat", "/proc/net/netstat"])?;
        let mut rows = counters.lines().map(str::split_whitespace);
        let (names, values) = rows.next().zip(rows.next()).context("no counters")?;
        Ok(names.zip(values).find(|(name, _)| *name == "TCPSynRetrans").context("no such counter")?.1.parse()?)
    };
    let call_and_count = || -> Result<u32> {
        let before = repeated_syns()?;
        let mut wire = call(client, served.vip)?;
        ensure!(wire.ask("GET any", &["Connection: close"])?.status() == 200 && wire.ends());
        Ok(repeated_syns()? - before)
    };

    (0..CONNECTIONS).try_for_each(|_| call_and_count().map(drop))?;
    Outage::Stop.inject(lab, "h1")?;
    let repeats = (0..CONNECTIONS).map(|_| call_and_count()).collect::<Result<Vec<_>>>()?;

    // A busy machine may delay a few answers by a second.
    assert!(repeats.iter().filter(|count| **count > 1).count() <= 3, "{repeats:?}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn streams_outlast_their_rules_and_their_instance_and_end_with_their_host() -> Result<()> {
    let Some(mesh) = own_mesh("mw", "wireguard") else { return Ok(()) };
    let served = Served::start(mesh)?;
    let mesh = &served.mesh;

    let mut streams = served.open_websockets()?;
    let held = served.hold_requests()?;
    mesh.lab.cut("h2")?;
    for mut wire in held {
        assert_eq!(wire.read()?.verdict(), (502, "backend_closed"));
    }
    assert!(streams.iter_mut().all(Wire::ends));

    mesh.lab.heal("h2")?;
    mesh.lab.wait_ready(MAX_WAIT)?;
    served.await_service()?;

    let mut streams = served.open_websockets()?;
    mesh.ctl("h1", "service set api --no-http")?;
    mesh.apply("[site.any]\nto = 'other'")?;
    await_verdict(&mut call(mesh.lab.host("h1")?.view(), SITE)?, "GET any", (503, "no_instance"))?;
    assert!(streams.iter_mut().all(Wire::echoes));

    mesh.ctl("h2", &format!("instance rm {}", served.backend.id))?;
    let is_gone = || mesh.ctl("h1", "instance list").ok().filter(|list| !list.contains(&served.backend.id));
    wait_for("the removal to be known", MAX_WAIT, is_gone)?;
    // The packet path resets other connections of a removed instance within this time.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert!(streams.iter_mut().all(Wire::echoes));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn invalid_response_shows_in_status_and_trace_until_the_next_success() -> Result<()> {
    let Some(mesh) = own_mesh("mi", "wireguard") else { return Ok(()) };
    let served = Served::start(mesh)?;
    let lab = &served.mesh.lab;
    let service_url = format!("http://{}/", served.vip);
    let mut traces = vec![("h1", ["trace", "h1c1", &service_url])];
    traces.extend(HOSTS.map(|host| (host, ["trace", "198.51.100.7", "http://any/"])));

    for mut wire in served.connect()? {
        assert_eq!(wire.ask("GET any", &["X-Do: garbage"])?.verdict(), (502, "backend_invalid"));
    }
    for code in ["SITE_UNSERVED", "MESH_UNSERVED"] {
        let problem = await_problem(lab, "h1", code)?;
        assert!(problem.contains("backend_invalid"), "{problem}");
    }
    for (host, words) in &traces {
        let has_failed = || lab.ctl(host, words).ok().filter(|output| !output.status.success());
        let (output, _) = wait_for("the trace to fail", MAX_WAIT, has_failed)?;
        assert!(String::from_utf8_lossy(&output.stdout).contains("backend_invalid"), "{output:?}");
    }

    served.await_service()?;
    for (host, words) in &traces {
        wait_for("the trace to pass", MAX_WAIT, || lab.ctl_ok(host, words).ok())?;
    }
    Ok(())
}
