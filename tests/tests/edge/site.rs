//! Three hosts on a segment, a machine outside, and a server that says whom it sees.

use overlay_control::api::{EdgeAddress, EdgePart, Problem};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::{Binaries, Container, HostSpec, Lab, netns, wait_for};
use overlay_tests::{Lan, Overlay, can_make_namespaces, lab_name};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

pub(crate) const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
pub(crate) const LIMIT: Duration = Duration::from_secs(30);
/// The number of the machine outside.
pub(crate) const OUTSIDE: u8 = 100;
pub(crate) const PORT: u16 = 8080;

pub(crate) struct Site {
    pub(crate) overlay: Overlay,
    pub(crate) lan: Lan,
    pub(crate) outside: View,
}

impl Site {
    /// Hosts with one container each; `None` if the test has to be skipped.
    pub(crate) fn start(subject: &str, encapsulation: &str) -> Option<Site> {
        can_make_namespaces(subject).then_some(())?;
        let (name, binaries) = (lab_name(subject), Binaries::for_tests().unwrap());
        let overlay = Overlay::start(&name, binaries, &HostSpec::numbered(3), 1, encapsulation, |_| {}).unwrap();
        let lan = Lan::new(&overlay.lab).unwrap();
        let outside = lan.add_machine(&overlay.lab, "outside", OUTSIDE).unwrap();
        Some(Site { overlay, lan, outside })
    }

    pub(crate) fn lab(&self) -> &Lab {
        &self.overlay.lab
    }

    pub(crate) fn container(&self, host: &str) -> &Container {
        self.overlay.container(&format!("{host}c1"))
    }

    /// Runs `overlayctl`, which must succeed.
    pub(crate) fn ctl(&self, host: &str, words: &str) -> String {
        self.lab().ctl_ok(host, &words.split_whitespace().collect::<Vec<_>>()).unwrap()
    }

    /// Runs `overlayctl`, which must fail, and returns all that it printed.
    pub(crate) fn refused(&self, host: &str, words: &str) -> String {
        let output = self.lab().ctl(host, &words.split_whitespace().collect::<Vec<_>>()).unwrap();
        assert!(!output.status.success(), "{words}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Makes a host's container an instance of a service whose port is 80, in both families.
    pub(crate) fn serve(&self, host: &str, service: &str) {
        let Container { v4, v6, .. } = self.container(host);
        self.ctl(host, &format!("service add {service} -p 80:{PORT}"));
        self.ctl(host, &format!("instance add {service} {v4}:{PORT} --id {service}4"));
        self.ctl(host, &format!("instance add {service} [{v6}]:{PORT} --id {service}6"));
    }

    pub(crate) fn edge(&self, host: &str) -> Vec<EdgeAddress> {
        self.overlay.status(host).map(|status| status.edge).unwrap_or_default()
    }

    /// Waits until all hosts agree on one announcer of an address, and the other candidates stand by.
    pub(crate) fn announcer(&self, address: IpAddr, candidates: usize) -> &'static str {
        let views = || HOSTS.map(|host| self.edge(host).into_iter().find(|it| it.address == address));
        let agreed = || {
            let views: Vec<EdgeAddress> = views().into_iter().collect::<Option<_>>()?;
            let host = HOSTS[views.iter().position(|it| it.here == EdgePart::Announcing)?];
            let agrees =
                |it: &EdgeAddress| it.announcer.as_deref() == Some(host) && it.standbys.len() + 1 == candidates;
            views.iter().all(agrees).then_some(host)
        };
        wait_for("hosts to agree on an announcer", LIMIT, agreed).unwrap_or_else(|it| panic!("{it}: {:#?}", views())).0
    }

    /// Waits until a host has a problem.
    pub(crate) fn problem(&self, host: &str, code: &str) -> Problem {
        let found = || self.overlay.status(host).ok()?.problems.into_iter().find(|it| it.code == code);
        wait_for(code, LIMIT, found).unwrap().0
    }

    pub(crate) fn signal(&self, host: &str, signal: i32) {
        // SAFETY: the lab has not waited for this child, so the number is still its own.
        assert_eq!(unsafe { libc::kill(self.lab().daemon_pid(host).unwrap(), signal) }, 0);
    }
}

/// The number of a host on the segment.
pub(crate) fn number(host: &str) -> u8 {
    65 + HOSTS.iter().position(|it| *it == host).unwrap() as u8
}

/// Greets each client with the address that it sees. Then it echoes lines, and after the line `talk` it sends lines unasked.
pub(crate) struct Server {
    is_stopped: Arc<AtomicBool>,
}

impl Server {
    pub(crate) fn start(view: &View) -> Server {
        let listener = netns::within(view.namespace(), || Ok(TcpListener::bind(("::", PORT))?)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let is_stopped = Arc::new(AtomicBool::new(false));
        let server = Server { is_stopped: Arc::clone(&is_stopped) };
        std::thread::spawn(move || {
            while !is_stopped.load(Relaxed) {
                match listener.accept() {
                    Ok((stream, client)) => drop(std::thread::spawn(move || converse(&stream, client))),
                    Err(_) => std::thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
    }
}

fn converse(mut stream: &TcpStream, client: SocketAddr) -> std::io::Result<()> {
    stream.set_read_timeout(Some(4 * LIMIT))?;
    writeln!(stream, "{}", client.ip().to_canonical())?;
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if line == "talk" {
            for number in 0..2400 {
                writeln!(stream, "{number}")?;
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        writeln!(stream, "{line}")?;
    }
    Ok(())
}

/// A connection to a [`Server`].
pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    /// The client's address as the server sees it.
    pub(crate) seen_as: IpAddr,
}

impl Client {
    pub(crate) fn connect(view: &View, to: impl Into<SocketAddr>, limit: Duration) -> Option<Client> {
        let to = to.into();
        let stream = netns::within(view.namespace(), || Ok(TcpStream::connect_timeout(&to, limit)?)).ok()?;
        stream.set_read_timeout(Some(LIMIT)).ok()?;
        let mut client = Client { stream: BufReader::new(stream), seen_as: to.ip() };
        client.seen_as = client.hear()?.parse().ok()?;
        Some(client)
    }

    /// Tries until a connection is made.
    pub(crate) fn soon(view: &View, to: (IpAddr, u16)) -> Client {
        wait_for(&format!("a connection to {to:?}"), LIMIT, || Client::connect(view, to, Duration::from_millis(200)))
            .unwrap()
            .0
    }

    pub(crate) fn say(&mut self, line: &str) {
        self.stream.get_mut().write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    pub(crate) fn hear(&mut self) -> Option<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).ok().filter(|len| *len > 0).map(|_| line.trim_end().to_owned())
    }

    /// Whether a line of this length comes back.
    pub(crate) fn echoes(&mut self, len: usize) -> bool {
        let line = "x".repeat(len);
        self.say(&line);
        self.hear() == Some(line)
    }
}
