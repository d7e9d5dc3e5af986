//! Instances that fail or leave.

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
