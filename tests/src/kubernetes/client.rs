//! Clients of `who`, the server in the lab's test image. They run as threads in the network namespace of a pod or a host.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::netns;
use overlay_netns_harness::timing::MAX_WAIT;
use std::cell::Cell;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use crate::refusal::has_arrived;

/// How long a client waits in a check that is repeated. It allows for one lost SYN.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

thread_local! {
    static TIMEOUT: Cell<Duration> = const { Cell::new(MAX_WAIT) };
}

/// The default timeout of this thread's clients.
pub fn timeout() -> Duration {
    TIMEOUT.get()
}

/// Runs a check that is repeated if it fails. Its clients use a short timeout, unlike those that have only one try.
pub fn polling<T>(check: impl FnOnce() -> T) -> T {
    let before = TIMEOUT.replace(POLL_TIMEOUT);
    let outcome = check();
    TIMEOUT.set(before);
    outcome
}

/// An answer of `who`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The server's host name, which is the name of its pod.
    pub pod: String,
    /// The server's node.
    pub node: String,
    /// The client's address as the server saw it.
    pub client: IpAddr,
}

impl Answer {
    fn parse(text: &str) -> Result<Answer> {
        let [pod, node, "sees", client] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            bail!("an answer that is not from `who`: {text:?}");
        };
        Ok(Answer { pod: pod.to_owned(), node: node.to_owned(), client: client.parse()? })
    }
}

/// An HTTP connection that can carry several requests.
#[derive(Debug)]
pub struct Connection {
    stream: BufReader<TcpStream>,
    is_closing: bool,
    /// How long an answer may take. Without one, [`timeout`] decides for each request.
    timeout: Option<Duration>,
}

impl Connection {
    /// Connects from a network namespace.
    pub fn open(network: &str, to: impl Into<SocketAddr>) -> Result<Connection> {
        let (to, timeout) = (to.into(), timeout());
        let connection = netns::within(network, || Connection::open_here(to, timeout))?;
        Ok(Connection { timeout: None, ..connection })
    }

    /// Connects from the namespace of this thread. The timeout also holds for each answer.
    pub fn open_here(to: SocketAddr, timeout: Duration) -> Result<Connection> {
        let stream = TcpStream::connect_timeout(&to, timeout).with_context(|| format!("connecting to {to}"))?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Connection { stream: BufReader::new(stream), is_closing: false, timeout: Some(timeout) })
    }

    /// Sends one request.
    pub fn ask(&mut self) -> Result<Answer> {
        let mut body = String::new();
        let length = self.request("/")?;
        (&mut self.stream).take(length).read_to_string(&mut body)?;
        Answer::parse(&body)
    }

    /// Sends one request for a host name, and returns the status of its answer.
    pub fn status(&mut self, host: &str, path: &str) -> Result<u16> {
        self.stream.get_mut().write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let (status, length) = self.read_head()?;
        io::copy(&mut (&mut self.stream).take(length), &mut io::sink())?;
        Ok(status)
    }

    /// Fetches this many bytes, and returns their rate in Mbit/s.
    pub fn download(&mut self, bytes: u64) -> Result<f64> {
        let start = Instant::now();
        self.request(&format!("/bytes/{bytes}"))?;
        let mut body = BufReader::with_capacity(1 << 17, (&mut self.stream).take(bytes));
        let received = io::copy(&mut body, &mut io::sink())?;
        ensure!(received == bytes, "{received} of {bytes} bytes arrived");
        Ok(bytes as f64 * 8e-6 / start.elapsed().as_secs_f64())
    }

    /// Whether the server has announced that it closes the connection.
    pub fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Sends a request without waiting for its answer.
    pub(super) fn send(&mut self, path: &str) -> io::Result<()> {
        self.stream.get_mut().write_all(format!("GET {path} HTTP/1.1\r\nHost: who\r\n\r\n").as_bytes())
    }

    /// Whether an answer waits to be read.
    pub(super) fn has_answer(&self) -> bool {
        has_arrived(self.stream.get_ref())
    }

    /// Sends a request, reads the head of the answer, and returns the length of its body.
    fn request(&mut self, path: &str) -> Result<u64> {
        if self.timeout.is_none() {
            self.stream.get_ref().set_read_timeout(Some(timeout()))?;
        }
        self.send(path)?;
        Ok(self.read_head()?.1)
    }

    /// Reads the head of an answer, and returns its status and the length of its body.
    fn read_head(&mut self) -> Result<(u16, u64)> {
        let (mut status, mut length) = (0, 0);
        loop {
            let mut line = String::new();
            ensure!(self.stream.read_line(&mut line).context("waiting for an answer")? > 0, "the server closed");
            line.make_ascii_lowercase();
            match line.trim_end().split_once(' ') {
                Some(("http/1.0" | "http/1.1", rest)) => status = rest.get(..3).unwrap_or(rest).parse()?,
                Some(("content-length:", value)) => length = value.parse()?,
                Some(("connection:", value)) => self.is_closing = value == "close",
                None if line == "\r\n" => return Ok((status, length)),
                _ => {}
            }
        }
    }
}

/// Asks over a new TCP connection.
pub fn ask(network: &str, to: impl Into<SocketAddr>) -> Result<Answer> {
    Connection::open(network, to)?.ask()
}

/// Asks by one datagram from a new port.
pub fn ask_udp(network: &str, to: impl Into<SocketAddr>) -> Result<Answer> {
    let (to, timeout) = (to.into(), timeout());
    netns::within(network, || ask_udp_here(to, timeout))
}

/// Like [`ask_udp`], from the namespace of this thread. Only an answer from the address that was asked counts.
pub fn ask_udp_here(to: SocketAddr, timeout: Duration) -> Result<Answer> {
    let socket = unbound_socket(to)?;
    socket.connect(to)?;
    ask_on(&socket, timeout)
}

/// Asks by one datagram on a connected socket.
pub fn ask_on(socket: &UdpSocket, timeout: Duration) -> Result<Answer> {
    let to = socket.peer_addr()?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(b"?")?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).with_context(|| format!("waiting for a datagram from {to}"))?;
    Answer::parse(&String::from_utf8_lossy(&buffer[..length]))
}

/// Asks over TCP and over UDP.
pub fn ask_both(network: &str, to: SocketAddr) -> Result<[Answer; 2]> {
    Ok([ask(network, to)?, ask_udp(network, to)?])
}

/// Ensures that a port of each address gives the right answer over TCP and UDP.
pub fn ensure_answers(
    network: &str,
    addresses: &[IpAddr],
    port: u16,
    is_right: impl Fn(&Answer) -> bool,
) -> Result<()> {
    ensure!(!addresses.is_empty(), "there is no address to ask");
    addresses.iter().try_for_each(|address| {
        let answers = ask_both(network, (*address, port).into()).with_context(|| format!("from {network}"))?;
        ensure!(answers.iter().all(&is_right), "port {port} of {address} from {network}: {answers:?}");
        Ok(())
    })
}

/// A UDP socket on any port, in the family of an address and the namespace of this thread.
pub fn unbound_socket(to: SocketAddr) -> Result<UdpSocket> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    Ok(UdpSocket::bind((any, 0))?)
}
