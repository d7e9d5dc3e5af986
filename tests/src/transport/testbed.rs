//! Two hosts with the mesh, and a proxy for sites on h1.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{Container, HostSpec, Proxy, run_in, wait_for};
use overlay_wire::service::Registration;
use std::io::BufReader;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::figures::Run;
use crate::mesh::Mesh;
use crate::sites::{Helper, Wire};
use crate::{Overlay, lab_name};

/// The port of [`Testbed::start_web`].
pub(super) const WEB_PORT: u16 = 7000;
/// A client gives up after this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Room for a whole window of TCP, so that the wire only delays frames and loses none.
const WIRE_QUEUE_FRAMES: &str = "20000";

pub(super) struct Testbed {
    pub(super) mesh: Mesh,
    pub(super) site_proxy: Proxy,
    /// The address at which that proxy serves plain HTTP.
    pub(super) site_address: SocketAddr,
}

impl Testbed {
    /// Starts the lab with this round trip between its hosts.
    pub(super) fn start(run: &Run, round_trip: Duration) -> Result<Self> {
        let mut far_host = HostSpec::named("h2");
        if !round_trip.is_zero() {
            let delay_ms = (round_trip / 2).as_secs_f64() * 1000.0;
            far_host = far_host.with_wire(WireSpec { delay_ms, ..WireSpec::default() });
        }

        let hosts = [HostSpec::named("h1"), far_host];
        let lab = Overlay::start(&lab_name("tr"), run.binaries.clone(), &hosts, 0, "wireguard", |_| {})?.lab;
        run_in(&lab.view("h2")?, &["ip", "link", "set", "eth0", "txqueuelen", WIRE_QUEUE_FRAMES])?;
        run_in(&lab.switch(), &["ip", "link", "set", "h2", "txqueuelen", WIRE_QUEUE_FRAMES])?;

        let mut mesh = Mesh::on(lab)?;
        mesh.start_proxies()?;
        mesh.ctl("h1", "proxy add edge --hosts h1")?;
        let site_proxy = mesh.lab.start_proxy("h1", &[])?;
        let site_address = SocketAddr::from((mesh.lab.host("h1")?.underlay_v4(), 80));
        Ok(Self { mesh, site_proxy, site_address })
    }

    /// A container on h1.
    pub(super) fn near(&self) -> &Container {
        &self.mesh.containers[0][0]
    }

    /// A container on h2.
    pub(super) fn far(&self) -> &Container {
        &self.mesh.containers[1][0]
    }

    /// Starts a program with the words of a line.
    pub(super) fn spawn(&self, view: &View, line: &str) -> Result<Helper> {
        Helper::spawn(view, &line.split_whitespace().collect::<Vec<_>>(), self.mesh.fresh_file("log"))
    }

    /// Starts a server, and waits until it listens at a port.
    pub(super) fn start_server(&self, container: &Container, port: u16, line: &str) -> Result<Helper> {
        let server = self.spawn(&container.view, line)?;
        let listens = || connect(&container.view, (container.v4, port).into()).ok();
        wait_for("the server to listen", MAX_WAIT, listens).with_context(|| server.logged())?;
        Ok(server)
    }

    /// Starts `web.py` in the near container.
    pub(super) fn start_web(&self) -> Result<Helper> {
        let script = self.mesh.write("py", include_str!("web.py"))?;
        self.start_server(self.near(), WEB_PORT, &format!("python3 {script} {WEB_PORT}"))
    }

    /// Defines a service with one instance, and returns the service's address.
    pub(super) fn add_service(&self, name: &str, container: &Container, port: u16) -> Result<SocketAddr> {
        let [address, _] = self.mesh.service(name)?;
        let registration = Registration { id: name.to_owned(), ..Registration::new(name, container.v4.into(), port) };
        self.mesh.register(&container.name[..2], registration)?;
        Ok(address)
    }
}

pub(super) fn connect(view: &View, address: SocketAddr) -> Result<Wire> {
    let stream = netns::within(view.namespace(), || Ok(TcpStream::connect_timeout(&address, CLIENT_TIMEOUT)?))?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    Ok(Wire(BufReader::new(stream)))
}

/// Sends a small POST, and fails unless it gets 200.
pub(super) fn post(wire: &mut Wire, host: &str) -> Result<()> {
    let response = wire.send(format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: 2\r\n\r\n{{}}"))?;
    ensure!(response.status() == 200, "the response is {:?}", response.verdict());
    Ok(())
}

/// Waits until such a POST succeeds.
pub(super) fn wait_until_served(view: &View, address: SocketAddr, host: &str) -> Result<()> {
    let is_served = || post(&mut connect(view, address).ok()?, host).ok();
    wait_for(&format!("{host} to be served at {address}"), MAX_WAIT, is_served)?;
    Ok(())
}
