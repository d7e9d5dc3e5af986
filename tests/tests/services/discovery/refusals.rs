//! What is refused: wrong bodies with the field named, foreign names for this host, pages in a browser, and nobody from outside.

use anyhow::Context as _;
use overlay_netns_harness::timing::within;
use overlay_netns_harness::{netns, wait_for};
use overlay_tests::silence::is_closed;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::discovery::{Answer, LIMIT, SERVER, ask, by_file, connect, get, overlay, send};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wrong_registrations_name_their_field_and_register_nothing() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let before = get(lab, "h1", "/v1/agent/services").body;
    let long = format!(r#"{{"Name":"{}"}}"#, "a".repeat(64));
    let large = "x".repeat(600 * 1024);
    for (body, status, field) in [
        (r#"{"Name":""}"#, 400, "Name"),
        (r#"{"Name":"a_b"}"#, 400, "Name"),
        (r#"{"Name":"a.b"}"#, 400, "Name"),
        (long.as_str(), 400, "Name"),
        (r#"{"Name":"a","Port":-1}"#, 400, "Port"),
        (r#"{"Name":"a","Port":65536}"#, 400, "Port"),
        (r#"{"Name":"a","Port":"x"}"#, 400, "Port"),
        (r#"{"Name":"a","Address":"192.0.2.77"}"#, 400, "address"),
        (r#"{"Name":"a","Check":{"HTTP":"http://10.42.1.1/","Interval":"abc"}}"#, 400, "Interval"),
        (r#"{"Name":"a","Check":{"HTTP":"http://10.42.1.1/","Interval":"0s"}}"#, 400, "interval"),
        (r#"{"Name":"a","Check":{"HTTP":"http://10.42.1.1/","Interval":"-1s"}}"#, 400, "Interval"),
        (r#"{"Name":"a","Check":{"HTTP":"http://10.42.1.1/","Interval":"1s","TTL":"1s"}}"#, 400, "TTL"),
        (r#"{"Name":"a","Check":{"Args":["id"],"Interval":"1s"}}"#, 400, "Args"),
        (r#"{"Name":"a""#, 400, "body"),
        ("[]", 400, "body"),
        (large.as_str(), 413, "bytes"),
    ] {
        let answer = ask(lab, "h1", "PUT", "/v1/agent/service/register", body);
        let shown: String = body.chars().take(80).collect();
        assert_eq!(answer.status, status, "{shown}: {}", answer.body);
        assert!(answer.body.contains(field), "{shown}: {}", answer.body);
    }
    let head = format!("PUT /v1/agent/service/register HTTP/1.1\r\nHost: {SERVER}");
    assert_eq!(send(lab, "h1", &head, b"{\"Name\":\"\xff\"}").unwrap().status, 400);
    assert_eq!(get(lab, "h1", "/v1/agent/services").body, before, "something was registered");
    for (method, path, status) in [
        ("PUT", "/v1/agent/check/pass/nobody", 404),
        ("PUT", "/v1/agent/service/deregister/nobody", 404),
        ("GET", "/v1/catalog/services?filter=a", 400),
        ("GET", "/v1/catalog/services?dc=other", 500),
        ("GET", "/v1/catalog/services?index=x", 400),
        ("PUT", "/v1/kv/a", 501),
        ("PUT", "/v1/session/create", 501),
        ("PUT", "/v1/txn", 501),
        ("GET", "/v1/nothing", 404),
    ] {
        assert_eq!(ask(lab, "h1", method, path, "").status, status, "{method} {path}");
    }
    let native = by_file(lab, "PUT", "/v1/overlay/services/a", r#"{"limits":{"max_pending":-1}}"#);
    assert_eq!((native.status, &native.json()["error"]["field"]), (400, &"limits.max_pending".into()));
    // Hosts speak for themselves alone.
    let other = r#"{"Node":"h2","Address":"192.0.2.9","Service":{"Service":"a","Port":1}}"#;
    assert_eq!(ask(lab, "h1", "PUT", "/v1/catalog/register", other).status, 403);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn only_this_host_is_served_under_its_own_name() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let asked =
        |line: &str, fields: &str| send(lab, "h1", &format!("{line} HTTP/1.1\r\n{fields}"), b"").unwrap().status;
    assert_eq!(asked("GET /v1/catalog/nodes", "Host: localhost"), 200, "the control");
    assert_eq!(asked("GET /v1/catalog/nodes", "Host: evil"), 403);
    assert_eq!(asked("GET /v1/catalog/nodes", "Host: /run/overlay/http.sock"), 400, "only at the socket file");
    assert_eq!(asked("PUT /v1/agent/maintenance?enable=true", "Host: evil"), 403);
    assert_eq!(asked("POST /eureka/apps/A", "Host: localhost\r\nOrigin: http://evil"), 403);
    // Some libraries write by GET. A page can make a browser do that, and a browser says what it is.
    let by_get = "GET /v1/agent/service/deregister/nobody";
    assert_eq!(asked(by_get, "Host: localhost\r\nUser-Agent: python-requests/2"), 404, "the control");
    assert_eq!(asked(by_get, "Host: localhost\r\nUser-Agent: Mozilla/5.0 (X11)"), 403);
    assert_eq!(asked(by_get, "Host: localhost\r\nSec-Fetch-Site: cross-site"), 403);
    // Containers come in by their own host's address on the overlay, and other hosts not at all.
    let reached = |namespace: &str, address: &str| {
        let address: SocketAddr = address.parse().unwrap();
        let connect = || TcpStream::connect_timeout(&address, LIMIT).map(drop).context("refused");
        netns::within(namespace, connect).is_ok()
    };
    let is_closed = |namespace: &str, address: &str| is_closed(lab, namespace, address.parse().unwrap()).unwrap();
    let container = overlay.container("h1c1").view.namespace();
    assert!(reached(container, "10.42.1.1:8500"));
    for address in ["10.42.2.1:8500", "127.0.0.1:8500", "192.0.2.1:8500"] {
        assert!(is_closed(container, address), "a container reaches {address}");
    }
    assert!(is_closed(lab.host("h2").unwrap().view().namespace(), "192.0.2.1:8500"));
    assert!(reached(lab.host("h1").unwrap().view().namespace(), "127.0.0.1:8500"), "the control");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn only_who_may_change_by_the_control_socket_may_by_http() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let asked = |user: u32, line: &str| {
        let mut stream = connect(lab, "h1").unwrap();
        // The socket belongs to the user from here on.
        std::os::unix::fs::fchown(&stream, Some(user), None).unwrap();
        write!(stream, "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        Answer::parse(&answer).unwrap()
    };
    const STRANGER: u32 = 54_321;
    for line in ["PUT /v1/agent/service/deregister/nobody", "GET /v1/agent/service/deregister/nobody"] {
        assert_eq!(asked(0, line).status, 404, "the control: {line}");
        let refused = asked(STRANGER, line);
        assert!(refused.status == 403 && refused.body.contains("overlay-admin"), "{line}: {refused:?}");
    }
    assert_eq!(asked(STRANGER, "GET /v1/catalog/nodes").status, 200, "anybody here may look");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_whose_address_is_taken_works_on_and_says_so() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let problem = || {
        let status = overlay.status("h2").ok()?;
        Some(
            status
                .problems
                .iter()
                .any(|problem| problem.code == "HTTP_LISTEN" && problem.next.contains("services.http")),
        )
    };
    assert_eq!(problem(), Some(false), "the control");
    lab.stop_daemon("h2").unwrap();
    let listen = || TcpListener::bind(SERVER).context("another server");
    let other = netns::within(lab.host("h2").unwrap().view().namespace(), listen).unwrap();
    lab.start_daemon("h2").unwrap();
    wait_for("the problem", LIMIT, || problem().filter(|is_there| *is_there)).unwrap();
    lab.wait_ready(LIMIT).unwrap();
    drop(other);
    lab.stop_daemon("h2").unwrap();
    lab.start_daemon("h2").unwrap();
    wait_for("the server", LIMIT, || connect(lab, "h2").ok()).unwrap();
    lab.wait_ready(LIMIT).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn slow_clients_delay_nobody() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    // The machine may be busy for a moment, not for half of the time.
    let median = || {
        let mut times: Vec<Duration> = (0..20)
            .map(|_| {
                let start = Instant::now();
                assert_eq!(get(lab, "h1", "/v1/catalog/nodes").status, 200);
                start.elapsed()
            })
            .collect();
        times.sort();
        times[10]
    };
    let before = median();
    let (mut slow, start) = (Vec::new(), Instant::now());
    for number in 0..200 {
        let mut stream = connect(lab, "h1").unwrap();
        let text = if number % 2 == 0 {
            "GET /v1/catalog/nodes HTTP/1.1\r\nHost: local".to_owned()
        } else {
            format!("PUT /v1/agent/service/register HTTP/1.1\r\nHost: {SERVER}\r\nContent-Length: 1000\r\n\r\n{{")
        };
        stream.write_all(text.as_bytes()).unwrap();
        slow.push(stream);
    }
    let beside = median();
    within("an answer beside slow clients", before + Duration::from_millis(100), beside);
    // The server waits this long for a body: `BODY_WITHIN` in the daemon.
    within("the stay of the slow clients", Duration::from_secs(10), start.elapsed());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn metadata_that_xml_forbids_is_refused() {
    let Some(overlay) = overlay() else { return };
    let refused =
        ask(&overlay.lab, "h1", "PUT", "/v1/agent/service/register", r#"{"Name":"odd","Meta":{"k":"\uffff"}}"#);
    assert!(refused.status == 400 && refused.body.contains("U+FFFF"), "{}", refused.body);
}
