//! Finds the address that a host program listens at, which decides where its instance is published.
//!
//! Clients register the address of the host's network card. Most programs listen on all addresses, and are then published at the
//! host's overlay address, which every member reaches through its tunnel. Others are published where they registered.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::OnceLock;

use overlay_wire::service::Registration;
use serde::{Deserialize, Serialize};

use overlay_forwarder::netlink::tcp_socket;

/// The last known listening address of an instance's program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ListenScope {
    /// At the address that it registered, as far as anybody knows.
    #[default]
    Registered,
    /// At the host's overlay address.
    Overlay,
    /// On loopback alone, where nobody else reaches it.
    Loopback,
}

impl ListenScope {
    /// Asks the kernel. `None`: nothing listens at the port, or the kernel does not say.
    pub(crate) fn find(registration: &Registration, overlay: &[IpAddr]) -> Option<Self> {
        let Registration { address, port, .. } = *registration;
        if port == 0 || !kernel_supports_lookup() {
            return None;
        }
        let user_at = |address: IpAddr| listening_user(SocketAddr::new(address, port));
        let overlay = of_family(overlay, address);
        let at_registered = user_at(address).filter(|_| overlay != Some(address));
        let loopbacks: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let at_loopback = |loopback: IpAddr| user_at(loopback).filter(|_| user_at(any(loopback)).is_none());
        let on_loopback = loopbacks.into_iter().find_map(at_loopback);
        // Any user can listen at the overlay address. That must not take the clients of a program that listens elsewhere.
        let is_program = |user: u32| at_registered.or(on_loopback).is_none_or(|program| program == user);
        match () {
            () if overlay.and_then(user_at).is_some_and(is_program) => Some(Self::Overlay),
            () if at_registered.is_some() => Some(Self::Registered),
            () => on_loopback.map(|_| Self::Loopback),
        }
    }

    /// The state after a lookup. A program that is restarting keeps its address.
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

/// The owner of the socket that would take a connection to an address.
fn listening_user(at: SocketAddr) -> Option<u32> {
    tcp_socket(at, SocketAddr::new(any(at.ip()), 0), None).map(|socket| socket.user)
}

/// Whether the kernel supports socket lookups. Cached, because otherwise it would try to load the module on every lookup.
fn kernel_supports_lookup() -> bool {
    static ANSWERED: OnceLock<bool> = OnceLock::new();
    let finds = |own: TcpListener| own.local_addr().ok().and_then(listening_user).is_some();
    *ANSWERED.get_or_init(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).is_ok_and(finds))
}
