//! Programs of a host that register whatever address they find, and the containers that connect to them.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, http_get, netns, ping, wait_for};
use overlay_tests::silence;
use overlay_tests::{Certified, Overlay, SharedLab, can_make_namespaces, lab_name};
use serde_json::{Value, json};

use crate::discovery::site::{assert_reached, found, page, site};
use crate::discovery::{LIMIT, ask, deregister, get, put, register};

/// A web server on `h1` that says `hello` until it is dropped.
struct Server(Arc<TcpListener>, Option<JoinHandle<()>>);

impl Server {
    fn start(lab: &Lab, at: &str) -> Self {
        let bind = || Ok(TcpListener::bind(at.parse::<SocketAddr>()?)?);
        let listener = Arc::new(netns::within(lab.host("h1").unwrap().view().namespace(), bind).unwrap());
        let own = Arc::clone(&listener);
        let serve = move || {
            while let Ok((mut stream, _)) = own.accept() {
                stream.set_read_timeout(Some(LIMIT)).unwrap();
                let mut request = Vec::new();
                let mut byte = [0];
                while !request.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
                    request.extend(byte);
                }
                let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello");
            }
        };
        Self(listener, Some(std::thread::spawn(serve)))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // SAFETY: the descriptor is open. Shutting it down ends the thread's `accept`.
        unsafe { libc::shutdown(std::os::fd::AsRawFd::as_raw_fd(&*self.0), libc::SHUT_RDWR) };
        let _ = self.1.take().map(JoinHandle::join);
    }
}

fn is_closed(overlay: &Overlay, at: &str) -> bool {
    ["h1c1", "h2c1"].iter().all(|container| is_closed_to(overlay, container, at))
}

fn is_closed_to(overlay: &Overlay, container: &str, at: &str) -> bool {
    silence::is_closed(&overlay.lab, overlay.container(container).view.namespace(), at.parse().unwrap()).unwrap()
}

fn has_problem(overlay: &Overlay, why: &str) -> Option<()> {
    let problems = overlay.status("h1").ok()?.problems;
    problems.iter().any(|problem| problem.code == "INSTANCE_UNREACHABLE" && problem.why.contains(why)).then_some(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn program_is_reached_over_the_overlay_however_it_names_its_host() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let _server = Server::start(lab, "[::]:7001");
    let _other = Server::start(lab, "[::]:7002");
    assert!(is_closed(&overlay, "10.42.1.1:7001"), "it is open without a registration");
    let (v4, v6) = ("10.42.1.1", "fd42:0:0:1::1");
    let forms =
        [("", v4), ("192.0.2.1", v4), ("127.0.0.1", v4), ("localhost", v4), ("shop.example", v4), ("h1.example", v4)];
    for (number, (written, listed)) in forms.into_iter().chain([("2001:db8::1", v6), ("::1", v6)]).enumerate() {
        let host = if written.contains(':') { format!("[{written}]") } else { written.to_owned() };
        let (name, check) = (format!("form-{number}"), json!({ "TCP": format!("{host}:7001"), "Interval": "1s" }));
        register(lab, &json!({ "Name": name, "Address": written, "Port": 7001, "Check": check }).to_string());
        assert_reached(&overlay, &name, listed, "/", "hello");
        assert!(is_closed(&overlay, "10.42.1.1:7002"), "another port was opened");
        deregister(lab, &name);
    }
    for at in ["10.42.1.1:7001", "[fd42:0:0:1::1]:7001"] {
        wait_for("the port to close again", LIMIT, || is_closed(&overlay, at).then_some(())).unwrap();
    }
    for foreign in ["192.0.2.2", "h2.example", "10.42.2.1", "2001:db8::2", "nobody.example"] {
        let body = json!({ "Name": "foreign", "Address": foreign, "Port": 80 }).to_string();
        assert_eq!(ask(lab, "h1", "PUT", "/v1/agent/service/register", &body).status, 400, "{foreign}");
        let body = json!({ "instance": { "instanceId": "foreign", "ipAddr": foreign, "port": 80 } }).to_string();
        assert_eq!(ask(lab, "h1", "POST", "/eureka/apps/FOREIGN", &body).status, 400, "{foreign}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instance_follows_where_its_program_listens() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    register(lab, r#"{"Name":"late","Address":"192.0.2.1","Port":7003}"#);
    for (listens, listed) in [("0.0.0.0:7003", "10.42.1.1"), ("192.0.2.1:7003", "192.0.2.1")] {
        let _server = Server::start(lab, listens);
        assert_reached(&overlay, "late", listed, "/", "hello");
        // Nomad compares this with what it registered.
        assert_eq!(get(lab, "h1", "/v1/agent/service/late").json()["Address"], "192.0.2.1");
    }
    let _private = Server::start(lab, "127.0.0.1:7003");
    wait_for("the problem", LIMIT, || has_problem(&overlay, "loopback")).unwrap();
    wait_for("the instance to fail", LIMIT, || found(lab, "late").is_none().then_some(())).unwrap();
    deregister(lab, "late");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_that_names_the_port_keeps_it_closed_to_everybody_else() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let apply = |rules: Vec<String>| {
        let mut cluster = overlay.cluster.clone();
        cluster.rules = rules;
        cluster.write_config(lab, lab.host("h1").unwrap()).unwrap();
        lab.ctl_ok("h1", &["config", "reload"]).unwrap();
    };
    let _server = Server::start(lab, "0.0.0.0:7005");
    register(lab, r#"{"Name":"picky","Address":"192.0.2.1","Port":7005}"#);
    assert_reached(&overlay, "picky", "10.42.1.1", "/", "hello");
    apply(vec![format!("allow tcp/7005 from {} to service:picky", overlay.container("h2c1").v4)]);
    let passes = |container| page(&overlay, container, "10.42.1.1:7005".parse().unwrap(), "/").is_some();
    let counts = || is_closed_to(&overlay, "h1c1", "10.42.1.1:7005") && passes("h2c1");
    wait_for("the rule to count", LIMIT, || counts().then_some(())).unwrap();
    apply(Vec::new());
    deregister(lab, "picky");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn check_without_an_instance_counts_for_all_of_the_host() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    put(lab, "/v1/agent/check/register", r#"{"Name":"disk","TTL":"10m","Notes":"space","Status":"passing"}"#);
    let disk = &get(lab, "h1", "/v1/agent/checks").json()["disk"];
    assert_eq!([&disk["ServiceID"], &disk["Notes"], &disk["Type"]], ["", "space", "ttl"]);
    assert_eq!(get(lab, "h1", "/v1/agent/services").json(), json!({}));
    register(lab, r#"{"Name":"small","Port":80}"#);
    // Its record has no room for one more check.
    let checks = vec![json!({ "TTL": "10m", "Status": "passing" }); 8];
    register(lab, &json!({ "Name": "full", "Port": 80, "Checks": checks }).to_string());
    let are = |is_healthy: bool| {
        let is = |service: &&str| {
            let listed = get(lab, "h2", &format!("/v1/catalog/service/{service}")).json();
            listed[0].is_object() && found(lab, service).is_some() == is_healthy
        };
        wait_for("both instances on h2", LIMIT, || ["small", "full"].iter().all(is).then_some(())).unwrap();
    };
    are(true);
    put(lab, "/v1/agent/check/fail/disk", "");
    are(false);
    let check = &get(lab, "h2", "/v1/health/service/small").json()[0]["Checks"][1];
    assert_eq!([&check["CheckID"], &check["ServiceID"], &check["Status"]], ["disk", "", "critical"]);
    put(lab, "/v1/agent/check/deregister/disk", "");
    are(true);
    ["small", "full"].iter().for_each(|id| deregister(lab, id));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instances_of_the_host_move_with_its_prefixes_and_others_are_stranded() {
    static ALONE: SharedLab<Overlay> = SharedLab::new();
    let start = |name: &str, binaries| Overlay::start(name, binaries, &HostSpec::numbered(1), 0, "wireguard", |_| {});
    let Some(overlay) = ALONE.lease("moving", start, |overlay| &overlay.lab) else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    lab.expect_problems(&["INSTANCE_UNREACHABLE"]);
    let _server = Server::start(lab, "0.0.0.0:7004");
    register(lab, r#"{"Name":"own","Port":7004,"Check":{"HTTP":"http://10.42.1.1:7004/","Interval":"200ms"}}"#);
    register(lab, r#"{"Name":"left","Port":80,"Address":"10.42.1.9"}"#);
    put(lab, "/v1/agent/check/register", r#"{"Name":"kept","TTL":"10m","Status":"passing"}"#);
    lab.stop_daemon("h1").unwrap();
    let file = lab.host("h1").unwrap().path(CONFIG_PATH);
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace("10.42.1.0/24", "10.42.7.0/24")).unwrap();
    lab.start_daemon("h1").unwrap();
    wait_for("the server", LIMIT, || crate::discovery::connect(lab, "h1").ok()).unwrap();
    let passing = |service: &str| -> Value { get(lab, "h1", &format!("/v1/health/service/{service}?passing")).json() };
    assert_eq!(passing("left"), json!([]));
    wait_for("the new address", LIMIT, || (passing("own")[0]["Service"]["Address"] == "10.42.7.1").then_some(()))
        .unwrap();
    let checks = || get(lab, "h1", "/v1/agent/checks").json();
    let has_moved = || checks()["service:own"]["Output"].as_str()?.contains("10.42.7.1:7004/: 200").then_some(());
    wait_for("a check at the new address", LIMIT, has_moved).unwrap();
    assert_eq!(checks()["kept"]["Status"], "passing");
    wait_for("the problem", LIMIT, || has_problem(&overlay, "10.42.1.9")).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn another_user_at_the_overlay_address_gets_no_clients() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let other = Server::start(lab, "10.42.1.1:7006");
    let give_to = |user| std::os::unix::fs::fchown(&*other.0, Some(user), None).unwrap();
    give_to(65534);
    let private = Server::start(lab, "127.0.0.1:7006");
    register(lab, r#"{"Name":"task","Port":7006}"#);
    wait_for("the problem", LIMIT, || has_problem(&overlay, "7006")).unwrap();
    assert!(is_closed(&overlay, "10.42.1.1:7006"));
    drop(private);
    let _task = Server::start(lab, "192.0.2.1:7006");
    register(lab, r#"{"Name":"task","Address":"192.0.2.1","Port":7006}"#);
    assert_reached(&overlay, "task", "192.0.2.1", "/", "hello");
    assert!(is_closed(&overlay, "10.42.1.1:7006"));
    give_to(0);
    assert_reached(&overlay, "task", "10.42.1.1", "/", "hello");
    deregister(lab, "task");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn name_like_the_hosts_is_refused_while_the_name_server_is_silent() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let bind = || Ok(UdpSocket::bind("127.0.0.1:53")?);
    let _silent = netns::within(lab.host("h1").unwrap().view().namespace(), bind).unwrap();
    let body = r#"{"Name":"db","Address":"h1.prod.example","Port":5432}"#;
    let answer = ask(lab, "h1", "PUT", "/v1/agent/service/register", body);
    assert!(answer.status == 400 && answer.body.contains("timed out"), "{}", answer.body);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn registered_port_is_closed_to_internal_networks() {
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let _server = Server::start(lab, "0.0.0.0:7007");
    register(lab, r#"{"Name":"inner","Port":7007}"#);
    assert_reached(&overlay, "inner", "10.42.1.1", "/", "hello");
    let vip = get(lab, "h1", "/v1/overlay/services/inner").json()["vips"][0].as_str().unwrap().parse().unwrap();
    for (network, options, is_open) in [("plain", &[][..], true), ("quiet", &["--internal"], false)] {
        for host in ["h1", "h2"] {
            let name = format!("{network}-{host}");
            lab.ctl_ok(host, &[&["network", "create", &name], options].concat()).unwrap();
            let inside = lab.add_namespace(&name).unwrap();
            lab.ctl_ok(host, &["endpoint", "add", &name, "--netns", inside.namespace(), "--network", &name]).unwrap();
            let pings = || ping(&inside, "-c 1 -W 1", "10.42.1.1").ok().filter(|report| report.is_lossless());
            wait_for("a way to the host", LIMIT, pings).unwrap();
            for at in [SocketAddr::from(([10, 42, 1, 1], 7007)), SocketAddr::new(vip, 7007)] {
                let is_right = || match is_open {
                    true => http_get(inside.namespace(), &at.to_string(), "/").is_ok(),
                    false => silence::is_closed(lab, inside.namespace(), at).unwrap(),
                };
                wait_for(&format!("{name} to {at}: {is_open}"), LIMIT, || is_right().then_some(())).unwrap();
            }
            lab.ctl_ok(host, &["endpoint", "rm", &name]).unwrap();
            lab.ctl_ok(host, &["network", "rm", &name]).unwrap();
        }
    }
    deregister(lab, "inner");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_of_a_local_container_outlives_a_new_policy_and_a_restart() {
    if !can_make_namespaces("lasting") {
        return;
    }
    let certified = Certified::cluster(&lab_name("lasting"), Binaries::for_tests().unwrap(), 1).unwrap();
    let (lab, _logs) = (&certified.lab, certified.lab.logs_on_failure());
    let container = lab.container("h1c1").unwrap();
    let _server = Server::start(lab, "0.0.0.0:7008");
    register(lab, r#"{"Name":"lasting","Port":7008}"#);
    let address = get(lab, "h1", "/v1/agent/service/lasting").json()["Address"].as_str().unwrap().to_owned();
    let connect = || netns::within(container.view.namespace(), || Ok(TcpStream::connect((address.as_str(), 7008))?));
    let (mut stream, _) = wait_for("the port to open", LIMIT, || connect().ok()).unwrap();
    stream.set_nodelay(true).unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&is_over);
    // A request that goes on and on, so that a packet meets every table.
    let client = std::thread::spawn(move || {
        while !told.load(Relaxed) {
            stream.write_all(b"x")?;
            std::thread::sleep(Duration::from_millis(1));
        }
        stream.write_all(b"\r\n\r\n")?;
        std::io::read_to_string(stream)
    });
    let file = lab.host("h1").unwrap().path("/run/overlay/rules");
    std::fs::write(&file, "allow tcp/22 from any to any\n").unwrap();
    let applied = lab.ctl_ok("h1", &["policy", "apply", "/run/overlay/rules"]);
    let restarted = lab.stop_daemon("h1").and_then(|_| lab.start_daemon("h1")).and_then(|_| lab.wait_ready(LIMIT));
    is_over.store(true, Relaxed);
    applied.unwrap();
    restarted.unwrap();
    assert!(client.join().unwrap().unwrap().ends_with("hello"));
}
