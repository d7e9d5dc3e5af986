//! A web server for a lab's containers, which greets each client by its address.

use anyhow::{Context as _, Result};
use overlay_netns_harness::{Lab, netns};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

/// Requests at once; further ones wait in the kernel.
const THREADS: usize = 8;
const MAX_HEAD_BYTES: u64 = 64 * 1024;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a server that ends with its lab.
pub(crate) fn start(lab: &Lab, container: &str, port: u16) -> Result<()> {
    let listen = || Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?);
    let listener = netns::within(lab.view(container)?.namespace(), listen)
        .with_context(|| format!("{container} cannot listen on port {port}; --port chooses another"))?;
    lab.spawn_helper(container, &["greet"], OwnedFd::from(listener).into())
}

/// Serves the listening socket at standard input, until killed.
pub(crate) fn greet_all() -> Result<()> {
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.local_addr().context("standard input is not a listening socket; use `cargo lab serve`")?;
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| listener.incoming().flatten().for_each(|stream| drop(greet(&stream))));
        }
    });
    Ok(())
}

/// Answers a request with its client's address. Behind a site, that is the one which the proxy has passed on.
fn greet(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut client = stream.peer_addr()?.ip().to_canonical().to_string();
    for line in BufReader::new(stream.take(MAX_HEAD_BYTES)).lines() {
        let line = line?.to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(forwarded) = line.strip_prefix("x-forwarded-for: ") {
            client = forwarded.to_owned();
        }
    }

    let page = format!("Hello, {client}\n");
    let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: text/plain";
    stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{page}", page.len()).as_bytes())
}
