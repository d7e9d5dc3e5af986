//! One request to one DNS server: over UDP, and over TCP if the response is truncated or none comes (RFC 7766).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::message::{Message, Response};
use crate::upstream::dial;

const UDP_ATTEMPTS: usize = 2;
const UDP_TIMEOUT: Duration = Duration::from_millis(1500);
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit without EDNS. Some servers send more.
const MAX_REQUEST_BYTES: usize = 512;
const MAX_RESPONSE_BYTES: usize = 4096;

pub(super) async fn exchange(server: SocketAddr, request: &Message) -> io::Result<Response> {
    if request.as_slice().len() <= MAX_REQUEST_BYTES
        && let Ok(response) = over_udp(server, request).await
        && !response.0.header().tc()
    {
        return Ok(response);
    }
    timeout(TCP_TIMEOUT, over_tcp(server, request)).await?
}

async fn over_udp(server: SocketAddr, request: &Message) -> io::Result<Response> {
    #[cfg(test)]
    if crate::socket::memory::is_enabled() {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;

    for _ in 0..UDP_ATTEMPTS {
        socket.send(request.as_slice()).await?;
        if let Ok(result) = timeout(UDP_TIMEOUT, receive(&socket, request)).await {
            return result;
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn receive(socket: &UdpSocket, request: &Message) -> io::Result<Response> {
    loop {
        let mut bytes = Vec::with_capacity(MAX_RESPONSE_BYTES);
        socket.recv_buf(&mut bytes).await?;
        if let Some(response) = response_to(request, bytes) {
            return Ok(response);
        }
    }
}

async fn over_tcp(server: SocketAddr, request: &Message) -> io::Result<Response> {
    let length = u16::try_from(request.as_slice().len()).map_err(io::Error::other)?;
    let mut socket = dial(server).await?;
    socket.write_all(&[&length.to_be_bytes(), request.as_slice()].concat()).await?;

    let mut bytes = vec![0; socket.read_u16().await?.into()];
    socket.read_exact(&mut bytes).await?;
    response_to(request, bytes).ok_or_else(|| io::Error::other("the response does not fit the request"))
}

fn response_to(request: &Message, bytes: Vec<u8>) -> Option<Response> {
    let message = Message::from_octets(bytes).ok()?;
    let header = message.header();
    let counts = message.header_counts();

    // Errors, and the responses to updates, need not repeat the question (RFC 2136, section 3.8).
    let is_bare = [counts.qdcount(), counts.ancount(), counts.nscount()] == [0; 3];
    let fits = message.is_answer(request) || (is_bare && header.qr() && header.id() == request.header().id());
    fits.then_some(Response(message))
}
