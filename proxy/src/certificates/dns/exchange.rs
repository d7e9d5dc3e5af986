//! One request to one DNS server: over UDP, and over TCP if the response is truncated or none comes (RFC 7766).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use overlay_resolver::client::{self, SERVER_TIMEOUT};
use tokio::time::timeout;

use super::message::{DnsMessage, DnsResponse};
use crate::upstream::dial;

const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit without EDNS.
const MAX_DATAGRAM_BYTES: usize = 512;

pub(super) async fn exchange(server: SocketAddr, request: &DnsMessage) -> io::Result<DnsResponse> {
    let fits = |response: &[u8]| is_response_to(request, response);
    let bytes = request.as_slice();
    let may_use_udp = bytes.len() <= MAX_DATAGRAM_BYTES;
    #[cfg(test)]
    let may_use_udp = may_use_udp && !crate::socket::memory::is_enabled();

    let response = if may_use_udp
        && let Ok(Ok(response)) = timeout(SERVER_TIMEOUT, client::over_udp(server, bytes, fits)).await
        && !client::is_truncated(&response)
    {
        response
    } else {
        timeout(TCP_TIMEOUT, async { client::over_stream(dial(server).await?, bytes, fits).await }).await??
    };
    DnsMessage::from_octets(response).map(DnsResponse).map_err(io::Error::other)
}

fn is_response_to(request: &DnsMessage, bytes: &[u8]) -> bool {
    let Ok(message) = domain::base::Message::from_slice(bytes) else { return false };
    let header = message.header();
    let counts = message.header_counts();

    // Errors, and the responses to updates, need not repeat the question (RFC 2136, section 3.8).
    let is_bare = [counts.qdcount(), counts.ancount(), counts.nscount()] == [0; 3];
    message.is_answer(request) || (is_bare && header.qr() && header.id() == request.header().id())
}
