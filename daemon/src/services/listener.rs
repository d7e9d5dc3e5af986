//! Where a program of this host takes connections, which decides the address that its instance is published at.
//!
//! Clients register the address of the host's network card. Most programs listen on all addresses, and are then published at the
//! host's overlay address, which every member reaches through its tunnel. Others are published where they registered.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::OnceLock;

use overlay_wire::service::Registration;
use serde::{Deserialize, Serialize};

use crate::netlink::tcp_socket;

/// Where the program behind an instance was last seen to listen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Listener {
    /// At the address that it registered, as far as anybody knows.
    #[default]
    Registered,
    /// At the host's overlay address.
    Overlay,
    /// On loopback alone, where nobody else reaches it.
    Loopback,
}

impl Listener {
    /// Asks the kernel. `None`: nothing listens at the port, or the kernel does not say.
    pub(crate) fn find(registration: &Registration, overlay: &[IpAddr]) -> Option<Self> {
        let Registration { address, port, .. } = *registration;
        if port == 0 || !is_answered() {
            return None;
        }
        let is_at = |address: IpAddr| listens(SocketAddr::new(address, port));
        let is_only_at = |address: IpAddr| is_at(address) && !is_at(any(address));
        match () {
            () if of_family(overlay, address).is_some_and(is_at) => Some(Self::Overlay),
            () if is_at(address) => Some(Self::Registered),
            () if is_only_at(Ipv4Addr::LOCALHOST.into()) || is_only_at(Ipv6Addr::LOCALHOST.into()) => {
                Some(Self::Loopback)
            }
            () => None,
        }
    }

    /// What is known after a look. A program that restarts keeps its address meanwhile.
    pub(super) fn after(self, found: Option<Self>) -> Self {
        found.unwrap_or(if self == Self::Loopback { Self::Registered } else { self })
    }
}

/// The first of `addresses` in the family of `like`.
pub(super) fn of_family(addresses: &[IpAddr], like: IpAddr) -> Option<IpAddr> {
    addresses.iter().copied().find(|address| address.is_ipv4() == like.is_ipv4())
}

fn any(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Whether a socket would take a connection to an address.
fn listens(at: SocketAddr) -> bool {
    tcp_socket(at, SocketAddr::new(any(at.ip()), 0), None).is_some()
}

/// Whether the kernel answers such questions. One that does not would look for the module each time it is asked.
fn is_answered() -> bool {
    static ANSWERED: OnceLock<bool> = OnceLock::new();
    let finds = |own: TcpListener| own.local_addr().is_ok_and(listens);
    *ANSWERED.get_or_init(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).is_ok_and(finds))
}
