//! The instance's host runs release 0.2.0, which knows neither the mesh nor rules about requests.

use anyhow::{Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{HostSpec, Lab, Topology, older, wait_for};

use super::clients::{call, is_proxied};
use super::cluster::Mesh;
use crate::figures::{Bound, Figure, Run};
use crate::sites::await_problem;
use crate::{Certified, lab_name};

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let lab = Lab::create(&lab_name("mold"), Topology::Routed, &HostSpec::numbered(2), run.binaries.clone())?;
    lab.install("h2", older::build("0.2.0")?)?;
    lab.start_daemons()?;
    let cluster = Certified { lab };
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;
    let mut mesh = Mesh::on(cluster.lab)?;
    let [[client, _], [server, neighbour]] = mesh.containers.clone();
    let (api, backend) = (mesh.service("api")?[0], mesh.backend(&server, "api")?);
    mesh.ctl("h1", "service set api --http")?;
    mesh.proxies.push(mesh.lab.start_mesh_proxy("h1")?);
    ensure!(is_proxied(&mut call(&client.view, api)?)?, "the mesh does not lead to an instance on the older host");
    let ways = [(&client, api), (&client, backend.address), (&neighbour, api), (&neighbour, backend.address)];
    let count = |line: &str, status: u16| {
        let statuses =
            ways.iter().filter_map(|(from, to)| Some(call(&from.view, *to).ok()?.ask(line, &[]).ok()?.status()));
        statuses.filter(|it| *it == status).count()
    };
    ensure!(count("POST api/items", 200) == ways.len(), "a way is closed without any rule");

    for words in ["policy check", "policy apply"] {
        let said =
            mesh.ctl("h1", &format!("{words} {}", mesh.write("rules", "deny tcp/9 from any to any http any audit")?))?;
        ensure!(said.contains("h2 will refuse"), "{words}: {said}");
    }
    mesh.cluster_policy(&format!("allow tcp/{} from any to service:api http GET /items\n", backend.address.port()))?;
    let unchecked = count("POST api/items", 200) + count("GET api/items", 200);
    let is_named = || {
        await_problem(&mesh.lab, "h1", "MEMBER_TOO_OLD").ok().filter(|it| it.contains("h2") && it.contains("refuse"))
    };
    wait_for("status to name the older host", MAX_WAIT, is_named)?;

    mesh.lab.stop_daemon("h2")?;
    mesh.lab.install("h2", run.binaries.clone())?;
    mesh.lab.start_daemon("h2")?;
    mesh.start_proxies()?;
    wait_for("the upgraded host to serve", MAX_WAIT, || (count("GET api/items", 200) == ways.len()).then_some(()))?;
    let unrefused = ways.len() - count("POST api/items", 403);
    Ok(vec![
        Figure::new("requests that the older host lets pass unchecked", unchecked as f64, "", Bound::AtMost(0.0)),
        Figure::new("after its upgrade, forbidden requests without a 403", unrefused as f64, "", Bound::AtMost(0.0)),
    ])
}
