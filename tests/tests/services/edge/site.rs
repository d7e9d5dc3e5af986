//! Three hosts on a segment, a machine outside, and a server that says whom it sees.

use overlay_control::api::{EdgeAddress, LocalEdgeRole, Problem};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::{MAX_WAIT, late};
use overlay_netns_harness::{Binaries, Container, HostSpec, Lab, netns, wait_for};
use overlay_tests::{Lan, Overlay, can_make_namespaces, lab_name};
use socket2::SockRef;
use std::fmt::Display;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::edge::stalls::Stalls;

pub(crate) const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
pub(crate) const LIMIT: Duration = MAX_WAIT;
/// How long a command waits for the election of a new address: `ELECTION` in `daemon/src/requests/services/edge.rs`.
const ELECTION: Duration = Duration::from_secs(4);
/// The number of the machine outside.
pub(crate) const OUTSIDE: u8 = 100;
pub(crate) const PORT: u16 = 8080;

pub(crate) struct Site {
    stalls: Stalls,
    pub(crate) overlay: Arc<Overlay>,
    pub(crate) lan: Lan,
    pub(crate) outside: View,
}

impl Site {
    /// Hosts with one container each; `None` if the test has to be skipped.
    pub(crate) fn start(subject: &str, encapsulation: &str) -> Option<Site> {
        can_make_namespaces(subject).then_some(())?;
        let (name, binaries) = (lab_name(subject), Binaries::for_tests().unwrap());
        let overlay =
            Overlay::start(&name, binaries, &HostSpec::numbered(3), 1, encapsulation, |it| it.finds_addresses = true)
                .unwrap();
        let lan = Lan::new(&overlay.lab).unwrap();
        let outside = lan.add_machine(&overlay.lab, "outside", OUTSIDE).unwrap();
        let overlay = Arc::new(overlay);
        Some(Site { stalls: Stalls::watch(Arc::clone(&overlay)), overlay, lan, outside })
    }

    /// Asserts something that holds as long as the addresses stay where they are. If the machine has stalled a daemon for long
    /// enough to move one, a miss counts as late, and the result is false.
    #[track_caller]
    pub(crate) fn assert_unless_stalled(&self, holds: bool, miss: impl Display) -> bool {
        match self.stalls.harmful() {
            Some(stall) if !holds => late(format_args!("after a daemon stalled for {stall:.1?}: {miss}")),
            _ => assert!(holds, "{miss}"),
        }
        holds
    }

    /// Runs a command that defines addresses, and checks the outcome of their election that it prints.
    #[track_caller]
    pub(crate) fn assert_elected(&self, host: &str, words: &str, is_right: impl Fn(&str) -> bool) {
        let began = Instant::now();
        let said = self.ctl(host, words);
        if !is_right(&said) {
            assert!(began.elapsed() >= ELECTION, "{said}");
            late(format_args!("the election took longer than the command waits: {said}"));
        }
    }

    /// Checks that a command which describes the addresses prints all these texts.
    #[track_caller]
    pub(crate) fn assert_says(&self, host: &str, words: &str, texts: &[&str]) {
        let output = self.lab().ctl(host, &words.split_whitespace().collect::<Vec<_>>()).unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        let is_right = output.status.success() && texts.iter().all(|text| said.contains(text));
        self.assert_unless_stalled(is_right, format_args!("{words} on {host} lacks {texts:?}: {output:?}"));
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
            let host = HOSTS[views.iter().position(|it| it.here == LocalEdgeRole::Announcing)?];
            let agrees =
                |it: &EdgeAddress| it.announcer.as_deref() == Some(host) && it.standbys.len() + 1 == candidates;
            views.iter().all(agrees).then_some(host)
        };
        wait_for("hosts to agree on an announcer", LIMIT, agreed).unwrap_or_else(|it| panic!("{it}: {:#?}", views())).0
    }

    /// Waits until all hosts agree that an address has moved to its only candidate.
    pub(crate) fn await_move(&self, address: IpAddr, to: &str) {
        wait_for(&format!("{address} to move to {to}"), LIMIT, || (self.announcer(address, 1) == to).then_some(()))
            .unwrap();
    }

    /// Waits until a host has a problem that `is_meant` accepts.
    pub(crate) fn problem(&self, host: &str, code: &str, is_meant: impl Fn(&Problem) -> bool) -> Problem {
        let problems = || self.overlay.status(host).map(|status| status.problems).unwrap_or_default();
        let found = || problems().into_iter().find(|it| it.code == code && is_meant(it));
        wait_for(code, LIMIT, found).unwrap_or_else(|error| panic!("{error}: {:#?}", problems())).0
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
pub(crate) struct Server(TcpListener);

impl Server {
    pub(crate) fn start(view: &View) -> Server {
        let listener = netns::within(view.namespace(), || Ok(TcpListener::bind(("::", PORT))?)).unwrap();
        let server = Server(listener.try_clone().unwrap());
        std::thread::spawn(move || {
            while let Ok((stream, client)) = listener.accept() {
                std::thread::spawn(move || converse(&stream, client));
            }
        });
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // This wakes the thread that accepts.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Both);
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

    /// Sends a line; false if the connection has ended.
    pub(crate) fn say(&mut self, line: &str) -> bool {
        self.stream.get_mut().write_all(format!("{line}\n").as_bytes()).is_ok()
    }

    pub(crate) fn hear(&mut self) -> Option<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).ok().filter(|len| *len > 0).map(|_| line.trim_end().to_owned())
    }

    /// Whether a line of this length comes back.
    pub(crate) fn echoes(&mut self, len: usize) -> bool {
        let line = "x".repeat(len);
        self.say(&line) && self.hear() == Some(line)
    }
}
