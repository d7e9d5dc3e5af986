//! The listening sockets of a proxy for sites or for the mesh. A Gateway opens its own as its listeners change.

use std::io;
use std::net::{IpAddr, Ipv6Addr, TcpListener};

use anyhow::{Context as _, Result, ensure};
use listenfd::ListenFd;
use overlay_routes::rewrite::Scheme;

use crate::certificates::PEER_PORT;
use crate::request::ClientNetwork;
use crate::serve::{ListenerKind, listen, prepare};

const OTHER_SOCKETS: &str = "the running proxy has other sockets; restart it instead";

#[derive(Debug)]
pub(super) enum ListeningSockets {
    Site(SiteSockets),
    /// The mesh has one listener: plain HTTP on the overlay.
    Mesh(TcpListener),
}

#[derive(Debug)]
pub(super) struct SiteSockets {
    /// In the host's network namespace, so that they see the clients' addresses.
    pub(super) host: HttpSockets,
    /// In the proxy's own namespace.
    overlay: HttpSockets,
    /// For the other hosts of the proxy, which fetch certificates.
    pub(super) peers: TcpListener,
}

#[derive(Debug)]
pub(super) struct HttpSockets {
    pub(super) http: TcpListener,
    pub(super) https: TcpListener,
}

impl ListeningSockets {
    /// Adds the sockets of the current namespace to the host's.
    pub(super) fn open_site(host: HttpSockets) -> Result<Self> {
        let listen_at = |port| {
            listen((Ipv6Addr::UNSPECIFIED, port).into())
                .context("the proxy's namespace is in use, or `overlayctl proxy attach` has not prepared it")
        };
        let overlay = HttpSockets { http: listen_at(80)?, https: listen_at(443)? };
        let sockets = Self::Site(SiteSockets { host, overlay, peers: listen_at(PEER_PORT)? });

        for socket in sockets.all() {
            prepare(socket)?;
        }
        Ok(sockets)
    }

    /// Opens the mesh's socket in the current namespace.
    pub(super) fn open_mesh() -> Result<Self> {
        let socket = listen((Ipv6Addr::UNSPECIFIED, overlay_wire::mesh::PROXY_PORT).into())?;
        prepare(&socket)?;
        Ok(Self::Mesh(socket))
    }

    /// Takes the sockets that a predecessor has sent in the order of [`Self::all`].
    pub(super) fn inherit_site(sockets: Vec<TcpListener>) -> Result<Self> {
        let [host_http, host_https, http, https, peers] = sockets.try_into().ok().context(OTHER_SOCKETS)?;
        let host = HttpSockets { http: host_http, https: host_https };
        Ok(Self::Site(SiteSockets { host, overlay: HttpSockets { http, https }, peers }))
    }

    pub(super) fn inherit_mesh(sockets: Vec<TcpListener>) -> Result<Self> {
        let [socket] = sockets.try_into().ok().context(OTHER_SOCKETS)?;
        Ok(Self::Mesh(socket))
    }

    /// All sockets, in the order in which a successor of any release expects them.
    pub(super) fn all(&self) -> Vec<&TcpListener> {
        match self {
            Self::Site(SiteSockets { host, overlay, peers }) => {
                vec![&host.http, &host.https, &overlay.http, &overlay.https, peers]
            }
            Self::Mesh(socket) => vec![socket],
        }
    }

    /// The sockets that clients connect to.
    pub(super) fn listeners(&self) -> Vec<(&TcpListener, ListenerKind)> {
        match self {
            Self::Site(SiteSockets { host, overlay, .. }) => vec![
                (&host.http, ListenerKind::Site { scheme: Scheme::Http, network: ClientNetwork::Host }),
                (&host.https, ListenerKind::Site { scheme: Scheme::Https, network: ClientNetwork::Host }),
                (&overlay.http, ListenerKind::Site { scheme: Scheme::Http, network: ClientNetwork::Overlay }),
                (&overlay.https, ListenerKind::Site { scheme: Scheme::Https, network: ClientNetwork::Overlay }),
            ],
            Self::Mesh(socket) => vec![(socket, ListenerKind::Mesh)],
        }
    }

    /// The address at which both of the host's sockets listen.
    pub(super) fn host_address(&self) -> Option<IpAddr> {
        let Self::Site(SiteSockets { host, .. }) = self else { return None };
        let http = host.http.local_addr().ok()?.ip();
        let https = host.https.local_addr().ok()?.ip();
        (http == https).then_some(http)
    }
}

impl HttpSockets {
    /// The host's sockets, if systemd has passed them.
    pub(super) fn from_systemd() -> Result<Option<Self>> {
        let mut passed = ListenFd::from_env();
        if passed.len() == 0 {
            return Ok(None);
        }
        ensure!(
            passed.len() == 2,
            "overlay-proxy.socket must have two lines ListenStream=, for HTTP and then for HTTPS"
        );

        let mut take = |index| passed.take_tcp_listener(index)?.context("systemd has passed no socket");
        Ok(Some(Self { http: take(0)?, https: take(1)? }))
    }

    pub(super) fn ports(&self) -> io::Result<[u16; 2]> {
        Ok([self.http.local_addr()?.port(), self.https.local_addr()?.port()])
    }
}
