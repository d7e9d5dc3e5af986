//! Instances that fail or hang, clients that ask too much, and injected faults.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::mesh::call;
use overlay_tests::sites::Backend;
use std::time::{Duration, Instant};

use crate::mesh::{PASSED, await_verdict, mesh, spread};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn timeouts_retries_limits_and_faults_follow_the_rules() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, neighbour], [server, _]] = &mesh.containers;
    let ([to, _], backend) = (mesh.service("shaky")?, mesh.backend(server, "shaky")?);
    let rules = [
        "path = '/hurried'\ntimeout = '200ms'",
        "path = '/again'\nretry = { statuses = [500], attempts = 2 }",
        "path = '/scarce'\nrate_limit.rate = '2/h'",
        "path = '/broken'\nfault.status = 418",
        "path = '/slow'\nfault.delay = '300ms'",
        "path = '/flaky'\nfault = { status = 503, percent = 50 }",
    ];
    mesh.route("shaky", &rules.map(|it| format!("[[rule]]\n{it}\n")).concat())?;
    let mut wire = call(&client.view, to)?;
    for (line, behaviour, verdict, attempts) in [
        ("GET shaky", "500", (500, ""), 1),
        ("GET shaky/again", "500", (500, ""), 3),
        ("POST shaky/again", "500", (500, ""), 1),
        ("POST shaky", "close", (502, "backend_closed"), 1),
        ("GET shaky/scarce", "200", PASSED, 1),
        ("GET shaky/scarce", "200", PASSED, 1),
        ("GET shaky/scarce", "200", (429, "rate_limited"), 0),
        ("GET shaky/broken", "200", (418, "injected"), 0),
    ] {
        let before = backend.requests();
        assert_eq!(wire.ask(line, &[&format!("X-Do: {behaviour}")])?.verdict(), verdict, "{line} {behaviour}");
        assert_eq!(backend.requests() - before, attempts, "{line} {behaviour}");
    }
    assert_eq!(call(&client.view, to)?.ask("GET shaky/scarce", &[])?.status(), 429);
    assert_eq!(
        call(&neighbour.view, to)?.ask("GET shaky/scarce", &[])?.verdict(),
        PASSED,
        "the limit is each client's"
    );
    let began = Instant::now();
    assert_eq!(wire.ask("GET shaky/slow", &[])?.verdict(), PASSED);
    assert!(began.elapsed() >= Duration::from_millis(300));
    let injected =
        (0..200).filter(|_| wire.ask("GET shaky/flaky", &[]).unwrap().verdict() == (503, "injected")).count();
    assert!((55..=145).contains(&injected), "{injected}");

    mesh.route("shaky", &format!("max_requests = 2\n[[rule]]\n{}", rules[0]))?;
    let (mut held, before) = ([call(&client.view, to)?, call(&neighbour.view, to)?], backend.requests());
    held.iter().try_for_each(|it| it.write("GET / HTTP/1.1\r\nHost: shaky\r\nX-Do: hold\r\n\r\n"))?;
    wait_for("the requests to arrive", MAX_WAIT, || (backend.requests() == before + 2).then_some(()))?;
    assert_eq!(wire.ask("GET shaky", &[])?.verdict(), (503, "backend_busy"));
    backend.behave("");
    assert!(held.iter_mut().all(|it| it.read().unwrap().status() == 200));
    await_verdict(&mut wire, "GET shaky", PASSED)?;
    assert_eq!(wire.ask("GET shaky/hurried", &["X-Do: hold"])?.verdict(), (504, "timeout"));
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
