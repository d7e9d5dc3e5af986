//! Single, synchronous requests to the kernel (netlink(7)).
//!
//! This is for callers that cannot wait for a runtime. The daemon's changes to the host go through `plumbing`.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_netlink::{NetlinkClient, NetlinkMessage, NetlinkRequest, number};
use parking_lot::Mutex;
use rtnetlink::packet_core::{Emitable as _, NetlinkDeserializable as _, NetlinkHeader};
use rtnetlink::packet_route::RouteNetlinkMessage;

/// The request for the number of IPsec policies, and the offset of the output count in the reply's body: after
/// four bytes of flags, an attribute header and the input count (`linux/xfrm.h`).
const XFRM_MSG_GETSPDINFO: u16 = 0x25;
const OUTPUT_POLICIES: usize = 4 + 4 + 4;
/// The type of a socket request and of its reply (`linux/sock_diag.h`).
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// Sends one routing query or command; `None` when the kernel only acknowledges it.
///
/// # Errors
/// When the kernel refuses, or is not understood.
pub fn ask(request: RouteNetlinkMessage, flags: u16) -> io::Result<Option<RouteNetlinkMessage>> {
    let Some(answer) = exchange(&request, flags.into())?.into_iter().next() else { return Ok(None) };
    let mut header = NetlinkHeader::default();
    header.message_type = answer.kind;
    let parsed = RouteNetlinkMessage::deserialize(&header, &answer.body);
    parsed.map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Asks for a list. Returns each of its messages without the netlink header.
///
/// # Errors
/// When the kernel refuses, or is not understood.
pub(crate) fn dump(request: RouteNetlinkMessage) -> io::Result<Vec<Vec<u8>>> {
    Ok(exchange(&request, libc::NLM_F_DUMP)?.into_iter().map(|message| message.body).collect())
}

fn exchange(request: &RouteNetlinkMessage, flags: i32) -> io::Result<Vec<NetlinkMessage<Vec<u8>>>> {
    let mut body = Vec::new();
    request.emit(&mut body).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    NetlinkClient::open(libc::NETLINK_ROUTE)?.ask(&NetlinkRequest::new(request.message_type(), flags, &body))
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
    match NetlinkClient::open(libc::NETLINK_XFRM) {
        Ok(client) => match client.ask(&NetlinkRequest::new(XFRM_MSG_GETSPDINFO, 0, &[0; 4])) {
            Ok(reply) => reply.first().and_then(|answer| number(answer.body.get(OUTPUT_POLICIES..)?)) != Some(0),
            // A process without CAP_NET_ADMIN cannot bypass IPsec either.
            Err(error) => error.raw_os_error() != Some(libc::EPERM),
        },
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
    let request = NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, 0, &tcp_request(local, remote, cookie));
    let answer = NetlinkClient::open(libc::NETLINK_SOCK_DIAG).ok()?.ask(&request).ok()?.pop()?;
    read_tcp(answer.kind, &answer.body)
}

/// `struct inet_diag_req_v2` (`linux/inet_diag.h`).
fn tcp_request(local: std::net::SocketAddr, remote: std::net::SocketAddr, cookie: Option<u64>) -> Vec<u8> {
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // Family, protocol, no extensions, padding; sockets in any state.
    let mut request = vec![family as u8, libc::IPPROTO_TCP as u8, 0, 0];
    request.extend(u32::MAX.to_ne_bytes());
    request.extend(local.port().to_be_bytes());
    request.extend(remote.port().to_be_bytes());
    for end in [local, remote] {
        let mut address = [0; 16];
        match end.ip() {
            IpAddr::V4(ip) => address[..4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => address = ip.octets(),
        }
        request.extend(address);
    }
    // Any interface.
    request.extend([0; 4]);
    // Its lower half first, whatever the machine's order.
    let cookie = cookie.unwrap_or(u64::MAX);
    request.extend((cookie as u32).to_ne_bytes());
    request.extend(((cookie >> 32) as u32).to_ne_bytes());
    request
}

/// Reads `struct inet_diag_msg`.
fn read_tcp(kind: u16, body: &[u8]) -> Option<TcpSocket> {
    (kind == SOCK_DIAG_BY_FAMILY).then_some(())?;
    Some(TcpSocket { state: *body.get(1)?, user: number(body.get(64..)?)?, inode: number(body.get(68..)?)? })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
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
        let body = [0; 72];
        assert!(read_tcp(SOCK_DIAG_BY_FAMILY, &body).is_some(), "the control");
        assert!((0..72).all(|length| read_tcp(SOCK_DIAG_BY_FAMILY, &body[..length]).is_none()));
        assert_eq!(read_tcp(2, &body), None);
    }
}
