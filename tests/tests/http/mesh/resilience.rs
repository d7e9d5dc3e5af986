//! Instances that fail.

use anyhow::Result;
use overlay_tests::mesh::call;
use overlay_tests::sites::Backend;

use crate::mesh::{await_verdict, mesh, spread};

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
