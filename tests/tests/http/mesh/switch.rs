//! Services enter and leave the mesh.

use anyhow::Result;
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::mesh::{Clients, call, is_proxied};
use overlay_tests::sites::Backend;
use overlay_wire::service::{MESH_META, Registration};

use crate::mesh::mesh;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn command_switches_one_service_on_and_off_without_a_lost_request() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let (switched, other) = (mesh.service("switched")?, mesh.service("untouched")?);
    let _backends = [mesh.dual_backend(server, "switched")?, mesh.dual_backend(server, "untouched")?];
    let await_proxied = |wanted: bool| {
        let is_so = |to| call(&client.view, to).and_then(|mut it| is_proxied(&mut it)).is_ok_and(|it| it == wanted);
        wait_for("the switch", MAX_WAIT, || switched.into_iter().all(is_so).then_some(()))
    };
    let (clients, mut older) = (Clients::start(&client.view, &switched)?, call(&client.view, switched[0])?);
    assert!(!is_proxied(&mut older)?);

    mesh.ctl("h2", "service set switched --http")?;
    await_proxied(true)?;
    clients.check("the switch on")?;
    assert!(!is_proxied(&mut older)?, "an open connection stays with its instance");
    for to in other {
        // A proxy would refuse this.
        assert_eq!(call(&client.view, to)?.send("no http\r\n\r\n")?.body, b"no http\r\n\r\n");
    }
    let listed = mesh.ctl("h1", "mesh status")?;
    assert!(listed.contains("switched") && !listed.contains("untouched"), "{listed}");

    let (later_clients, mut kept) = (Clients::start(&client.view, &switched)?, call(&client.view, switched[0])?);
    assert!(is_proxied(&mut kept)?);
    mesh.ctl("h2", "service set switched --no-http")?;
    await_proxied(false)?;
    let is_last = || {
        let answer = kept.ask("POST switched", &[]).unwrap();
        assert_eq!(answer.status(), 200);
        (answer.header("connection") == "close").then_some(())
    };
    wait_for("the proxy to end the kept connection", MAX_WAIT, is_last)?;
    clients.check("the switch off")?;
    later_clients.check("the switch off")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn label_switches_a_service_once_all_its_instances_have_it() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let [to, _] = mesh.service("labelled")?;
    let backends = [mesh.backend(server, "labelled")?, mesh.backend(server, "labelled")?];
    let label = |backend: &Backend| {
        let (id, meta) = (backend.id.clone(), [(MESH_META.0.to_owned(), MESH_META.1.to_owned())].into());
        mesh.register(
            "h2",
            Registration { id, meta, ..Registration::new("labelled", server.v4.into(), backend.address.port()) },
        )?;
        mesh.apply("")?;
        is_proxied(&mut call(&client.view, to)?)
    };
    assert!(!label(&backends[0])?);
    assert!(label(&backends[1])?);
    let services = mesh.lab.control("h1")?.call(call::mesh::Status)?.services;
    assert!(
        services.iter().any(|it| (&*it.name, &*it.source, it.instances) == ("labelled", "label", 2)),
        "{services:?}"
    );
    Ok(())
}
