//! Ambiguous requests, slow clients and floods.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::allocated_kib;
use overlay_tests::sites::http2::{PREFACE, check_floods, frame, get, read_frame};
use overlay_tests::sites::{Edge, HOSTS, connect};

use crate::sites::{edge, own_edge};

const CHUNKS: &str = "\r\n1\r\nx\r\n0\r\n\r\n";

/// The first body that answers such a request; empty if the stream is reset.
fn ask_http2(edge: &Edge, request: &[u8]) -> Result<String> {
    let mut wire = edge.connect()?;
    wire.write([PREFACE, request].concat())?;
    loop {
        match read_frame(&mut wire)? {
            (0, _, payload) => return Ok(String::from_utf8(payload)?),
            (3, ..) => return Ok(String::new()),
            _ => {}
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ambiguous_request_is_refused_and_reaches_no_backend() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "strict")?;
    edge.site("strict.test", "to = 'strict'\n[[rule]]\npath = '/admin'\nsources = '198.51.100.0/24'")?;
    let (get, post) = ("GET / HTTP/1.1\r\nHost: strict.test\r\n", "POST / HTTP/1.1\r\nHost: strict.test\r\n");
    let to = |target: &str| format!("GET {target} HTTP/1.1\r\nHost: strict.test\r\n\r\n");
    for (request, status) in [
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), 400),
        (format!("{get}Host: other.test\r\n\r\n"), 400),
        ("GET / HTTP/1.1\r\nHost: strict.test b/c\r\n\r\n".to_owned(), 400),
        (to("http://other.test/"), 400),
        (format!("{post}Content-Length: 1\r\nContent-Length: 2\r\n\r\nxy"), 400),
        (format!("{post}Content-Length: +1\r\n\r\nx"), 400),
        (format!("{post}Transfer-Encoding: gzip, chunked\r\n{CHUNKS}"), 400),
        (format!("{post}Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n{CHUNKS}"), 400),
        (format!("POST / HTTP/1.0\r\nHost: strict.test\r\nTransfer-Encoding: chunked\r\n{CHUNKS}"), 400),
        (format!("{get}X-A : b\r\n\r\n"), 400),
        (format!("{get}X-A: b\r\n c\r\n\r\n"), 400),
        (format!("get{}\r\n", &get[3..]), 400),
        (format!("{get}X-A: {}\r\n\r\n", "x".repeat(70_000)), 431),
        (format!("{get}{}\r\n", "X-A: b\r\n".repeat(101)), 431),
        (to(&format!("/{}", "x".repeat(17_000))), 414),
        ("CONNECT strict.test:80 HTTP/1.1\r\nHost: strict.test:80\r\n\r\n".to_owned(), 405),
        (to("//admin"), 403),
        (to("/a/%2e%2e/admin"), 403),
        (to("/%61dmin#x"), 403),
        (to("/a/..%2Fadmin"), 400),
        (to("/admin%2Fx"), 400),
        (to("/admin;x"), 400),
        (to("/a/..\\admin"), 400),
    ] {
        assert_eq!(edge.connect()?.send(&request)?.status(), status, "{request:.200}");
    }
    let refused = ask_http2(&edge, &self::get(1, "strict.test", &[("host", "other.test")]))?;
    assert!(!refused.starts_with("GET"), "{refused}");
    let lengths = ask_http2(&edge, &self::get(1, "strict.test", &[("content-length", "0"), ("content-length", "00")]))?;
    assert!(!lengths.starts_with("GET"), "{lengths}");
    assert_eq!(backend.requests(), 0);

    // An upload that is reset with NO_ERROR has not ended.
    let (aborting, mut start) = (edge.connect()?, self::get(1, "strict.test", &[]));
    start[4] = 4;
    aborting.write([PREFACE, &start, &frame(0, 0, 1, b"half"), &frame(3, 0, 1, &[0; 4])].concat())?;
    assert_eq!(edge.ask("GET strict.test", &[])?.status(), 200);
    assert_eq!((backend.requests(), backend.last().body), (1, Vec::new()));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn backend_gets_what_was_matched_in_one_framing() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _backend = edge.backend(0, "plain")?;
    edge.site("plain.test", "to = 'plain'")?;
    let seen = |line, headers: &[&str]| edge.ask(line, headers).map(|it| it.echoed());
    assert_eq!(seen("GET plain.test/a/b/%2e%2e/.//c%2Fd?e=%2e#f", &[])?.target(), "/a/c%2Fd?e=%2e");
    let stripped = seen(
        "GET Plain.Test",
        &["Connection: host, x-forwarded-for, x-hop", "X-Hop: 1", "X_Forwarded_For: 198.51.100.1"],
    )?;
    assert_eq!(["host", "x-hop", "x_forwarded_for"].map(|name| stripped.header(name)), ["plain.test", "", ""]);
    assert_ne!(stripped.header("x-forwarded-for"), "");
    assert_eq!(seen("GET plain.test", &["Connection: Upgrade", "Upgrade: h2c"])?.header("upgrade"), "");

    let chunked = edge
        .connect()?
        .send(format!("GET / HTTP/1.1\r\nHost: plain.test\r\nTransfer-Encoding: chunked\r\n{CHUNKS}"))?;
    assert_eq!(chunked.echoed().body, b"x");
    let mut wire = edge.connect()?;
    let both = wire.send(format!(
        "POST / HTTP/1.1\r\nHost: plain.test\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n{CHUNKS}"
    ))?;
    assert!(
        both.status() == 400 || both.echoed().body == b"x" && both.echoed().header("content-length").is_empty(),
        "{both:?}"
    );
    assert!(wire.ends());

    let joined = ask_http2(&edge, &get(1, "plain.test", &[("cookie", "a=1"), ("cookie", "b=2")]))?;
    assert!(joined.contains("cookie: a=1; b=2\r\n"), "{joined}");
    // A refused upgrade opens no tunnel, so the next request is routed again.
    let mut wire = edge.connect()?;
    let upgrade = ["Connection: Upgrade", "Upgrade: websocket", "X-Do: 200"];
    assert_eq!(wire.ask("GET plain.test", &upgrade)?.status(), 200);
    assert_eq!(wire.ask("GET unknown.test", &[])?.verdict(), (404, "no_site"));
    assert_eq!(edge.ask("GET plain.test", &["X-Do: 101"])?.verdict(), (502, "backend_invalid"));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn slow_and_flooding_clients_meet_limits_in_bounded_memory_beside_other_clients() -> Result<()> {
    let Some(edge) = own_edge("sf") else { return Ok(()) };
    let _backend = edge.backend(0, "web")?;
    edge.site("web.test", "to = 'web'\n[[rule]]\npath = '/upload'\ntimeout = '1s'\nmax_body = '1KiB'")?;
    let memory_mib = || allocated_kib(edge.proxies[0].pids()[0]).unwrap() / 1024;
    let other_is_served =
        || connect(edge.lab().host("h3")?.view(), HOSTS[0], 80)?.ask("GET web.test", &[]).map(|it| it.status() == 200);
    let before = memory_mib();

    let upload = "POST /upload HTTP/1.1\r\nHost: web.test\r\n";
    assert_eq!(edge.connect()?.send(format!("{upload}Content-Length: 10\r\n\r\nx"))?.verdict(), (408, "client_slow"));
    assert_eq!(
        edge.connect()?.send(format!("{upload}Content-Length: 2000\r\n\r\n"))?.verdict(),
        (413, "body_too_large")
    );
    let large = format!("{upload}Transfer-Encoding: chunked\r\n\r\n800\r\n{}\r\n", "x".repeat(0x800));
    assert_eq!(edge.connect()?.send(large)?.verdict(), (413, "body_too_large"));

    let deaf: Vec<_> = (0..20).map(|_| edge.connect()).collect::<Result<_>>()?;
    deaf.iter().try_for_each(|wire| wire.write("GET / HTTP/1.1\r\nHost: web.test\r\nX-Do: endless\r\n\r\n"))?;
    check_floods(|| edge.connect(), "web.test")?;

    let mut slow: Vec<_> = (0..300).map(|_| edge.connect()).collect::<Result<_>>()?;
    slow.iter().for_each(|wire| _ = wire.write(format!("GET / HTTP/1.1\r\nX-A: {}", "x".repeat(30_000))));
    let refused =
        || edge.metric("h1", &["overlay_proxy_events", "connection_refused"]).ok().filter(|count| *count >= 44.0);
    wait_for("the connections beyond 256 to be refused", MAX_WAIT, refused)?;
    assert!(other_is_served()?);
    assert!(memory_mib() < before + 64, "from {before} to {} MiB", memory_mib());
    assert!(slow.iter_mut().all(|wire| wire.ends()));
    assert_eq!(edge.ask("GET web.test", &[])?.status(), 200);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn answers_that_a_client_leaves_queued_count_against_its_limit() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "queued")?;
    backend.say("x".repeat(60_000));
    edge.site("queued.test", "to = 'queued'\ncache = true")?;
    let h3 = edge.lab().host("h3")?.view();
    let ask = || connect(h3, HOSTS[0], 80)?.ask("GET queued.test", &["X-Answer: Cache-Control: max-age=600"]);
    assert_eq!(ask()?.status(), 200);
    let mut connections = Vec::new();
    for _ in 0..130 {
        // A window of one byte lets each answer begin, and no more.
        let mut wire = connect(h3, HOSTS[0], 80)?;
        wire.write([PREFACE, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 1])].concat())?;
        wire.write((0..4).flat_map(|n| get(n * 2 + 1, "queued.test", &[])).collect::<Vec<u8>>())?;
        for _ in 0..4 {
            while read_frame(&mut wire)?.0 != 0 {}
        }
        connections.push(wire);
    }
    assert_eq!(ask()?.verdict(), (429, "client_busy"));
    drop(connections);
    wait_for("the client to be served again", MAX_WAIT, || ask().ok().filter(|it| it.status() == 200))?;
    Ok(())
}
