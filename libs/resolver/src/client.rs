//! The DNS client of all our programs (RFC 1035, section 4.2), with one rule for failures and timeouts.
//!
//! Servers are asked in order, as the C library asks them. They need not know the same names: the first may be a company's, and the next a
//! public spare. So the next one is asked only when the last has failed or has used up its time. If all fail, the caller gets that at once,
//! because repeating a failed query floods the servers (RFC 9520, section 3.1).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

/// The time that one server gets: the default of the C library.
pub const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The silence after which a server is asked a second time, because a datagram may have been lost.
pub const RESEND_AFTER: Duration = Duration::from_millis(1200);
/// The size of a message's header.
pub const HEADER_BYTES: usize = 12;

/// The response codes SERVFAIL, NOTIMP and REFUSED, after which the C library tries the next server too.
const FAILURES: [u8; 3] = [2, 4, 5];
/// The truncation bit, in the third byte of a message.
const TRUNCATED: u8 = 2;

/// Whether a response says that its server cannot or will not answer.
#[must_use]
pub(crate) fn is_failure(response: &[u8]) -> bool {
    response.get(3).is_none_or(|flags| FAILURES.contains(&(flags & 15)))
}

/// Whether a response has been cut to fit a datagram.
#[must_use]
pub fn is_truncated(response: &[u8]) -> bool {
    response.get(2).is_some_and(|flags| flags & TRUNCATED != 0)
}

/// Asks servers in order, and returns the first response that is not a failure, with its server. Each server gets `time`.
///
/// If all fail, the result is the first response that says so.
///
/// # Errors
/// When no server has responded. The error is that of the last one.
pub async fn ask_in_order<Asking>(
    servers: &[SocketAddr],
    time: Duration,
    ask: impl Fn(SocketAddr) -> Asking,
) -> io::Result<(SocketAddr, Vec<u8>)>
where
    Asking: Future<Output = io::Result<Vec<u8>>>,
{
    let mut outcome = Err(io::ErrorKind::NotFound.into());
    for &server in servers {
        let again = async {
            sleep(RESEND_AFTER).await;
            ask(server).await
        };
        let either = async {
            tokio::select! {
                biased;
                ended = ask(server) => ended,
                ended = again => ended,
            }
        };

        match timeout(time, either).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(response) if !is_failure(&response) => return Ok((server, response)),
            failure if outcome.is_err() => outcome = failure.map(|response| (server, response)),
            _ => {}
        }
    }
    outcome
}

/// Asks over UDP, and again over TCP if the response is truncated. It has no time limit of its own.
///
/// # Errors
/// When the server cannot be reached, or its response over TCP is not one that `fits`.
pub async fn exchange(server: SocketAddr, query: &[u8], fits: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let response = over_udp(server, query, &fits).await?;
    if !is_truncated(&response) {
        return Ok(response);
    }
    over_stream(TcpStream::connect(server).await?, query, fits).await
}

/// Sends one datagram, and waits for a response that `fits`. Others are ignored, because the right one may still come (RFC 5452).
///
/// # Errors
/// When the server cannot be reached.
pub async fn over_udp(server: SocketAddr, query: &[u8], fits: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // The kernel chooses the port at random, and takes datagrams of the connected server only.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut buffer = Vec::with_capacity(u16::MAX.into());
    loop {
        buffer.clear();
        socket.recv_buf(&mut buffer).await?;
        if buffer.len() >= HEADER_BYTES && fits(&buffer) {
            buffer.shrink_to_fit();
            return Ok(buffer);
        }
    }
}

/// Asks over a connection.
///
/// # Errors
/// When it breaks, or the response is not one that `fits`.
pub async fn over_stream(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    query: &[u8],
    fits: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    write_message(&mut stream, query).await?;
    let response = read_message(&mut stream).await?;
    if fits(&response) { Ok(response) } else { Err(io::Error::other("the response does not match the request")) }
}

/// Reads a message with its length before it.
///
/// # Errors
/// When the connection breaks, or the message has no header.
pub async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    if message.len() < HEADER_BYTES { Err(io::ErrorKind::InvalidData.into()) } else { Ok(message) }
}

/// Writes a message with its length before it.
///
/// # Errors
/// When the connection breaks, or the message is too long.
pub async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use tokio::time::Instant;

    use super::*;

    /// Asks servers that each give a response code after some milliseconds. Returns the code, the time, and the number of queries.
    async fn ask(servers: &[(u8, u64)]) -> (Option<u8>, u128, usize) {
        let addresses = Vec::from_iter((0..servers.len() as u16).map(|port| SocketAddr::from(([192, 0, 2, 1], port))));
        let asked = RefCell::new(Vec::new());
        let start = Instant::now();
        let response = ask_in_order(&addresses, SERVER_TIMEOUT, |server| {
            asked.borrow_mut().push(server);
            let (code, delay_ms) = servers[usize::from(server.port())];
            async move {
                sleep(Duration::from_millis(delay_ms)).await;
                Ok(vec![0, 0, 0, code])
            }
        });
        (response.await.ok().map(|(_, response)| response[3]), start.elapsed().as_millis(), asked.borrow().len())
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_passed_on_at_once_and_no_server_is_asked_twice() {
        assert_eq!(ask(&[(2, 5)]).await, (Some(2), 5, 1));
        assert_eq!(ask(&[(2, 5), (5, 5)]).await, (Some(2), 10, 2));
        assert_eq!(ask(&[(2, 5), (3, 5), (0, 5)]).await, (Some(3), 10, 2));
        assert_eq!(ask(&[]).await, (None, 0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn later_server_is_not_asked_while_an_earlier_one_has_time() {
        assert_eq!(ask(&[(0, 1100), (3, 5)]).await, (Some(0), 1100, 1));
        assert_eq!(ask(&[(0, 4900), (3, 5)]).await, (Some(0), 4900, 2));
        assert_eq!(ask(&[(0, 9000), (0, 9000), (0, 5)]).await, (Some(0), 10_005, 5));
        assert_eq!(ask(&[(0, 9000)]).await, (None, 5000, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn lost_query_is_sent_to_the_same_server_again() {
        let servers = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 53)));
        let sent = Cell::new(0);
        let start = Instant::now();
        let asking = ask_in_order(&servers, SERVER_TIMEOUT, |_| {
            let is_lost = sent.replace(sent.get() + 1) == 0;
            async move { if is_lost { std::future::pending().await } else { Ok(vec![0; 4]) } }
        });
        assert_eq!((asking.await.unwrap().0, start.elapsed()), (servers[0], RESEND_AFTER));
    }
}
