//! The three jobs that the proxy can do for a connection.

/// The job that decides how a request is routed, and what an instance learns about the client.
///
/// `MeshClient` identifies a client of the mesh. A connection has a [ticket](crate::tickets::Ticket), and each request
/// has [the ticket's current meaning](crate::tickets::ResolvedTicket), because the policy can change between two requests.
#[derive(Debug)]
pub(crate) enum Mode<MeshClient> {
    /// Serving the sites of plain hosts.
    Site(Network),
    /// Serving the listeners at one port of a Kubernetes Gateway.
    Gateway { port: u16 },
    /// Carrying requests between services.
    Mesh(MeshClient),
}

/// The network through which a client has reached a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Network {
    /// A port of the host, which anybody may reach.
    Host,
    /// The proxy's own overlay address.
    Overlay,
}
