//! Opens a tunnel through an HTTP proxy (RFC 9110, section 9.3.6).

use std::io;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_config::HttpProxy;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The longest head of an answer.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// Asks the proxy at the other end of `stream` to connect it to `to`.
pub(super) async fn tunnel<S>(stream: &mut S, proxy: &HttpProxy, to: SocketAddr) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let credentials = proxy.credentials().map(|it| format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode(it)));
    let request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{}\r\n", credentials.unwrap_or_default());
    stream.write_all(request.as_bytes()).await?;
    // Byte by byte, because whatever follows the head belongs to the tunnel.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") && head.len() < MAX_HEAD_BYTES {
        head.push(stream.read_u8().await?);
    }
    match HttpProxy::status_of(&head).filter(|_| head.len() < MAX_HEAD_BYTES) {
        Some(200..=299) => Ok(()),
        Some(407) => Err(io::Error::other("it wants a valid user and password (407)")),
        Some(status) => Err(io::Error::other(format!("it answers CONNECT with status {status}"))),
        None => Err(io::Error::other("its response is not HTTP")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn outcome(answer: &[u8]) -> (Result<(), String>, String) {
        let (mut near, mut far) = tokio::io::duplex(1 << 20);
        far.write_all(answer).await.unwrap();
        far.shutdown().await.unwrap();
        let outcome = tunnel(&mut near, &"ann:secret@proxy".parse().unwrap(), ([192, 0, 2, 1], 443).into()).await;
        drop(near);
        let mut asked = String::new();
        far.read_to_string(&mut asked).await.unwrap();
        (outcome.map_err(|error| error.to_string()), asked)
    }

    #[tokio::test]
    async fn request_has_the_credentials_and_odd_answers_are_errors() {
        let (opened, asked) = outcome(b"HTTP/1.0 200 Connection established\r\nVia: x\r\n\r\n").await;
        assert_eq!(opened, Ok(()));
        assert!(asked.starts_with("CONNECT 192.0.2.1:443 HTTP/1.1\r\n") && asked.contains("Basic YW5uOnNlY3JldA=="));
        let endless = [&b"HTTP/1.1 200 OK\r\n"[..], &[b'x'; 1 << 16]].concat();
        for (answer, cause) in [
            (&b"HTTP/1.1 407 Who\r\n\r\n"[..], "password"),
            (b"HTTP/1.1 403 No\n\n", "status 403"),
            (b"SSH-2.0\r\n\r\n", "not HTTP"),
            (b"HTTP/1.1 200", "end of file"),
            (&endless, "not HTTP"),
        ] {
            assert!(outcome(answer).await.0.is_err_and(|why| why.contains(cause)), "{cause}");
        }
    }
}
