//! The plugin's DNS sockets in one container.
//!
//! systemd keeps a copy of them (sd_notify(3), `FDSTORE`), so queries only wait while the plugin restarts.

use std::collections::BTreeMap;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::{AsFd as _, OwnedFd};

use listenfd::ListenFd;
use sd_notify::NotifyState;

use super::redirect::{self, RESOLVER};

#[derive(Debug)]
pub(in crate::docker) struct DnsListeners {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
    /// The owner of the table that redirects queries here.
    redirect: OwnedFd,
    /// The path of the container's namespace, which is also their name in systemd's store.
    sandbox: String,
}

/// The listeners of the previous run, by the path of their namespace.
pub(in crate::docker) type StoredListeners = BTreeMap<String, DnsListeners>;

impl DnsListeners {
    /// Opens them in this thread's network namespace.
    pub(in crate::docker) fn open(sandbox: &str) -> io::Result<Self> {
        let udp = UdpSocket::bind((*RESOLVER.ip(), 0))?;
        let tcp = TcpListener::bind((*RESOLVER.ip(), 0))?;
        let redirect = redirect::install(udp.local_addr()?.port(), tcp.local_addr()?.port())?;
        Ok(Self { udp, tcp, redirect, sandbox: sandbox.to_owned() })
    }

    /// Gives systemd its copy. Without one, Docker's resolver answers alone during a restart.
    pub(in crate::docker) fn store(&self) {
        let descriptors = [self.udp.as_fd(), self.tcp.as_fd(), self.redirect.as_fd()];
        let _ = sd_notify::notify_with_fds(&[NotifyState::FdStore, NotifyState::FdName(&self.sandbox)], &descriptors);
    }

    /// Takes the listeners that systemd has passed to this process.
    pub(in crate::docker) fn stored(passed: &mut ListenFd) -> StoredListeners {
        let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
        let mut places: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (place, name) in names.split(':').enumerate() {
            places.entry(name).or_default().push(place);
        }
        let take = |(sandbox, places): (&str, Vec<usize>)| {
            let udp = places.iter().find_map(|at| passed.take_udp_socket(*at).ok()?)?;
            let tcp = places.iter().find_map(|at| passed.take_tcp_listener(*at).ok()?)?;
            let redirect = places
                .iter()
                .find_map(|at| passed.take_custom(*at, libc::AF_NETLINK, libc::SOCK_DGRAM, "netlink").ok()?)?;
            Some((sandbox.to_owned(), Self { udp, tcp, redirect, sandbox: sandbox.to_owned() }))
        };
        places.into_iter().filter_map(take).collect()
    }
}

impl Drop for DnsListeners {
    fn drop(&mut self) {
        let _ = sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(&self.sandbox)]);
    }
}
