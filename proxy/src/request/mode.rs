//! The three jobs that the proxy can do for a connection.

pub(crate) use crate::tables::ClientNetwork;

/// The job that decides how a request is routed, and what an instance learns about the client.
///
/// `MeshClient` identifies a client of the mesh. A connection has a [ticket](crate::tickets::Ticket), and each request
/// has [the ticket's current meaning](crate::tickets::ResolvedTicket), because the policy can change between two requests.
#[derive(Debug)]
pub(crate) enum ProxyMode<MeshClient> {
    /// Serving sites outside Kubernetes, to a client that came through a port of the host or through the overlay.
    Site(ClientNetwork),
    /// Serving the listeners at one port of a Kubernetes Gateway.
    Gateway { port: u16 },
    /// Carrying requests between services.
    Mesh(MeshClient),
}
