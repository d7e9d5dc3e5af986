//! Slow clients and floods.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::allocated_kib;
use overlay_tests::sites::await_problem;
use overlay_tests::sites::http2::check_floods;
use overlay_tests::sites::{HOSTS, connect};

use crate::sites::own_edge;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn slow_and_flooding_clients_meet_limits_in_bounded_memory_beside_other_clients() -> Result<()> {
    let Some(edge) = own_edge("sf") else { return Ok(()) };
    let _backend = edge.backend(0, "web")?;
    edge.lab().expect_problems(&["PROXY_OVERLOADED"]);
    edge.ctl("proxy set edge --set max_connections=256")?;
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
    assert!(await_problem(edge.lab(), "h1", "PROXY_OVERLOADED")?.contains("largest users"));
    assert!(memory_mib() < before + 64, "from {before} to {} MiB", memory_mib());
    assert!(slow.iter_mut().all(|wire| wire.ends()));
    assert_eq!(edge.ask("GET web.test", &[])?.status(), 200);
    Ok(())
}
