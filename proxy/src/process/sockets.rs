//! The listening sockets: two in the host's network namespace, which keep the clients' addresses, and three in the proxy's own.
//! The mesh's proxy has only one.

use std::net::{Ipv6Addr, TcpListener};

use anyhow::{Context as _, Result, ensure};
use listenfd::ListenFd;
use overlay_routes::rewrite::Scheme;

use crate::certificates::PEER_PORT;
use crate::serve::{Door, listen, prepare};

/// The host's sockets for HTTP and HTTPS, the proxy's own for both, and the one for its peers.
#[derive(Debug)]
pub(super) struct Sockets(pub(super) Vec<TcpListener>);

impl Sockets {
    /// The host's sockets, if systemd has passed them.
    pub(super) fn from_systemd() -> Result<Option<[TcpListener; 2]>> {
        let mut passed = ListenFd::from_env();
        if passed.len() == 0 {
            return Ok(None);
        }
        ensure!(
            passed.len() == 2,
            "overlay-proxy.socket must have two lines ListenStream=, for HTTP and then for HTTPS"
        );
        let mut take = |at| passed.take_tcp_listener(at)?.context("systemd has passed no socket");
        Ok(Some([take(0)?, take(1)?]))
    }

    /// Adds the sockets of the current namespace to the host's.
    pub(super) fn complete([http, https]: [TcpListener; 2]) -> Result<Self> {
        let own = |port| {
            listen((Ipv6Addr::UNSPECIFIED, port).into())
                .context("the proxy's namespace is in use, or `overlayctl proxy attach` has not prepared it")
        };
        let sockets = [http, https, own(80)?, own(443)?, own(PEER_PORT)?];
        sockets.iter().try_for_each(prepare)?;
        Ok(Self(sockets.into()))
    }

    /// The socket of the mesh's proxy, in the current namespace.
    pub(super) fn of_mesh() -> Result<Self> {
        let socket = listen((Ipv6Addr::UNSPECIFIED, overlay_wire::mesh::PROXY_PORT).into())?;
        prepare(&socket)?;
        Ok(Self(vec![socket]))
    }

    pub(super) fn doors(&self) -> impl Iterator<Item = (&TcpListener, Door)> {
        let doors = [false, true]
            .map(|is_inner| [Scheme::Http, Scheme::Https].map(|scheme| Door { scheme, is_inner, listeners: None }));
        // The mesh's is like the proxy's own door for HTTP.
        self.0.iter().zip(doors.into_iter().flatten().skip(if self.0.len() == 1 { 2 } else { 0 }))
    }

    pub(super) fn peers(&self) -> &TcpListener {
        &self.0[4]
    }

    pub(super) fn ports(&self) -> std::io::Result<[u16; 2]> {
        Ok([self.0[0].local_addr()?.port(), self.0[1].local_addr()?.port()])
    }

    /// The address at which both of those listen.
    pub(super) fn address(&self) -> Option<std::net::IpAddr> {
        let [http, https] = [0, 1].map(|at| Some(self.0.get(at)?.local_addr().ok()?.ip()));
        http.filter(|_| http == https)
    }
}
