//! IPIP and GRE between a host of the older release and one whose kernel carries the flows.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::{Binaries, Cluster, Container, HostSpec, Lab, Topology, netns};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use super::LIMIT;

const STREAM: u64 = 32 << 20;
/// More than a flow needs to be offered to the kernel.
const DATAGRAMS: usize = 200;

/// Sends verified streams and datagrams both ways, in both families. Returns how many packets the newer host's kernel carried.
pub(super) fn exchange(old: &Binaries, new: &Binaries, encapsulation: &str) -> Result<f64> {
    let name = format!("up{encapsulation}{}", std::process::id());
    let lab = Lab::create(&name, Topology::Routed, &HostSpec::numbered(2), old.clone())?;
    lab.install("h2", new.clone())?;
    Cluster::new(2, encapsulation).write(&lab)?;
    lab.start_daemons()?;
    let [older, newer] = [lab.add_container("h1", "c1")?, lab.add_container("h2", "c1")?];
    lab.wait_ready(LIMIT)?;
    for (from, to) in [(&older, &newer), (&newer, &older)] {
        for address in [IpAddr::V4(to.v4), IpAddr::V6(to.v6)] {
            let server = Server::start(to.view.namespace(), SocketAddr::new(address, 5001))?;
            load::send(from.view.namespace(), server.address(), Amount::Bytes(STREAM), Content::Verified)?;
            echo(from, to, server.address())?;
        }
    }
    let carried = lab.ctl_json("h2", &["status"])?["fast_path"]["packets"].as_f64().unwrap_or_default();
    ensure!(carried > 0.0, "the kernel carried nothing");
    Ok(carried)
}

fn echo(from: &Container, to: &Container, address: SocketAddr) -> Result<()> {
    let bind = |container: &Container, address| {
        let socket = netns::within(container.view.namespace(), || Ok(UdpSocket::bind(address)?))?;
        socket.set_read_timeout(Some(LIMIT))?;
        anyhow::Ok(socket)
    };
    let own = SocketAddr::new(if address.is_ipv4() { from.v4.into() } else { from.v6.into() }, address.port() + 1);
    let (client, server) = (bind(from, own)?, bind(to, address)?);
    for number in 0..DATAGRAMS {
        for (sender, receiver, target) in [(&client, &server, address), (&server, &client, own)] {
            let (sent, mut received) = (vec![number as u8; 1 + number * 5], [0; 2048]);
            sender.send_to(&sent, target)?;
            let len = receiver.recv(&mut received).with_context(|| format!("datagram {number} to {target}"))?;
            ensure!(received[..len] == sent, "datagram {number} to {target} was changed");
        }
    }
    Ok(())
}
