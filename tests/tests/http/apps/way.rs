//! The ways from a client to a server, and a service's URL on each.

use std::net::SocketAddr;

/// A way from a client to a server.
#[derive(Debug, Clone, Copy)]
pub(super) enum Way {
    /// From a container to the instance's own address, without a proxy.
    Direct,
    /// From a machine outside through a site with HTTPS.
    Site,
    /// From a container through the mesh.
    Mesh,
}

impl Way {
    pub(super) const ALL: [Way; 3] = [Way::Direct, Way::Site, Way::Mesh];

    /// Its name in reports, and for the clients.
    pub(super) fn name(self) -> &'static str {
        match self {
            Way::Direct => "direct",
            Way::Site => "site",
            Way::Mesh => "mesh",
        }
    }
}

/// A service that can be called on every way.
pub(super) struct Service {
    pub(super) name: String,
    pub(super) site: String,
    pub(super) instance: SocketAddr,
    pub(super) virtual_address: SocketAddr,
}

impl Service {
    pub(super) fn url(&self, way: Way) -> String {
        match way {
            Way::Direct => format!("http://{}", self.instance),
            Way::Site => format!("https://{}", self.site),
            Way::Mesh => format!("http://{}", self.virtual_address.ip()),
        }
    }
}
