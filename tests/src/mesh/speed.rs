//! The throughput of a service without the switch, in a cluster without a mesh and in one with a busy mesh, in turns.

use anyhow::{Result, ensure};
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_wire::service::Registration;
use std::net::SocketAddr;
use std::time::Duration;

use super::clients::{call, is_proxied};
use super::cluster::{HOSTS, Mesh};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// Many short rounds: their median bears a few in which the machine did something else.
const ROUND: Duration = Duration::from_millis(400);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let without = Mesh::without_proxies(&lab_name("mo"), run.binaries.clone(), "wireguard")?;
    let with = Mesh::start(&lab_name("mn"), run.binaries.clone(), "wireguard")?;
    let (api, backend) = (with.service("api")?[0], with.backend(&with.containers[1][0], "api")?);
    with.own_policy(&HOSTS, &format!("allow tcp/{} from any to service:api http GET /items", backend.address.port()))?;
    with.route("api", "")?;
    let mut kept = call(&with.containers[0][0].view, api)?;
    let sides = [(&without, bulk(&without)?), (&with, bulk(&with)?)];
    let mut rates = [const { Vec::new() }; 2];
    for round in 0..run.count(40, 2) as usize {
        // Both hosts then hold tickets, so their packet paths have to look for the mesh's flows.
        ensure!(is_proxied(&mut kept)?, "the mesh is not in use");
        for at in [round % 2, (round + 1) % 2] {
            let (mesh, (vip, _)) = &sides[at];
            let sent = load::send(mesh.containers[0][0].view.namespace(), *vip, Amount::Time(ROUND), Content::Counted)?;
            rates[at].push(sent.bits_per_second() / 1e6);
        }
    }
    let mut ratios: Vec<f64> = rates[1].iter().zip(&rates[0]).map(|(with, without)| with / without).collect();
    let [without, with] = rates.each_mut().map(|rates| percentile(rates, 0.5));
    Ok(vec![
        Figure::new("without a mesh, median", without, "Mbit/s", Bound::None),
        Figure::new("beside a mesh and a rule about requests, median", with, "Mbit/s", Bound::None),
        Figure::rate("beside / without, median of rounds", percentile(&mut ratios, 0.5), "times", Bound::AtLeast(0.95)),
    ])
}

/// Adds a service on h2 that takes a stream of bytes.
fn bulk(mesh: &Mesh) -> Result<(SocketAddr, Server)> {
    let (container, port, vip) = (&mesh.containers[1][0], mesh.fresh_port(), mesh.service("bulk")?[0]);
    let server = Server::start(container.view.namespace(), (container.v4, port).into())?;
    mesh.register("h2", Registration { id: "bulk".into(), ..Registration::new("bulk", container.v4.into(), port) })?;
    Ok((vip, server))
}
