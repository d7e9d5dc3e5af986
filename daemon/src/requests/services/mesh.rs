//! Requests about the mesh, and those of this host's mesh proxy.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::{MeshProxyRequest, MeshRequest, MeshRunState, MeshTables, MeshUpdate, Response, TicketInfo};
use overlay_control::{ApiError, Code};
use overlay_wire::mesh::MeshSide;

use crate::coordinator::HostReader;
use crate::mesh::{MeshState, describe_ticket};
use crate::requests::proxy_link::{ProxyLink, WATCH_TIMEOUT};
use crate::state::coordinator::SharedCoordinator;
use crate::state::packet_path::PacketPath;

#[derive(Debug)]
pub(crate) struct MeshRequests {
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) host_reader: Arc<HostReader>,
    pub(crate) link: ProxyLink,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) packet_path: Arc<PacketPath>,
}

impl MeshRequests {
    pub(crate) async fn mesh(&self, request: MeshRequest) -> Result<Response, ApiError> {
        match request {
            MeshRequest::Status => Ok(Response::Mesh(self.mesh.status(&self.coordinator))),
            MeshRequest::Tables => Ok(Response::MeshTables(Box::new(MeshTables::clone(&self.mesh.tables.borrow())))),
            MeshRequest::Figures => {
                self.check_proxy()?;
                Ok(Response::MeshFigures(self.coordinator.read().mesh_metrics().map(Into::into).collect()))
            }
            MeshRequest::Tap { from } => {
                self.check_proxy()?;
                Ok(Response::Tapped(self.link.tap(from).await))
            }
        }
    }

    pub(crate) async fn proxy(&self, request: MeshProxyRequest) -> Response {
        match request {
            MeshProxyRequest::Watch { revision, filter } => Response::MeshNews(self.watch(revision, filter).await),
            MeshProxyRequest::Report { addresses, report } => {
                let host = self.host_reader.read();
                self.link.report(*report, |coordinator, report| {
                    coordinator.handle_mesh_report(&addresses, report, &host, Instant::now())
                })
            }
            MeshProxyRequest::Ticket { address } => Response::Ticket(self.ticket(address).map(Box::new)),
        }
    }

    /// Refuses on a host that needs no proxy.
    fn check_proxy(&self) -> Result<(), ApiError> {
        if self.mesh.requirements.borrow().run != MeshRunState::Unneeded {
            return Ok(());
        }

        Err(ApiError::new(
            Code::NotFound,
            "this host runs no mesh proxy",
            "no service is in the mesh, and no rule is about requests",
            "`overlayctl service set NAME --http` adds a service",
        ))
    }

    /// Waits a moment for tables or a filter that the proxy does not have.
    async fn watch(&self, tables_revision: u64, filter_revision: u64) -> MeshUpdate {
        let is_newer = |tables: &Arc<MeshTables>| tables.revision != 0 && tables.revision != tables_revision;
        let mut tables = self.mesh.tables.subscribe();
        let mut filter = self.mesh.filter.subscribe();
        tokio::select! {
            _ = tables.wait_for(is_newer) => {}
            _ = filter.wait_for(|filter| filter.revision != filter_revision) => {}
            () = tokio::time::sleep(WATCH_TIMEOUT) => {}
        }

        let current = Arc::clone(&tables.borrow());
        let newer = is_newer(&current).then(|| Box::new(MeshTables::clone(&current)));
        MeshUpdate { filter: filter.borrow().revision, tables: newer }
    }

    /// The meaning of a ticket, while it is valid.
    fn ticket(&self, address: IpAddr) -> Option<TicketInfo> {
        let ticket = self.packet_path.shared.translator.ticket(address)?;
        let side = MeshSide::of(address)?;
        Some(describe_ticket(side, ticket.client, ticket.called, &self.host_reader.read()))
    }
}
