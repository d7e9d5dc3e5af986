//! Lists and aborts this host's TCP connections, as `ss --kill` does. The protocol is sock_diag(7).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_netlink::{NetlinkClient, NetlinkRequest, attribute};

/// Message types (`linux/sock_diag.h`).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Attributes of a socket (`linux/inet_diag.h`).
const INET_DIAG_INFO: u16 = 2;
const INET_DIAG_MARK: u16 = 15;
/// The set of states that has only `TCP_ESTABLISHED`.
const ESTABLISHED: u32 = 1 << 1;

/// The size of `inet_diag_sockid`.
const ID_BYTES: usize = 48;
/// Offsets in `inet_diag_msg`.
const ID_AT: usize = 4;
const LOCAL_PORT_AT: usize = 4;
const REMOTE_PORT_AT: usize = 6;
const LOCAL_ADDRESS_AT: usize = 8;
const REMOTE_ADDRESS_AT: usize = 24;
const RECEIVE_QUEUE_AT: usize = 56;
const ATTRIBUTES_AT: usize = 72;
/// Offsets in `tcp_info`.
const LAST_DATA_SENT_AT: usize = 44;
const LAST_DATA_RECEIVED_AT: usize = 52;
const DATA_SEGMENTS_IN_AT: usize = 152;
const DATA_SEGMENTS_OUT_AT: usize = 156;

/// A connected socket. Its times and counts are those of segments with data.
#[derive(Debug)]
pub(crate) struct TcpSocketInfo {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) mark: u32,
    pub(crate) unread_bytes: u32,
    pub(crate) since_sent: Duration,
    pub(crate) since_received: Duration,
    pub(crate) segments_sent: u32,
    pub(crate) segments_received: u32,
    family: u8,
    /// It includes a cookie, so it never stands for a later socket with the same addresses.
    id: [u8; ID_BYTES],
}

/// The sockets of this thread's network namespace.
pub(crate) struct TcpSockets(NetlinkClient);

impl TcpSockets {
    pub(crate) fn open() -> io::Result<Self> {
        NetlinkClient::open(libc::NETLINK_SOCK_DIAG).map(Self)
    }

    pub(crate) fn established(&self) -> io::Result<Vec<TcpSocketInfo>> {
        let mut sockets = Vec::new();
        for family in [libc::AF_INET, libc::AF_INET6] {
            let request =
                NetlinkRequest::new(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP, &header(family as u8, &[0; ID_BYTES]));
            self.0.visit(&request, &mut |message| sockets.extend(TcpSocketInfo::parse(message.body)))?;
        }
        Ok(sockets)
    }

    /// Resets a connection at both ends. The kernel needs `CONFIG_INET_DIAG_DESTROY` for that.
    pub(crate) fn abort(&self, socket: &TcpSocketInfo) -> io::Result<()> {
        match self.0.ask(&NetlinkRequest::new(SOCK_DESTROY, 0, &header(socket.family, &socket.id))) {
            // It has ended by itself.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => Ok(()),
            outcome => outcome.map(drop),
        }
    }
}

impl TcpSocketInfo {
    fn parse(message: &[u8]) -> Option<Self> {
        let family = *message.first()?;
        let attributes = message.get(ATTRIBUTES_AT..)?;
        let info = attribute(attributes, INET_DIAG_INFO)?;

        let end = |address_at, port_at| {
            let address = match i32::from(family) {
                libc::AF_INET => IpAddr::from(field::<4>(message, address_at)?),
                _ => IpAddr::from(field::<16>(message, address_at)?).to_canonical(),
            };
            Some(SocketAddr::new(address, u16::from_be_bytes(field(message, port_at)?)))
        };

        Some(Self {
            local: end(LOCAL_ADDRESS_AT, LOCAL_PORT_AT)?,
            remote: end(REMOTE_ADDRESS_AT, REMOTE_PORT_AT)?,
            mark: attribute(attributes, INET_DIAG_MARK).and_then(|mark| number(mark, 0)).unwrap_or(0),
            unread_bytes: number(message, RECEIVE_QUEUE_AT)?,
            since_sent: Duration::from_millis(number(info, LAST_DATA_SENT_AT)?.into()),
            since_received: Duration::from_millis(number(info, LAST_DATA_RECEIVED_AT)?.into()),
            segments_sent: number(info, DATA_SEGMENTS_OUT_AT)?,
            segments_received: number(info, DATA_SEGMENTS_IN_AT)?,
            family,
            id: field(message, ID_AT)?,
        })
    }
}

/// An `inet_diag_req_v2` that also asks for `tcp_info`.
fn header(family: u8, id: &[u8; ID_BYTES]) -> Vec<u8> {
    let extensions = 1 << (INET_DIAG_INFO - 1);
    [&[family, libc::IPPROTO_TCP as u8, extensions, 0][..], &ESTABLISHED.to_ne_bytes(), id].concat()
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    field(bytes, at).map(u32::from_ne_bytes)
}
