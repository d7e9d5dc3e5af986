//! One question to one DNS server: over UDP, and again over TCP when the answer is truncated (RFC 1035, section 4.2).
//!
//! An answer counts only if it comes from the server, and has the random id and the question that were sent (RFC 5452).

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name, ToName as _};
use domain::rdata::{A, Aaaa, Cname};
use rand_core::{OsRng, RngCore as _};

/// Without EDNS an answer has 512 bytes at most, but some servers send more.
const MAX_DATAGRAM_BYTES: usize = 4096;
/// The longest chain of aliases that is followed. The limit also ends a loop.
const MAX_ALIASES: usize = 16;

type Packet = Message<Vec<u8>>;

/// Returns the addresses of one type, or none if the server says that there are none.
///
/// An error of the kind `Other` means that the server answered with a failure.
pub(crate) fn ask(server: SocketAddr, name: &Name<Vec<u8>>, kind: Rtype, timeout: Duration) -> io::Result<Vec<IpAddr>> {
    let mut builder = MessageBuilder::new_vec();
    builder.header_mut().set_id(OsRng.next_u32() as u16);
    builder.header_mut().set_rd(true);
    let mut builder = builder.question();
    builder.push((name, kind)).map_err(|_| io::ErrorKind::InvalidInput)?;
    let query = builder.into_message();
    let mut answer = over_udp(server, &query, Instant::now() + timeout)?;
    if answer.header().tc() {
        answer = over_tcp(server, &query, Instant::now() + timeout)?;
    }
    match answer.header().rcode() {
        Rcode::NOERROR => addresses(&answer, name, kind).ok_or_else(|| io::Error::other("its reply is malformed")),
        Rcode::NXDOMAIN => Ok(Vec::new()),
        code => Err(io::Error::other(format!("it says {code}"))),
    }
}

/// Whether this host has a route to an address. Nothing is sent.
pub(crate) fn has_route(address: IpAddr) -> bool {
    connected(SocketAddr::new(address, 9)).is_ok()
}

fn connected(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket)
}

fn over_udp(server: SocketAddr, query: &Packet, deadline: Instant) -> io::Result<Packet> {
    let socket = connected(server)?;
    socket.send(query.as_slice())?;
    loop {
        let mut bytes = vec![0; MAX_DATAGRAM_BYTES];
        socket.set_read_timeout(Some(time_left(deadline)?))?;
        match socket.recv(&mut bytes) {
            Ok(length) => bytes.truncate(length),
            Err(error) if is_wait_over(&error) => continue,
            Err(error) => return Err(error),
        }
        if let Some(answer) = answer_to(query, bytes) {
            return Ok(answer);
        }
    }
}

fn over_tcp(server: SocketAddr, query: &Packet, deadline: Instant) -> io::Result<Packet> {
    let mut stream = TcpStream::connect_timeout(&server, time_left(deadline)?)?;
    // A question has 271 bytes at most.
    stream.write_all(&[&(query.as_slice().len() as u16).to_be_bytes(), query.as_slice()].concat())?;
    let mut length = [0; 2];
    fill(&mut stream, &mut length, deadline)?;
    let mut bytes = vec![0; u16::from_be_bytes(length).into()];
    fill(&mut stream, &mut bytes, deadline)?;
    answer_to(query, bytes).ok_or_else(|| io::Error::other("its reply is for another question"))
}

/// Like `read_exact`, but a server that sends byte by byte cannot put off the deadline.
fn fill(stream: &mut TcpStream, mut rest: &mut [u8], deadline: Instant) -> io::Result<()> {
    while !rest.is_empty() {
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        match stream.read(rest) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => rest = &mut rest[length..],
            Err(error) if is_wait_over(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn is_wait_over(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
}

fn answer_to(query: &Packet, bytes: Vec<u8>) -> Option<Packet> {
    Message::from_octets(bytes).ok().filter(|answer| answer.is_answer(query))
}

/// The addresses of `name`, or of the name that its aliases lead to. Records of other names are ignored.
fn addresses(answer: &Packet, name: &Name<Vec<u8>>, kind: Rtype) -> Option<Vec<IpAddr>> {
    let section = answer.answer().ok()?;
    let aliases = section.limit_to_in::<Cname<_>>().collect::<Result<Vec<_>, _>>().ok()?;
    let mut owner = name.clone();
    for _ in 0..MAX_ALIASES {
        let Some(alias) = aliases.iter().find(|alias| alias.owner().name_eq(&owner)) else { break };
        owner = alias.data().cname().to_vec();
    }
    let mut found = Vec::new();
    for record in section {
        let record = record.ok()?;
        if record.rtype() == kind && record.owner().name_eq(&owner) {
            found.extend(record.to_record::<A>().ok()?.map(|record| IpAddr::V4(record.data().addr())));
            found.extend(record.to_record::<Aaaa>().ok()?.map(|record| IpAddr::V6(record.data().addr())));
        }
    }
    Some(found)
}
