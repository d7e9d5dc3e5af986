//! Port forwarding into a lab: a server on a host's loopback address is reached at an address outside.
//!
//! A socket stays in the namespace in which it was made. So a process inside the host gets our listening socket as its standard
//! input, and forwards each connection to the server.

use anyhow::{Context as _, Result};
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::lab::Lab;

/// Connections at once; further ones wait in the kernel. A browser opens up to six.
const MAX_CONNECTIONS: usize = 64;
/// How long a connection inside may take: both ends are on this machine.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Lab {
    /// Forwards connections from `listener` to `to` inside a host, until the lab is removed. Returns the address to use.
    pub fn way_in(&self, listener: TcpListener, host: &str, to: SocketAddr) -> Result<SocketAddr> {
        let address = listener.local_addr()?;
        self.spawn_helper(host, &["way-in", "--to", &to.to_string()], OwnedFd::from(listener).into())?;
        Ok(address)
    }
}

/// Forwards connections from the listening socket at standard input to `to`, until killed.
///
/// # Errors
/// Where standard input is no such socket.
pub fn carry(to: SocketAddr) -> Result<()> {
    let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.local_addr().context("standard input is not a listening socket; a lab starts this command")?;
    // The channel is a semaphore: it is full at the limit of connections.
    let (take, give) = sync_channel(MAX_CONNECTIONS);
    let give = Arc::new(Mutex::new(give));
    loop {
        take.send(()).context("the places are gone")?;
        let accepted = listener.accept();
        let give = Arc::clone(&give);
        thread::spawn(move || {
            match accepted {
                // If no server listens inside, the connection is closed at once.
                Ok((outside, _)) => {
                    drop(TcpStream::connect_timeout(&to, CONNECT_WITHIN).map(|inside| join(&outside, &inside)))
                }
                Err(_) => thread::sleep(ACCEPT_PAUSE),
            }
            let _ = give.lock().unwrap_or_else(PoisonError::into_inner).recv();
        });
    }
}

/// Copies both ways until both ends are done.
fn join(one: &TcpStream, other: &TcpStream) {
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let copied = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
        if copied.is_err() {
            let _ = from.shutdown(Shutdown::Both);
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(one, other));
        copy(other, one);
    });
}
