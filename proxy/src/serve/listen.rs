//! Opens listening sockets.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, Result};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

/// The silence after which a client is probed.
const KEEPALIVE_TIME: Duration = Duration::from_secs(120);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Sets the options that accepted connections inherit.
pub(crate) fn prepare(listener: &TcpListener) -> io::Result<()> {
    let socket = SockRef::from(listener);
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL))
}

/// Listens at an address. `[::]` stands for both families, and for IPv4 where the kernel has no other.
pub(crate) fn listen(mut address: SocketAddr) -> Result<TcpListener> {
    let mut open = || {
        if address.ip() == Ipv6Addr::UNSPECIFIED && Socket::new(Domain::IPV6, Type::STREAM, None).is_err() {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(i32::MAX).map(|()| socket.into())
    };
    open().with_context(|| format!("cannot listen on {address}"))
}
