//! Single, synchronous requests to the kernel (netlink(7)).
//!
//! This is for callers that cannot wait for a runtime. The daemon's changes to the host go through `plumbing`.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::protocols::{NETLINK_ROUTE, NETLINK_SOCK_DIAG, NETLINK_XFRM};
use rtnetlink::sys::{Socket, SocketAddr};

/// Room for one answer, in bytes.
const ANSWER: usize = 32 << 10;
/// The request for the number of IPsec policies, and the offset of the output count in the reply: after the header,
/// four bytes of flags, an attribute header and the input count (`linux/xfrm.h`).
const XFRM_MSG_GETSPDINFO: u16 = 0x25;
const OUTPUT_POLICIES: usize = 16 + 4 + 4 + 4;
/// The type of a socket request and of its reply (`linux/sock_diag.h`).
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// Sends one routing query or command; `None` when the kernel only acknowledges it.
///
/// # Errors
/// When the kernel refuses, or is not understood.
pub fn ask(question: RouteNetlinkMessage, flags: u16) -> io::Result<Option<RouteNetlinkMessage>> {
    let answer = exchange(NETLINK_ROUTE, &emit(question, NLM_F_ACK | flags))?;
    let unclear = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&answer).map_err(unclear)?.payload {
        NetlinkPayload::InnerMessage(answer) => Ok(Some(answer)),
        NetlinkPayload::Error(error) if error.code.is_some() => Err(error.to_io()),
        _ => Ok(None),
    }
}

/// Asks for a list. Returns each of its messages without the netlink header.
///
/// # Errors
/// When the kernel refuses, or is not understood.
pub(crate) fn dump(question: RouteNetlinkMessage) -> io::Result<Vec<Vec<u8>>> {
    const HEADER: usize = 16;
    let socket = send(NETLINK_ROUTE, &emit(question, NLM_F_DUMP))?;
    let mut messages = Vec::new();
    loop {
        let answer = receive(&socket)?;
        let mut rest = answer.as_slice();
        while let Some([a, b, c, d, e, f]) = rest.first_chunk().copied() {
            let len = u32::from_ne_bytes([a, b, c, d]) as usize;
            let body = rest.get(HEADER..len).ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([e, f]), NLMSG_DONE | NLMSG_ERROR) {
                let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                return if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(messages) };
            }
            messages.push(body.to_vec());
            rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn emit(question: RouteNetlinkMessage, flags: u16) -> Vec<u8> {
    let mut message = NetlinkMessage::from(question);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

fn exchange(protocol: isize, question: &[u8]) -> io::Result<Vec<u8>> {
    receive(&send(protocol, question)?)
}

fn send(protocol: isize, question: &[u8]) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(question, 0)?;
    Ok(socket)
}

fn receive(socket: &Socket) -> io::Result<Vec<u8>> {
    let mut answer = Vec::with_capacity(ANSWER);
    socket.recv(&mut answer, 0)?;
    Ok(answer)
}

/// When the kernel last reported that it has no IPsec. Each request makes it look for the module, which starts a
/// program.
static WITHOUT_IPSEC: Mutex<Option<Instant>> = Mutex::new(None);
/// How long that answer is cached.
const CACHED_FOR: Duration = Duration::from_secs(10);

/// Whether this host encrypts some of what it sends with IPsec. Also true when the kernel does not say.
#[must_use]
pub fn has_ipsec_policies() -> bool {
    if WITHOUT_IPSEC.lock().is_some_and(|said| said.elapsed() < CACHED_FOR) {
        return false;
    }
    const LENGTH: u32 = 16 + 4;
    let mut question = Vec::with_capacity(LENGTH as usize);
    question.extend(LENGTH.to_ne_bytes());
    question.extend(XFRM_MSG_GETSPDINFO.to_ne_bytes());
    question.extend(NLM_F_REQUEST.to_ne_bytes());
    // Sequence, sender and flags.
    question.extend([0; 12]);
    match exchange(NETLINK_XFRM, &question) {
        Ok(answer) => {
            let count = answer.get(OUTPUT_POLICIES..).and_then(|rest| rest.first_chunk::<4>());
            count.is_none_or(|count| u32::from_ne_bytes(*count) > 0)
        }
        Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => {
            *WITHOUT_IPSEC.lock() = Some(Instant::now());
            false
        }
        Err(_) => true,
    }
}

/// The kernel's description of one TCP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpSocket {
    /// Its state, as `/proc/net/tcp` numbers them.
    pub state: u8,
    /// The user of its program.
    pub user: u32,
    /// Its inode; 0 when its program has closed it.
    pub inode: u32,
}

/// Looks up one TCP socket of this network namespace by its two ends (sock_diag(7)), without scanning all sockets. If
/// there is none, it finds a socket that listens at `local`. With a `cookie`, only that exact socket matches.
pub fn tcp_socket(local: std::net::SocketAddr, remote: std::net::SocketAddr, cookie: Option<u64>) -> Option<TcpSocket> {
    let answer = exchange(NETLINK_SOCK_DIAG, &tcp_question(local, remote, cookie)).ok()?;
    read_tcp(&answer)
}

/// `struct inet_diag_req_v2` behind its header (`linux/inet_diag.h`).
fn tcp_question(local: std::net::SocketAddr, remote: std::net::SocketAddr, cookie: Option<u64>) -> Vec<u8> {
    const LENGTH: u32 = 16 + 8 + 48;
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut question = Vec::with_capacity(LENGTH as usize);
    question.extend(LENGTH.to_ne_bytes());
    question.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    question.extend(NLM_F_REQUEST.to_ne_bytes());
    question.extend([0; 8]);
    // Family, protocol, no extensions, padding; sockets in any state.
    question.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    question.extend(u32::MAX.to_ne_bytes());
    question.extend(local.port().to_be_bytes());
    question.extend(remote.port().to_be_bytes());
    for end in [local, remote] {
        let mut address = [0; 16];
        match end.ip() {
            IpAddr::V4(ip) => address[..4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => address = ip.octets(),
        }
        question.extend(address);
    }
    // Any interface.
    question.extend([0; 4]);
    // Its lower half first, whatever the machine's order.
    let cookie = cookie.unwrap_or(u64::MAX);
    question.extend((cookie as u32).to_ne_bytes());
    question.extend(((cookie >> 32) as u32).to_ne_bytes());
    question
}

/// Reads `struct inet_diag_msg`; an error is a message of another type.
fn read_tcp(answer: &[u8]) -> Option<TcpSocket> {
    let kind = answer.get(4..)?.first_chunk::<2>()?;
    let word = |at: usize| Some(u32::from_ne_bytes(*answer.get(at..)?.first_chunk::<4>()?));
    (u16::from_ne_bytes(*kind) == SOCK_DIAG_BY_FAMILY).then_some(())?;
    Some(TcpSocket { state: *answer.get(17)?, user: word(80)?, inode: word(84)? })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn socket_is_found_by_its_ends_and_no_other_in_its_place() {
        for listen in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(listen).expect("a free port");
            let server = listener.local_addr().expect("bound");
            let client = TcpStream::connect(server).expect("it listens");
            let (accepted, peer) = listener.accept().expect("a client");
            let found = tcp_socket(peer, server, None).expect("the client's socket");
            assert_eq!((found.state, found.user), (1, crate::device::own_uid()), "{listen}");
            assert_ne!(found.inode, 0);
            let cookie = socket2::SockRef::from(&accepted).cookie().expect("it has one");
            assert_eq!(tcp_socket(server, peer, Some(cookie)).map(|own| own.state), Some(1));
            assert_eq!(tcp_socket(server, peer, Some(cookie + 1)), None, "another socket");
            drop(client);
            assert_ne!(tcp_socket(server, peer, Some(cookie)).map(|own| own.state), Some(1));
        }
    }

    #[test]
    fn cut_answers_and_errors_are_no_sockets() {
        let mut answer = vec![0; 88];
        answer[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        assert!(read_tcp(&answer).is_some(), "the control");
        assert!((0..88).all(|length| read_tcp(&answer[..length]).is_none()));
        answer[4..6].copy_from_slice(&2u16.to_ne_bytes());
        assert_eq!(read_tcp(&answer), None);
    }
}
