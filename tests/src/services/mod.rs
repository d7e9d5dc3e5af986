//! The figures for services, measured on real daemons in namespaces. Each row has one scenario; the suite runs it small and `cargo
//! lab soak services` in full. Only the soak judges rates and ratios.

mod balance;
mod drain;
mod failover;
mod many;
mod registration;
mod site;
mod speed;
mod watch;

use anyhow::{Result, ensure};
use overlay_netns_harness::HostSpec;

use crate::figures::{Bound, Figure, Late, Row, Run};
use crate::{Overlay, lab_name};
pub use site::{Crowd, FRONT, Met, Named, PORT, address, ask, register, service, usable};

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "registration", about: "an instance is known on every host at once", run: registration::run },
    Row { name: "killed", about: "clients see nothing of an instance that is killed", run: failover::killed },
    Row { name: "silent", about: "an instance that is cut off delays few connects, and little", run: failover::silent },
    Row { name: "host", about: "a host that is gone gets no connections, and gets them again", run: failover::host },
    Row { name: "drain", about: "every instance is replaced under load without an error", run: drain::run },
    Row { name: "balance", about: "connections are spread as the algorithm says", run: balance::run },
    Row { name: "maglev", about: "hosts choose alike, and few connections move", run: balance::maglev },
    Row { name: "speed", about: "a service's address costs next to nothing", run: speed::run },
    Row { name: "watch", about: "who waits for a change is told at once, and nobody else", run: watch::run },
    Row { name: "many", about: "ten thousand instances on a hundred hosts", run: many::run },
];

/// Hosts with containers, each with a server that is an instance of `web`, balanced in turns.
struct Site {
    overlay: Overlay,
    servers: Vec<Named>,
}

fn site(subject: &str, run: &Run, hosts: usize, containers: usize, words: &[&str]) -> Result<Site> {
    let specs = HostSpec::numbered(hosts);
    let overlay = Overlay::start(&lab_name(subject), run.binaries.clone(), &specs, containers, "wireguard", |_| {})?;
    let lab = &overlay.lab;
    lab.ctl_ok("h1", &[&["service", "add", "web", "-p", "80:8080"], words].concat())?;
    let mut servers = Vec::new();
    for container in &overlay.containers {
        servers.push(Named::start(container)?);
        register(lab, host_of(&container.name), container)?;
    }
    for host in lab.hosts() {
        address(lab, host.name(), "web", overlay.containers.len())?;
    }
    Ok(Site { overlay, servers })
}

/// The host of a container by its name: `h2` of `h2c1`.
fn host_of(container: &str) -> &str {
    container.split_once('c').map_or(container, |(host, _)| host)
}

/// The number of failed connects, which is reported even if it is zero.
fn errors(what: &str, met: &Met) -> Figure {
    for error in met.errors.iter().take(5) {
        eprintln!("{what}: {error}");
    }
    // A client that only gave up waiting has missed a time limit.
    let figure = if met.has_only_timeouts() { Figure::time } else { Figure::new };
    figure(format!("{what}: failed connects"), met.errors.len() as f64, "", Bound::AtMost(0.0))
}

/// Fails if any client got no answer.
fn ensure_answered(what: &str, met: &Met) -> Result<()> {
    ensure!(!met.has_only_timeouts(), Late(format!("{what}: {:?}", met.errors)));
    ensure!(met.errors.is_empty(), "{what}: {:?}", met.errors);
    Ok(())
}
