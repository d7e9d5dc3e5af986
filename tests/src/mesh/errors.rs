//! The errors that a client sees while one of four instances answers 503, with no retries.

use anyhow::{Result, ensure};
use std::time::Duration;

use super::clients::call;
use super::cluster::Mesh;
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;
use crate::sites::Backend;

/// The pause between two requests. The run lasts long enough for ejections to end and be repeated.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let mesh = Mesh::start(&lab_name("me"), run.binaries.clone(), "wireguard")?;
    let [[client, _], [server, _]] = &mesh.containers;
    let (mut ways, mut backends) = (Vec::new(), Vec::new());
    for name in ["plain", "routed"] {
        ways.push(mesh.service(name)?[0]);
        (0..4).try_for_each(|_| mesh.backend(server, name).map(|it| backends.push(it)))?;
    }
    backends.iter().step_by(4).for_each(|backend| backend.behave("503"));
    mesh.ctl("h1", "service set plain --lb rr")?;
    mesh.route("routed", "")?;
    let (count, mut errors) = (run.count(2000, 100), [0.0; 2]);
    for _ in 0..count {
        // Without the mesh, only a new connection gets another instance.
        for (to, errors) in ways.iter().zip(&mut errors) {
            *errors += f64::from(call(&client.view, *to)?.ask("GET api", &[])?.status() != 200);
        }
        std::thread::sleep(PAUSE);
    }
    ensure!(backends.iter().map(Backend::requests).sum::<u64>() == 2 * count, "requests were repeated or lost");
    Ok(vec![
        Figure::new(format!("errors in {count} requests by round robin"), errors[0], "", Bound::None),
        Figure::new("errors in the mesh", errors[1], "", Bound::None),
        Figure::rate("in the mesh / round robin", errors[1] / errors[0], "times", Bound::AtMost(0.1)),
    ])
}
