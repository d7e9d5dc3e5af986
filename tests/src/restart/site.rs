//! Two hosts, and clients that use a container of h2 in every way while daemons are replaced.

use anyhow::{Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Pings, netns, run_in, wait_for};
use parking_lot::Mutex;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::figures::{Bound, Figure};
use crate::{Conversation, Echo, Lan, Overlay, http, lab_name};

/// A request that takes this long has lost a packet: a SYN is sent again after a second.
const SLOW: Duration = Duration::from_millis(900);
/// A query for the address of h2.
const QUERY: &[u8] =
    b"\x00\x07\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x02h2\x04node\x07overlay\x08internal\x00\x00\x01\x00\x01";

/// The hosts, the server, and the ways to it.
#[derive(Debug)]
pub struct Site {
    _server: Echo,
    /// Each way's name, the namespace of its client, and its destination.
    ways: [(&'static str, String, SocketAddr); 4],
    /// The hosts and their containers.
    pub overlay: Overlay,
}

/// What the clients have noticed.
#[derive(Debug, Default)]
pub struct Losses {
    /// Requests and pings that were answered.
    pub answered: u64,
    /// Echo requests without an answer.
    pub lost_pings: usize,
    /// The longest round trip of the others, in milliseconds.
    pub slowest_ping_ms: f64,
    /// Why connections were refused, reset or given up.
    pub broken: Vec<String>,
    /// Why DNS queries and HTTP requests failed.
    pub unanswered: Vec<String>,
    /// The longest time that a request took.
    pub slowest: Duration,
}

impl Losses {
    /// The figures of a time in which nothing may be lost.
    pub(super) fn figures(&self, what: &str) -> Vec<Figure> {
        self.broken.iter().chain(&self.unanswered).take(20).for_each(|why| eprintln!("{what}: {why}"));
        let none = |name, count: usize| Figure::new(format!("{what}: {name}"), count as f64, "", Bound::AtMost(0.0));
        let [slowest, slow] = [self.slowest, SLOW].map(|time| time.as_secs_f64() * 1e3);
        vec![
            Figure::new(format!("{what}: answered"), self.answered as f64, "requests", Bound::AtLeast(100.0)),
            none("lost pings", self.lost_pings),
            none("connections refused or reset", self.broken.len()),
            none("DNS and HTTP requests that failed", self.unanswered.len()),
            Figure::time(format!("{what}: slowest request"), slowest, "ms", Bound::AtMost(slow)),
        ]
    }
}

/// Where a client's failures are noted.
type Failures = fn(&mut Losses) -> &mut Vec<String>;
type Request<'a> = Box<dyn FnMut() -> Result<()> + Send + 'a>;

impl Site {
    /// Starts the hosts. h1 has the service's public address and the published port, and its container is the client inside.
    pub fn start(subject: &str, binaries: Binaries, encapsulation: &str) -> Result<Site> {
        let overlay = Overlay::start(&lab_name(subject), binaries, &HostSpec::numbered(2), 1, encapsulation, |_| {})?;
        let (lab, server) = (&overlay.lab, overlay.container("h2c1"));
        // The first flow in the kernel would create this queue, and Linux drops what a device sends at that moment.
        for host in lab.hosts() {
            run_in(host.view(), &["tc", "qdisc", "replace", "dev", "eth0", "clsact"])?;
        }
        let outside = Lan::new(lab)?.add_machine(lab, "outside", 100)?.namespace().to_owned();
        let inside = overlay.container("h1c1").view.namespace().to_owned();
        let echo = Echo::start(server.view.namespace(), (server.v4, 8080).into())?;
        let (direct, public) = (echo.address(), Lan::addresses(80)[0]);
        for (host, words) in [
            ("h2", format!("service add web -p 80:8080 --vip 10.96.4.7 --public {public} --public-hosts h1")),
            ("h2", format!("instance add web {direct}")),
            ("h1", format!("nat publish 2525 {direct}")),
        ] {
            lab.ctl_ok(host, &words.split(' ').collect::<Vec<_>>())?;
        }
        let ways = [
            ("directly", inside.clone(), direct),
            ("through a service", inside, ([10, 96, 4, 7], 80).into()),
            ("at a published port", outside.clone(), (Lan::addresses(65)[0], 2525).into()),
            ("at a public address", outside, (public, 80).into()),
        ];
        for (name, network, to) in &ways {
            let limit = Duration::from_millis(300);
            wait_for(name, MAX_WAIT, || Conversation::open(network, *to, limit).ok()?.exchange(MAX_WAIT).ok())?;
        }
        // A daemon that has just started keeps such requests waiting until it has heard the members.
        lab.hosts().iter().try_for_each(|host| netns::within(host.view().namespace(), list_services))?;
        Ok(Site { _server: echo, ways, overlay })
    }

    /// The hosts.
    pub fn lab(&self) -> &Lab {
        &self.overlay.lab
    }

    /// Does some work while pings and streams send at this interval, and new connections, DNS and HTTP at a fifth of that rate.
    pub fn under_load(&self, interval: Duration, work: impl FnOnce() -> Result<()>) -> Result<Losses> {
        let (client, h1) = (&self.overlay.container("h1c1").view, self.lab().host("h1")?);
        let mut clients: Vec<(String, &str, u32, Failures, Request)> = Vec::new();
        for (name, network, to) in &self.ways {
            let mut kept = Conversation::open(network, *to, MAX_WAIT)?;
            let (stream, connect) = (Box::new(move || kept.exchange(MAX_WAIT)), Box::new(|| connect(*to)));
            clients.push((format!("a stream {name}"), network, 1, |it| &mut it.broken, stream));
            clients.push((format!("a new connection {name}"), network, 5, |it| &mut it.broken, connect));
        }
        let resolve = Box::new(|| resolve((h1.overlay_v4(), 53).into()));
        clients.push(("DNS".to_owned(), client.namespace(), 5, |it| &mut it.unanswered, resolve));
        for host in self.lab().hosts() {
            let name = format!("HTTP on {}", host.name());
            clients.push((name, host.view().namespace(), 10, |it| &mut it.unanswered, Box::new(list_services)));
        }
        let words = format!("-i {} -W 5", interval.as_secs_f64());
        let pings = Pings::start(client, &words, &self.overlay.container("h2c1").v4.to_string())?;
        let (is_over, losses, began) = (&AtomicBool::new(false), &Mutex::new(Losses::default()), Instant::now());
        std::thread::scope(|scope| {
            for (name, network, intervals, failures, mut request) in clients {
                let mut ask = move || {
                    let (start, outcome) = (Instant::now(), request());
                    let losses = &mut *losses.lock();
                    if start.elapsed() > SLOW {
                        eprintln!("{:.1?} in, {name} took {:.1?}", start - began, start.elapsed());
                    }
                    losses.slowest = losses.slowest.max(start.elapsed());
                    match outcome {
                        Ok(()) => losses.answered += 1,
                        Err(error) => failures(losses).push(format!("{:.1?} in, {name}: {error:#}", start - began)),
                    }
                };
                let keep_asking = move || {
                    while !is_over.load(Relaxed) {
                        ask();
                        std::thread::sleep(interval * intervals);
                    }
                    Ok(())
                };
                scope.spawn(move || netns::within(network, keep_asking).expect("the lab has this namespace"));
            }
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            is_over.store(true, Relaxed);
            outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        let (pings, losses) = (pings.stop()?, std::mem::take(&mut *losses.lock()));
        if !pings.lost.is_empty() {
            eprintln!("of {} pings, these were lost: {:?}", pings.sent, pings.lost);
            for host in self.lab().hosts() {
                eprintln!("drops of {}: {:?}", host.name(), self.overlay.status(host.name())?.drops);
            }
        }
        Ok(Losses {
            answered: losses.answered + u64::from(pings.received),
            lost_pings: pings.lost.len(),
            slowest_ping_ms: pings.times_ms().pop().unwrap_or_default(),
            ..losses
        })
    }
}

fn connect(to: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, MAX_WAIT)?;
    stream.set_read_timeout(Some(MAX_WAIT))?;
    stream.write_all(b"?")?;
    Ok(stream.read_exact(&mut [0])?)
}

/// Asks once, from a new port.
fn resolve(server: SocketAddr) -> Result<()> {
    let (socket, mut answer) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
    socket.connect(server)?;
    socket.set_read_timeout(Some(MAX_WAIT / 4))?;
    socket.send(QUERY)?;
    socket.recv(&mut answer)?;
    ensure!(answer[3] & 15 == 0 && answer[7] == 1, "the answer has code {} and {} records", answer[3] & 15, answer[7]);
    Ok(())
}

fn list_services() -> Result<()> {
    let (mut stream, mut answer) = (TcpStream::connect(http::SERVER)?, String::new());
    stream.set_read_timeout(Some(MAX_WAIT))?;
    write!(stream, "GET /v1/catalog/services HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    stream.read_to_string(&mut answer)?;
    ensure!(answer.starts_with("HTTP/1.1 200") && answer.contains("\"web\""), "the answer is {answer:?}");
    Ok(())
}
