//! The memory that the mesh takes on a host whose 100 containers each call 100 services: all of its proxy, and the daemon's growth.
//!
//! Each client keeps one connection, and closes the others after their request. The cost of keeping more is a figure of its own.

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Container, wait_for};
use std::net::SocketAddr;
use std::time::Duration;

use super::clients::{call, is_proxied};
use super::cluster::Mesh;
use crate::figures::{Bound, Figure, Run};
use crate::sites::Wire;
use crate::{allocated_kib, lab_name, resident_kib};

/// The further connections that are kept in the end. Each takes three of this process's descriptors.
const KEPT: usize = 300;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let mut mesh = Mesh::without_proxies(&lab_name("mm"), run.binaries.clone(), "wireguard")?;
    let count = run.count(100, 5);
    let clients = (0..count).map(|n| mesh.attach(&format!("h1m{n}"), "")).collect::<Result<Vec<_>>>()?;
    let (mut services, mut backends, mut definitions) = (Vec::new(), Vec::new(), String::new());
    for name in (0..count).map(|n| format!("api{n}")) {
        services.push(mesh.service(&name)?[0]);
        backends.push(mesh.backend(&mesh.containers[1][0], &name)?);
        definitions += &format!("[service.{name}]\n");
    }
    let daemon = mesh.lab.daemon_pid("h1")?;
    let before = allocated_kib(daemon).context("the daemon has ended")?;
    mesh.start_proxies()?;
    mesh.apply(&definitions)?;
    let proxy = *mesh.proxies[0].pids().first().context("the proxy has ended")?;
    let mib = || {
        let (proxy, daemon) = resident_kib(proxy).zip(allocated_kib(daemon)).context("a process has ended")?;
        anyhow::Ok([proxy, daemon.saturating_sub(before)].map(|kib| kib as f64 / 1024.0))
    };
    let (mut kept, mut most) = (Vec::new(), [0.0; 2]);
    let mut sample = || mib().map(|now| most = if now[0] + now[1] > most[0] + most[1] { now } else { most });
    for client in &clients {
        kept.push(ask(client, services[0])?);
        services[1..].iter().try_for_each(|service| ask(client, *service).map(drop))?;
        sample()?;
    }
    // The proxy reports once a second, and the daemon's counters grow with the last report.
    for _ in 0..30 {
        std::thread::sleep(Duration::from_millis(100));
        sample()?;
    }
    let pairs = || Some(mesh.lab.control("h1").ok()?.call(call::mesh::Figures).ok()?.len() as u64);
    // A daemon that keeps fewer pairs shows in the figure below.
    let _ = wait_for("the daemon to count all pairs", MAX_WAIT / 6, || pairs().filter(|it| *it >= count * count));
    let (pairs, [settled, listed]) = (pairs().unwrap_or(0), mib()?);
    for (client, service) in clients.iter().flat_map(|client| services.iter().map(move |it| (client, *it))).take(KEPT) {
        kept.push(ask(client, service)?);
    }
    let each_kib = (mib()?[0] - settled) * 1024.0 / (kept.len() - clients.len()) as f64;
    Ok(vec![
        Figure::new("pairs of client and service that the daemon counts", pairs as f64, "", Bound::None),
        Figure::new("the proxy's resident memory", most[0], "MiB", Bound::None),
        Figure::new("the daemon's growth", most[1], "MiB", Bound::None),
        Figure::rate(
            format!("both at their highest, with {count} clients of {count} services"),
            most[0] + most[1],
            "MiB",
            Bound::AtMost(40.0),
        ),
        Figure::new("the daemon's growth after it has listed all pairs, as for `top`", listed, "MiB", Bound::None),
        Figure::new("the proxy's growth for each further kept connection", each_kib, "KiB", Bound::None),
    ])
}

fn ask(client: &Container, service: SocketAddr) -> Result<Wire> {
    let mut wire = call(&client.view, service).with_context(|| format!("from {} to {service}", client.name))?;
    ensure!(is_proxied(&mut wire)?, "{service} is not in the mesh");
    Ok(wire)
}
