//! A client for small HTTP servers inside a namespace.

use anyhow::{Context as _, Result, bail};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::netns;
use crate::timing::MAX_WAIT;

/// The response to a `GET` at an address inside a namespace. Any status but 200 is an error that contains the response.
pub fn http_get(namespace: &str, address: &str, path: &str) -> Result<String> {
    let address: SocketAddr = address.parse()?;
    let mut stream = netns::within(namespace, || {
        TcpStream::connect_timeout(&address, MAX_WAIT).with_context(|| format!("connecting to {address}"))
    })?;
    stream.set_read_timeout(Some(MAX_WAIT))?;
    // HTTP/1.0, so that nothing comes in chunks.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("an answer without a head")?;
    if head.split(' ').nth(1) != Some("200") {
        bail!("{path}: {}\n{body}", head.lines().next().unwrap_or_default());
    }
    Ok(body.to_owned())
}
