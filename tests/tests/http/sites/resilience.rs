//! Instances that fail, hang or leave.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::sites::Backend;

use crate::sites::edge;

fn await_request(backend: &Backend, count: u64) -> Result<()> {
    wait_for("the request to arrive", MAX_WAIT, || (backend.requests() >= count).then_some(()))?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn killed_instance_fails_no_request_and_a_failing_one_is_ejected() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backends: Vec<Backend> =
        [0, 0, 1, 2].into_iter().map(|host| edge.backend(host, "four")).collect::<Result<_>>()?;
    edge.site("four.test", "to = 'four'")?;
    let mut wire = edge.connect()?;
    let mut failures = |count| (0..count).filter(|_| wire.ask("GET four.test", &[]).unwrap().status() != 200).count();
    assert_eq!(failures(100), 0);
    assert!(backends.iter().all(|it| it.requests() > 3), "one connection is balanced per request");
    backends[3].kill();
    assert_eq!(failures(100), 0);
    backends[0].behave("503");
    // Round robin would fail 200.
    assert!((1..=20).contains(&failures(600)));
    let ejections =
        || edge.metric("h1", &["overlay_proxy_events", "four.test", "ejection"]).ok().filter(|it| *it >= 1.0);
    wait_for("the ejection to be counted", MAX_WAIT, ejections)?;
    backends.iter().for_each(Backend::kill);
    edge.await_verdict("GET four.test", (503, "circuit_open"))?;
    for (host, backend) in ["h1", "h1", "h2", "h3"].into_iter().zip(&backends) {
        edge.lab().ctl_ok(host, &["instance", "rm", &backend.id])?;
    }
    edge.await_verdict("GET four.test", (503, "no_instance"))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn only_safe_requests_are_repeated_and_within_a_budget() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backends = [edge.backend(0, "shaky")?, edge.backend(0, "shaky")?];
    edge.site("shaky.test", "to = 'shaky'\n[[rule]]\npath = '/again'\nretry = { statuses = [500], attempts = 1 }")?;
    let received = || backends.iter().map(Backend::requests).sum::<u64>();
    for (line, behaviour, verdict, attempts) in [
        ("POST shaky.test", "close", (502, "backend_closed"), 1),
        ("GET shaky.test", "close", (502, "backend_closed"), 3),
        ("GET shaky.test", "500", (500, ""), 1),
        ("GET shaky.test", "garbage", (502, "backend_invalid"), 1),
        ("GET shaky.test/again", "500", (500, ""), 2),
        ("POST shaky.test/again", "500", (500, ""), 1),
    ] {
        let before = received();
        assert_eq!(edge.ask(line, &[&format!("X-Do: {behaviour}")])?.verdict(), verdict, "{line} {behaviour}");
        assert_eq!(received() - before, attempts, "{line} {behaviour}");
    }
    let (mut wire, before) = (edge.connect()?, received());
    (0..600).try_for_each(|_| wire.ask("GET shaky.test/again", &["X-Do: 500"]).map(drop))?;
    // 200 saved up, and a fifth of the requests.
    assert!((300..=320).contains(&(received() - before - 600)), "{}", received() - before);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hanging_instance_meets_the_timeout_and_the_most_requests() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "slow")?;
    edge.site(
        "slow.test",
        "to = 'slow'\nmax_requests = 1\n[[rule]]\npath = '/hurried'\ntimeout = '200ms'\nidle_timeout = '200ms'",
    )?;
    let mut held = edge.connect()?;
    held.write("GET / HTTP/1.1\r\nHost: slow.test\r\nX-Do: hold\r\n\r\n")?;
    await_request(&backend, 1)?;
    assert_eq!(edge.ask("GET slow.test", &[])?.verdict(), (503, "backend_busy"));
    backend.behave("");
    assert_eq!(held.read()?.status(), 200);
    edge.await_verdict("GET slow.test", (200, ""))?;
    assert_eq!(edge.ask("GET slow.test/hurried", &["X-Do: hold"])?.verdict(), (504, "timeout"));
    held.write("GET /hurried HTTP/1.1\r\nHost: slow.test\r\nX-Do: events\r\n\r\n")?;
    assert!(!held.read().is_ok_and(|it| it.status() == 200), "a cut answer must not look whole");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn draining_instance_finishes_its_requests_and_gets_no_more() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let leaving = edge.backend(1, "drained")?;
    edge.site("drained.test", "to = 'drained'\nhosts = 'all'")?;
    let mut held = edge.connect()?;
    held.write("POST / HTTP/1.1\r\nHost: drained.test\r\nX-Do: hold\r\n\r\n")?;
    await_request(&leaving, 1)?;
    let staying = edge.backend(2, "drained")?;
    edge.lab().ctl_ok("h2", &["instance", "drain", &leaving.id])?;
    let is_known =
        || edge.show("h1", "drained.test").ok()?.pools["drained"].iter().any(|it| it.weight == 0).then_some(());
    wait_for("the drain to be known", MAX_WAIT, is_known)?;
    edge.apply("")?;
    assert!((0..30).all(|_| edge.ask("GET drained.test", &[]).unwrap().header("x-instance") == staying.id));
    leaving.behave("");
    assert_eq!(held.read()?.header("x-instance"), leaving.id);
    Ok(())
}
