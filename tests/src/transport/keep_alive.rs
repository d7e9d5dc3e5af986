//! POSTs that are sent just as gunicorn closes the idle connection that carried the last one.
//!
//! Each client calls a service of its own, so no other request keeps the proxy's connection fresh. The hosts are some way
//! apart, which widens the moment in which a request and the close can cross.

use anyhow::Result;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::tools;
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng as _};
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use super::testbed::{Testbed, connect, post, wait_until_served};
use crate::figures::{Bound, Figure, Run};
use crate::sites::{Helper, Wire};

const IDLE_TIMEOUTS_SECS: [u64; 3] = [1, 2, 5];
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// The services of each gunicorn. Each has one client for each way.
const SERVICES: u32 = 50;
const POSTS_PER_CLIENT: u64 = 20;

const APPLICATION: &str = include_str!("wsgi.py");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Site,
    Mesh,
    /// The control, which shows that the aim is good: no proxy, and the client itself reuses its connection.
    Direct,
}

struct Gunicorn {
    idle_timeout: Duration,
    services: Vec<Service>,
    _process: Helper,
}

struct Service {
    name: String,
    address: SocketAddr,
    instance: SocketAddr,
}

struct Client {
    way: Way,
    view: View,
    address: SocketAddr,
    host: String,
    idle_timeout: Duration,
    random: ChaCha20Rng,
    kept: Option<Wire>,
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let testbed = Testbed::start(run, ROUND_TRIP)?;
    let mut servers = Vec::new();
    for seconds in IDLE_TIMEOUTS_SECS {
        servers.push(Gunicorn::start(&testbed, seconds)?);
    }

    let mut definitions = String::new();
    for Service { name, .. } in servers.iter().flat_map(|server| &server.services) {
        definitions += &format!("[service.{name}]\n[site.'{name}.test']\nto = '{name}'\n");
    }
    testbed.mesh.apply(&definitions)?;

    let mut random = ChaCha20Rng::seed_from_u64(run.seed);
    let posts = run.count(POSTS_PER_CLIENT, 1);
    let mut groups = Vec::new();
    for server in &servers {
        for way in [Way::Site, Way::Mesh, Way::Direct] {
            let mut threads = Vec::new();
            for service in &server.services {
                let client = Client::new(&testbed, way, service, server.idle_timeout, random.next_u64())?;
                threads.push(thread::spawn(move || client.count_failures(posts)));
            }
            groups.push((way, server.idle_timeout, threads));
        }
    }

    let mut figures = Vec::new();
    for (way, idle_timeout, threads) in groups {
        let counts = threads.into_iter().map(|client| client.join().expect("a client does not panic"));
        let failures = counts.sum::<Result<u32>>()?;
        figures.push(figure(way, idle_timeout, failures, posts * u64::from(SERVICES)));
    }
    Ok(figures)
}

fn figure(way: Way, idle_timeout: Duration, failures: u32, posts: u64) -> Figure {
    let route = match way {
        Way::Site => "through a site",
        Way::Mesh => "in the mesh",
        Way::Direct => "on a reused direct connection (control)",
    };
    let bound = if way == Way::Direct { Bound::AtLeast(1.0) } else { Bound::AtMost(0.0) };

    let title = format!("idle timeout of {} s: failures in {posts} POSTs {route}", idle_timeout.as_secs());
    Figure::new(title, failures.into(), "", bound)
}

impl Gunicorn {
    fn start(testbed: &Testbed, idle_secs: u64) -> Result<Self> {
        let container = testbed.far();
        let program = tools::gunicorn()?;
        std::fs::write(testbed.mesh.fresh_file("py").with_file_name("wsgi.py"), APPLICATION)?;

        let mut line = format!("{} wsgi --threads 2 --keep-alive {idle_secs}", program.display());
        let mut services = Vec::new();
        for _ in 0..SERVICES {
            let instance = SocketAddr::from((container.v4, testbed.mesh.fresh_port()));
            let name = format!("app{}", instance.port());
            let address = testbed.add_service(&name, container, instance.port())?;
            line += &format!(" --bind {instance}");
            services.push(Service { name, address, instance });
        }

        let process = testbed.start_server(container, services[0].instance.port(), &line)?;
        Ok(Self { idle_timeout: Duration::from_secs(idle_secs), services, _process: process })
    }
}

impl Client {
    fn new(testbed: &Testbed, way: Way, service: &Service, idle_timeout: Duration, seed: u64) -> Result<Self> {
        let view = if way == Way::Site { testbed.mesh.lab.view("h1")? } else { testbed.near().view.clone() };
        let address = match way {
            Way::Site => testbed.site_address,
            Way::Mesh => service.address,
            Way::Direct => service.instance,
        };

        let host = format!("{}.test", service.name);
        Ok(Self { way, view, address, host, idle_timeout, random: ChaCha20Rng::seed_from_u64(seed), kept: None })
    }

    /// gunicorn looks for idle connections only when something wakes it, so the clients start at different times.
    fn count_failures(mut self, posts: u64) -> Result<u32> {
        wait_until_served(&self.view, self.address, &self.host)?;
        thread::sleep(self.part_of(self.idle_timeout));
        // This one is not aimed. It only leaves an idle connection behind.
        let _ = self.post();

        let mut failures = 0;
        for _ in 0..posts {
            thread::sleep(self.idle_timeout - ROUND_TRIP + self.part_of(2 * ROUND_TRIP));
            if self.post().is_err() {
                failures += 1;
            }
        }
        Ok(failures)
    }

    fn post(&mut self) -> Result<()> {
        let mut wire = match self.kept.take() {
            Some(wire) if seems_open(&wire)? => wire,
            _ => connect(&self.view, self.address)?,
        };
        post(&mut wire, &self.host)?;

        if self.way == Way::Direct {
            self.kept = Some(wire);
        }
        Ok(())
    }

    fn part_of(&mut self, whole: Duration) -> Duration {
        whole.mul_f64(f64::from(self.random.next_u32()) / f64::from(u32::MAX))
    }
}

/// Whether the server's close has yet to arrive.
fn seems_open(wire: &Wire) -> Result<bool> {
    let stream = wire.0.get_ref();
    stream.set_nonblocking(true)?;
    let peeked = stream.peek(&mut [0]);
    stream.set_nonblocking(false)?;
    Ok(peeked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock))
}
